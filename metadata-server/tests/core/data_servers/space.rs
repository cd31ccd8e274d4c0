//! The status calls a data server full, and its pool exhausted, exactly when the server says so.

use super::*;
use protocol::diagnosis::Code;
use protocol::meta::{DataServerReport, DiskRoom, FullRatios};

const CAPACITY: u64 = 134_217_728;

/// Whether the status has the code of a full server, and whether the pool has nothing available, after this report of server 1.
fn verdicts(farm: &mut Farm, report: DataServerReport) -> (bool, bool) {
    farm.rig.answer(farm.servers[&1], MetaRequest::DataHeartbeat(report)).expect("it is heard");
    match farm.call(farm.admin.connection, Request::Monitor(monitor::Request::Status)) {
        Ok(Reply::Monitor(monitor::Reply::Status(status, codes))) => {
            (codes.has(&Code::Full), status.pools[0].available == Some(0))
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn only_the_data_server_decides_that_it_is_full() {
    let (mut farm, ratios) = (Farm::new(version::NEWEST), FullRatios::default());
    let last_block = ratios.full_at(CAPACITY) / 4096 * 4096;
    for (used, spare, growth) in [(last_block, 1 << 20, 1 << 40), (CAPACITY / 2, 4096, 0), (0, 0, 1 << 40)] {
        let disk = Some(DiskRoom { file_system: 1, spare, growth });
        let mut report = DataServerReport { capacity: CAPACITY, used, disk, ..DataServerReport::default() };
        assert_eq!(verdicts(&mut farm, report.clone()), (false, false), "{}", farm.warnings());
        report.mark_full(ratios);
        assert_eq!(verdicts(&mut farm, report), (true, true), "{}", farm.warnings());
    }
}

//! A truncation that would wait for a sweep which data servers refuse.

use super::super::scope::node;
use super::*;
use metadata_server::core::TrimFailed;
use protocol::attr::TRUNCATIONS_MAX;
use protocol::data::DataError;
use protocol::meta::SetAttr;

const LARGE: u64 = 1 << 20;

impl Farm {
    fn refuse_sweeps(&mut self, error: &DataError) {
        for _ in 0..3 {
            for number in std::mem::take(&mut self.rig.trims) {
                let failure = TrimFailed::Refused(DataServerId(1), error.clone());
                let now = self.rig.now();
                self.rig.core.handle_trimmed(number, Err(failure), &mut self.rig.quorum, now);
            }
            self.pass(1100, &[]);
        }
    }

    fn resize_file(&mut self, inode: InodeId, size: u64) -> Result<(), MetaError> {
        let change = SetAttr { size: Some(size), ..SetAttr::default() };
        self.rig.write(self.admin, 0, WriteOp::Setattr { inode, change }).map(drop)
    }
}

#[test]
fn a_truncation_gets_the_lasting_cause_instead_of_waiting() {
    let mut farm = Farm::new(version::NEWEST);
    let mut write = |op| farm.rig.write(farm.admin, 0, op).expect("it is allowed");
    let MetaReply::Entry(attr) = write(node(InodeId::ROOT, "f", FileKind::File, 0, 0o644)) else {
        panic!("no file")
    };
    let inode = attr.inode;
    let MetaReply::Held { view, .. } = write(WriteOp::Hold(inode)) else { panic!("no lease") };
    let truncate_seq = view.truncate_seq();
    write(WriteOp::CommitWrite { inode, truncate_seq, end: LARGE, allocated: 0, kill_privileges: false });
    for size in (1..TRUNCATIONS_MAX as u64).flat_map(|n| [n * 1000, LARGE]) {
        farm.resize_file(inode, size).expect("the list has room");
    }
    for (error, expected) in [
        (DataError::Overloaded, MetaError::Busy),
        (DataError::Full, Errno::ENOSPC.into()),
        (DataError::Corrupt("an object".into()), Errno::EIO.into()),
    ] {
        farm.refuse_sweeps(&error);
        assert_eq!(farm.resize_file(inode, LARGE / 2), Err(expected));
    }
    assert_eq!([LARGE * 2, 0].map(|size| farm.resize_file(inode, size)), [Ok(()), Ok(())]);
}

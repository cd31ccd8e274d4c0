//! The settings for cold data, and what the leader concludes from reports about stripes.

use super::*;
use protocol::cold::{self, Code, Report, Setting};
use protocol::{MapEpoch, PoolId};

const POOL: PoolId = PoolId(1);
const HOLDER: DataServerId = DataServerId(4);

fn call(farm: &mut Farm, connection: u64, request: cold::Request) -> Response {
    farm.call(connection, Request::Monitor(monitor::Request::Cold(request)))
}

fn set_code(farm: &mut Farm, connection: u64, code: Code) -> Response {
    let pool = PoolChange::Set { name: "data".to_owned(), settings: PoolSettings::default() };
    let (nonce, settings) = (farm.rig.asked.into(), vec![Setting::Erasure(Some(code))]);
    call(farm, connection, cold::Request::Change { nonce, pool, settings })
}

/// Each server reports all groups that it leads, with so many bytes on the holder.
fn report(farm: &mut Farm, servers: &[u32], epoch: MapEpoch, held: Option<u64>) {
    for id in servers {
        let (map, connection, mut report) = (farm.map(), farm.servers[id], Report::default());
        let led = map.extents(POOL).filter(|extent| map.pgs[&extent.pg].primary == Some(DataServerId(*id)));
        report.epoch = epoch;
        let pool = report.pools.entry(POOL).or_default();
        pool.groups = led.map(|extent| (extent, true)).collect();
        pool.tally.held.extend(held.map(|bytes| (HOLDER, bytes)));
        call(farm, connection, cold::Request::Report(report)).expect("it gets orders");
    }
}

#[test]
fn a_code_needs_an_administrator_and_enough_hosts() {
    let mut farm = Farm::new(version::NEWEST);
    let admin = farm.admin.connection;
    let client = farm.rig.connect_as(Certificate::Client);
    assert!(set_code(&mut farm, client, Code::new(2, 1)).is_err());
    assert!(call(&mut farm, admin, cold::Request::Report(Report::default())).is_err());
    let refusal = set_code(&mut farm, admin, Code::new(4, 2)).unwrap_err();
    assert!(refusal.to_string().contains("erasure=2+1 fits"), "{refusal}");
    set_code(&mut farm, admin, Code::new(2, 1)).expect("it fits");
}

#[test]
fn a_server_is_removed_only_when_every_group_has_since_counted_nothing_on_it() {
    let mut farm = Farm::new(version::NEWEST);
    let admin = farm.admin.connection;
    farm.start(HOLDER.0, version::NEWEST).expect("it is admitted");
    set_code(&mut farm, admin, Code::new(2, 1)).expect("it fits");
    let before = farm.map().epoch;
    farm.rig.answer(admin, MetaRequest::SetIn { server: HOLDER, in_cluster: false }).expect("it is out");
    farm.pass(6000, &[]);
    let now = farm.map().epoch;
    let remove = |farm: &mut Farm| farm.rig.answer(admin, MetaRequest::RemoveDataServer { server: HOLDER });
    for (servers, epoch, held, obstacle) in [
        (&[1, 2][..], now, None, "may hold"),
        (&[3], before, None, "may hold"),
        (&[3], now, Some(4096), "still holds"),
    ] {
        report(&mut farm, servers, epoch, held);
        let refusal = remove(&mut farm).unwrap_err();
        assert!(refusal.to_string().contains(obstacle), "{refusal}");
    }
    report(&mut farm, &[3], now, None);
    remove(&mut farm).expect("nothing needs it");
}

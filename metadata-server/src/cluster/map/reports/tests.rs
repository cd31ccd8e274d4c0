use super::*;
use crate::replica::clocks::tests::session;
use crate::replica::{inherit_clocks, note_heard};
use protocol::map::{Member, PgConfig};
use protocol::{SessionId, StoreUuid};

#[test]
fn who_outlived_the_others_was_heard_after_them() {
    let ids = [1, 2, 3].map(DataServerId);
    let info = |id: DataServerId| DataServerInfo {
        address: "127.0.0.1:1".parse().expect("an address"),
        host: String::new(),
        up: true,
        session: SessionId(u64::from(id.0)),
        store: StoreUuid(1),
        incarnation: 1,
        crush_weight: 1,
        reweight: 1,
        failure: None,
    };
    let mut map = ClusterMap { data_servers: ids.map(|id| (id, info(id))).into(), ..ClusterMap::default() };
    let clocks = ids.map(|id| (SessionId(u64::from(id.0)), session(10_000)));
    let (mut clocks, mut down_since) = (inherit_clocks(100, clocks), Since::new());
    fn outlived(clocks: &Clocks, down_since: &Since, map: &ClusterMap) -> Vec<u32> {
        outlived_since(clocks, down_since, map, 100).into_iter().map(|id| id.0).collect()
    }
    assert_eq!(outlived(&clocks, &down_since, &map), [0; 0], "nobody was heard in this leadership");
    note_heard(&mut clocks, 200, SessionId(1));
    assert_eq!(outlived(&clocks, &down_since, &map), [1], "nobody is down");
    map.data_servers.get_mut(&ids[2]).expect("known").up = false;
    assert_eq!(outlived(&clocks, &down_since, &map), [0; 0], "that is not noticed yet");
    overdue(&mut down_since, 300, &map, 60_000);
    assert_eq!(outlived(&clocks, &down_since, &map), [0; 0]);
    note_heard(&mut clocks, 400, SessionId(1));
    assert_eq!(outlived(&clocks, &down_since, &map), [1]);
    map.data_servers.get_mut(&ids[1]).expect("known").up = false;
    assert_eq!(
        outlived(&clocks, &down_since, &map),
        [0; 0],
        "another one that is down for long proves nothing"
    );
}

#[test]
fn the_rate_of_copying_is_measured_and_tells_when_it_ends() {
    let (server, pg) = (DataServerId(1), PgId { pool: PoolId(1), seed: 0 });
    let config = PgConfig { primary: Some(server), ..PgConfig::default() };
    let map = ClusterMap { pgs: [(pg, config)].into(), ..ClusterMap::default() };
    let mut memory = DataServers::default();
    let mut report = |now, copied_objects, copied_bytes, left| {
        let group = PgReport { recovering: left, recovering_bytes: left * 1000, ..PgReport::default() };
        let groups = vec![(pg, group)];
        let report = DataServerReport { copied_objects, copied_bytes, groups, ..DataServerReport::default() };
        note_report(&mut memory.reports, &mut memory.rates, now, server, report);
        recovery(&memory.reports, &memory.rates, &map)
    };
    assert_eq!(report(0, 0, 0, 100)[0].seconds_left, None, "nothing is measured yet");
    let after = &report(2000, 20, 20_000, 80)[0];
    assert_eq!((after.objects_per_second, after.bytes_per_second), (10, 10_000));
    assert_eq!(after.seconds_left, Some(8));
    assert_eq!(report(3000, 1, 10, 79)[0].seconds_left, None, "another start of the server counts anew");
    assert!(report(4000, 80, 80_000, 0).is_empty(), "nothing is left");
}

#[test]
fn the_server_that_fills_up_first_decides_what_a_pool_can_take() {
    let member = |server| Member {
        server: DataServerId(server),
        store: Default::default(),
        incarnation: 1,
        uncertain: false,
    };
    let group = |seed, on: &[u32]| {
        let in_sync = on.iter().map(|server| member(*server)).collect();
        let config = PgConfig { primary: Some(DataServerId(on[0])), in_sync, ..PgConfig::default() };
        (PgId { pool: PoolId(1), seed }, config)
    };
    // Two replicas; server 1 has a copy of everything, 2 and 3 of half.
    let pgs = [group(0, &[1, 2]), group(1, &[1, 3])].into();
    let map = ClusterMap { pgs, ..ClusterMap::default() };
    let full = FullRatios { nearfull: 8000, full: 9000 };
    let mut memory = DataServers::default();
    assert_eq!(pool_space(&memory.reports, &map, PoolId(1), full), None, "nobody has reported");
    let mut report = |server, capacity, used, bytes| {
        let groups =
            (0..2).map(|seed| (PgId { pool: PoolId(1), seed }, PgReport { bytes, ..PgReport::default() }));
        let report = DataServerReport { capacity, used, groups: groups.collect(), ..Default::default() };
        memory.reports.insert(DataServerId(server), report);
        pool_space(&memory.reports, &map, PoolId(1), full).expect("somebody has reported")
    };
    let space = report(1, 1000, 200, 100);
    assert_eq!((space.total, space.free), (900, 700), "900 less 200, and two groups of 100 bytes");
    assert_eq!(report(2, 1000, 100, 0).free, 700, "what 2 has left suffices for twice as much");
    assert_eq!(report(3, 300, 100, 0).free, 340, "170 left, for half of what is written");
    assert_eq!(report(3, 300, 290, 0).free, 0, "full");
    let mut free_on = |file_systems: [u64; 3]| {
        for (report, file_system) in memory.reports.values_mut().zip(file_systems) {
            let disk = Some(DiskRoom { file_system, spare: 20, growth: 400 });
            (report.capacity, report.used, report.disk) = (1000, 0, disk);
        }
        pool_space(&memory.reports, &map, PoolId(1), full).map(|space| space.free)
    };
    assert_eq!(free_on([1, 2, 3]), Some(420), "others have filled the disks");
    assert_eq!(free_on([7, 7, 7]), Some(230), "both copies are on one disk");
}

#[test]
fn what_a_dead_primary_had_to_copy_is_not_counted() {
    let pg = |seed| PgId { pool: PoolId(1), seed };
    let led_by = |server| PgConfig { primary: Some(DataServerId(server)), ..PgConfig::default() };
    let map = ClusterMap { pgs: [(pg(0), led_by(1)), (pg(1), led_by(2))].into(), ..ClusterMap::default() };
    let said = |seed, recovering| (pg(seed), PgReport { recovering, ..PgReport::default() });
    let report = |groups: &[_]| DataServerReport { groups: groups.to_vec(), ..Default::default() };
    let mut memory = DataServers::default();
    memory.reports.insert(DataServerId(1), report(&[said(0, 5), said(1, 13)]));
    memory.reports.insert(DataServerId(2), report(&[said(1, 2)]));
    assert_eq!(recovering(&memory.reports, &map), 7);
}

#[test]
fn a_start_replaces_all_positions_of_the_one_before() {
    let server = DataServerId(1);
    let pg = |seed| PgId { pool: PoolId(1), seed };
    let at = |sequence| Holding::complete(protocol::replication::Position { version: 1, sequence });
    let member = Member { server, store: Default::default(), incarnation: 1, uncertain: false };
    let config = PgConfig { in_sync: vec![member], ..PgConfig::default() };
    let map = ClusterMap { pgs: [(pg(0), config.clone()), (pg(1), config)].into(), ..ClusterMap::default() };
    let mut memory = DataServers::default();
    store_positions(&mut memory.positions, server, &[(pg(0), at(9)), (pg(1), at(4))], &map);
    store_positions(&mut memory.positions, DataServerId(2), &[(pg(0), at(3))], &map);
    store_positions(&mut memory.positions, server, &[(pg(0), at(5))], &map);
    assert_eq!(memory.positions[&(server, pg(0))], at(5));
    assert_eq!(memory.positions[&(server, pg(1))], Holding::default(), "nothing was ever written there");
    assert_eq!(memory.positions[&(DataServerId(2), pg(0))], at(3));
}

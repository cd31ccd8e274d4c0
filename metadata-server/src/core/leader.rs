//! The session clocks and data servers' reports of a leader, for programs that keep them without a [`Core`](super::Core).
//!
//! Pure bookkeeping with time as an argument, in milliseconds of the server's monotonic clock. A core calls the same functions.

pub use crate::replica::clocks::Clock;

use crate::cluster::map::{self, Rates};
use crate::cluster::placement::Positions;
use crate::replica::{expired, expiry_failed, inherit_clocks, note_heard, start_clock};
use crate::state::{Session, SessionKind};
use crate::tree::leases::Leases;
use protocol::map::ClusterMap;
use protocol::meta::{DataServerReport, DiskRoom, FullRatios, PgReport, RecoveryStatus, ScrubSummary, Space};
use protocol::replication::Holding;
use protocol::{DataServerId, PgId, PoolId, SessionId};
use std::collections::{BTreeMap, BTreeSet};

/// See the module.
#[derive(Debug, Default)]
pub struct LeaderMemory {
    /// When this server became leader.
    pub since: u64,
    /// Sessions by id.
    pub clocks: BTreeMap<SessionId, Clock>,
    /// What data servers last reported.
    pub reports: BTreeMap<DataServerId, DataServerReport>,
    /// How fast data servers copy.
    rates: Rates,
    /// Positions of groups as data servers registered.
    pub positions: Positions,
    /// Data servers that hold data of another life of the cluster.
    pub strangers: BTreeSet<DataServerId>,
    /// Data servers that came back with another store in this leadership, and when.
    pub emptied: BTreeMap<DataServerId, u64>,
    /// Since when data servers are down.
    pub down_since: BTreeMap<DataServerId, u64>,
    /// What clients may cache.
    pub leases: Leases,
    last_tick: u64,
}

impl LeaderMemory {
    /// A new leader's: every session was just heard of, as nobody knows better.
    pub fn new(now: u64, sessions: impl IntoIterator<Item = (SessionId, Session)>) -> Self {
        let clocks = inherit_clocks(now, sessions);
        Self {
            since: now,
            last_tick: now,
            leases: Leases::inheriting(now, &clocks),
            clocks,
            ..Self::default()
        }
    }

    /// A session was opened.
    pub fn add(&mut self, now: u64, id: SessionId, session: Session) {
        start_clock(&mut self.clocks, now, id, session)
    }

    /// A session was heard of.
    pub fn heard(&mut self, now: u64, id: SessionId) {
        note_heard(&mut self.clocks, now, id)
    }

    /// Sessions to expire now; each is named once until [`Self::expiry_failed`].
    pub fn expired(&mut self, now: u64) -> Vec<SessionId> {
        expired(&mut self.clocks, &mut self.last_tick, now)
    }

    /// An expiry could not be proposed: try again at the next tick.
    pub fn expiry_failed(&mut self, id: SessionId) {
        expiry_failed(&mut self.clocks, id)
    }

    /// The newest session that the client with this certificate opened with `nonce`.
    pub fn by_nonce(&self, certificate: &str, nonce: u128) -> Option<SessionId> {
        self.clocks.iter().rev().find(|(_, clock)| clock.is_of(certificate, nonce)).map(|(id, _)| *id)
    }

    /// A data server said how far its groups are. One that it is in and does not name is empty there.
    pub fn note_positions(&mut self, server: DataServerId, said: &[(PgId, Holding)], map: &ClusterMap) {
        map::store_positions(&mut self.positions, server, said, map)
    }

    /// The live session of a data server.
    pub fn session_of(&self, server: DataServerId) -> Option<SessionId> {
        let kind = SessionKind::Data(server);
        self.clocks.iter().find(|(_, clock)| clock.session.kind == kind).map(|(id, _)| *id)
    }

    /// Data servers that have been down for `limit` milliseconds and still take part in placement.
    pub fn overdue(&mut self, now: u64, map: &ClusterMap, limit: u64) -> Vec<DataServerId> {
        map::overdue(&mut self.down_since, now, map, limit)
    }

    /// Data servers that were heard after this leadership began, and after every other that is down was noticed to be. (Who is
    /// up may be dead, and not known to be.)
    pub fn outlived(&self, map: &ClusterMap) -> BTreeSet<DataServerId> {
        map::outlived_since(&self.clocks, &self.down_since, map, self.since)
    }

    /// Objects still to be copied, as the groups' present primaries count them: what a server said that has died
    /// since, or has handed a group on, is nobody's work any more.
    pub fn recovering(&self, map: &ClusterMap) -> u64 {
        map::recovering(&self.reports, map)
    }

    /// A data server said what it holds.
    pub fn note_report(&mut self, now: u64, server: DataServerId, report: DataServerReport) {
        map::note_report(&mut self.reports, &mut self.rates, now, server, report)
    }

    /// Milliseconds since a data server's last report.
    pub fn silence(&self, now: u64, server: DataServerId) -> Option<u64> {
        map::report_age(&self.rates, now, server)
    }

    /// What is still to be copied, by the primaries that copy it, as in [`Self::recovering`].
    pub fn recovery(&self, map: &ClusterMap) -> Vec<RecoveryStatus> {
        map::recovery(&self.reports, &self.rates, map)
    }

    /// What the present primaries said about their groups.
    pub fn led_groups(&self, map: &ClusterMap) -> impl Iterator<Item = (DataServerId, PgId, PgReport)> {
        map::led_groups(&self.reports, map)
    }

    /// What scrubs did and found.
    pub fn scrub_summary(&self, map: &ClusterMap) -> ScrubSummary {
        map::scrub_summary(&self.reports, map)
    }

    /// Bytes that the running servers on one file system use, and those that they could.
    pub fn shared_room(&self, map: &ClusterMap, disk: DiskRoom) -> (u64, u64) {
        map::shared_room(&self.reports, map, disk)
    }

    /// Space of a pool, replicas counted once: what is in it, and what can be written until the first of the data servers
    /// that hold it is full. Each server's share is that of the pool's groups which are on it, so that the one that fills
    /// up first decides; or the file system that does, with all servers on it. `None` while none of them has reported.
    pub fn space(&self, map: &ClusterMap, pool: PoolId, full: FullRatios) -> Option<Space> {
        map::pool_space(&self.reports, map, pool, full)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use protocol::map::DataServerInfo;
    use protocol::meta::{ClientInfo, PgReport};
    use protocol::{StoreUuid, Timestamp};

    fn session(timeout_ms: u32) -> Session {
        Session {
            nonce: 7,
            timeout_ms,
            certificate: "client".into(),
            info: ClientInfo::default(),
            kind: SessionKind::Client,
            opened: Timestamp::default(),
        }
    }

    #[test]
    fn a_silent_session_expires_once() {
        let mut memory = LeaderMemory::new(0, [(SessionId(1), session(1000))]);
        assert!(memory.expired(1000).is_empty());
        memory.heard(1000, SessionId(1));
        for now in (1100..=2500).step_by(100) {
            assert!(memory.expired(now).is_empty(), "at {now}");
        }
        assert_eq!(memory.expired(2600), [SessionId(1)]);
        assert!(memory.expired(2700).is_empty());
    }

    #[test]
    fn many_sessions_end_a_few_at_a_time() {
        let data = Session { kind: SessionKind::Data(DataServerId(1)), ..session(1000) };
        let clients = (1..=40).map(|id| (SessionId(id), session(1000)));
        let mut memory = LeaderMemory::new(0, clients.chain([(SessionId(99), data)]));
        assert!(memory.expired(1000).is_empty());
        let ended = [1600, 1700, 1800, 1900].map(|now| memory.expired(now));
        assert_eq!(ended.each_ref().map(Vec::len), [16, 16, 9, 0]);
        assert_eq!(ended[0][0], SessionId(99), "everybody waits for its groups");
    }

    #[test]
    fn a_pause_of_the_server_is_not_held_against_its_clients() {
        let mut memory = LeaderMemory::new(0, [(SessionId(1), session(1000))]);
        assert!(memory.expired(100).is_empty());
        assert!(memory.expired(60_000).is_empty(), "the server slept for a minute");
    }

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
        let mut map =
            ClusterMap { data_servers: ids.map(|id| (id, info(id))).into(), ..ClusterMap::default() };
        let clocks = ids.map(|id| (SessionId(u64::from(id.0)), session(10_000)));
        let mut memory = LeaderMemory::new(100, clocks);
        fn outlived(memory: &LeaderMemory, map: &ClusterMap) -> Vec<u32> {
            memory.outlived(map).into_iter().map(|id| id.0).collect()
        }
        assert_eq!(outlived(&memory, &map), [0; 0], "nobody was heard in this leadership");
        memory.heard(200, SessionId(1));
        assert_eq!(outlived(&memory, &map), [1], "nobody is down");
        map.data_servers.get_mut(&ids[2]).expect("known").up = false;
        assert_eq!(outlived(&memory, &map), [0; 0], "that is not noticed yet");
        memory.overdue(300, &map, 60_000);
        assert_eq!(outlived(&memory, &map), [0; 0]);
        memory.heard(400, SessionId(1));
        assert_eq!(outlived(&memory, &map), [1]);
        map.data_servers.get_mut(&ids[1]).expect("known").up = false;
        assert_eq!(outlived(&memory, &map), [0; 0], "another one that is down for long proves nothing");
    }

    #[test]
    fn the_rate_of_copying_is_measured_and_tells_when_it_ends() {
        use protocol::map::PgConfig;
        let (server, pg) = (DataServerId(1), PgId { pool: PoolId(1), seed: 0 });
        let config = PgConfig { primary: Some(server), ..PgConfig::default() };
        let map = ClusterMap { pgs: [(pg, config)].into(), ..ClusterMap::default() };
        let mut memory = LeaderMemory::default();
        let mut report = |now, copied_objects, copied_bytes, left| {
            let group = PgReport { recovering: left, recovering_bytes: left * 1000, ..PgReport::default() };
            let groups = vec![(pg, group)];
            let report =
                DataServerReport { copied_objects, copied_bytes, groups, ..DataServerReport::default() };
            memory.note_report(now, server, report);
            memory.recovery(&map)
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
        use protocol::map::{Member, PgConfig};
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
        let mut memory = LeaderMemory::default();
        assert_eq!(memory.space(&map, PoolId(1), full), None, "nobody has reported");
        let mut report = |server, capacity, used, bytes| {
            let groups = (0..2)
                .map(|seed| (PgId { pool: PoolId(1), seed }, PgReport { bytes, ..PgReport::default() }));
            let report = DataServerReport { capacity, used, groups: groups.collect(), ..Default::default() };
            memory.reports.insert(DataServerId(server), report);
            memory.space(&map, PoolId(1), full).expect("somebody has reported")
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
            memory.space(&map, PoolId(1), full).map(|space| space.free)
        };
        assert_eq!(free_on([1, 2, 3]), Some(420), "others have filled the disks");
        assert_eq!(free_on([7, 7, 7]), Some(230), "both copies are on one disk");
    }

    #[test]
    fn a_session_answers_to_its_own_client_only() {
        let server = Session { kind: SessionKind::Data(DataServerId(1)), ..session(1000) };
        let memory = LeaderMemory::new(0, [(SessionId(1), server), (SessionId(2), session(1000))]);
        assert_eq!(
            memory.by_nonce("client", 7),
            Some(SessionId(2)),
            "not the data server's, whose nonce is known"
        );
        assert_eq!(memory.by_nonce("another", 7), None);
        assert_eq!(memory.by_nonce("client", 8), None);
    }

    #[test]
    fn what_a_dead_primary_had_to_copy_is_not_counted() {
        use protocol::map::PgConfig;
        let pg = |seed| PgId { pool: PoolId(1), seed };
        let led_by = |server| PgConfig { primary: Some(DataServerId(server)), ..PgConfig::default() };
        let map =
            ClusterMap { pgs: [(pg(0), led_by(1)), (pg(1), led_by(2))].into(), ..ClusterMap::default() };
        let said = |seed, recovering| (pg(seed), PgReport { recovering, ..PgReport::default() });
        let report = |groups: &[_]| DataServerReport { groups: groups.to_vec(), ..Default::default() };
        let mut memory = LeaderMemory::default();
        memory.reports.insert(DataServerId(1), report(&[said(0, 5), said(1, 13)]));
        memory.reports.insert(DataServerId(2), report(&[said(1, 2)]));
        assert_eq!(memory.recovering(&map), 7);
    }

    #[test]
    fn a_start_replaces_all_positions_of_the_one_before() {
        use protocol::map::{Member, PgConfig};
        let server = DataServerId(1);
        let pg = |seed| PgId { pool: PoolId(1), seed };
        let at = |sequence| Holding::complete(protocol::replication::Position { version: 1, sequence });
        let member = Member { server, store: Default::default(), incarnation: 1, uncertain: false };
        let config = PgConfig { in_sync: vec![member], ..PgConfig::default() };
        let map =
            ClusterMap { pgs: [(pg(0), config.clone()), (pg(1), config)].into(), ..ClusterMap::default() };
        let mut memory = LeaderMemory::default();
        memory.note_positions(server, &[(pg(0), at(9)), (pg(1), at(4))], &map);
        memory.note_positions(DataServerId(2), &[(pg(0), at(3))], &map);
        memory.note_positions(server, &[(pg(0), at(5))], &map);
        assert_eq!(memory.positions[&(server, pg(0))], at(5));
        assert_eq!(memory.positions[&(server, pg(1))], Holding::default(), "nothing was ever written there");
        assert_eq!(memory.positions[&(DataServerId(2), pg(0))], at(3));
    }
}

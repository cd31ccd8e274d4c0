//! Clones, shutdowns, and servers that clients cannot reach.

use super::*;
use metadata_server::cluster::placement::forecast::Forecast;
use protocol::fleet::{self, Shutdown};
use protocol::health::Report;
use protocol::lease::Parts;

impl Farm {
    /// Returns how many mounts still defer work.
    fn announce(&mut self, role: Certificate, what: Shutdown) -> Result<usize, String> {
        let request = protocol::access::Request::Fleet(fleet::Request::Stop(what));
        self.rig.access_by((role, "node"), request).map(|reply| match reply {
            protocol::access::Reply::Fleet(fleet::Reply::Deferring(mounts)) => mounts.len(),
            _ => 0,
        })
    }

    fn may_defer(&mut self) -> bool {
        let mount = self.rig.mount(self.rig.asked.into());
        let is_granted = !self.rig.leased(mount, InodeId::ROOT, 0).is_empty();
        self.rig.answer(mount.connection, MetaRequest::CloseSession).expect("the session ends");
        is_granted
    }

    fn primaries_on(&self, id: u32) -> usize {
        self.map().pgs.values().filter(|config| config.primary == Some(DataServerId(id))).count()
    }
}

#[test]
fn a_clone_is_refused_while_its_original_answers() {
    let mut farm = Farm::new(version::NEWEST);
    let clone = farm.rig.connect_server(Certificate::Data, 2);
    farm.rig.core.handle_announced(clone, Version::own());
    let said = DataServerRegistration { address: ([127, 0, 0, 9], 1).into(), ..registration(2, 99) };
    let register = |farm: &mut Farm| farm.rig.answer(clone, MetaRequest::RegisterDataServer(said.clone()));
    assert_eq!(register(&mut farm), Err(MetaError::Overloaded));
    farm.pass(1000, &[]);
    assert!(matches!(register(&mut farm), Err(MetaError::Refused(_))));
    assert!(farm.warnings().contains("and at 127.0.0.9:1 too"));
    farm.pass(2000, &[2]);
    assert!(register(&mut farm).is_ok(), "the server has moved");
}

#[test]
fn a_stop_recalls_deferred_work_and_allows_none_while_groups_take_no_writes() {
    let mut farm = Farm::new(version::NEWEST);
    let mount = farm.rig.mount(2);
    assert_eq!(farm.rig.leased(mount, InodeId::ROOT, 0).len(), 1);
    assert!(farm.announce(Certificate::Client, Shutdown::Machine).is_err());
    assert_eq!(farm.announce(Certificate::Data, Shutdown::Machine), Ok(1));
    assert_eq!(farm.rig.told(mount), [Notice::ReturnWriteBehind(None)]);
    farm.rig.batch(mount, |batch| batch.returns = vec![(InodeId::ROOT, Parts::NONE)]);
    assert_eq!(farm.announce(Certificate::Data, Shutdown::Machine), Ok(0));
    farm.rig.lead();
    farm.start(1, version::NEWEST).unwrap();
    farm.pass(20_000, &[2, 3]);
    assert!(!farm.may_defer(), "the next leader knows, and one replica is too few");
    [2, 3].into_iter().for_each(|id| farm.start(id, version::NEWEST).unwrap());
    assert!(farm.announce(Certificate::Data, Shutdown::Cancelled).is_err());
    farm.announce(Certificate::Admin, Shutdown::Cancelled).unwrap();
    assert!(farm.may_defer());
}

#[test]
fn a_prepared_stop_moves_no_data_and_ends_when_all_servers_have_restarted() {
    let mut farm = Farm::new(version::NEWEST);
    assert_eq!(farm.announce(Certificate::Admin, Shutdown::Cluster), Ok(0));
    farm.pass(50_000, &[3]);
    assert!(farm.map().data_servers.values().all(|info| info.reweight > 0));
    assert!(!farm.may_defer() && farm.warnings().contains("a stop of the cluster is prepared"));
    (1..=3).for_each(|id| farm.start(id, version::NEWEST).unwrap());
    farm.pass(2_000, &[]);
    assert!(farm.may_defer() && !farm.warnings().contains("is prepared"));
}

#[test]
fn a_server_that_a_client_cannot_reach_is_named_and_no_primary() {
    let mut farm = Farm::new(version::NEWEST);
    let before = farm.primaries_on(2);
    farm.call(farm.admin.connection, Request::Report(Report::Unreachable(DataServerId(2)))).unwrap();
    farm.pass(1_000, &[]);
    assert!(before > 0 && farm.primaries_on(2) == 0 && farm.warnings().contains("cannot reach it"));
    farm.pass(11_000, &[]);
    assert!(farm.primaries_on(2) == before && !farm.warnings().contains("cannot reach it"));
}

#[test]
fn a_forecast_names_the_servers_that_take_over() {
    let mut farm = Farm::new(version::NEWEST);
    farm.start(4, version::NEWEST).unwrap();
    farm.pass(3_000, &[]);
    let sizes: BTreeMap<_, _> = farm.map().pgs.keys().map(|pg| (*pg, 10)).collect();
    let forecast = Forecast::new(farm.map().clone(), &sizes, &[DataServerId(4)]);
    let lacking = |id| (DataServerId(id), 10 * (sizes.len() - farm.groups_on(id)) as i64);
    assert_eq!((forecast.growth, forecast.stranded), ([1, 2, 3].map(lacking).into(), 0));
}

#[test]
fn an_older_copy_that_outlives_the_other_members_waits() {
    let mut farm = Farm::new(version::NEWEST);
    farm.pass(15_000, &[2, 3]);
    farm.servers.retain(|id, _| *id == 1);
    for starts in [vec![10, 20], vec![10, 30]] {
        farm.rig.core.handle_disconnected(farm.servers[&1]);
        let connection = farm.rig.connect_server(Certificate::Data, 1);
        farm.rig.core.handle_announced(connection, Version::own());
        let said = DataServerRegistration { starts, ..registration(1, connection) };
        farm.rig.answer(connection, MetaRequest::RegisterDataServer(said)).expect("it is admitted");
        farm.servers.insert(1, connection);
    }
    for id in [2, 3, 1] {
        let request = MetaRequest::DeclareLost { nonce: 900 + u128::from(id), server: DataServerId(id) };
        farm.rig.answer(farm.admin.connection, request).expect("groups wait for it");
    }
    farm.pass(1000, &[]);
    for config in farm.map().pgs.values() {
        assert!(config.primary.is_none() && config.in_sync[0].store != StoreUuid(1), "{config:?}");
    }
}

#[test]
fn copies_stay_until_the_last_member_has_shown_that_it_lives() {
    let mut farm = Farm::new(version::NEWEST);
    farm.set_pool(1, 1);
    farm.pass(500, &[2]);
    let alone = Vec::from_iter(farm.map().pgs.values().filter(|config| config.in_sync.len() == 1));
    assert!(alone.iter().any(|config| config.primary == Some(DataServerId(2))));
    for config in alone {
        // Former members delete their copies once it is activated.
        assert_eq!(config.activated, config.primary != Some(DataServerId(2)), "{config:?}");
    }
}

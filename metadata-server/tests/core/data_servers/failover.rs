//! Silent data servers.

use super::*;
use protocol::failover::{PRIMARY_LEASE_MS, UNRESPONSIVE_MS};

#[test]
fn a_silent_server_is_replaced_when_its_primary_lease_has_ended_and_returns_as_a_learner() {
    let mut farm = Farm::new(version::NEWEST);
    farm.pass(PRIMARY_LEASE_MS, &[1]);
    assert_eq!(farm.groups_on(1), 32, "it may still serve reads");
    farm.pass(UNRESPONSIVE_MS - PRIMARY_LEASE_MS + 200, &[1]);
    assert_eq!(farm.groups_on(1), 0);
    assert!(farm.map().data_servers[&DataServerId(1)].up, "its session goes on");
    assert!(farm.map().pgs.values().all(|config| config.activated && config.learners.is_empty()));
    assert!(farm.warnings().contains("data server 1 is unresponsive"));
    farm.call(farm.servers[&1], Request::RenewPrimaryLease).expect("the session lives");
    farm.rig.pass(100, &[]);
    assert!(farm.map().pgs.values().all(|config| config.learners.len() == 1 && config.in_sync.len() == 2));
    assert!(!farm.warnings().contains("unresponsive"));
}

#[test]
fn a_primary_lease_names_the_map_after_a_failover_in_flight() {
    let mut farm = Farm::new(version::NEWEST);
    farm.pass(UNRESPONSIVE_MS - 100, &[1]);
    farm.rig.ms += 100;
    let now = farm.rig.now();
    farm.rig.core.handle_tick(&mut farm.rig.quorum, now);
    assert!(!farm.rig.quorum.proposed.is_empty() && farm.groups_on(1) == 32, "the plan is in flight");
    let renewal = farm.send(farm.servers[&1], Request::RenewPrimaryLease);
    let heartbeat = farm.rig.ask(farm.servers[&1], MetaRequest::DataHeartbeat(Default::default()));
    farm.rig.end_rounds();
    farm.rig.settle();
    assert_eq!(farm.groups_on(1), 0);
    let epoch = farm.map().epoch;
    assert!(
        matches!(&farm.rig.responses[&renewal], Ok(Reply::PrimaryLease(lease)) if lease.map_epoch == epoch)
    );
    assert!(
        matches!(farm.rig.answers[&heartbeat], Ok(MetaReply::DataSession { map_epoch, .. }) if map_epoch == epoch)
    );
}

#[test]
fn a_new_leader_waits_for_the_leases_of_the_last() {
    let mut farm = Farm::new(version::NEWEST);
    farm.pass(1000, &[1]);
    farm.rig.lead();
    (2..=3).for_each(|id| farm.start(id, version::NEWEST).expect("it is admitted"));
    farm.pass(PRIMARY_LEASE_MS, &[1]);
    assert_eq!(farm.groups_on(1), 32);
    farm.pass(500, &[1]);
    assert_eq!(farm.groups_on(1), 0);
}

#[test]
fn silence_changes_nothing_where_too_few_members_would_remain() {
    let mut farm = Farm::new(version::NEWEST);
    let before = farm.map().pgs.clone();
    farm.pass(5000, &[1, 2]);
    assert_eq!(farm.map().pgs, before);
    let (pg, config) =
        before.iter().find(|(_, config)| config.primary == Some(DataServerId(3))).expect("one");
    let resign = MetaRequest::ProposePg { pg: *pg, version: config.version, change: PgChange::Resign };
    assert!(
        matches!(farm.rig.answer(farm.servers[&3], resign), Err(MetaError::Refused(why)) if why.contains("unresponsive"))
    );
}

#[test]
fn the_last_copy_must_be_heard_after_the_others_fell_silent() {
    let mut farm = Farm::new(version::NEWEST);
    farm.set_pool(3, 1);
    farm.pass(1000, &[1, 2]);
    farm.pass(5000, &[1, 2, 3]);
    assert!(
        farm.map().pgs.values().all(|config| config.in_sync.len() == 3),
        "all three may have lost their power"
    );
}

#[test]
fn when_many_servers_fall_silent_together_their_sessions_decide() {
    let mut farm = Farm::new(version::NEWEST);
    (4..=6).for_each(|id| farm.start(id, version::NEWEST).expect("it is admitted"));
    farm.pass(3000, &[]);
    assert!((1..=6).all(|id| farm.groups_on(id) > 0));
    farm.pass(2000, &[1]);
    assert_eq!(farm.groups_on(1), 0);
    farm.pass(1000, &[1, 2, 3]);
    let before = farm.map().pgs.clone();
    farm.pass(3000, &[1, 2, 3]);
    assert_eq!(farm.map().pgs, before, "no further server is dropped, and the first is not taken back");
    let held = farm.groups_on(2);
    farm.pass(300, &[1, 2]);
    assert!(farm.groups_on(2) < held, "a third of them may be a rack");
}

#[test]
fn only_data_servers_have_primary_leases() {
    let mut farm = Farm::new(version::NEWEST);
    assert!(matches!(
        farm.call(farm.admin.connection, Request::RenewPrimaryLease),
        Err(MetaError::Refused(_))
    ));
}

/// Two replicas that are both needed. Server 1 stalls beyond its session, and 2 dies when it is to take over.
#[test]
fn a_member_that_was_only_away_leads_unless_the_group_has_served_without_it() {
    for has_served in [false, true] {
        let (mut farm, pg) = taking_over_from_a_stalled_server();
        let stalled = farm.servers[&1];
        farm.pass(if has_served { 500 } else { 0 }, &[1]);
        farm.register(1, (stalled, stalled)).expect("the same start is admitted again");
        farm.pass(12_000, &[2]);
        let config = &farm.map().pgs[&pg];
        assert_eq!(config.primary, (!has_served).then_some(DataServerId(1)), "{config:?}");
        assert_eq!(config.interruptions, []);
    }
}

fn taking_over_from_a_stalled_server() -> (Farm, protocol::PgId) {
    let mut farm = Farm::new(version::NEWEST);
    farm.set_pool(2, 2);
    farm.pass(3000, &[]);
    let is_shared = |config: &protocol::map::PgConfig| {
        config.primary == Some(DataServerId(1)) && config.in_sync_member(DataServerId(2)).is_some()
    };
    let pg = *farm.map().pgs.iter().find(|(_, config)| is_shared(config)).expect("a group on both").0;
    while farm.map().pgs[&pg].certain().count() > 1 {
        for id in [2, 3] {
            farm.call(farm.servers[&id], Request::RenewPrimaryLease).expect("the session lives");
        }
        farm.rig.pass(100, &[]);
    }
    assert_eq!(farm.map().pgs[&pg].primary, Some(DataServerId(2)));
    (farm, pg)
}

fn restart(farm: &mut Farm, id: u32, clean: bool) {
    let connection = farm.rig.connect_server(Certificate::Data, id);
    farm.rig.core.handle_announced(connection, Version::up_to(version::NEWEST));
    let said = DataServerRegistration { clean, ..registration(id, connection) };
    farm.rig.answer(connection, MetaRequest::RegisterDataServer(said)).expect("it is admitted");
    farm.servers.insert(id, connection);
}

/// The primary, server 2, asks for server 1. `None` if it is to ask again.
fn is_reinstated(farm: &mut Farm, pg: protocol::PgId) -> Option<bool> {
    let asked = protocol::failover::Reinstatement {
        pg,
        version: farm.map().pgs[&pg].version,
        server: DataServerId(1),
    };
    for other in [farm.admin.connection, farm.servers[&3]] {
        assert!(matches!(farm.call(other, Request::Reinstate(asked)), Err(MetaError::Refused(_))));
    }
    let reply = farm.call(farm.servers[&2], Request::Reinstate(asked)).ok()?;
    Some(reply != Reply::NotReinstated(asked))
}

#[test]
fn a_member_that_was_only_away_is_reinstated_unless_it_may_lack_writes() {
    for (clean, min_size) in [(true, 2), (false, 2), (true, 1)] {
        let (mut farm, pg) = taking_over_from_a_stalled_server();
        farm.pass(500, &[1]);
        assert_eq!(is_reinstated(&mut farm, pg), None, "it is still away");
        restart(&mut farm, 1, clean);
        farm.set_pool(2, min_size);
        farm.pass(500, &[]);
        let config = farm.map().pgs[&pg].clone();
        assert!(config.activated && config.certain().count() == 1 && config.in_sync.len() == 2, "{config:?}");
        let lacks_nothing = clean && min_size == 2;
        assert_eq!(is_reinstated(&mut farm, pg), Some(lacks_nothing));
        let config = &farm.map().pgs[&pg];
        assert_eq!((config.certain().count() == 2, !config.activated), (lacks_nothing, lacks_nothing));
    }
}

#[test]
fn a_member_that_is_away_is_remembered_through_other_changes() {
    let (mut farm, pg) = taking_over_from_a_stalled_server();
    farm.pass(500, &[1]);
    let (version, change) = (farm.map().pgs[&pg].version, PgChange::Drop(DataServerId(3)));
    farm.rig
        .answer(farm.servers[&2], MetaRequest::ProposePg { pg, version, change })
        .expect("it is no member");
    restart(&mut farm, 2, true);
    farm.pass(500, &[1]);
    restart(&mut farm, 1, true);
    farm.pass(500, &[]);
    assert_eq!(is_reinstated(&mut farm, pg), Some(true));
}

#[test]
fn a_member_that_was_only_away_asks_for_itself_when_the_primary_is_lost() {
    for (clean, min_size) in [(true, 2), (false, 2), (true, 1)] {
        let (mut farm, pg) = taking_over_from_a_stalled_server();
        let ask = |farm: &mut Farm, from: u32| {
            let asked = protocol::failover::Reinstatement {
                pg,
                version: farm.map().pgs[&pg].version,
                server: DataServerId(1),
            };
            farm.call(farm.servers[&from], Request::Reinstate(asked))
                .ok()
                .map(|reply| reply != Reply::NotReinstated(asked))
        };
        farm.pass(500, &[1]);
        restart(&mut farm, 1, clean);
        farm.set_pool(2, min_size);
        assert_eq!(ask(&mut farm, 1), None, "there is a primary");
        farm.pass(12_000, &[2]);
        let lacks_nothing = clean && min_size == 2;
        assert_eq!([3, 1].map(|from| ask(&mut farm, from)), [None, Some(lacks_nothing)]);
        farm.pass(500, &[2]);
        assert_eq!(farm.map().pgs[&pg].primary, lacks_nothing.then_some(DataServerId(1)));
    }
}

//! The cluster's protocol version.

use super::*;
use metadata_server::state::prep::load;
use metadata_server::state::record::Progress;
use protocol::version::{NEWEST, OLDEST};

/// A cluster of the oldest version whose leader and first two data servers are new.
fn half_upgraded() -> Farm {
    let mut farm = Farm::new(OLDEST);
    farm.rig.core.set_version(Version::up_to(NEWEST));
    (1..=2).for_each(|id| farm.start(id, NEWEST).expect("it is admitted"));
    farm
}

fn format(farm: &Farm) -> Option<u32> {
    load(&farm.rig.core.machine().committed(), &key::system("format_version")).expect("memory")
}

#[test]
fn the_version_rises_only_when_every_server_is_ready() {
    let mut farm = half_upgraded();
    let refused = farm.versions(monitor::Request::FinishUpgrade);
    assert_eq!((refused.cluster, refused.obstacles.len(), format(&farm)), (OLDEST, 1, Some(13)));
    assert!(refused.obstacles[0].starts_with("data server 3 speaks"));
    farm.rig.core.handle_disconnected(farm.servers[&3]);
    assert!(
        farm.versions(monitor::Request::FinishUpgrade).obstacles[0]
            .starts_with("data server 3 is not connected")
    );
    farm.start(3, NEWEST).expect("it is admitted");
    assert_eq!(farm.versions(monitor::Request::Versions).cluster, OLDEST, "only an administrator finishes");
    let client = farm.rig.connect();
    assert!(farm.call(client, Request::Monitor(monitor::Request::FinishUpgrade)).is_err());
    for _ in 0..2 {
        assert_eq!(
            (farm.versions(monitor::Request::FinishUpgrade).cluster, format(&farm)),
            (NEWEST, Some(13))
        );
    }
}

#[test]
fn an_older_server_takes_no_part_in_an_upgraded_cluster() {
    let mut farm = Farm::new(NEWEST);
    assert!(
        matches!(farm.start(3, OLDEST), Err(MetaError::Refused(why)) if why.contains("install a newer zabfs"))
    );
    farm.rig.core.set_version(Version::up_to(OLDEST));
    assert!(
        matches!(farm.rig.core.poll_action(), Some(Action::Fatal(why)) if why.contains("install a newer zabfs"))
    );
}

#[test]
fn a_server_that_is_down_and_out_is_no_obstacle() {
    let mut farm = half_upgraded();
    farm.rig.core.handle_disconnected(farm.servers.remove(&3).expect("it runs"));
    farm.pass(11_000, &[]);
    assert_eq!(farm.versions(monitor::Request::FinishUpgrade).cluster, OLDEST);
    let out = MetaRequest::SetIn { server: DataServerId(3), in_cluster: false };
    farm.rig.answer(farm.admin.connection, out).expect("it is taken out");
    assert_eq!(farm.versions(monitor::Request::FinishUpgrade).cluster, NEWEST);
}

#[test]
fn an_older_server_that_is_not_in_the_map_yet_is_an_obstacle() {
    let mut farm = half_upgraded();
    farm.start(3, NEWEST).expect("it is admitted");
    let connection = farm.rig.connect_server(Certificate::Data, 4);
    farm.rig.core.handle_announced(connection, Version::up_to(OLDEST));
    assert!(farm.versions(monitor::Request::FinishUpgrade).obstacles[0].starts_with("data server 4 speaks"));
}

/// A leader of the same state without a version, as the first release wrote it.
pub(super) fn of_the_first_release(farm: &Farm) -> Rig {
    let mut rows = BTreeMap::from_iter(farm.rig.core.rows().expect("memory"));
    let progress = Progress { zab_epoch: 0, counter: 0, ..farm.rig.core.machine().progress() };
    rows.insert(key::system("progress"), postcard::to_vec(&progress).expect("it encodes").into());
    rows.remove(&key::system("protocol_version"));
    rows.remove(&key::system("setting_pg_autoscale"));
    rows.insert(key::system("format_version"), postcard::to_vec(&9_u32).expect("it encodes").into());
    Rig::speaking(NEWEST, rows)
}

#[test]
fn an_older_state_rises_with_its_first_transaction() {
    let rig = of_the_first_release(&Farm::new(NEWEST));
    let state = rig.core.machine().committed();
    assert_eq!(load(&state, &key::system("protocol_version")).expect("memory"), Some(OLDEST));
    assert_eq!(load(&state, &key::system("format_version")).expect("memory"), Some(13_u32));
    let autoscale = load::<String>(&state, &key::system("setting_pg_autoscale")).expect("memory");
    assert_eq!(autoscale, None, "it would move data");
}

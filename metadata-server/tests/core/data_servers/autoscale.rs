//! `pg_num` follows the number of data servers.

use super::*;
use protocol::meta::{BalanceOrder, DataServerReport, FullRatios, PgReport};

fn grown(version: u16, servers: u32) -> Farm {
    let mut farm = Farm::new(version);
    (4..=servers).for_each(|id| farm.start(id, version).expect("it is admitted"));
    farm
}

#[test]
fn with_the_balancer_85_percent_of_thirty_servers_are_usable() {
    let mut farm = grown(version::NEWEST, 30);
    let balance = MetaRequest::Balance { nonce: 1, order: BalanceOrder::Auto(true) };
    farm.rig.answer(farm.admin.connection, balance).expect("it is switched on");
    farm.pass(40_000, &[]);
    assert_eq!(farm.map().pgs.len(), 512);
    let fullest = (1..=30).map(|id| farm.groups_on(id)).max().expect("there are servers");
    let full_ratio = f64::from(FullRatios::default().full) / f64::from(FullRatios::ONE);
    let usable = 512.0 * 3.0 / 30.0 / fullest as f64 * full_ratio;
    assert!(usable >= 0.85, "{usable} of the space is usable");
    assert!(!farm.warnings().contains("too few"));
}

#[test]
fn an_older_cluster_is_told_the_command_until_an_administrator_chooses() {
    let mut farm = Farm::new(version::NEWEST);
    farm.rig = upgrade::of_the_first_release(&farm);
    farm.admin = Owner { connection: farm.rig.connect_as(Certificate::Admin), ..farm.admin };
    let open = MetaRequest::OpenSession { nonce: 77, timeout_ms: 300_000, info: Default::default() };
    let Ok(MetaReply::Session { session, .. }) = farm.rig.answer(farm.admin.connection, open) else {
        panic!("a session")
    };
    farm.admin.session = session;
    (1..=7).for_each(|id| farm.start(id, version::NEWEST).expect("it is admitted"));
    farm.pass(6000, &[]);
    assert!(farm.warnings().ends_with("or 'zabfs config set pg_autoscale on'"));
    farm.configure("pg_autoscale", "off").expect("it is set");
    farm.pass(6000, &[]);
    assert_eq!((farm.map().pgs.len(), farm.warnings().contains("too few")), (32, false));
    farm.configure("pg_autoscale", "on").expect("it is set");
    farm.pass(6000, &[]);
    assert_eq!(farm.map().pgs.len(), 128);
}

#[test]
fn a_pool_is_split_by_size_while_the_servers_have_room() {
    let mut farm = Farm::new(version::NEWEST);
    let mut groups_for = |objects: u64, bytes: u64| {
        for _ in 0..12 {
            let count = farm.map().pgs.len() as u64;
            let each = PgReport { objects: objects / count, bytes: bytes / count, ..PgReport::default() };
            let groups = farm.map().pgs.keys().map(|pg| (*pg, each)).collect();
            let report = DataServerReport { capacity: 1 << 60, groups, ..DataServerReport::default() };
            for connection in farm.servers.clone().into_values() {
                farm.rig.answer(connection, MetaRequest::DataHeartbeat(report.clone())).expect("it is heard");
            }
            farm.pass(1500, &[]);
        }
        farm.map().pgs.len()
    };
    assert_eq!([groups_for(2_000_000, 1 << 40), groups_for(2_200_000, 1 << 40)], [32, 64]);
    assert_eq!([groups_for(2_200_000, 9 << 40), groups_for(1 << 40, 9 << 40)], [128, 256]);
}

#[test]
fn a_pool_has_up_to_32768_groups() {
    let mut farm = Farm::new(version::NEWEST);
    let settings = PoolSettings { pg_num: Some(32_769), ..PoolSettings::default() };
    let change = PoolChange::Set { name: "data".to_owned(), settings };
    let refusal = farm.rig.answer(farm.admin.connection, MetaRequest::ChangePool { nonce: 99, change });
    assert!(matches!(refusal, Err(MetaError::Refused(why)) if why.contains("1 to 32768")));
}

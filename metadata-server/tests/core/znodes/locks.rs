//! Named locks as znodes.

use super::super::coordination::{claim, lock, unlock};
use super::*;
use protocol::coordination::{Op as Coordination, Target};

const LOCK: &str = "/.zabfs/locks/n";

/// Returns the child's path and czxid.
fn join(zoo: &mut Zoo) -> (String, u64) {
    match zoo.run(new(&format!("{LOCK}/x__lock__"), Lifetime::Ephemeral, true)) {
        Ok(Outcome::Created(path, stat)) => (path, stat.czxid),
        other => panic!("a contender was answered by {other:?}"),
    }
}

#[test]
fn mounts_and_clients_stand_in_one_queue() {
    let mut zoo = Zoo::new();
    let mount = zoo.mount;
    assert!(zoo.children(LOCK).is_empty());
    zoo.apply(mount, [lock(true)]);
    let mounts = format!("{LOCK}/zabfs-lock-0000000000__WRIT__0000000000__lock__0000000000");
    let (clients, token) = join(&mut zoo);
    assert_eq!(zoo.events(), [format!("+{mounts}"), format!("+{LOCK}/x__lock__0000000001")]);
    assert_eq!(zoo.run(delete(&mounts)), Err(Error::NoAuth));
    assert_eq!(zoo.run(plain(&format!("{LOCK}/other"))), Err(Error::NoAuth));
    zoo.mounted(unlock()).expect("a release");
    assert_eq!(
        (zoo.events(), zoo.holders(mount)),
        (vec![format!("-{mounts}")], vec![(zoo.client.session, token)])
    );
    zoo.apply(mount, [lock(true)]);
    let Client { connection, session } = zoo.client;
    assert_eq!(zoo.request(connection, forward::Request::Close(session)), Answer::Closed);
    assert_eq!(zoo.stat(&clients), Err(Error::NoNode));
    assert!(matches!(zoo.holders(mount)[..], [(session, next)] if session == mount.session && next > token));
}

#[test]
fn a_clients_place_outlasts_its_znode_while_its_token_is_used() {
    let mut zoo = Zoo::new();
    let mount = zoo.mount;
    let (path, token) = join(&mut zoo);
    zoo.apply(mount, [claim(1, Target::Token(name("n"), token))]);
    zoo.must([delete(&path)]);
    assert_eq!(zoo.children(LOCK), ["zabfs-lock-0000000000__WRIT__0000000000__lock__0000000000"]);
    zoo.apply(mount, [Coordination::Release { number: 1, consume: false }]);
    assert!(zoo.children(LOCK).is_empty());
    assert_eq!([key::LOCK, key::NAMED, key::OWNED].map(|table| zoo.rows(table)), [0; 3]);
}

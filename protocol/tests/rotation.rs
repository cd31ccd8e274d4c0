//! Running endpoints while their authority is replaced.

#![allow(clippy::unwrap_used, reason = "what a test asserts it may unwrap")]

use std::sync::Arc;
use std::time::Duration;

use crate::common::{Cluster, connect, run};
use protocol::access::Holder;
use protocol::access::rotation::{Cause, Laggard};
use protocol::identity::{Authority, ClusterId, Identity, Limits, PendingKey, Role, Trust};
use protocol::transport::{Endpoint, Expect, Rejection, TransportConfig};

fn successor(of: &Authority, number: u32) -> Authority {
    of.successor(number, &PendingKey::generate_pem().unwrap()).unwrap()
}

fn alone(authority: &Authority) -> Trust {
    Trust::from_pem(authority.trust().newest_pem()).unwrap()
}

fn bind(identity: Identity) -> Endpoint {
    Endpoint::bind("127.0.0.1:0".parse().unwrap(), Arc::new(identity), TransportConfig::default()).unwrap()
}

/// An endpoint that follows the files in the directory.
fn holder(authority: &Authority, role: Role) -> (Endpoint, tempfile::TempDir) {
    let (dir, key) =
        (tempfile::tempdir().unwrap(), PendingKey::from_pem(&PendingKey::generate_pem().unwrap()).unwrap());
    let mut record = Holder::of_machine("node", role, 1);
    record.lifetime_s = 3600;
    key.install(authority.trust().pem(), &authority.certify(&record, &key.public()).unwrap(), dir.path())
        .unwrap();
    (bind(Identity::load(dir.path()).unwrap()), dir)
}

fn renew(endpoint: &Endpoint, authority: &Authority) {
    let certificate = authority.renew(&endpoint.identity().certificate()).unwrap();
    endpoint.identity().install(Some(authority.trust()), Some(&certificate)).unwrap();
}

#[test]
fn old_and_new_certificates_meet_until_the_old_authority_is_dropped() {
    run(async {
        let (old, expect) = (Cluster::new(1), Expect::role(Role::Metadata));
        let ((server, dir), (client, _dir)) =
            (holder(&old.authority, Role::Metadata), holder(&old.authority, Role::Client));
        let (sleeper, new) = (old.endpoint(Role::Client, 9), successor(&old.authority, 7));
        let (early, at_server) = connect(&client, &server, expect).await;

        renew(&server, &new);
        let (asleep, _kept) = connect(&sleeper, &server, expect).await;
        client.servers_trust().wait_for(|heard| *heard == new.trust().goal()).await.unwrap();
        renew(&client, &new);
        while at_server.peer_trust() != Some(new.trust().goal()) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let (late, _kept) = connect(&client, &server, expect).await;

        // Another process writes the file.
        std::fs::write(dir.path().join("ca.pem"), alone(&new).pem()).unwrap();
        for closed in [early, asleep] {
            assert!(closed.closed().await.to_string().contains("has been replaced"));
        }
        assert!(!late.is_closed());
        let refusal = sleeper.connect(server.local_addr(), expect).await.unwrap_err().to_string();
        assert!(refusal.contains("has been replaced") && refusal.contains("zabfs join TOKEN"), "{refusal}");
        assert_eq!(sleeper.take_rejection(), Some(Rejection::Outdated));
    });
}

#[test]
fn the_old_key_cannot_pass_for_the_new_authority() {
    run(async {
        let (old, expect) = (Cluster::new(1), Expect::role(Role::Metadata));
        let (new, forged) = (successor(&old.authority, 7), successor(&old.authority, 7));
        let (server, _dir) = holder(&new, Role::Metadata);
        let issued = forged.issue(Role::Admin, "thief", 1, &Limits::NONE, Duration::from_secs(60)).unwrap();
        let thief =
            bind(Identity::from_pem(&issued.ca_pem, &issued.certificate_pem, &issued.key_pem).unwrap());
        let (open, _kept) = connect(&thief, &server, expect).await;
        server.identity().install(Some(&alone(&new)), None).unwrap();
        open.closed().await;
        assert!(thief.connect(server.local_addr(), expect).await.is_err());
    });
}

#[tokio::test]
async fn a_holder_takes_no_file_that_goes_back_or_locks_it_out() {
    let old = Cluster::new(1).authority;
    let ((client, _dir), new) = (holder(&old, Role::Client), successor(&old, 7));
    let (identity, before) = (client.identity(), client.identity().certificate());
    let stranger = successor(&Authority::generate(ClusterId([1; 16])).unwrap(), 8);
    assert!(!identity.accepts(&alone(&new)) && !identity.accepts(stranger.trust()));
    identity.install(Some(new.trust()), None).unwrap();
    assert!(identity.renewal_time().unwrap() <= std::time::SystemTime::now());
    renew(&client, &new);
    assert!(identity.install(None, Some(&old.renew(&before).unwrap())).is_err());
    for offered in [&alone(&new), new.trust(), old.trust()] {
        identity.install(Some(offered), None).unwrap();
        assert_eq!(identity.trust_state(), alone(&new).goal());
    }
}

#[test]
fn a_server_has_the_names_of_the_status_and_of_its_certificate() {
    for laggard in ["data-4", "a.b.data-4"].map(|name| Laggard::new("a.b", name, Cause::Away)) {
        assert!(["a.b", "data-4", "a.b.data-4"].iter().all(|name| laggard.is_named(name)));
        assert!(!["a", "c.data-4", "a.b.data-5"].iter().any(|name| laggard.is_named(name)));
    }
}

//! Joining, renewal and revocation over loopback.

#![allow(clippy::unwrap_used, reason = "what a test asserts it may unwrap")]

use std::sync::Arc;
use std::time::SystemTime;

use crate::common::{Cluster, DEADLINE, connect};
use protocol::access::{Holder, JoinRequest, Revocations, Scope, Secret, Token};
use protocol::identity::{Fingerprint, Identity, PendingKey, Role};
use protocol::meta::MetaError;
use protocol::transport::{Endpoint, Expect, JoinError, Lost, TransportConfig, join};
use tokio::time::timeout;

fn request() -> JoinRequest {
    JoinRequest { secret: Secret([7; 16]), ..JoinRequest::default() }
}

#[test]
fn a_token_survives_copying_and_errors_do_not_quote_it() {
    let servers = vec!["node1:7101".parse().unwrap(), "[::1]:9".parse().unwrap()];
    let token = Token::generate(Fingerprint([0xab; 32]), servers).unwrap();
    let text = token.to_string();
    assert_eq!(format!("\u{feff} {}\r\n{}\r\n", &text[..80], &text[80..]).parse(), Ok(token));
    for damaged in [&text[1..], &text[..90], &text[..108], &text.replacen("ab-", "-", 1)] {
        assert!(!damaged.parse::<Token>().unwrap_err().contains(&text[72..90]));
    }
}

#[tokio::test]
async fn the_secret_goes_only_to_a_metadata_server_of_the_pinned_authority() {
    let (cluster, other) = (Cluster::new(1), Cluster::new(2));
    let authority = cluster.identity(Role::Client, 1).authority();
    let [right, foreign, data] = [
        cluster.endpoint(Role::Metadata, 1),
        other.endpoint(Role::Metadata, 1),
        cluster.endpoint(Role::Data, 1),
    ];
    let closed = join(right.local_addr(), authority, &request()).await;
    assert!(
        matches!(&closed, Err(JoinError::Unavailable(why)) if why.contains("zabfs token enable")),
        "{closed:?}"
    );

    for (server, cause) in [(&foreign, "the token is for another cluster"), (&data, "not a metadata server")]
    {
        let mut calls = server.accept_joins().unwrap();
        let refused = join(server.local_addr(), authority, &request()).await;
        assert!(matches!(&refused, Err(JoinError::Mismatch(why)) if why.contains(cause)), "{refused:?}");
        assert!(calls.try_recv().is_err());
    }
    assert_eq!(foreign.access_refusals().foreign_tokens, 1);

    let (mut calls, request) = (right.accept_joins().unwrap(), request());
    let serve = async {
        let call = timeout(DEADLINE, calls.recv()).await.unwrap().unwrap();
        assert_eq!(call.request, request);
        call.reply.send(Err(MetaError::Overloaded)).unwrap();
    };
    let (answer, ()) = tokio::join!(join(right.local_addr(), authority, &request), serve);
    assert_eq!(answer.unwrap().1, Err(MetaError::Overloaded));
}

#[tokio::test]
async fn a_revoked_certificate_loses_its_connection_and_gets_no_other() {
    let cluster = Cluster::new(1);
    let pair = cluster.pair(TransportConfig::default()).await;
    let list = |version, names: &[&str]| Revocations {
        version,
        names: names.iter().map(|name| name.to_string()).collect(),
    };
    pair.server.set_revocations(list(2, &["client-7"]));
    let lost = timeout(DEADLINE, pair.at_client.closed()).await.unwrap();
    assert!(
        matches!(&lost, Lost::ClosedByPeer { why } if why.contains("'client-7' has been revoked")),
        "{lost:?}"
    );
    pair.server.set_revocations(list(1, &[]));
    let expect = Expect::role(Role::Data);
    let refused = pair.client.connect(pair.server.local_addr(), expect).await.unwrap_err();
    assert!(refused.to_string().contains("'client-7' has been revoked"), "{refused}");
    assert_eq!(pair.server.access_refusals().revoked_certificates, 2);
    pair.server.set_revocations(list(3, &[]));
    connect(&pair.client, &pair.server, expect).await;
}

#[tokio::test]
async fn a_running_endpoint_presents_its_renewal_with_the_same_fingerprint_and_scope() {
    let (cluster, dir) = (Cluster::new(1), tempfile::tempdir().unwrap());
    let key = PendingKey::open(&dir.path().join("pending.key")).unwrap();
    // With a lifetime of 0 a renewal is due at once.
    let mut holder = Holder::of_machine("laptop", Role::Client, 3);
    holder.scope = Scope::new(Some("/home/a b"), true).unwrap();
    let first = cluster.authority.certify(&holder, &key.public()).unwrap();
    key.install(&cluster.authority.export().certificate, &first, dir.path()).unwrap();
    let identity = Arc::new(Identity::load(dir.path()).unwrap());
    assert!(identity.renewal_time().unwrap() <= SystemTime::now());
    let client =
        Endpoint::bind("127.0.0.1:0".parse().unwrap(), identity.clone(), TransportConfig::default()).unwrap();
    let (server, expect) = (cluster.endpoint(Role::Data, 1), Expect::role(Role::Data));

    let (at_client, before) = connect(&client, &server, expect).await;
    identity.install_renewal(&cluster.authority.renew(&before.certificate()).unwrap(), dir.path()).unwrap();
    let (_open, after) = connect(&client, &server, expect).await;
    assert_ne!(after.certificate(), before.certificate());
    assert_eq!((after.peer(), after.scope()), (before.peer(), &holder.scope));

    assert!(cluster.authority.renew(&at_client.certificate()).is_err(), "the server's was issued offline");
    assert!(identity.install_renewal(&cluster.issue(Role::Client, 3).certificate_pem, dir.path()).is_err());
}

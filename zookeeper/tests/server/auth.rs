use crate::fixture::{Fixture, Reply};
use md5::{Digest as _, Md5};
use protocol::znode::forward::Request;
use zookeeper::codes::{error, opcode};
use zookeeper::limits::IDENTITIES_MAX;
use zookeeper::{Config, ConnectionId, CredentialsError, SaslUsers, SuperDigest};

/// Of the password "test".
const SUPER: &str = "super:D/InIHSb7yEEbrWz8b9l71RjZJU=";

fn fixture() -> Fixture {
    let config = Config {
        super_digest: Some(SUPER.parse().unwrap()),
        sasl_users: "# users\nbob:se:cret\n\nsuper:root\n".parse().unwrap(),
        ..Config::default()
    };
    Fixture::with(config)
}

fn authenticate(f: &mut Fixture, id: ConnectionId, scheme: &str, credentials: &str) -> i32 {
    f.call(id, opcode::AUTH, |w| _ = w.int(0).string(scheme).string(credentials)).error
}

/// The identities of the last forwarded write, without the address.
fn last_caller(f: &mut Fixture) -> Vec<String> {
    let Some((_, Request::Change { caller, .. })) = f.forwarded().back() else {
        panic!("no change was forwarded")
    };
    caller[1..].iter().map(|id| format!("{}:{}", id.scheme, id.id)).collect()
}

fn identities(f: &mut Fixture, id: ConnectionId) -> Vec<String> {
    f.send_set(id, 9, "/a", "");
    let caller = last_caller(f);
    f.execute_all();
    f.read(id);
    caller
}

#[test]
fn only_the_configured_digest_is_the_superuser() {
    let mut f = fixture();
    let id = f.connect();
    assert_eq!(authenticate(&mut f, id, "digest", "super:wrong"), error::OK);
    assert!(matches!(&identities(&mut f, id)[..], [only] if only.starts_with("digest:super:")));
    authenticate(&mut f, id, "digest", "super:test");
    assert_eq!(identities(&mut f, id)[1..], ["super:".to_owned(), format!("digest:{SUPER}")]);
    assert!(!f.call(id, opcode::WHO_AM_I, |_| ()).body.contains(&b'='), "whoAmI shows a hash");
}

#[test]
fn an_identity_counts_for_later_writes_only() {
    let mut f = fixture();
    let id = f.connect();
    f.send_set(id, 1, "/a", "");
    f.send(id, -4, opcode::AUTH, |w| _ = w.int(0).string("digest").string("bob:x"));
    f.send_set(id, 2, "/a", "");
    assert!(last_caller(&mut f).is_empty());
    f.execute();
    assert_eq!((last_caller(&mut f).len(), f.xids(id)), (1, vec![1, -4]));
}

#[test]
fn a_scheme_that_proves_nothing_closes_the_connection() {
    let mut f = fixture();
    for scheme in ["super", "sasl", "world", "x509", ""] {
        let id = f.connect();
        assert_eq!(authenticate(&mut f, id, scheme, "bob"), error::AUTH_FAILED, "{scheme}");
        assert!(f.server.is_finished(id));
    }
    let id = f.connect();
    f.server.handle_certificate(id, "CN=app", 0);
    assert_eq!(["x509", "ip"].map(|scheme| authenticate(&mut f, id, scheme, "other")), [error::OK; 2]);
    assert_eq!(identities(&mut f, id), ["x509:CN=app"]);
}

#[test]
fn identities_are_limited() {
    let mut f = fixture();
    let id = f.connect();
    let accepted =
        (0..100).take_while(|user| authenticate(&mut f, id, "digest", &format!("{user}:x")) == error::OK);
    assert_eq!(accepted.count(), IDENTITIES_MAX - 1);
}

/// A response to `challenge` as RFC 2831 defines it, and the server's expected proof.
fn respond(challenge: &Reply, user: &str, password: &str) -> (String, String) {
    let hex = |bytes: &[u8]| Md5::digest(bytes).iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let nonce = challenge.text().split("nonce=\"").nth(1).unwrap().split('"').next().unwrap().to_owned();
    let secret = Md5::digest(format!("{user}:zk-sasl-md5:{password}"));
    let key = hex(&[&secret[..], format!(":{nonce}:a,\"b").as_bytes()].concat());
    let proof = |method| {
        let request = hex(format!("{method}:zookeeper/zk-sasl-md5").as_bytes());
        hex(format!("{key}:{nonce}:00000001:a,\"b:auth:{request}").as_bytes())
    };
    let response = format!(
        r#"charset=utf-8, username="{user}",realm="zk-sasl-md5",nonce="{nonce}",nc=00000001,cnonce="a,\"b",{},response={}"#,
        r#"digest-uri="zookeeper/zk-sasl-md5""#,
        proof("AUTHENTICATE")
    );
    (response, format!("rspauth={}", proof("")))
}

fn sasl(f: &mut Fixture, id: ConnectionId, token: &str) -> Reply {
    f.call(id, opcode::SASL, |w| _ = w.string(token))
}

#[test]
fn sasl_proves_both_sides_and_cannot_be_replayed() {
    let mut f = fixture();
    for (user, password, expected) in
        [("bob", "se:cret", &["sasl:bob"][..]), ("super", "root", &["sasl:super", "super:"])]
    {
        let (id, other) = (f.connect(), f.connect());
        let (response, proof) = respond(&sasl(&mut f, id, ""), user, password);
        assert_eq!(sasl(&mut f, id, &response).text(), proof);
        assert_eq!(identities(&mut f, id), expected);
        sasl(&mut f, other, "");
        assert_eq!(sasl(&mut f, other, &response).error, error::AUTH_FAILED);
    }
    for (user, password) in [("bob", "wrong"), ("eve", "")] {
        let id = f.connect();
        let (response, _) = respond(&sasl(&mut f, id, ""), user, password);
        assert_eq!(sasl(&mut f, id, &response).error, error::AUTH_FAILED);
        assert!(f.server.is_finished(id));
    }
}

#[test]
fn bad_credential_files_are_refused_and_secrets_are_not_shown() {
    use CredentialsError::{NoUsers, NotADigest, NotAUser, RepeatedUser};
    for text in ["", "super:test", &format!("{SUPER}\n{SUPER}")] {
        assert_eq!(text.parse::<SuperDigest>().unwrap_err(), NotADigest);
    }
    for (text, error) in
        [("# none", NoUsers), ("a:b\nc", NotAUser(2)), ("a:", NotAUser(1)), ("a:b\n\na:c", RepeatedUser(3))]
    {
        assert_eq!(text.parse::<SaslUsers>().unwrap_err(), error);
    }
    let shown = format!("{:?} {:?}", SUPER.parse::<SuperDigest>(), "bob:secret".parse::<SaslUsers>());
    assert!(!shown.contains("secret") && !shown.contains("InIH"), "{shown}");
}

//! Tokens, revocation and eviction.

#[path = "fleet.rs"]
mod fleet;

use super::*;
use protocol::access::{Enabling, Holder, JoinRequest, Reply, Request, Secret, TokenTerms};
use protocol::call;

const SECRET: Secret = Secret([1; 16]);

fn unwrapped(response: Response) -> Result<Reply, String> {
    match response {
        Ok(call::Reply::Access(reply)) => Ok(reply),
        Ok(other) => panic!("access control was answered by {other:?}"),
        Err(error) => Err(error.to_string()),
    }
}

fn machine(key: u8, roles: &[Certificate]) -> JoinRequest {
    let mut request = JoinRequest {
        secret: SECRET,
        machine: "node".into(),
        roles: roles.to_vec(),
        ..JoinRequest::default()
    };
    request.keys[0] = vec![key];
    request
}

fn revoke(name: &str) -> Request {
    Request::Revoke { name: name.into(), unlisted: false }
}

impl Rig {
    fn access_as(&mut self, role: Certificate, request: Request) -> Result<Reply, String> {
        self.access_by((role, "admin"), request)
    }

    pub(super) fn access_by(
        &mut self,
        (role, name): (Certificate, &str),
        request: Request,
    ) -> Result<Reply, String> {
        self.asked += 2;
        let (connection, token, now) = (self.asked - 1, self.asked, self.now());
        let (cluster, fingerprint) = (ClusterId([7; 16]), Fingerprint([0; 32]));
        let peer =
            PeerIdentity { cluster, role, name: name.into(), id: 1, limits: Limits::NONE, fingerprint };
        self.core.handle_connected(
            connection,
            Arc::new(peer),
            &Default::default(),
            ([127, 0, 0, 1], 1).into(),
        );
        self.core.handle_access(connection, token, request, &mut self.quorum, now);
        self.poll();
        self.settle();
        unwrapped(self.responses.remove(&token).expect("an answer"))
    }

    fn access(&mut self, request: Request) -> Result<Reply, String> {
        self.access_as(Certificate::Admin, request)
    }

    /// A cluster with joining on, and a token of a minute.
    fn with_token(roles: &[Certificate], uses: u32) -> Rig {
        let (mut rig, mut terms) = (Rig::new(), TokenTerms::default());
        (terms.roles, terms.uses, terms.ttl_s) = (roles.to_vec(), uses, 60);
        let create = Request::CreateToken(SECRET.hash(), terms);
        assert!(rig.access(create.clone()).is_err_and(|why| why.contains("zabfs token enable")));
        assert_eq!(rig.access(Request::Enable(Enabling::default())), Ok(Reply::Done));
        assert_eq!(rig.access(create), Ok(Reply::Done));
        rig
    }

    fn begin_join(&mut self, request: JoinRequest) -> u64 {
        self.asked += 1;
        let now = self.now();
        self.core.handle_join(self.asked, request, Vec::new(), &mut self.quorum, now);
        self.poll();
        self.asked
    }

    fn joined(&mut self, number: u64) -> Result<Vec<String>, String> {
        self.settle();
        match unwrapped(self.responses.remove(&number).expect("an answer"))? {
            Reply::Certificates(holders) => {
                Ok(holders.into_iter().map(|holder: Holder| holder.name).collect())
            }
            other => panic!("a join was answered by {other:?}"),
        }
    }

    fn join(&mut self, request: JoinRequest) -> Result<Vec<String>, String> {
        let number = self.begin_join(request);
        self.joined(number)
    }
}

#[test]
fn of_two_machines_that_race_for_a_token_one_joins_and_may_ask_again() {
    let mut rig = Rig::with_token(&[Certificate::Client], 1);
    let [first, second] = [1, 2].map(|key| rig.begin_join(machine(key, &[])));
    assert_eq!(rig.joined(first).unwrap(), ["node.client-1"]);
    assert!(rig.joined(second).unwrap_err().contains("has been used already"));
    rig.lead();
    assert_eq!(rig.join(machine(1, &[])).unwrap(), ["node.client-1"], "its answer may have been lost");
    assert!(rig.join(machine(2, &[])).unwrap_err().contains("has been used already"));
    assert_eq!(rig.core.access_refusals().reused_tokens, 2);
}

#[test]
fn a_join_that_a_leader_did_not_commit_does_not_use_the_token() {
    let mut rig = Rig::with_token(&[Certificate::Client], 1);
    let lost = rig.begin_join(machine(1, &[]));
    rig.end_rounds();
    rig.lead();
    assert!(rig.joined(lost).unwrap_err().contains("not the leader"));
    assert!(rig.join(machine(2, &[])).is_ok());
}

#[test]
fn expired_deleted_and_unknown_tokens_are_refused_and_counted() {
    let mut rig = Rig::with_token(&[Certificate::Client], 9);
    let mut unknown = machine(1, &[]);
    unknown.secret = Secret([2; 16]);
    assert!(rig.join(unknown).unwrap_err().contains("not known to this cluster"));
    rig.wall_offset += 61_000;
    assert!(rig.join(machine(1, &[])).unwrap_err().contains("has expired"));
    let counts = rig.core.access_refusals();
    assert_eq!((counts.foreign_tokens, counts.expired_tokens, counts.reused_tokens), (1, 1, 0));

    let mut rig = Rig::with_token(&[Certificate::Client], 9);
    rig.access(Request::DeleteToken(SECRET.hash().id())).unwrap();
    assert!(rig.join(machine(1, &[])).unwrap_err().contains("has expired"));
}

#[test]
fn a_machine_gets_only_roles_of_its_token_and_numbers_are_not_reused() {
    use Certificate::{Admin, Client, Data, Metadata};
    let mut rig = Rig::with_token(&[Data, Client], 2);
    for role in [Metadata, Admin] {
        assert!(rig.join(machine(1, &[role])).unwrap_err().contains("does not allow the role"));
    }
    assert_eq!(rig.join(machine(1, &[])).unwrap(), ["node.data-1", "node.client-1"]);
    assert_eq!(rig.join(machine(2, &[Client])).unwrap(), ["node.client-2"]);
    assert!(rig.access(revoke("node")).unwrap_err().contains("several machines"));
    let mut rig = Rig::with_token(&[Metadata, Data], 1);
    let names = ["node.metadata-1", "node.data-1", "node.client-1", "node.admin-1"];
    assert_eq!(rig.join(machine(1, &[])).unwrap(), names);
    assert!(matches!(rig.access(revoke("node")), Ok(Reply::Names(revoked)) if revoked.len() == names.len()));
}

#[test]
fn only_administrators_manage_access() {
    let mut rig = Rig::with_token(&[Certificate::Client], 1);
    for role in [Certificate::Client, Certificate::Data] {
        for request in
            [Request::ExportAuthority, Request::ListTokens, revoke("x"), Request::Evict(SessionId(1))]
        {
            assert!(rig.access_as(role, request).unwrap_err().contains("only administrators"));
        }
    }
}

#[test]
fn revocation_ends_sessions_and_keeps_new_ones_out_until_it_is_undone() {
    let mut rig = Rig::new();
    let owner = rig.open(1);
    assert!(rig.access(revoke("clinet")).unwrap_err().contains("knows no certificate"));
    let own = Request::Revoke { name: "admin".into(), unlisted: true };
    assert!(rig.access(own).unwrap_err().contains("the certificate of this request"));
    assert_eq!(rig.access(revoke("client")), Ok(Reply::Names(vec!["client".into()])));
    assert_eq!(rig.write(owner, 0, create("f", None)), Err(MetaError::SessionExpired));
    let connection = rig.connect();
    assert!(
        matches!(rig.answer(connection, opens(2)), Err(MetaError::Refused(why)) if why.contains("revoked"))
    );
    assert_eq!(rig.core.access_refusals().revoked_certificates, 1);
    rig.access(Request::Unrevoke("client".into())).unwrap();
    rig.open(2);
}

#[test]
fn an_evicted_session_is_fenced_and_its_lock_passes_on() {
    let mut rig = Rig::new();
    let (one, other) = (rig.mount(1), rig.mount(2));
    rig.apply(one, [coordination::lock(true)]);
    rig.apply(other, [coordination::lock(true)]);
    rig.access(Request::Evict(one.session)).unwrap();
    assert_eq!(rig.holders(other)[0].0, other.session);
    assert!(rig.core.machine().committed().get(&key::map_blocked(one.session)).unwrap().is_some());
    assert!(rig.access(Request::Evict(one.session)).unwrap_err().contains("no client has the session"));
}

//! The core of a leader, one rule per test: when answers leave, who lives on, what is given back.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use metadata_server::core::{Action, Broadcast, Core, CoreConfig, Now};
use metadata_server::quorum::PeerStatus;
use metadata_server::state::key::{self, Key};
use metadata_server::state::layers::View;
use metadata_server::state::record::Purge;
use metadata_server::state::txn::Txn;
use protocol::call::{Notice, Response};
use protocol::identity::{ClusterId, Fingerprint, Limits, PeerIdentity, Role as Certificate};
use protocol::lease::HORIZON_MS;
use protocol::meta::{
    MetaError, MetaReply, MetaRequest, MetaResponse, NewNode, Push, ReadOp, Refusals, WriteOp, XattrMode,
};
use protocol::ticket::TicketSecret;
use protocol::version::{self, Version};
use protocol::{EntryName, Errno, FileKind, InodeId, MetadataServerId, PoolId, SessionId, Timestamp};
use zab::{ChangeError, Membership, MembershipChange, ProposeError, ReadError, Role, Zxid};

#[path = "core/access.rs"]
mod access;
#[path = "core/allowances.rs"]
mod allowances;
#[path = "core/backups.rs"]
mod backups;
#[path = "core/batches.rs"]
mod batches;
#[path = "core/coordination.rs"]
mod coordination;
#[path = "core/coordination_model.rs"]
mod coordination_model;
#[path = "core/data_servers/mod.rs"]
mod data_servers;
#[path = "core/deferral.rs"]
mod deferral;
#[path = "core/leases.rs"]
mod leases;
#[path = "core/locks.rs"]
mod locks;
#[path = "core/objects.rs"]
mod objects;
#[path = "core/posix.rs"]
mod posix;
#[path = "core/quotas.rs"]
mod quotas;
#[path = "core/scope.rs"]
mod scope;
#[path = "core/snapshots.rs"]
mod snapshots;
#[path = "core/stale.rs"]
mod stale;
#[path = "core/tails.rs"]
mod tails;
#[path = "core/totals.rs"]
mod totals;
#[path = "core/trash.rs"]
mod trash;
#[path = "core/volumes.rs"]
mod volumes;
#[path = "core/znodes/mod.rs"]
mod znodes;

const TIMEOUT_MS: u32 = 4_000;

/// A quorum that decides when the test says so.
#[derive(Default)]
struct Quorum {
    epoch: u64,
    proposed: Vec<(Zxid, Bytes)>,
    /// Each value that the election timeout was changed to.
    timeouts: Vec<Option<u64>>,
    rounds: Vec<u64>,
    has_lease: bool,
    is_overloaded: bool,
    counter: u64,
}

impl Broadcast for Quorum {
    fn set_election_timeout(&mut self, ms: Option<u64>) {
        if self.timeouts.last().copied().flatten() != ms {
            self.timeouts.push(ms);
        }
    }

    fn propose(&mut self, txn: Bytes) -> Result<Zxid, ProposeError> {
        if self.is_overloaded {
            return Err(ProposeError::Overloaded);
        }
        self.counter += 1;
        let zxid = Zxid::new(self.epoch, self.counter);
        self.proposed.push((zxid, txn));
        Ok(zxid)
    }

    fn read_index(&mut self, number: u64) -> Result<(), ReadError> {
        self.rounds.push(number);
        Ok(())
    }

    fn lease_valid(&self) -> bool {
        self.has_lease
    }

    fn peers(&self) -> Vec<PeerStatus> {
        Vec::new()
    }

    fn refusals(&self) -> Refusals {
        Refusals::default()
    }

    fn membership(&self) -> (Membership, bool) {
        (Membership::default(), true)
    }

    fn change_membership(&mut self, _: &MembershipChange) -> Result<Zxid, ChangeError> {
        Err(ChangeError::NotLeading)
    }
}

struct Rig {
    core: Core<BTreeMap<Key, Bytes>, u64>,
    quorum: Quorum,
    /// Milliseconds; the wall clock shows the same, but for its offset.
    ms: u64,
    wall_offset: i64,
    asked: u64,
    answers: BTreeMap<u64, MetaResponse>,
    /// What connections were told unasked.
    pushed: Vec<(u64, Push)>,
    sequence: u64,
    responses: BTreeMap<u64, Response>,
    notices: Vec<(u64, Notice)>,
    /// What the transactions so far meant for ZooKeeper's clients.
    commits: Vec<zookeeper::Commit>,
    /// The calls to data servers that nobody has answered.
    data_calls: Vec<metadata_server::core::DataCalls>,
    /// The numbers of sweeps that no snapshot has to do with.
    trims: Vec<u64>,
    /// The tokens of plain requests, whose answers are unwrapped.
    plain: std::collections::BTreeSet<u64>,
}

/// A client that is attached.
#[derive(Clone, Copy)]
struct Owner {
    connection: u64,
    session: SessionId,
}

fn name(text: &str) -> EntryName {
    EntryName::new(text.as_bytes()).expect("a short plain name")
}

fn create(text: &str, handle: Option<u64>) -> WriteOp {
    let node = NewNode { kind: FileKind::File, mode: 0o600, uid: 1, gid: 1, rdev: 0, target: Vec::new() };
    WriteOp::Create { parent: InodeId::ROOT, name: name(text), node, handle }
}

fn unlink(text: &str) -> WriteOp {
    WriteOp::Unlink { parent: InodeId::ROOT, name: name(text) }
}

fn lookup(text: &str) -> MetaRequest {
    MetaRequest::Read(ReadOp::Lookup { parent: InodeId::ROOT, name: name(text) })
}

fn opens(nonce: u128) -> MetaRequest {
    MetaRequest::OpenSession { nonce, timeout_ms: TIMEOUT_MS, info: Default::default() }
}

impl Rig {
    /// A formed cluster with this server as the leader of epoch 1.
    fn new() -> Rig {
        Rig::with(BTreeMap::new())
    }

    fn with(rows: BTreeMap<Key, Bytes>) -> Rig {
        Rig::speaking(version::NEWEST, rows)
    }

    fn speaking(newest: u16, rows: BTreeMap<Key, Bytes>) -> Rig {
        let config = CoreConfig {
            id: MetadataServerId(1),
            cluster: ClusterId(*b"testtesttesttest"),
            voters: BTreeMap::new(),
            pool_size: 2,
            down_out_ms: 30_000,
            space_reserve: 1,
            tickets: TicketSecret([9; 32]),
        };
        let mut core = Core::new(config, rows).expect("a state");
        core.set_version(Version::up_to(newest));
        let mut rig = Rig {
            core,
            quorum: Quorum::default(),
            ms: 1_000,
            wall_offset: 0,
            asked: 0,
            answers: BTreeMap::new(),
            pushed: Vec::new(),
            sequence: 0,
            responses: BTreeMap::new(),
            notices: Vec::new(),
            commits: Vec::new(),
            data_calls: Vec::new(),
            trims: Vec::new(),
            plain: Default::default(),
        };
        rig.lead();
        rig.settle();
        rig
    }

    fn now(&self) -> Now {
        let wall = 1_700_000_000_000 + self.wall_offset + self.ms as i64;
        let nanoseconds = (wall.rem_euclid(1000) * 1_000_000) as u32;
        Now { ms: self.ms, wall: Timestamp { seconds: wall.div_euclid(1000), nanoseconds } }
    }

    /// Becomes the leader of the next epoch; what an earlier one proposed and did not commit is lost.
    fn lead(&mut self) {
        let now = self.now();
        if self.core.is_leader() {
            self.core.handle_lost_proposals();
            self.core.handle_role_changed(Role::Looking, now);
        }
        let epoch = self.quorum.epoch + 1;
        self.quorum = Quorum { epoch, ..Quorum::default() };
        self.core.handle_role_changed(Role::Leading { epoch }, now);
        self.core.handle_tick(&mut self.quorum, now);
        self.poll();
    }

    fn poll(&mut self) {
        while let Some(action) = self.core.poll_action() {
            match action {
                Action::Answer { token, response } if self.plain.remove(&token) => {
                    let response = response.and_then(|reply| match reply {
                        protocol::call::Reply::Meta(reply) | protocol::call::Reply::Changed(reply, _) => {
                            Ok(reply)
                        }
                        protocol::call::Reply::Queued(_) => Err(MetaError::Busy),
                        other => panic!("a request was answered by {other:?}"),
                    });
                    assert!(self.answers.insert(token, response).is_none(), "answered twice");
                }
                Action::Answer { token, response } | Action::Admit { number: token, response } => {
                    assert!(self.responses.insert(token, response).is_none(), "answered twice");
                }
                Action::Push { client, push } => self.pushed.push((client, push)),
                Action::Notice { client, notice } => self.notices.push((client, notice)),
                Action::AskDataServers(asked)
                    if asked.calls.first().is_some_and(|(.., call)| is_trim(call)) =>
                {
                    self.trims.push(asked.number)
                }
                Action::AskDataServers(calls) => self.data_calls.push(calls),
                Action::Fatal(why) => panic!("it stops: {why}"),
                _ => {}
            }
        }
    }

    /// Commits what was proposed.
    fn commit(&mut self) {
        let now = self.now();
        for (zxid, txn) in std::mem::take(&mut self.quorum.proposed) {
            self.core.handle_applied(zxid, &txn, &mut self.quorum, now);
            self.commits.extend(self.core.take_znode_commit());
        }
        self.poll();
    }

    /// Ends the rounds that have begun.
    fn end_rounds(&mut self) {
        let now = self.now();
        for number in std::mem::take(&mut self.quorum.rounds) {
            self.core.handle_read_ready(number, &mut self.quorum, now);
        }
        self.poll();
    }

    /// Until nothing waits for the quorum.
    fn settle(&mut self) {
        while !(self.quorum.proposed.is_empty() && self.quorum.rounds.is_empty()) {
            self.commit();
            self.end_rounds();
        }
    }

    fn connect(&mut self) -> u64 {
        self.connect_as(Certificate::Client)
    }

    fn connect_as(&mut self, role: Certificate) -> u64 {
        self.connect_server(role, 1)
    }

    fn connect_server(&mut self, role: Certificate, id: u32) -> u64 {
        self.asked += 1;
        let identity = PeerIdentity {
            cluster: ClusterId([7; 16]),
            role,
            name: "client".to_owned(),
            id,
            limits: Limits::NONE,
            fingerprint: Fingerprint([0; 32]),
        };
        let address = SocketAddr::from(([127, 0, 0, 1], 1));
        self.core.handle_connected(self.asked, Arc::new(identity), &Default::default(), address);
        self.asked
    }

    /// Asks without waiting for the quorum. Returns the token.
    fn ask(&mut self, connection: u64, request: MetaRequest) -> u64 {
        self.asked += 1;
        let now = self.now();
        self.plain.insert(self.asked);
        self.core.handle_call(connection, self.asked, request.into(), &mut self.quorum, now);
        self.poll();
        self.asked
    }

    fn answer(&mut self, connection: u64, request: MetaRequest) -> MetaResponse {
        let token = self.ask(connection, request);
        self.settle();
        self.answers.remove(&token).expect("an answer")
    }

    fn open(&mut self, nonce: u128) -> Owner {
        let connection = self.connect();
        match self.answer(connection, opens(nonce)) {
            Ok(MetaReply::Session { session, .. }) => Owner { connection, session },
            other => panic!("a session was answered by {other:?}"),
        }
    }

    fn attach(&mut self, owner: Owner, nonce: u128, open: &[(InodeId, u64)]) -> Owner {
        let connection = self.connect();
        let request = MetaRequest::Attach { session: owner.session, nonce, open: open.to_vec() };
        self.answer(connection, request).expect("the session lives");
        Owner { connection, ..owner }
    }

    fn write(&mut self, owner: Owner, low_water: u64, op: WriteOp) -> MetaResponse {
        self.sequence += 1;
        let request = MetaRequest::Write { sequence: self.sequence, low_water, op };
        self.answer(owner.connection, request)
    }

    /// Lets time pass while `alive` are heard.
    fn pass(&mut self, ms: u64, alive: &[Owner]) {
        let end = self.ms + ms;
        while self.ms < end {
            self.ms += 100;
            if self.ms.is_multiple_of(1_000) {
                for owner in alive {
                    let _ = self.ask(owner.connection, MetaRequest::Heartbeat { low_water: 0 });
                }
            }
            let now = self.now();
            self.core.handle_tick(&mut self.quorum, now);
            self.poll();
            self.settle();
        }
    }

    fn rows(&self, table: u8) -> usize {
        self.core.machine().committed().scan(&[table], &[table + 1], usize::MAX).expect("memory").len()
    }
}

fn opened(response: MetaResponse) -> InodeId {
    match response {
        Ok(MetaReply::Opened(view)) => view.attr.inode,
        other => panic!("a file was to be opened: {other:?}"),
    }
}

#[test]
fn a_change_is_answered_when_it_is_committed() {
    let mut rig = Rig::new();
    let owner = rig.open(1);
    let request = MetaRequest::Write { sequence: 1, low_water: 1, op: create("f", None) };
    let token = rig.ask(owner.connection, request);
    assert!(!rig.answers.contains_key(&token), "it is proposed only");
    rig.commit();
    assert!(matches!(rig.answers.remove(&token), Some(Ok(MetaReply::Entry(_)))));
}

#[test]
fn a_read_sees_what_is_committed_once_a_round_or_the_lease_proves_it_new() {
    let mut rig = Rig::new();
    let owner = rig.open(1);
    let request = MetaRequest::Write { sequence: 1, low_water: 1, op: create("f", None) };
    rig.ask(owner.connection, request);
    let read = rig.ask(owner.connection, lookup("f"));
    assert!(!rig.answers.contains_key(&read), "no round has ended, and there is no lease");
    rig.end_rounds();
    assert_eq!(rig.answers.remove(&read), Some(Err(MetaError::Errno(Errno::ENOENT))), "it is proposed only");
    rig.quorum.has_lease = true;
    rig.commit();
    let read = rig.ask(owner.connection, lookup("f"));
    assert!(matches!(rig.answers.remove(&read), Some(Ok(MetaReply::Entry(_)))));
}

/// A deposed leader confirms nothing.
#[test]
fn a_heartbeat_is_answered_after_a_round_that_began_after_it() {
    let mut rig = Rig::new();
    rig.quorum.has_lease = true;
    let owner = rig.open(1);
    let beat = rig.ask(owner.connection, MetaRequest::Heartbeat { low_water: 0 });
    assert!(!rig.answers.contains_key(&beat), "the lease is not enough");
    rig.end_rounds();
    assert!(matches!(rig.answers.remove(&beat), Some(Ok(MetaReply::Session { .. }))));
}

/// Whoever was told that its session goes on would count on it after its end.
#[test]
fn a_session_whose_end_is_under_way_is_not_renewed() {
    let mut rig = Rig::new();
    // The leader records its term.
    rig.pass(100, &[]);
    let owner = rig.open(1);
    while rig.quorum.proposed.is_empty() {
        rig.ms += 100;
        let now = rig.now();
        rig.core.handle_tick(&mut rig.quorum, now);
    }
    let beat = rig.ask(owner.connection, MetaRequest::Heartbeat { low_water: 0 });
    let connection = rig.connect();
    let attach = MetaRequest::Attach { session: owner.session, nonce: 1, open: Vec::new() };
    let attach = rig.ask(connection, attach);
    rig.end_rounds();
    assert!(
        !rig.answers.contains_key(&beat) && !rig.answers.contains_key(&attach),
        "its end is not committed"
    );
    rig.settle();
    for token in [beat, attach] {
        assert_eq!(rig.answers.remove(&token), Some(Err(MetaError::SessionExpired)));
    }
}

#[test]
fn a_heartbeat_behind_a_close_is_not_confirmed() {
    let mut rig = Rig::new();
    let owner = rig.open(1);
    let close = rig.ask(owner.connection, MetaRequest::CloseSession);
    let beat = rig.ask(owner.connection, MetaRequest::Heartbeat { low_water: 0 });
    rig.settle();
    assert_eq!(rig.answers.remove(&close), Some(Ok(MetaReply::Done)));
    assert_eq!(rig.answers.remove(&beat), Some(Err(MetaError::SessionExpired)));
}

#[test]
fn a_retry_under_the_next_leader_gets_the_first_answer() {
    let mut rig = Rig::new();
    let owner = rig.open(1);
    let first = rig.write(owner, 1, create("f", None));
    rig.lead();
    let owner = rig.attach(owner, 1, &[]);
    let request = MetaRequest::Write { sequence: rig.sequence, low_water: 1, op: create("f", None) };
    assert_eq!(rig.answer(owner.connection, request), first);
}

/// A client that is told of a leader asks it again, perhaps over the same connection.
#[test]
fn a_session_asked_for_twice_at_once_is_one_session() {
    let mut rig = Rig::new();
    let connection = rig.connect();
    let tokens = [rig.ask(connection, opens(1)), rig.ask(connection, opens(1))];
    rig.settle();
    let beat = rig.ask(connection, MetaRequest::Heartbeat { low_water: 0 });
    rig.settle();
    let told = [tokens[0], tokens[1], beat].map(|token| match rig.answers.remove(&token) {
        Some(Ok(MetaReply::Session { session, .. })) => session,
        other => panic!("a session was answered by {other:?}"),
    });
    assert_eq!(told, [told[0]; 3]);
    rig.pass(2 * u64::from(TIMEOUT_MS), &[Owner { connection, session: told[0] }]);
    assert_eq!(rig.rows(key::SESSION), 1);
}

#[test]
fn time_rises_although_the_clock_goes_back() {
    let mut rig = Rig::new();
    let owner = rig.open(1);
    rig.write(owner, 1, create("f", None)).expect("a new name");
    let before = rig.core.machine().progress().time;
    rig.wall_offset = -100_000;
    rig.write(owner, 1, create("g", None)).expect("a new name");
    assert!(rig.core.machine().progress().time > before);
}

/// The answer to the first attempt was lost with the leader: nobody knows whether its owner learned of the session.
#[test]
fn a_session_asked_for_again_under_the_next_leader_pins_nothing_for_ever() {
    let mut rig = Rig::new();
    let first = rig.open(1);
    rig.lead();
    let owner = rig.open(1);
    rig.sequence = 0;
    rig.ms += HORIZON_MS;
    rig.write(owner, 1, create("f", None)).expect("a new name");
    rig.write(owner, 1, unlink("f")).expect("it is there");
    rig.pass(2 * u64::from(TIMEOUT_MS), &[owner]);
    assert_eq!((rig.rows(key::PIN), rig.rows(key::SESSION)), (0, 1));
    assert_ne!(first.session, owner.session);
}

/// The reply to a request that opened a file keeps it until the low-water mark is past it, and no longer.
/// What it had open went with it, and must not look like a file that was never there.
#[test]
fn who_lost_its_session_is_told_so_whatever_it_reads() {
    let mut rig = Rig::new();
    let (owner, other) = (rig.open(1), rig.open(2));
    let inode = opened(rig.write(owner, 1, create("f", Some(1))));
    rig.write(owner, 1, unlink("f")).expect("it is there");
    let view = MetaRequest::Read(ReadOp::View { inode, known: 0 });
    assert!(rig.answer(owner.connection, view.clone()).is_ok(), "it is open");
    rig.pass(3 * u64::from(TIMEOUT_MS), &[other]);
    assert_eq!(rig.answer(owner.connection, view), Err(MetaError::SessionExpired));
}

#[test]
fn what_only_a_forgotten_reply_kept_open_is_given_back() {
    for by_heartbeat in [false, true] {
        let mut rig = Rig::new();
        let (owner, other) = (rig.open(1), rig.open(2));
        opened(rig.write(owner, 1, create("f", Some(1))));
        rig.lead();
        let owner = rig.attach(owner, 1, &[]);
        let other = rig.attach(other, 2, &[]);
        rig.write(other, 1, unlink("f")).expect("it is there");
        assert_eq!(rig.rows(key::PIN), 1, "a retry may still come for it");
        if by_heartbeat {
            rig.answer(owner.connection, MetaRequest::Heartbeat { low_water: 2 }).expect("it lives");
            rig.settle();
        } else {
            rig.write(owner, 2, create("g", None)).expect("a new name");
        }
        assert_eq!(rig.rows(key::PIN), 0, "nobody came for it");
    }
}

/// Under a new leader everything that is deleted is kept for whoever has not said yet what it has open.
#[test]
fn who_has_nothing_open_keeps_none_of_many_deleted_files() {
    let mut rig = Rig::new();
    let (owner, other) = (rig.open(1), rig.open(2));
    const FILES: usize = 12_000;
    let names = || (0..FILES).map(|number| format!("file-{number}"));
    for name in names() {
        let low_water = rig.sequence;
        rig.write(other, low_water, create(&name, None)).expect("a new name");
    }
    rig.lead();
    let other = rig.attach(other, 2, &[]);
    rig.ms += HORIZON_MS;
    for name in names() {
        let low_water = rig.sequence;
        rig.write(other, low_water, unlink(&name)).expect("it is there");
    }
    assert_eq!(rig.rows(key::PIN), FILES);
    rig.attach(owner, 1, &[]);
    rig.settle();
    assert_eq!(rig.rows(key::PIN), 0);
}

/// Otherwise the leader is taken for dead, and so is the next one.
#[test]
fn objects_that_nobody_can_cut_now_are_passed_by_a_few_at_a_time() {
    const FILES: u64 = 10_000;
    let purge = Purge {
        pool: PoolId(99),
        chunks_high: 1,
        strays: false,
        truncations: vec![],
        deleted: true,
        chunk_size: 0,
    };
    let purge = Bytes::from(postcard::to_vec(&purge).expect("encodes"));
    let mut rig = Rig::with((0..FILES).map(|id| (key::purge(InodeId(1_000 + id)), purge.clone())).collect());
    let mut turns = 0;
    while let Some(at) = rig.core.next_deadline().filter(|at| *at < rig.ms + 10) {
        rig.ms = rig.ms.max(at);
        let now = rig.now();
        rig.core.handle_tick(&mut rig.quorum, now);
        turns += 1;
    }
    assert!((100..1_000).contains(&turns), "{turns} turns");
}

#[test]
fn the_extended_attributes_of_a_file_have_a_limit() {
    let mut rig = Rig::new();
    let owner = rig.open(1);
    let inode = opened(rig.write(owner, 1, create("f", Some(1))));
    let mut set = |number: u64, bytes: usize| {
        let (name, value) = (format!("user.{number}").into_bytes(), vec![0; bytes]);
        rig.write(owner, 1, WriteOp::Setxattr { inode, name, value, mode: XattrMode::Either }).err()
    };
    for number in 0..16 {
        assert_eq!(set(number, 1 << 16), None);
    }
    assert_eq!(set(16, 1), Some(MetaError::Errno(Errno::ENOSPC)));
    assert_eq!(set(15, 1 << 15), None, "it gets shorter");
    assert_eq!(set(16, 1 << 15), None);
}

/// Two mounts look a name up, one of them opens the file, and then the name goes.
#[test]
fn who_comes_for_a_file_without_a_name_does_not_get_what_others_keep() {
    let mut rig = Rig::new();
    let (owner, other) = (rig.open(1), rig.open(2));
    let inode = opened(rig.write(owner, 1, create("f", Some(1))));
    rig.write(owner, 2, unlink("f")).expect("it is there");
    let open = |handle| MetaRequest::OpenFile { inode, handle };
    assert_eq!(rig.answer(other.connection, open(7)), Err(Errno::ENOENT.into()));
    assert!(rig.answer(owner.connection, open(2)).is_ok(), "as by /proc/self/fd");
    for handle in [1, 2] {
        assert_eq!(rig.rows(key::PIN), 1);
        let close = MetaRequest::CloseFile { inode, handle, release_hold: false };
        rig.answer(owner.connection, close).expect("it was open");
    }
    assert_eq!(rig.rows(key::PIN), 0);
}

/// Another session keeps the file, so that only the pin goes with the last handle of this one.
#[test]
fn who_opens_a_nameless_file_while_letting_it_go_does_not_get_it() {
    let mut rig = Rig::new();
    let (owner, other) = (rig.open(1), rig.open(2));
    let inode = opened(rig.write(owner, 1, create("f", Some(1))));
    let open = |handle| MetaRequest::OpenFile { inode, handle };
    rig.answer(other.connection, open(7)).expect("it has a name");
    rig.write(owner, 2, unlink("f")).expect("it is there");
    assert_eq!(rig.rows(key::PIN), 2);
    rig.ask(other.connection, MetaRequest::CloseFile { inode, handle: 7, release_hold: false });
    let again = rig.ask(other.connection, open(8));
    rig.end_rounds();
    rig.settle();
    assert_eq!(rig.answers.remove(&again), Some(Err(Errno::ENOENT.into())));
}

#[test]
fn the_last_close_gives_an_unlinked_file_back() {
    let mut rig = Rig::new();
    let owner = rig.open(1);
    let inode = opened(rig.write(owner, 1, create("f", Some(1))));
    rig.write(owner, 2, unlink("f")).expect("it is there");
    assert_eq!(rig.rows(key::PIN), 1);
    let close = MetaRequest::CloseFile { inode, handle: 1, release_hold: false };
    rig.answer(owner.connection, close).expect("it was open");
    assert_eq!(rig.rows(key::PIN), 0);
}

/// A backup waits for a checkpoint of the newest revision.
#[test]
fn a_transaction_that_changes_no_row_is_checkpointed() {
    let mut rig = Rig::new();
    let (writes, _) = rig.core.checkpoint().expect("the cluster was formed");
    let rows = writes.iter().filter_map(|(key, value)| Some((key.clone(), value.clone()?))).collect();
    rig.core.checkpointed(rows);
    assert!(rig.core.checkpoint().is_none());
    let revision = rig.core.machine().progress().revision + 1;
    let txn = Txn { revision, time: rig.now().wall, writes: Default::default(), pushes: Vec::new() };
    rig.quorum.propose(txn.encode()).expect("it leads");
    rig.commit();
    assert!(rig.core.checkpoint().is_some());
}

/// Whether a call cuts or measures objects, and has nothing to do with snapshots.
fn is_trim(call: &protocol::data_call::DataCall) -> bool {
    call.versioning.is_none() && !matches!(call.request, protocol::data::DataRequest::Sync { .. })
}

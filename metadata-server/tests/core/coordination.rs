//! Named locks, claims, the change log and transactions.

use super::*;
use protocol::call::{Reply, Request};
use protocol::coordination::transaction::{Failure, Step};
use protocol::coordination::watch::{Cursor, Event, RETENTION_S, User};
use protocol::coordination::{
    ClaimState, Kind, Op, Permissions, RECORD_BYTES_MAX, Read, Reading, Target, Topic,
};
use protocol::locks::LockTable;
use protocol::meta::{LockEntry, LockRequest, LockResource};

const PERMISSIONS: Permissions = Permissions { uid: 1, gid: 1, mode: 0o644 };

fn resource() -> LockResource {
    LockResource::Named(name("n"))
}

fn request(exclusive: bool) -> LockRequest {
    LockRequest { owner: 1, exclusive, start: 0, end: u64::MAX, pid: 1 }
}

pub(super) fn lock(exclusive: bool) -> Op {
    Op::Lock { name: name("n"), request: request(exclusive), wait: true, holder: Default::default(), uid: 7 }
}

pub(super) fn unlock() -> WriteOp {
    WriteOp::Unlock { resource: resource(), owner: 1, start: 0, end: u64::MAX }
}

pub(super) fn claim(number: u64, target: Target) -> Op {
    Op::Claim { number, target, wait: true }
}

fn write(path: &str) -> Step {
    Step::Write(path.into(), "text".into(), PERMISSIONS)
}

impl Rig {
    pub(super) fn coordinate(&mut self, owner: Owner, op: Op) -> MetaResponse {
        self.sequence += 1;
        let (sequence, low_water) = (self.sequence, self.sequence);
        self.call(owner, Request::Coordinate { sequence, low_water, op }, None).map(|reply| match reply {
            Reply::Meta(reply) => reply,
            other => panic!("a change was answered by {other:?}"),
        })
    }

    #[track_caller]
    pub(super) fn apply(&mut self, owner: Owner, ops: impl IntoIterator<Item = Op>) {
        for op in ops {
            self.coordinate(owner, op).expect("it succeeds");
        }
    }

    fn reading(&mut self, owner: Owner, read: Read) -> Reading {
        match self.call(owner, Request::ReadCoordination(read), None) {
            Ok(Reply::Coordination(reading)) => reading,
            other => panic!("a read was answered by {other:?}"),
        }
    }

    pub(super) fn is_claim(&mut self, owner: Owner, number: u64, state: ClaimState) -> bool {
        self.reading(owner, Read::Claim(number)) == Reading::Claim(state)
    }

    /// The sessions that hold the lock `n`, and their tokens.
    pub(super) fn holders(&mut self, owner: Owner) -> Vec<(SessionId, u64)> {
        let Reading::Lock(report) = self.reading(owner, Read::Lock(resource())) else { panic!("no report") };
        report.holders.iter().map(|held| (held.entry.session, held.entry.token)).collect()
    }

    /// The events after a revision, without their revisions.
    pub(super) fn changes(&mut self, owner: Owner, path: &str, after: u64) -> Vec<String> {
        let cursor = Cursor { path: path.into(), after, user: User::default(), is_foreign_only: false };
        let Reading::Changes(page) = self.reading(owner, Read::Changes(cursor)) else { panic!("no page") };
        let text = |event| match event {
            Event::Change(_, kind, path) => format!("{} {}", kind.name(), String::from_utf8_lossy(&path)),
            _ => "compacted".to_owned(),
        };
        page.events.into_iter().map(text).collect()
    }

    pub(super) fn revision(&self) -> u64 {
        self.core.machine().progress().revision
    }

    fn coordination_rows(&self) -> usize {
        (key::NAMED..=key::CHANGE).map(|table| self.rows(table)).sum()
    }
}

#[test]
fn shared_and_exclusive_requests_are_granted_in_order_with_rising_tokens() {
    let mut rig = Rig::new();
    let all = [1, 2, 3, 4].map(|nonce| rig.mount(nonce));
    for (owner, exclusive) in all.into_iter().zip([false, true, false, false]) {
        rig.apply(owner, [lock(exclusive)]);
    }
    let mut tokens = Vec::new();
    for turn in [&all[..1], &all[1..2], &all[2..]] {
        let (sessions, held): (Vec<_>, Vec<_>) = rig.holders(all[0]).into_iter().unzip();
        assert_eq!(sessions, turn.iter().map(|owner| owner.session).collect::<Vec<_>>());
        tokens.extend(held);
        turn.iter().for_each(|owner| drop(rig.change(*owner, unlock(), None).expect("a release")));
    }
    assert!(tokens.is_sorted_by(|a, b| a < b), "{tokens:?}");
    assert_eq!(rig.coordination_rows(), 0);
}

#[test]
fn tokens_rise_for_waiters_from_before_the_upgrade() {
    let mut rig = Rig::new();
    let all = [1, 2, 3].map(|nonce| rig.mount(nonce));
    let entry = |owner: Owner, token| LockEntry {
        session: owner.session,
        request: request(true),
        holder: Default::default(),
        token,
        waiter: 0,
        since: Timestamp::default(),
    };
    // The release gave the holder the revision of its grant, which is later than the requests behind it.
    let table = LockTable {
        holders: vec![entry(all[0], 4)],
        waiters: vec![entry(all[1], 2), entry(all[2], 3)],
        kept_by: None,
    };
    let progress =
        metadata_server::state::record::Progress { revision: rig.revision(), ..Default::default() };
    let mut rows: BTreeMap<_, _> =
        rig.core.machine().committed().scan(&[0], &[0xff], usize::MAX).expect("memory").into_iter().collect();
    rows.insert(key::lock(&resource()), metadata_server::state::record::encode(&table));
    rows.insert(key::system("progress"), metadata_server::state::record::encode(&progress));
    let mut rig = Rig::with(rows);
    let all = [0, 1, 2].map(|index| rig.attach(all[index], index as u128 + 1, &[]));
    for (owner, token) in all.into_iter().zip([4, 5, 6]) {
        assert_eq!(rig.holders(owner), [(owner.session, token)]);
        rig.change(owner, unlock(), None).expect("a release");
    }
}

#[test]
fn a_lock_is_granted_again_only_when_the_users_of_its_token_have_left() {
    let mut rig = Rig::new();
    let [holder, next, polite, silent] = [1, 2, 3, 4].map(|nonce| rig.mount(nonce));
    rig.apply(holder, [lock(true)]);
    let token = rig.holders(holder)[0].1;
    let using = |number, token| claim(number, Target::Token(name("n"), token));
    assert_eq!(rig.coordinate(polite, using(1, token + 1)), Err(Errno::ESTALE.into()));
    rig.apply(polite, [using(1, token)]);
    rig.apply(silent, [using(1, token)]);
    rig.change(holder, unlock(), None).expect("a release");
    assert!(matches!(rig.coordinate(next, lock(true)), Ok(MetaReply::Queued { .. })));
    assert_eq!(rig.told(polite), [Notice::Coordination(Topic::Claim(1))]);
    assert!(rig.is_claim(polite, 1, ClaimState::Ended));
    assert_eq!(rig.coordinate(polite, using(2, token)), Err(Errno::ESTALE.into()));
    rig.apply(polite, [Op::Release { number: 1, consume: false }]);
    assert_eq!(rig.holders(next), []);
    rig.renew_for(u64::from(TIMEOUT_MS) + 1000, &[next]);
    let told = rig.told(next);
    assert!(matches!(told[..], [Notice::Meta(Push::LockGranted { fence, .. })] if fence.0 > 0), "{told:?}");
}

#[test]
fn a_record_goes_to_the_oldest_consumer_and_returns_with_its_session() {
    let mut rig = Rig::new();
    let [first, second] = [1, 2].map(|nonce| rig.mount(nonce));
    let (take, add) = (
        |number| claim(number, Target::Record(name("q"))),
        |text: &'static str| Op::Enqueue(name("q"), text.into()),
    );
    rig.apply(first, [take(1)]);
    rig.apply(second, [take(1), add("a")]);
    assert_eq!((rig.told(first), rig.told(second)), (vec![Notice::Coordination(Topic::Claim(1))], vec![]));
    assert!(
        rig.is_claim(first, 1, ClaimState::Granted("a".into()))
            && rig.is_claim(second, 1, ClaimState::Waiting)
    );
    rig.apply(second, [add("b"), add("c"), Op::Release { number: 1, consume: true }]);
    rig.renew_for(u64::from(TIMEOUT_MS) + 1000, &[second]);
    for (number, text) in [(2, "a"), (3, "c")] {
        rig.apply(second, [take(number)]);
        assert!(rig.is_claim(second, number, ClaimState::Granted(text.into())));
        rig.apply(second, [Op::Release { number, consume: true }]);
    }
    assert_eq!(rig.coordination_rows(), 0);
}

#[test]
fn a_barrier_counts_only_those_that_still_wait() {
    let mut rig = Rig::new();
    let owner = rig.mount(1);
    let enter = |number| claim(number, Target::Barrier(name("b@2")));
    rig.apply(owner, [enter(1)]);
    assert_eq!(rig.coordinate(owner, Op::Release { number: 1, consume: false }), Ok(MetaReply::Done));
    rig.apply(owner, [enter(2), enter(3), enter(4)]);
    assert!(
        rig.is_claim(owner, 2, ClaimState::Granted(Bytes::new()))
            && rig.is_claim(owner, 4, ClaimState::Waiting)
    );
    assert!(matches!(
        rig.coordinate(owner, Op::Release { number: 2, consume: false }),
        Ok(MetaReply::Granted { .. })
    ));
    // More than one transaction releases.
    rig.apply(owner, (5..400).map(enter));
    rig.renew_for(u64::from(TIMEOUT_MS) + 3000, &[]);
    assert_eq!(rig.coordination_rows(), 0);
}

#[test]
fn permissions_are_replaced_only_by_one_who_knows_them() {
    let mut rig = Rig::new();
    let (owner, subject) = (rig.mount(1), (Kind::Lock, Some(name("n"))));
    let replace = |old, new| Op::ReplacePermissions { subject: subject.clone(), old, new };
    let (first, second) = (Some(PERMISSIONS), Some(Permissions { uid: 2, ..PERMISSIONS }));
    rig.apply(owner, [replace(None, first), replace(first, second)]);
    for old in [None, first] {
        assert_eq!(rig.coordinate(owner, replace(old, first)), Err(Errno::EAGAIN.into()));
    }
    rig.apply(owner, [replace(second, None)]);
}

#[test]
fn limits_refuse_with_their_errors() {
    let mut rig = Rig::new();
    let owner = rig.mount(1);
    let mut count_until = |errno: Errno, op: &dyn Fn(u64) -> Op| {
        let (count, error) =
            (0..).find_map(|count| Some((count, rig.coordinate(owner, op(count)).err()?))).expect("an error");
        assert_eq!(error, errno.into());
        count
    };
    let numbered = |count: u64| name(&count.to_string());
    let record = Bytes::from(vec![0; RECORD_BYTES_MAX + 1]);
    assert_eq!(count_until(Errno::EMSGSIZE, &|_| Op::Enqueue(name("q"), record.clone())), 0);
    assert_eq!(count_until(Errno::ENOSPC, &|_| Op::Enqueue(name("q"), record.slice(1..))), 1022);
    assert_eq!(count_until(Errno::ENOLCK, &|count| claim(count, Target::Record(name("empty")))), 4096);
    assert_eq!(count_until(Errno::ENOSPC, &|count| Op::Watch(format!("/{count}").into())), 4096);
    let own = |count| Op::ReplacePermissions {
        subject: (Kind::Lock, Some(numbered(count))),
        old: None,
        new: Some(PERMISSIONS),
    };
    assert_eq!(count_until(Errno::ENOSPC, &own), 2048);
    let same = Op::ReplacePermissions {
        subject: (Kind::Lock, Some(numbered(0))),
        old: Some(PERMISSIONS),
        new: Some(PERMISSIONS),
    };
    rig.apply(
        owner,
        [
            same,
            Op::ReplacePermissions {
                subject: (Kind::Lock, Some(numbered(1))),
                old: Some(PERMISSIONS),
                new: None,
            },
            own(2048),
        ],
    );
}

#[test]
fn changes_are_logged_only_while_their_path_is_watched() {
    let mut rig = Rig::new();
    let owner = rig.mount(1);
    let start = rig.revision();
    rig.apply(
        owner,
        [Op::Transact(vec![write("/f")]), Op::Watch("/f".into()), Op::Transact(vec![write("/f2")])],
    );
    assert_eq!((rig.rows(key::CHANGE), rig.changes(owner, "/f", start)), (0, vec!["compacted".to_owned()]));
    let start = rig.revision();
    rig.apply(owner, [Op::Transact(vec![Step::Rename("/f2".into(), "/f".into())])]);
    assert_eq!(rig.told(owner), [Notice::Coordination(Topic::Changes)]);
    rig.change(owner, unlink("f"), None).expect("it is there");
    rig.lead();
    let owner = rig.attach(owner, 1, &[]);
    assert_eq!(rig.changes(owner, "/f", start), ["changed /f", "deleted /f"]);
    rig.wall_offset += RETENTION_S * 1000 + 1000;
    rig.pass(1000, &[owner]);
    assert_eq!((rig.coordination_rows(), rig.changes(owner, "/f", start)), (0, vec!["compacted".to_owned()]));
}

#[test]
fn a_log_that_is_trimmed_says_so() {
    let mut rig = Rig::new();
    let owner = rig.mount(1);
    rig.apply(owner, [Op::Watch("/".into())]);
    let start = rig.revision();
    let paths: Vec<String> = (0..250).map(|number| format!("/{number:0250}")).collect();
    rig.apply(owner, (0..300).map(|_| Op::Transact(paths.iter().map(|path| write(path)).collect())));
    assert_eq!(rig.changes(owner, "/none", start), [""; 0]);
    rig.renew_for(500, &[owner]);
    assert_eq!(rig.changes(owner, "/none", start), ["compacted"]);
    assert!((200..260).contains(&rig.rows(key::CHANGE)));
}

#[test]
fn a_transaction_that_fails_changes_nothing() {
    let mut rig = Rig::new();
    let owner = rig.mount(1);
    let steps = vec![write("/a"), Step::Rename("/a".into(), "/b".into()), Step::Version("/b".into(), None)];
    let Ok(MetaReply::Bytes(failure)) = rig.coordinate(owner, Op::Transact(steps.clone())) else {
        panic!("no failure")
    };
    assert_eq!(postcard::from_bytes(&failure), Ok(Failure { index: 2, errno: Errno::ESTALE }));
    assert_eq!(rig.rows(key::DENTRY), 0);
    assert_eq!(rig.coordinate(owner, Op::Transact(steps[..2].to_vec())), Ok(MetaReply::Done));
    assert!(
        matches!(rig.answer(owner.connection, lookup("b")), Ok(MetaReply::Entry(attr)) if attr.size == 4)
    );
}

#[test]
fn a_broken_shared_lock_is_granted_again_when_every_holder_has_left() {
    let mut rig = Rig::new();
    let [first, second, third, late] = [1, 2, 3, 4].map(|nonce| rig.mount(nonce));
    [first, second, third].into_iter().for_each(|owner| rig.apply(owner, [lock(false)]));
    rig.change(late, WriteOp::BreakLock { name: name("n") }, None).expect("it is held");
    for owner in [first, second, third] {
        assert_eq!(rig.told(owner), [Notice::Meta(Push::ReturnLocks(resource()))]);
    }
    assert!(matches!(rig.coordinate(late, lock(false)), Ok(MetaReply::Queued { .. })));
    rig.change(first, unlock(), None).expect("a release");
    rig.renew_for(u64::from(TIMEOUT_MS) + 1000, &[first, third, late]);
    assert_eq!(rig.holders(late), [], "the end of the second session does not mend the lock");
    rig.change(third, unlock(), None).expect("a release");
    assert_eq!(rig.holders(late).into_iter().map(|(session, _)| session).collect::<Vec<_>>(), [late.session]);
}

#[test]
fn paths_without_watchers_make_room_for_new_ones() {
    let mut rig = Rig::new();
    let owner = rig.mount(1);
    rig.apply(owner, (0..4096).map(|number| Op::Watch(format!("/{number}").into())));
    rig.wall_offset += 11 * 60 * 1000;
    let start = rig.revision();
    rig.apply(owner, [Op::Watch("/0".into()), Op::Watch("/new".into())]);
    assert_eq!(
        (rig.changes(owner, "/0", start), rig.changes(owner, "/1", start)),
        (vec![], vec!["compacted".into()])
    );
}

//! Quotas: what they refuse, and what they do to leases.

use super::leases::queued;
use super::scope::{node, remove, rename};
use super::totals::{ROOT, Volume, link, resize, rmdir};
use super::*;
use protocol::access::Scope;
use protocol::batch::Deferred;
use protocol::call::{Reply, Request};
use protocol::coordination::transaction::{Failure, Step};
use protocol::coordination::{Op, Permissions};
use protocol::lease::{Appended, LeaseChange, Parts, RESERVATION_BYTES, WriteMode};
use protocol::quota::{self, Allowance, LimitsChange, Totals};

const EDQUOT: Result<(), MetaError> = Err(MetaError::Errno(Errno::EDQUOT));
const EXDEV: Result<(), MetaError> = Err(MetaError::Errno(Errno::EXDEV));

/// With `/q`, which has these limits.
fn limited(bytes: Option<u64>, inodes: Option<u64>) -> (Volume, InodeId) {
    let mut volume = Volume::new();
    let top = volume.mkdir(ROOT, "q");
    volume.limit(top, bytes, inodes).expect("a quota");
    (volume, top)
}

impl Volume {
    pub(super) fn guest(&mut self, subtree: &str, root_squash: bool) -> Owner {
        let connection = self.rig.connect_within(&Scope::new(Some(subtree), root_squash).expect("a path"));
        let Ok(MetaReply::Session { session, .. }) = self.rig.answer(connection, opens(connection.into()))
        else {
            panic!("no session")
        };
        Owner { connection, session }
    }

    /// A file of 100 bytes in chunks under the exclusive lease, and its newest truncation.
    fn appender(&mut self, owner: Owner, parent: InodeId, text: &str) -> (InodeId, u64) {
        let inode = self.file(parent, text, 0);
        let Ok(Reply::Leased(grant, _)) = self.rig.lease(owner, inode, WriteMode::Exclusive) else {
            panic!("no lease")
        };
        let truncate_seq = grant.view.expect("a file").truncate_seq();
        let commit =
            WriteOp::CommitWrite { inode, truncate_seq, end: 100, allocated: 0, kill_privileges: false };
        self.rig.change(owner, commit, None).expect("a commit");
        (inode, truncate_seq)
    }

    /// Asks for an append reservation, and returns its end.
    fn reserve(&mut self, owner: Owner, inode: InodeId) -> u64 {
        let mut change = LeaseChange::new(inode, WriteMode::Exclusive);
        change.reserve = true;
        match self.rig.change_lease(owner, change, None) {
            Ok(Reply::Leased(grant, _)) => grant.reach,
            other => panic!("a lease was answered by {other:?}"),
        }
    }

    /// Commits appends up to `end`, and ends the reservation.
    fn downgrade(&mut self, owner: Owner, (inode, truncate_seq): (InodeId, u64), end: u64) {
        assert!(self.rig.told(owner).contains(&Notice::Meta(Push::Settle(inode))), "no recall");
        let mut change = LeaseChange::new(inode, WriteMode::Extending);
        change.appended = Some(Appended { truncate_seq, end, allocated: 0 });
        self.rig.change_lease(owner, change, None).expect("a downgrade");
    }
}

#[test]
fn every_way_of_adding_bytes_stops_at_the_limit() {
    let (mut volume, top) = limited(Some(100), None);
    let inode = volume.file(top, "f", 99);
    let append = |data: &[u8]| WriteOp::WriteInline {
        inode,
        offset: None,
        data: data.to_vec(),
        kill_privileges: false,
    };
    assert_eq!(volume.run(append(b"ab")), EDQUOT);
    assert_eq!(volume.run(append(b"a")), Ok(()));
    assert_eq!(volume.run(resize(inode, 101)), EDQUOT);
    volume.file(ROOT, "outside", 1);
    assert_eq!(volume.run(rename(ROOT, "outside", top)), EDQUOT);

    let Ok(MetaReply::Held { view, .. }) = volume.rig.write(volume.admin, 0, WriteOp::Hold(inode)) else {
        panic!("no hold")
    };
    let truncate_seq = view.truncate_seq();
    assert_eq!(
        volume.run(WriteOp::CommitWrite {
            inode,
            truncate_seq,
            end: 101,
            allocated: 0,
            kill_privileges: false
        }),
        EDQUOT
    );
    let write = Step::Write(
        b"/q/new".to_vec(),
        Bytes::from_static(b"x"),
        Permissions { uid: 1, gid: 1, mode: 0o600 },
    );
    volume.rig.sequence += 1;
    let request =
        Request::Coordinate { sequence: volume.rig.sequence, low_water: 0, op: Op::Transact(vec![write]) };
    let Ok(Reply::Meta(MetaReply::Bytes(failure))) = volume.rig.call(volume.admin, request, None) else {
        panic!("the transaction did not fail")
    };
    assert_eq!(postcard::from_bytes::<Failure>(&failure).map(|failure| failure.errno), Ok(Errno::EDQUOT));
    assert_eq!(volume.totals(top), Totals::new(100, 1, 0));
    volume.assert_clean();
}

#[test]
fn a_file_without_a_name_is_charged_when_it_gets_one() {
    let (mut volume, top) = limited(Some(100), None);
    let new = NewNode { kind: FileKind::File, mode: 0o600, uid: 1, gid: 1, rdev: 0, target: Vec::new() };
    let inode =
        opened(volume.rig.write(volume.admin, 0, WriteOp::Tmpfile { parent: top, node: new, handle: 1 }));
    volume.run(resize(inode, 101)).expect("it counts nowhere");
    assert_eq!(volume.run(link(inode, top, "f")), EDQUOT);
    volume.run(resize(inode, 100)).and_then(|()| volume.run(link(inode, top, "f"))).expect("it fits");
    assert_eq!(volume.totals(top), Totals::new(100, 1, 0));
}

#[test]
fn every_quota_above_applies_and_an_exceeded_one_allows_shrinking() {
    let (mut volume, top) = limited(None, Some(3));
    let inner = volume.mkdir(top, "inner");
    volume.limit(inner, Some(50), Some(100)).expect("a quota");
    let file = volume.file(inner, "f", 50);
    volume.mkdir(inner, "d");
    assert_eq!(volume.run(node(inner, "fifo", FileKind::Fifo, 1, 0o600)), EDQUOT);
    assert_eq!(volume.run(link(file, inner, "again")), Ok(()), "a link is no inode");
    let Ok(quota::Reply::Capacity(capacity)) = volume.ask(volume.admin, quota::Request::Capacity(file))
    else {
        panic!("no capacity")
    };
    let figures = |allowance: Option<Allowance>| allowance.map(|it| (it.limit, it.used, it.available));
    assert_eq!((figures(capacity.bytes), figures(capacity.inodes)), (Some((50, 50, 0)), Some((100, 2, 0))));

    volume.limit(inner, Some(10), None).expect("a lower limit");
    assert_eq!((volume.run(resize(file, 40)), volume.run(resize(file, 41))), (Ok(()), EDQUOT));
    volume.limit(inner, None, None).expect("no limit");
    assert_eq!(volume.run(resize(file, 1000)), Ok(()));
    volume.assert_clean();
}

#[test]
fn only_a_file_with_one_name_crosses_the_border_of_a_quota() {
    let (mut volume, top) = limited(Some(100), None);
    let (file, inner) = (volume.file(ROOT, "f", 10), volume.mkdir(top, "inner"));
    volume.mkdir(ROOT, "d");
    assert_eq!(volume.run(rename(ROOT, "d", top)), EXDEV);
    assert_eq!(volume.run(rename(top, "inner", ROOT)), EXDEV);
    assert_eq!(volume.run(link(file, top, "f")), EXDEV);
    volume.run(rename(ROOT, "f", top)).expect("a file with one name");
    volume.run(link(file, inner, "g")).expect("within the quota");
    assert_eq!(volume.run(rename(top, "f", ROOT)), EXDEV);
    let d = volume.mkdir(ROOT, "other");
    volume.run(rename(ROOT, "q", d)).expect("the quota moves with its directory");
    assert_eq!((volume.totals(top), volume.totals(d)), (Totals::new(10, 1, 1), Totals::new(10, 1, 2)));
    for op in [remove(inner, "g"), remove(top, "f"), rmdir(top, "inner"), rmdir(d, "q")] {
        volume.run(op).expect("a removal");
    }
    assert_eq!(volume.rig.rows(key::QUOTA), 0);
    volume.assert_clean();
}

#[test]
fn a_reservation_is_charged_and_is_recalled_before_a_change_is_refused() {
    const LIMIT: u64 = 5 * RESERVATION_BYTES / 2;
    let (mut volume, top) = limited(Some(LIMIT), None);
    let (one, other) = (volume.rig.mount(1), volume.rig.mount(2));
    let (log, second) = (volume.appender(one, top, "log"), volume.appender(one, top, "second"));
    assert_eq!(volume.reserve(one, log.0), 100 + RESERVATION_BYTES);
    assert_eq!(volume.reserve(one, second.0), 0, "it would leave too little");
    assert_eq!(volume.reserve(one, log.0), 100 + RESERVATION_BYTES, "what was granted stays");

    let big = volume.file(top, "big", 0);
    assert_eq!(volume.rig.change(other, resize(big, LIMIT), None).map(drop), EDQUOT);
    let ticket = queued(volume.rig.change(other, resize(big, LIMIT - 600), None), one);
    volume.downgrade(one, log, 500);
    assert_eq!(volume.rig.told(other), [Notice::Retry(ticket)]);
    let done = volume.rig.change(other, resize(big, LIMIT - 600), Some(ticket));
    assert!(matches!(done, Ok(Reply::Changed(..))), "{done:?}");
    assert_eq!(volume.totals(top).bytes, LIMIT);
    volume.assert_clean();
}

#[test]
fn reading_totals_and_setting_a_quota_have_appends_below_committed() {
    let mut volume = Volume::new();
    let (top, beside, one) = (volume.mkdir(ROOT, "top"), volume.mkdir(ROOT, "beside"), volume.rig.mount(1));
    let (log, late) = (volume.appender(one, top, "log"), volume.appender(one, top, "late"));
    volume.reserve(one, log.0);
    assert_eq!(volume.totals(beside), Totals::default());
    assert_eq!(volume.try_totals(top), Err(MetaError::Busy));
    assert_eq!(volume.limit(top, Some(1000), None), Err(MetaError::Busy));
    assert_eq!(volume.reserve(one, late.0), 0, "the reader would wait for ever");
    volume.downgrade(one, log, 700);
    assert_eq!(volume.totals(top).bytes, 800);
    assert!(volume.reserve(one, late.0) > 0);
}

#[test]
fn a_new_quota_and_a_move_below_one_recall_what_is_deferred() {
    let mut volume = Volume::new();
    let (top, one) = (volume.mkdir(ROOT, "q"), volume.rig.mount(1));
    let (inner, outside) = (volume.mkdir(top, "inner"), volume.file(ROOT, "outside", 0));
    let batched = volume.rig.batch(one, |batch| (batch.wanted, batch.reserve) = (vec![(inner, 0)], true));
    let number = InodeId(batched.numbers.expect("they were asked for").start);
    assert_eq!(volume.limit(top, None, Some(1)), Err(MetaError::Busy));
    assert_eq!(volume.try_totals(top), Err(MetaError::Busy));
    assert!(volume.rig.told(one).contains(&Notice::ReturnWriteBehind(None)));
    assert_eq!(volume.rig.leased(one, top, 0), [], "the caller would wait for ever");
    let time = volume.rig.now().wall;
    volume.rig.batch(one, |batch| {
        batch.changes =
            vec![Deferred { op: node(inner, "f", FileKind::File, 1, 0o600), time, created: Some(number) }];
        batch.returns = vec![(inner, Parts::NONE), (number, Parts::NONE)];
    });
    volume.limit(top, None, Some(10)).expect("nothing is deferred");
    assert_eq!(volume.totals(top), Totals::new(0, 1, 1));

    assert_eq!(volume.rig.leased(one, outside, 0).len(), 1);
    queued(volume.rig.change(one, rename(ROOT, "outside", top), None), one);
    assert_eq!(volume.rig.told(one), [Notice::ReturnWriteBehind(Some(outside))]);
}

#[test]
fn clients_set_no_quota_and_see_none_outside_their_subtree() {
    let (mut volume, top) = limited(Some(100), None);
    let (own, client) = (volume.mkdir(ROOT, "own"), volume.rig.mount(1));
    let closed = volume.add(node(own, "closed", FileKind::Directory, 0, 0o700));
    [own, closed].into_iter().for_each(|directory| volume.limit(directory, Some(7), None).expect("a quota"));
    let guest = volume.guest("/own", true);
    for owner in [client, guest] {
        let refused = volume.ask(owner, quota::Request::Set(own, LimitsChange::REMOVE));
        assert_eq!(refused, Err(MetaError::Refused("only administrators change quotas".into())));
    }
    assert!(matches!(volume.ask(guest, quota::Request::Report(top)), Err(MetaError::Refused(_))));
    assert_eq!(volume.ask(guest, quota::Request::Report(closed)), Err(Errno::EACCES.into()));
    let outside = volume.ask(guest, quota::Request::Capacity(top));
    assert!(
        matches!(outside, Ok(quota::Reply::Capacity(capacity)) if capacity.bytes.is_none()),
        "{outside:?}"
    );
    let Ok(quota::Reply::Quotas(listed, None)) =
        volume.ask(guest, quota::Request::List { after: InodeId(0) })
    else {
        panic!("no list")
    };
    assert_eq!(listed.iter().map(|report| report.path.as_deref()).collect::<Vec<_>>(), [Some(&b"/own"[..])]);
}

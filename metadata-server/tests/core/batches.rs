//! Write-behind leases, and the batches that they allow.

use super::leases::{chmod, entry, queued};
use super::*;
use protocol::batch::{Batch, Batched, Deferred};
use protocol::call::{Reply, Request};
use protocol::coordination::Op;
use protocol::coordination::transaction::Step;
use protocol::lease::{Fetch, Parts};

const TIME: Timestamp = Timestamp { seconds: 1_700_000_000, nanoseconds: 7 };

impl Rig {
    pub(super) fn try_batch(&mut self, owner: Owner, batch: Batch) -> Response {
        self.sequence += 1;
        let (sequence, low_water) = (self.sequence, self.sequence);
        self.call(
            owner,
            Request::ExtendedBatch { sequence, low_water, batch, extras: Default::default() },
            None,
        )
    }

    pub(super) fn batch(&mut self, owner: Owner, fill: impl FnOnce(&mut Batch)) -> Batched {
        let mut batch = Batch::default();
        fill(&mut batch);
        match self.try_batch(owner, batch) {
            Ok(Reply::BatchedWithTerms(batched, _)) => batched,
            other => panic!("a batch was answered by {other:?}"),
        }
    }

    /// Leases the root directory. Returns the first reserved inode number.
    fn lease_root(&mut self, owner: Owner) -> InodeId {
        let batched =
            self.batch(owner, |batch| (batch.wanted, batch.reserve) = (vec![(InodeId::ROOT, 0)], true));
        assert_eq!(batched.grants.len(), 1);
        InodeId(batched.numbers.expect("they were asked for").start)
    }

    pub(super) fn leased(&mut self, owner: Owner, inode: InodeId, siblings: u32) -> Vec<(InodeId, bool)> {
        let grants = self.batch(owner, |batch| batch.wanted = vec![(inode, siblings)]).grants;
        grants.iter().map(|grant| (grant.attr.inode, grant.covers_names)).collect()
    }
}

fn creation(text: &str, number: InodeId) -> Deferred {
    Deferred { op: create(text, None), time: TIME, created: Some(number) }
}

#[test]
fn a_reader_waits_for_the_return_and_sees_the_mounts_numbers_and_times() {
    let mut rig = Rig::new();
    let (one, other) = (rig.mount(1), rig.mount(2));
    let number = rig.lease_root(one);
    let ticket = queued(rig.call(other, Request::Fetch(entry("f")), None), one);
    assert_eq!(rig.told(one), [Notice::ReturnWriteBehind(Some(InodeId::ROOT))]);
    rig.batch(one, |batch| {
        batch.changes = vec![creation("f", number)];
        batch.returns = vec![(InodeId::ROOT, Parts::NONE), (number, Parts::NAME)];
    });
    assert_eq!(rig.told(other), [Notice::Retry(ticket)]);
    let attr = rig.fetch(other, entry("f")).items[0].attr;
    assert_eq!((attr.inode, attr.mtime), (number, TIME));
    queued(rig.change(other, unlink("f"), None), one);
    assert_eq!(rig.acknowledge(one, &[]), [(number, Parts::NAME)], "it kept the name");
}

#[test]
fn not_even_an_error_is_derived_from_a_leased_directory() {
    let mut rig = Rig::new();
    let (one, other) = (rig.mount(1), rig.mount(2));
    rig.lease_root(one);
    queued(rig.change(other, unlink("deferred"), None), one);
    assert_eq!(rig.answer(other.connection, lookup("deferred")), Err(MetaError::Busy));
}

#[test]
fn nothing_is_granted_that_another_session_uses() {
    let mut rig = Rig::new();
    let (one, other) = (rig.mount(1), rig.mount(2));
    let [first, read, last] = ["a", "b", "c"].map(|text| rig.file(one, text));
    rig.fetch(other, Fetch::Attributes(read));
    assert_eq!(rig.leased(one, first, 8), [(first, true), (last, true)]);
    assert_eq!((rig.leased(one, read, 0), rig.leased(other, last, 0)), (vec![], vec![]));
    assert_eq!(rig.told(other), [], "a grant recalls nothing");
}

#[test]
fn a_batch_with_a_change_outside_its_leases_or_numbers_has_no_effect() {
    let mut rig = Rig::new();
    let one = rig.mount(1);
    let unleased = rig.file(one, "old");
    let number = rig.lease_root(one);
    for wrong in [
        Deferred { op: chmod(unleased), time: TIME, created: None },
        creation("g", number),
        creation("g", unleased),
    ] {
        let batch = Batch { changes: vec![creation("f", number), wrong], ..Batch::default() };
        assert!(matches!(rig.try_batch(one, batch), Err(MetaError::Refused(_))));
        assert!(!rig.exists(number));
    }
}

#[test]
fn a_repeated_batch_is_executed_once_also_by_the_next_leader() {
    let mut rig = Rig::new();
    let one = rig.mount(1);
    let number = rig.lease_root(one);
    let fill = |batch: &mut Batch| batch.changes = vec![creation("f", number)];
    let first = rig.batch(one, fill);
    rig.lead();
    rig.settle();
    let one = rig.attach(one, 1, &[]);
    rig.sequence -= 1;
    assert_eq!(rig.batch(one, fill).digest, first.digest);
    assert_eq!(rig.rows(key::WRITE_BEHIND), 2);
}

#[test]
fn the_leases_end_with_their_session() {
    let mut rig = Rig::new();
    let (one, other) = (rig.mount(1), rig.mount(2));
    rig.lease_root(one);
    let ticket = queued(rig.call(other, Request::Fetch(entry("f")), None), one);
    rig.renew_for(2 * u64::from(TIMEOUT_MS), &[other]);
    assert!(rig.told(other).contains(&Notice::Retry(ticket)));
    assert_eq!((rig.rows(key::WRITE_BEHIND), rig.rows(key::RESERVED)), (0, 0));
}

#[test]
fn a_later_change_has_a_later_time_unless_the_mounts_clock_is_far_ahead() {
    for (ahead, is_later) in [(10, true), (3_600, true), (2 * 86_400, false)] {
        let mut rig = Rig::new();
        let one = rig.mount(1);
        let number = rig.lease_root(one);
        let now = rig.batch(one, |_| {}).now;
        let time = Timestamp { seconds: now.seconds + ahead, ..now };
        rig.batch(one, |batch| {
            batch.changes = vec![Deferred { op: create("f", None), time, created: Some(number) }]
        });
        let next = rig.file(one, "g");
        assert_eq!(rig.fetch(one, Fetch::Attributes(next)).items[0].attr.mtime > time, is_later);
    }
}

#[test]
fn a_watcher_sees_each_change_of_a_batch_and_ends_the_deferral() {
    let mut rig = Rig::new();
    let (one, watcher) = (rig.mount(1), rig.mount(2));
    let number = rig.lease_root(one);
    rig.apply(watcher, [Op::Watch("/".into())]);
    let (start, second) = (rig.revision(), InodeId(number.0 + 1));
    rig.batch(one, |batch| {
        batch.changes = vec![
            creation("z", number),
            creation("a", second),
            Deferred { op: unlink("z"), time: TIME, created: None },
        ];
        batch.returns = vec![(InodeId::ROOT, Parts::NONE)];
    });
    assert_eq!(rig.changes(watcher, "/", start), ["created /z", "created /a", "deleted /z"]);
    assert_eq!(rig.told(one), [Notice::ReturnWriteBehind(None)]);
    assert_eq!(rig.leased(one, InodeId::ROOT, 0), []);
    rig.wall_offset += 11 * 60 * 1000;
    assert_eq!(rig.leased(one, InodeId::ROOT, 0), [(InodeId::ROOT, true)], "the watcher has gone");
}

#[test]
fn a_transaction_checks_no_version_in_a_leased_directory() {
    let mut rig = Rig::new();
    let (one, other) = (rig.mount(1), rig.mount(2));
    rig.lease_root(one);
    let op = Op::Transact(vec![Step::Version("/deferred".into(), None)]);
    rig.sequence += 1;
    let (sequence, low_water) = (rig.sequence, rig.sequence);
    queued(rig.call(other, Request::Coordinate { sequence, low_water, op }, None), one);
    assert_eq!(rig.told(one), [Notice::ReturnWriteBehind(Some(InodeId::ROOT))]);
}

#[test]
fn no_directory_is_leased_that_another_mount_passes_through() {
    let mut rig = Rig::new();
    let (one, other) = (rig.mount(1), rig.mount(2));
    let node =
        NewNode { kind: FileKind::Directory, mode: 0o755, uid: 1, gid: 1, rdev: 0, target: Vec::new() };
    let mkdir = WriteOp::Create { parent: InodeId::ROOT, name: name("web"), node, handle: None };
    rig.change(one, mkdir, None).expect("a directory");
    rig.renew_for(2_000, &[one, other]);
    rig.fetch(other, entry("web"));
    assert_eq!(rig.leased(one, InodeId::ROOT, 0), []);
}

#[test]
fn bytes_that_were_fetched_beside_a_buffered_overwrite_are_not_confirmed() {
    for is_buffered in [false, true] {
        let mut rig = Rig::new();
        let (writer, reader) = (rig.mount(1), rig.mount(2));
        let inode = rig.chunked_file(writer);
        rig.lease(writer, inode, protocol::lease::WriteMode::Shared).expect("a write lease");
        let fetch = |known| Fetch::View { inode, known, pages: false };
        let view = rig.fetch(reader, fetch(0)).items.remove(0).view.expect("a view");
        if is_buffered {
            assert_eq!(rig.leased(writer, inode, 0).len(), 1);
        }
        let truncate_seq = view.truncate_seq();
        let commit =
            WriteOp::CommitWrite { inode, truncate_seq, end: 1, allocated: 0, kill_privileges: false };
        rig.change(writer, commit, None).expect("a commit");
        rig.batch(writer, |batch| batch.returns = vec![(inode, Parts::NONE)]);
        let later = rig.fetch(reader, fetch(view.data_revision)).items[0].data_revision;
        assert_eq!(later != view.data_revision, is_buffered);
    }
}

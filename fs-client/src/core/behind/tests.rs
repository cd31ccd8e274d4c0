//! The rules of write-behind, one per test.

use super::*;
use crate::engine::testing::attr;
use protocol::batch::{self, Batch, Batched, Grant};
use protocol::lease::{Item, Update};
use protocol::meta::{NewNode, RenameMode, WriteOp};
use protocol::precondition::Precondition;

const NOW: Duration = Duration::from_secs(100);
const SOON: Duration = Duration::from_millis(100_200);
const DIRECTORY: InodeId = InodeId(2);

fn name(text: &str) -> EntryName {
    EntryName::new(text).expect("a legal name")
}

fn make(parent: InodeId, text: &str, kind: FileKind) -> WriteOp {
    let node = NewNode { kind, mode: 0o755, uid: 1, gid: 1, rdev: 0, target: Vec::new() };
    WriteOp::Create { parent, name: name(text), node, handle: None }
}

fn rename(from: (InodeId, &str), to: (InodeId, &str)) -> WriteOp {
    WriteOp::Rename {
        parent: from.0,
        name: name(from.1),
        new_parent: to.0,
        new_name: name(to.1),
        mode: RenameMode::Replace,
    }
}

fn unlink(text: &str) -> WriteOp {
    WriteOp::Unlink { parent: DIRECTORY, name: name(text) }
}

impl Behind {
    fn try_at(&mut self, now: Duration, op: &WriteOp) -> Result<Prediction, Verdict> {
        self.defer(now, (op, None, &[]), true, |_| false)
    }

    fn made(&mut self, parent: InodeId, text: &str, kind: FileKind) -> InodeId {
        self.try_at(NOW, &make(parent, text, kind)).expect("it is deferred").attr.expect("it is new").inode
    }

    fn sent(&mut self, now: Duration) -> Batch {
        match self.poll(now) {
            Step::Send(batch, _) => batch,
            other => panic!("nothing is sent: {other:?}"),
        }
    }

    /// Answers the batch in flight as predicted.
    fn answer(&mut self, now: Duration, mut batched: Batched) -> Vec<InodeId> {
        batched.digest = self.stream.sealed[0].digest;
        batched.stamp.number = self.stream.committed + 1;
        self.committed(now, 1, (&batched, &Default::default())).settled
    }
}

/// Has asked for [`DIRECTORY`], and returns the answer that grants it.
fn asking() -> (Behind, Batched) {
    let mut behind = Behind::default();
    behind.enable();
    let op = make(DIRECTORY, "f", FileKind::File);
    let verdicts = [(); 3].map(|()| behind.try_at(NOW, &op).expect_err("it has no lease"));
    assert_eq!(verdicts, [Verdict::Synchronous, Verdict::Synchronous, Verdict::Asked(1)]);
    assert_eq!(behind.sent(NOW).wanted, [(DIRECTORY, 0)]);
    let mut grant =
        Grant::new(Attr { kind: FileKind::Directory, nlink: 2, ..attr(DIRECTORY.0, 0) }, InodeId::ROOT, 100);
    (grant.entries, grant.name) = (Some(Vec::new()), Some((InodeId::ROOT, name("d"))));
    let batched =
        Batched { grants: vec![grant], numbers: Some(1000..1000 + batch::NUMBERS), ..Batched::default() };
    (behind, batched)
}

fn leased() -> Behind {
    let (mut behind, batched) = asking();
    behind.answer(NOW, batched);
    behind
}

#[test]
fn changes_show_at_once_and_leave_in_order_after_a_moment() {
    let mut behind = leased();
    let file = behind.made(DIRECTORY, "f", FileKind::File);
    behind.try_at(NOW, &rename((DIRECTORY, "f"), (DIRECTORY, "g"))).expect("it is deferred");
    assert_eq!(behind.lookup(DIRECTORY, &name("f")), Found::Absent);
    assert!(matches!(behind.lookup(DIRECTORY, &name("g")), Found::Present(attr, true) if attr.inode == file));
    assert!(matches!(behind.poll(NOW), Step::Wait(until) if until <= SOON));
    let changes = behind.sent(SOON).changes;
    assert!(
        matches!(&changes[..], [first, second] if first.created == Some(file) && first.time < second.time)
    );
    assert_eq!(behind.answer(SOON, Batched::default()), [DIRECTORY, file]);
    assert_eq!(behind.newest_batch(), 0);
}

#[test]
fn a_full_batch_leaves_at_once_and_an_old_one_stops_deferring() {
    let mut behind = leased();
    (0..=batch::CHANGES_MAX).for_each(|index| _ = behind.made(DIRECTORY, &index.to_string(), FileKind::File));
    assert_eq!(behind.sent(NOW).changes.len(), batch::CHANGES_MAX);
    let late = make(DIRECTORY, "late", FileKind::File);
    assert_eq!(behind.try_at(NOW + WINDOW, &late), Err(Verdict::Synchronous));
}

#[test]
fn what_could_fail_or_form_a_cycle_is_synchronous() {
    let mut behind = leased();
    let (one, other) =
        (behind.made(DIRECTORY, "a", FileKind::Directory), behind.made(DIRECTORY, "b", FileKind::Directory));
    behind.made(one, "f", FileKind::File);
    let full = WriteOp::Rmdir { parent: DIRECTORY, name: name("a") };
    for op in [
        make(DIRECTORY, "a", FileKind::File),
        unlink("a"),
        unlink("none"),
        full,
        rename((DIRECTORY, "a"), (other, "a")),
    ] {
        assert_eq!(behind.try_at(NOW, &op), Err(Verdict::Synchronous), "{op:?}");
    }
    behind.made(DIRECTORY, "open", FileKind::File);
    assert_eq!(behind.defer(NOW, (&unlink("open"), None, &[]), true, |_| true), Err(Verdict::Synchronous));
}

#[test]
fn a_change_is_deferred_only_if_the_copies_meet_its_preconditions() {
    let mut behind = leased();
    let directory = behind.made(DIRECTORY, "d", FileKind::Directory);
    behind.made(directory, "f", FileKind::File);
    let op = rename((directory, "f"), (directory, "free"));
    let mode = |mode| Precondition::owners(directory, (1, 1)).with_access(mode, None);
    let entry = |text, uid| Precondition::entry((directory, name(text)), uid);
    let mut defer =
        |preconditions: &[_]| behind.defer(NOW, (&op, None, preconditions), true, |_| false).map(drop);
    assert_eq!(defer(&[mode(0o777)]), Err(Verdict::Synchronous));
    assert_eq!(defer(&[mode(0o755), entry("f", 2)]), Err(Verdict::Synchronous));
    assert_eq!(defer(&[mode(0o755), entry("f", 1), entry("free", 2)]), Ok(()));
}

#[test]
fn removing_a_file_that_was_just_synced_waits_for_its_commit() {
    let mut behind = leased();
    let journal = behind.made(DIRECTORY, "journal", FileKind::File);
    behind.made(DIRECTORY, "other", FileKind::File);
    behind.note_sync(NOW, journal);
    assert_eq!(behind.try_at(NOW, &unlink("other")).expect("it is deferred").barrier, 0);
    assert_eq!(
        behind.try_at(NOW, &unlink("journal")).expect("it is deferred").barrier,
        behind.newest_batch()
    );
}

#[test]
fn a_recalled_file_is_returned_after_its_buffered_writes() {
    let mut behind = leased();
    let file = behind.made(DIRECTORY, "f", FileKind::File);
    assert_eq!(behind.may_buffer(NOW, file, true, |size| (size, size)), Ok(0));
    behind.set_buffered(file, Some(NOW));
    assert_eq!(behind.recall(NOW, Some(file)), [file]);
    assert_eq!(behind.may_buffer(NOW, file, true, |size| (size, size)), Err(Verdict::Synchronous));
    assert!(matches!(behind.poll(NOW), Step::Wait(_)));
    let mut extents = Extents::default();
    extents.write(2, b"abc");
    assert!(behind.takes_inline(file, &extents));
    behind.write_inline(NOW, file, (extents, None));
    assert_eq!(behind.inline(file), Some((5, &b"\0\0abc"[..])));
    behind.set_buffered(file, None);
    let batch = behind.sent(NOW);
    assert_eq!((batch.changes.len(), batch.returns), (2, vec![(file, Parts::NONE)]));
    assert_eq!((behind.attr(file), behind.lookup(DIRECTORY, &name("f"))), (None, Found::After(2)));
}

#[test]
fn a_recall_that_overtakes_its_grant_counts() {
    let (mut behind, batched) = asking();
    behind.recall(NOW, Some(DIRECTORY));
    behind.answer(NOW, batched);
    assert_eq!(behind.sent(NOW).returns, [(DIRECTORY, Parts::NONE)]);
}

#[test]
fn an_idle_lease_is_returned() {
    let (mut behind, later) = (leased(), NOW + Duration::from_secs(6));
    assert_eq!(behind.sent(later).returns, [(DIRECTORY, Parts::NONE)]);
    behind.answer(later, Batched::default());
    assert_eq!((behind.poll(later), behind.bytes), (Step::Rest, 0));
}

#[test]
fn the_copy_follows_a_synchronous_change_and_is_given_up_if_it_cannot() {
    let mut behind = leased();
    let (targets, next) =
        (Targets::of(&make(DIRECTORY, "s", FileKind::File)), make(DIRECTORY, "s", FileKind::Fifo));
    behind.begin_change(&targets);
    assert_eq!(behind.try_at(NOW, &next), Err(Verdict::Changing));
    let mut update = Update::default();
    let grown = Attr { size: 1, ..behind.attr(DIRECTORY).expect("a copy").0 };
    (update.stamp.number, update.items) = (5, vec![Item::new(grown, Parts::NONE, 0, InodeId::ROOT)]);
    update.entries = vec![(DIRECTORY, name("s"), Some((InodeId(7), FileKind::File, 9)))];
    behind.follow(NOW, 1, &targets, &update);
    behind.end_change(&targets);
    assert_eq!(
        (behind.attr(DIRECTORY), behind.try_at(NOW, &next)),
        (Some((grown, InodeId::ROOT)), Err(Verdict::Synchronous))
    );
    behind.begin_change(&targets);
    behind.doubt(1, &targets);
    assert_eq!(behind.attr(DIRECTORY), None);
}

#[test]
fn a_lost_session_drops_the_stream_and_names_what_it_held() {
    let mut behind = leased();
    let file = behind.made(DIRECTORY, "f", FileKind::File);
    let Dropped { inodes, changes } = behind.lose();
    let place = Place { anchor: InodeId::ROOT, names: vec![name("d"), name("f")] };
    let unsent = inodes.iter().find(|unsent| unsent.inode == file).expect("the file is named");
    assert_eq!((&unsent.place, unsent.lacks_bytes), (&place, true));
    assert!(inodes.iter().all(|unsent| unsent.lacks_bytes == (unsent.inode == file)));
    assert_eq!(
        changes,
        [DroppedChange { verb: "create", places: vec![place], detail: Vec::new(), vacated: None }]
    );
    assert_eq!((inodes.len(), behind.poll(SOON), behind.newest_batch()), (2, Step::Rest, 0));
}

#[test]
fn extents_equal_a_file_that_had_the_same_writes() {
    let (mut extents, mut expected, mut seed) = (Extents::default(), vec![0_u8; 4200], 1_u64);
    for value in 1..=200_u8 {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        let (offset, length) = ((seed >> 33) as usize % 4000, (seed >> 20) as usize % 90 + 1);
        extents.write(offset as u64, &vec![value; length]);
        expected[offset..][..length].fill(value);
    }
    let (mut found, mut end) = (vec![0; expected.len()], 0);
    for (offset, run) in extents.into_runs() {
        assert!(offset >= end && !run.contains(&0), "runs do not overlap, and hold only what was written");
        end = offset + run.len() as u64;
        found[offset as usize..end as usize].copy_from_slice(&run);
    }
    assert_eq!(found, expected);
}

#[test]
fn a_write_across_buffered_runs_is_sent_in_one_piece() {
    let mut extents = Extents::default();
    for (offset, data) in [(0, &b"aa"[..]), (3, b"b"), (5, b"cc"), (9, b"d"), (1, b"xxxxx")] {
        extents.write(offset, data);
    }
    assert_eq!(extents.into_runs().collect::<Vec<_>>(), [(0, "axxxxxc".into()), (9, "d".into())]);
}

mod tails;
mod terms;

#[test]
fn a_large_write_is_copied_only_when_it_is_overwritten() {
    let (mut extents, data) = (Extents::default(), bytes::Bytes::from(vec![1; 1 << 20]));
    extents.adopt(8 << 20, &data);
    extents.adopt(9 << 20, &data);
    extents.adopt((10 << 20) - 1, &"xy".into());
    let runs: Vec<_> = extents.into_runs().collect();
    assert_eq!(runs[0].1.as_ptr(), data.as_ptr());
    assert!(runs[1..] == [(9 << 20, [&data[1..], b"xy"].concat().into())]);
}

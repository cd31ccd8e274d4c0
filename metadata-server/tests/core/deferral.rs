//! Times of overwrites, and sizes of appended files, that are committed later: nobody else is told, or sets, others
//! meanwhile.

use super::*;
use protocol::meta::{SetAttr, SetTime};
use protocol::{Attr, Timestamp};

/// Two mounts, and a file in chunks whose times the first may defer.
struct Scene {
    rig: Rig,
    owner: Owner,
    other: Owner,
    inode: InodeId,
}

impl Scene {
    fn new() -> Scene {
        let mut rig = Rig::new();
        let (owner, other) = (rig.open(1), rig.open(2));
        let inode = match rig.write(owner, 1, create("f", None)) {
            Ok(MetaReply::Entry(attr)) => attr.inode,
            other => panic!("a creation was answered by {other:?}"),
        };
        assert_eq!(rig.write(owner, 1, WriteOp::Defer(inode)), Err(MetaError::Respill), "it is in its znode");
        let Ok(MetaReply::Held { view, .. }) = rig.write(owner, 1, WriteOp::Hold(inode)) else {
            panic!("a view")
        };
        let truncate_seq = view.truncate_seq();
        let commit =
            WriteOp::CommitWrite { inode, truncate_seq, end: 99, allocated: 0, kill_privileges: false };
        rig.write(owner, 1, commit).expect("it has the hold");
        rig.write(owner, 1, WriteOp::Defer(inode)).expect("it has the hold");
        Scene { rig, owner, other, inode }
    }

    fn getattr(&mut self, asker: Owner) -> Result<Attr, MetaError> {
        let inode = self.inode;
        match self.rig.answer(asker.connection, MetaRequest::Read(ReadOp::Getattr(inode)))? {
            MetaReply::Attr(attr) => Ok(attr),
            other => panic!("a getattr was answered by {other:?}"),
        }
    }

    fn settle(&mut self, changed: bool, done: bool) {
        let op = WriteOp::Settle { inode: self.inode, changed, done };
        self.rig.write(self.owner, 1, op).expect("it is never refused");
    }

    /// How often the owner was asked since the last time.
    fn questions(&mut self) -> usize {
        let wanted = (self.owner.connection, Push::Settle(self.inode));
        std::mem::take(&mut self.rig.pushed).iter().filter(|pushed| **pushed == wanted).count()
    }
}

#[test]
fn who_looks_has_the_owner_settle_first() {
    let mut scene = Scene::new();
    let (owner, other) = (scene.owner, scene.other);
    let before = scene.getattr(owner).expect("its own mount settles by itself");
    assert_eq!(scene.getattr(other), Err(MetaError::Busy));
    assert_eq!(scene.rig.answer(other.connection, lookup("f")), Err(MetaError::Busy));
    assert_eq!(scene.questions(), 2);
    scene.settle(true, true);
    let after = scene.getattr(other).expect("nothing is deferred any more");
    assert!(after.mtime > before.mtime && after.ctime == after.mtime);
    assert!(scene.rig.answer(other.connection, lookup("f")).is_ok());
    assert_eq!(scene.questions(), 0);
}

#[test]
fn what_was_not_changed_keeps_its_times() {
    let mut scene = Scene::new();
    let owner = scene.owner;
    let before = scene.getattr(owner);
    scene.settle(false, true);
    scene.settle(true, false);
    assert_eq!(scene.getattr(owner), before, "the right was given back before");
    let release = WriteOp::ReleaseHold { inode: scene.inode, dirty: false };
    scene.rig.write(owner, 1, release).expect("it has the hold");
    assert_eq!(scene.getattr(owner), before);
}

#[test]
fn a_new_leader_knows_who_defers() {
    let mut scene = Scene::new();
    scene.rig.lead();
    scene.owner = scene.rig.attach(scene.owner, 1, &[]);
    scene.other = scene.rig.attach(scene.other, 2, &[]);
    let other = scene.other;
    assert_eq!(scene.getattr(other), Err(MetaError::Busy));
    assert_eq!(scene.questions(), 1);
    scene.settle(true, true);
    assert!(scene.getattr(other).is_ok());
}

/// A later one could overtake it, and would be taken for proof that all are committed.
#[test]
fn a_new_leader_refuses_no_settlement() {
    let mut scene = Scene::new();
    scene.rig.lead();
    scene.owner = scene.rig.attach(scene.owner, 1, &[]);
    scene.settle(true, false);
    let owner = scene.owner;
    let chmod =
        WriteOp::Setattr { inode: scene.inode, change: SetAttr { mode: Some(0), ..SetAttr::default() } };
    scene.rig.write(owner, 1, chmod).expect("nobody else has a lease on its body");
    assert_eq!(
        scene.rig.write(owner, 1, unlink("f")),
        Err(MetaError::Busy),
        "others may have cached its name"
    );
}

/// It may have overwritten something and cannot be asked.
#[test]
fn the_end_of_the_owner_sets_the_times() {
    let mut scene = Scene::new();
    let (owner, other) = (scene.owner, scene.other);
    let before = scene.getattr(owner).expect("its own");
    scene.rig.pass(u64::from(TIMEOUT_MS), &[other]);
    assert_eq!(scene.getattr(other), Err(MetaError::Busy), "its session may live");
    scene.rig.pass(2 * u64::from(TIMEOUT_MS), &[other]);
    assert!(scene.getattr(other).expect("it is gone").mtime > before.mtime);
}

/// Or what was overwritten before would get a later time than what another set explicitly.
#[test]
fn nobody_sets_times_over_deferred_ones() {
    let mut scene = Scene::new();
    let time = Timestamp { seconds: 5, nanoseconds: 0 };
    let change = SetAttr { mtime: Some(SetTime::At(time)), ..SetAttr::default() };
    let op = WriteOp::Setattr { inode: scene.inode, change };
    assert_eq!(scene.rig.write(scene.other, 1, op.clone()), Err(MetaError::Busy));
    assert_eq!(scene.questions(), 1);
    scene.settle(true, true);
    scene.rig.write(scene.other, 1, op).expect("nothing is deferred any more");
    scene.settle(true, false);
    let other = scene.other;
    assert_eq!(scene.getattr(other).expect("nothing is deferred").mtime, time);
}

/// Who overwrites needs no hold, so it takes it from nobody.
#[test]
fn the_right_is_not_taken_from_another_holder() {
    let mut scene = Scene::new();
    assert_eq!(scene.rig.write(scene.other, 1, WriteOp::Defer(scene.inode)), Err(MetaError::Busy));
    assert_eq!(scene.rig.pushed, []);
    assert_eq!(scene.rig.write(scene.other, 1, WriteOp::Hold(scene.inode)), Err(MetaError::Busy));
    assert_eq!(scene.rig.pushed, [(scene.owner.connection, Push::RecallHold(scene.inode))]);
}

/// That is the exclusive lease, under which a write may have several parts.
#[test]
fn a_file_whose_times_are_deferred_is_opened_by_all_and_read_by_the_holder_only() {
    let mut scene = Scene::new();
    let open = MetaRequest::OpenFile { inode: scene.inode, handle: 77 };
    let confirm = MetaRequest::Read(ReadOp::Confirm { inode: scene.inode, known: 0 });
    assert!(scene.rig.answer(scene.other.connection, open).is_ok());
    assert!(scene.rig.answer(scene.owner.connection, confirm.clone()).is_ok());
    assert_eq!(scene.rig.answer(scene.other.connection, confirm), Err(MetaError::Busy));
    assert_eq!(scene.questions(), 1);
}

/// A write into several objects is seen when all of it is there.
#[test]
fn a_sealed_file_is_read_by_its_writer_alone_until_the_commit() {
    let mut scene = Scene::new();
    let (owner, other, inode) = (scene.owner, scene.other, scene.inode);
    let confirm = |scene: &mut Scene, asker: Owner, known| {
        let request = MetaRequest::Read(ReadOp::Confirm { inode, known });
        match scene.rig.answer(asker.connection, request)? {
            MetaReply::Confirmed { view, .. } => Ok(view.map(|view| (view.data_revision, view.sealed_at))),
            other => panic!("a question for the view was answered by {other:?}"),
        }
    };
    scene.settle(false, true);
    let Ok(Some((before, _))) = confirm(&mut scene, other, 0) else { panic!("it is not sealed") };
    let Ok(MetaReply::Held { view, .. }) = scene.rig.write(owner, 1, WriteOp::Seal(inode)) else {
        panic!("a view")
    };
    assert_eq!(confirm(&mut scene, other, before), Err(MetaError::Busy));
    assert_eq!(confirm(&mut scene, owner, view.data_revision), Ok(None));
    let truncate_seq = view.truncate_seq();
    let commit = WriteOp::CommitWrite { inode, truncate_seq, end: 50, allocated: 0, kill_privileges: false };
    scene.rig.write(other, 1, commit.clone()).expect("overwriting needs no hold");
    assert_eq!(confirm(&mut scene, other, before), Err(MetaError::Busy), "that was another session's write");
    scene.rig.write(owner, 1, commit).expect("it has the hold");
    let Ok(Some((after, sealed_at))) = confirm(&mut scene, other, before) else { panic!("another view") };
    assert!(after > view.data_revision && sealed_at == after, "who read meanwhile finds out");
    scene.rig.write(owner, 1, WriteOp::Seal(inode)).expect("again");
    scene.rig.write(owner, 1, WriteOp::ReleaseHold { inode, dirty: true }).expect("it gives up");
    assert!(confirm(&mut scene, other, after).is_ok_and(|view| view.is_some()));
}

impl Scene {
    /// The owner appended up to `end`, and goes on if there is a `reach`.
    fn lend(&mut self, end: u64, reach: u64) -> MetaResponse {
        let inode = self.inode;
        let truncate_seq = match self.rig.answer(self.owner.connection, view(inode)) {
            Ok(MetaReply::View(view)) => view.truncate_seq(),
            other => panic!("its owner asked for a view: {other:?}"),
        };
        let op =
            WriteOp::CommitAppends { inode, truncate_seq, end, allocated: 0, reach, kill_privileges: false };
        self.rig.write(self.owner, 1, op)
    }
}

fn view(inode: InodeId) -> MetaRequest {
    MetaRequest::Read(ReadOp::View { inode, known: 0 })
}

#[test]
fn nobody_reads_up_to_an_end_that_only_the_writer_knows() {
    let mut scene = Scene::new();
    let (other, inode) = (scene.other, scene.inode);
    assert!(scene.lend(100, 10_000).is_ok());
    let confirm = MetaRequest::Read(ReadOp::Confirm { inode, known: 0 });
    for question in [view(inode), confirm.clone()] {
        assert_eq!(scene.rig.answer(other.connection, question), Err(MetaError::Busy));
    }
    assert_eq!(scene.rig.write(other, 1, WriteOp::Hold(inode)), Err(MetaError::Busy));
    assert_eq!(scene.questions(), 2);
    assert!(scene.lend(5_000, 0).is_ok());
    match scene.rig.answer(other.connection, confirm) {
        Ok(MetaReply::Confirmed { view: Some(view), .. }) => assert_eq!(view.attr.size, 5_000),
        other => panic!("the writer committed: {other:?}"),
    }
}

#[test]
fn only_the_holder_appends_without_commits_and_only_so_far() {
    let mut scene = Scene::new();
    let far = 100 + protocol::meta::REACH_MAX;
    assert_eq!(scene.lend(100, far + 1), Err(MetaError::Errno(Errno::EINVAL)));
    assert!(scene.lend(100, far).is_ok());
    let release = WriteOp::ReleaseHold { inode: scene.inode, dirty: false };
    scene.rig.write(scene.owner, 1, release).expect("it has the hold");
    assert_eq!(scene.lend(50, far), Err(MetaError::Respill), "it has no hold");
    let other = scene.other;
    assert_eq!(scene.getattr(other).expect("nothing is deferred").size, 100);
}

/// Data servers have what was appended; here there are none.
#[test]
fn the_end_of_a_dead_writers_file_is_not_guessed() {
    let mut scene = Scene::new();
    let other = scene.other;
    assert!(scene.lend(100, 10_000).is_ok());
    scene.rig.pass(3 * u64::from(TIMEOUT_MS), &[other]);
    assert_eq!(scene.rig.rows(key::HOLD), 0);
    assert_eq!(scene.rig.rows(key::MEASURE), 1);
    assert_eq!(scene.getattr(other), Err(MetaError::Busy));
    assert_eq!(scene.rig.write(other, 1, WriteOp::Hold(scene.inode)), Err(MetaError::Busy));
    scene.rig.lead();
    let other = scene.rig.attach(other, 2, &[]);
    assert_eq!(scene.getattr(other), Err(MetaError::Busy));
}

#[test]
fn a_write_takes_privileges_and_nobody_gives_new_ones_to_who_defers() {
    let mut scene = Scene::new();
    let (owner, other, inode) = (scene.owner, scene.other, scene.inode);
    let name = b"security.capability".to_vec();
    let give = WriteOp::Setxattr { inode, name, value: vec![1], mode: XattrMode::Either };
    let change = SetAttr { mode: Some(0o4755), ..SetAttr::default() };
    scene.rig.write(owner, 1, give.clone()).expect("its own");
    scene.rig.write(owner, 1, WriteOp::Setattr { inode, change }).expect("its own");
    let names = MetaRequest::Read(ReadOp::Listxattr(inode));
    assert_eq!(scene.rig.write(other, 1, give), Err(MetaError::Busy));
    let Ok(MetaReply::View(view)) = scene.rig.answer(owner.connection, view(inode)) else { panic!("a view") };
    let truncate_seq = view.truncate_seq();
    let commit = WriteOp::CommitWrite { inode, truncate_seq, end: 50, allocated: 0, kill_privileges: true };
    scene.rig.write(owner, 1, commit).expect("it has the hold");
    assert_eq!(scene.getattr(owner).map(|attr| attr.mode & 0o7777), Ok(0o755));
    assert_eq!(scene.rig.answer(owner.connection, names), Ok(MetaReply::Names(vec![])));
}

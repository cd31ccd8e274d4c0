//! Times of overwrites, and sizes of appended files, that are committed later: nobody else is told, or sets, others
//! meanwhile.

use super::*;
use protocol::call::{Reply, Request};
use protocol::lease::{Appended, LeaseChange, RESERVATION_BYTES, WriteGrant, WriteMode};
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
        let Ok(MetaReply::Held { view, .. }) = rig.write(owner, 1, WriteOp::Hold(inode)) else {
            panic!("a view")
        };
        let truncate_seq = view.truncate_seq();
        let commit =
            WriteOp::CommitWrite { inode, truncate_seq, end: 99, allocated: 0, kill_privileges: false };
        rig.write(owner, 1, commit).expect("it has the hold");
        let mut scene = Scene { rig, owner, other, inode };
        scene.settle(false, false);
        scene
    }

    fn change_lease(&mut self, change: LeaseChange) -> Result<WriteGrant, MetaError> {
        self.rig.sequence += 1;
        let request = Request::ChangeLease { sequence: self.rig.sequence, low_water: 1, change };
        match self.rig.call(self.owner, request, None)? {
            Reply::Leased(grant, _) => Ok(grant),
            other => panic!("a change of the lease was answered by {other:?}"),
        }
    }

    fn getattr(&mut self, asker: Owner) -> Result<Attr, MetaError> {
        let inode = self.inode;
        match self.rig.answer(asker.connection, MetaRequest::Read(ReadOp::Getattr(inode)))? {
            MetaReply::Attr(attr) => Ok(attr),
            other => panic!("a getattr was answered by {other:?}"),
        }
    }

    fn settle(&mut self, written: bool, done: bool) {
        let mode = if done { WriteMode::Extending } else { WriteMode::Exclusive };
        self.change_lease(LeaseChange { written, ..LeaseChange::new(self.inode, mode) })
            .expect("it is never refused");
    }

    /// How often the owner was asked since the last time.
    fn questions(&mut self) -> usize {
        let wanted = (self.owner.connection, Notice::Meta(Push::Settle(self.inode)));
        std::mem::take(&mut self.rig.notices).iter().filter(|told| **told == wanted).count()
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
    scene.settle(true, true);
    assert_eq!(scene.getattr(owner), before, "the right was given back before");
    scene.change_lease(LeaseChange::new(scene.inode, WriteMode::None)).expect("it has the lease");
    assert_eq!(scene.getattr(owner), before);
}

#[test]
fn a_new_leader_knows_who_defers() {
    let mut scene = Scene::new();
    scene.rig.lead();
    scene.owner = scene.rig.attach(scene.owner, 1, &[]);
    scene.rig.call(scene.owner, Request::Reassert(Vec::new()), None).expect("it has no read lease");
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
    scene.settle(true, true);
    let other = scene.other;
    assert_eq!(scene.getattr(other).expect("nothing is deferred").mtime, time);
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

impl Scene {
    /// The owner appended up to `end`, and `goes_on` with a new reservation.
    fn lend(&mut self, end: u64, goes_on: bool) -> WriteGrant {
        let reserving = LeaseChange { reserve: true, ..LeaseChange::new(self.inode, WriteMode::Exclusive) };
        let view = self.change_lease(reserving).expect("it is alone").view.expect("the file exists");
        let appended = Some(Appended { truncate_seq: view.truncate_seq(), end, allocated: 0 });
        let next = if goes_on { reserving } else { LeaseChange::new(self.inode, WriteMode::Extending) };
        self.change_lease(LeaseChange { appended, ..next }).expect("it has the lease")
    }
}

fn view(inode: InodeId) -> MetaRequest {
    MetaRequest::Read(ReadOp::View { inode, known: 0 })
}

#[test]
fn nobody_reads_up_to_an_end_that_only_the_writer_knows() {
    let mut scene = Scene::new();
    let (other, inode) = (scene.other, scene.inode);
    scene.lend(100, true);
    let confirm = MetaRequest::Read(ReadOp::Confirm { inode, known: 0 });
    for question in [view(inode), confirm.clone()] {
        assert_eq!(scene.rig.answer(other.connection, question), Err(MetaError::Busy));
    }
    assert_eq!(scene.rig.write(other, 1, WriteOp::Hold(inode)), Err(MetaError::Busy));
    assert_eq!(scene.questions(), 2);
    scene.lend(5_000, false);
    match scene.rig.answer(other.connection, confirm) {
        Ok(MetaReply::Confirmed { view: Some(view), .. }) => assert_eq!(view.attr.size, 5_000),
        other => panic!("the writer committed: {other:?}"),
    }
}

#[test]
fn only_the_holder_appends_without_commits_and_only_so_far() {
    let mut scene = Scene::new();
    let reach = scene.lend(100, true).reach;
    assert_eq!(reach, 100 + RESERVATION_BYTES);
    assert_eq!(scene.lend(reach + 1, false).reach, 0);
    let other = scene.other;
    assert_eq!(scene.getattr(other).expect("nothing is deferred").size, 100);
}

/// Data servers have what was appended; here there are none.
#[test]
fn the_end_of_a_dead_writers_file_is_not_guessed() {
    let mut scene = Scene::new();
    let other = scene.other;
    scene.lend(100, true);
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

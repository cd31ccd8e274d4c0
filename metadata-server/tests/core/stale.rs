//! Silent mounts: what their sessions keep, and what ends them.

use super::leases::entry;
use super::totals::{Volume, resize};
use super::*;
use protocol::call::Request;
use protocol::coordination::watch::User;
use protocol::meta::{LockRequest, LockResource};
use protocol::presence::Presence;
use protocol::trash;

const SILENCE_MS: u64 = 2 * TIMEOUT_MS as u64;

impl Rig {
    /// A mount whose session may become stale.
    pub(super) fn patient_mount(&mut self, nonce: u128) -> Owner {
        let owner = self.mount(nonce);
        self.call(owner, Request::Announce(Presence::new(None)), None).expect("it is attached");
        owner
    }

    pub(super) fn lives(&self, owner: Owner) -> bool {
        let sessions = self.core.machine().committed().scan(&[key::SESSION], &[key::SESSION + 1], usize::MAX);
        sessions.expect("memory").iter().any(|(row, _)| key::number_at(row, 1) == Some(owner.session.0))
    }

    /// Repeats a change that has to wait.
    fn insist(&mut self, owner: Owner, op: &WriteOp) -> MetaResponse {
        for _ in 0..5 {
            match self.write(owner, self.sequence, op.clone()) {
                Err(MetaError::Busy) => self.pass(100, &[owner]),
                answer => return answer,
            }
        }
        panic!("{op:?} waits for a stale session");
    }
}

fn lock(resource: LockResource, start: u64, end: u64, wait: bool) -> WriteOp {
    let request = LockRequest { owner: 1, exclusive: true, start, end, pid: 1 };
    WriteOp::Lock { resource, request, wait, holder: Default::default() }
}

#[test]
fn a_silent_mount_keeps_its_open_files_also_under_the_next_leader() {
    let mut rig = Rig::new();
    let (silent, older, other) = (rig.patient_mount(1), rig.mount(2), rig.open(3));
    let inode = opened(rig.write(silent, 1, create("f", Some(1))));
    rig.pass(SILENCE_MS, &[other]);
    assert!(rig.lives(silent) && !rig.lives(older), "only a mount that has announced itself is kept");
    rig.lead();
    let other = rig.attach(other, 3, &[]);
    rig.insist(other, &unlink("f")).expect("it is there");
    rig.pass(SILENCE_MS, &[other]);
    let back = rig.attach(silent, 1, &[(inode, 1)]);
    assert!(rig.exists(inode));
    rig.answer(back.connection, MetaRequest::CloseFile { inode, handle: 1, release_hold: false })
        .expect("it was open");
    assert!(!rig.exists(inode));
}

#[test]
fn a_mount_that_is_silent_since_an_earlier_leader_keeps_its_open_files() {
    for later_leaders in [0, 1] {
        let mut rig = Rig::new();
        let (silent, other) = (rig.patient_mount(1), rig.open(2));
        let inode = opened(rig.write(silent, 1, create("open", Some(1))));
        // More than one transaction releases.
        let names: Vec<_> = (0..5_000).map(|number| format!("closed-{number}")).collect();
        let closed: Vec<_> = names.iter().map(|text| rig.file(other, text)).collect();
        rig.insist(other, &resize(inode, 1 << 30)).expect("a size");
        rig.lead();
        let mut other = rig.attach(other, 2, &[]);
        rig.pass(2 * SILENCE_MS, &[other]);
        for _ in 0..later_leaders {
            rig.lead();
            other = rig.attach(other, 2, &[]);
        }
        let newer = rig.file(other, "newer");
        for text in names.iter().map(String::as_str).chain(["open", "newer"]) {
            rig.insist(other, &unlink(text)).expect("it is there");
        }
        assert!(rig.lives(silent) && rig.exists(inode));
        assert!(!rig.exists(newer), "the silent mount cannot know it");

        let back = rig.attach(silent, 1, &[(inode, 1), (InodeId::ROOT, 2)]);
        assert!(rig.exists(inode) && !closed.iter().any(|inode| rig.exists(*inode)));
        let unopened = rig.file(other, "unopened");
        rig.pass(SILENCE_MS, &[other]);
        rig.lead();
        let other = rig.attach(other, 2, &[]);
        rig.insist(other, &unlink("unopened")).expect("it is there");
        assert!(rig.lives(back) && !rig.exists(unopened), "this time its open files were known");
    }
}

#[test]
fn a_full_disk_ends_a_stale_session_for_which_every_removed_file_is_kept() {
    let mut rig = Rig::new();
    let silent = rig.patient_mount(1);
    let inode = rig.file(silent, "f");
    rig.lead();
    let other = rig.patient_mount(2);
    rig.pass(2 * SILENCE_MS, &[other]);
    rig.core.handle_disk(0);
    rig.pass(2_000, &[other]);
    assert!(rig.lives(silent), "it keeps nothing yet");
    rig.insist(other, &unlink("f")).expect("it is there");
    rig.pass(2_000, &[other]);
    assert!(!rig.lives(silent) && !rig.exists(inode));
}

#[test]
fn a_file_whose_creation_is_unanswered_is_kept_by_a_leader_that_never_heard_the_mount() {
    let mut rig = Rig::new();
    let (silent, other) = (rig.patient_mount(1), rig.open(2));
    let creation = MetaRequest::Write { sequence: 1, low_water: 1, op: create("f", Some(1)) };
    let inode = opened(rig.answer(silent.connection, creation.clone()));
    rig.lead();
    let other = rig.attach(other, 2, &[]);
    rig.pass(2 * SILENCE_MS, &[other]);
    rig.insist(other, &unlink("f")).expect("it is there");
    let back = rig.attach(silent, 1, &[]);
    assert_eq!(opened(rig.answer(back.connection, creation)), inode);
    assert!(rig.exists(inode));
}

#[test]
fn removed_files_that_a_silent_mount_may_have_opened_are_kept_within_a_limit() {
    let mut rig = Rig::new();
    let (silent, other) = (rig.patient_mount(1), rig.open(2));
    let [early, late, huge] = ["early", "late", "huge"].map(|text| rig.file(other, text));
    rig.insist(other, &resize(huge, 1 << 30)).expect("a size");
    rig.pass(2_000, &[silent, other]);
    rig.renew_for(500, &[silent]);
    ["early", "late", "huge"].into_iter().for_each(|text| drop(rig.fetch(silent, entry(text))));
    rig.pass(HORIZON_MS + 100, &[other]);
    rig.insist(other, &unlink("early")).expect("it is there");
    rig.pass(SILENCE_MS, &[other]);
    ["late", "huge"].into_iter().for_each(|text| drop(rig.insist(other, &unlink(text))));
    assert_eq!([early, late, huge].map(|inode| rig.exists(inode)), [true, true, false]);
    rig.attach(silent, 1, &[(late, 1)]);
    assert_eq!([early, late].map(|inode| rig.exists(inode)), [false, true]);
}

#[test]
fn only_a_conflicting_lock_ends_a_stale_session_and_is_never_refused() {
    let mut rig = Rig::new();
    let (silent, other) = (rig.patient_mount(1), rig.open(2));
    let file = LockResource::Posix(opened(rig.write(silent, 1, create("f", Some(1)))));
    rig.insist(silent, &lock(file.clone(), 0, 9, false)).expect("it is free");
    rig.pass(SILENCE_MS, &[other]);
    rig.insist(other, &lock(file.clone(), 10, 19, false)).expect("another range");
    assert!(rig.lives(silent));
    assert!(matches!(rig.insist(other, &lock(file, 5, 5, false)), Ok(MetaReply::Granted { .. })));
    assert!(!rig.lives(silent));
}

#[test]
fn a_mount_with_a_named_lock_or_a_waiter_expires_on_time() {
    let mut rig = Rig::new();
    let (named, awaited, other) = (rig.patient_mount(1), rig.patient_mount(2), rig.open(3));
    rig.insist(named, &lock(LockResource::Named(name("n")), 0, u64::MAX, false)).expect("it is free");
    let file = LockResource::Posix(opened(rig.write(awaited, 1, create("f", Some(1)))));
    rig.insist(awaited, &lock(file.clone(), 0, 9, false)).expect("it is free");
    rig.insist(other, &lock(file, 0, 9, true)).expect("it waits");
    rig.pass(u64::from(TIMEOUT_MS) + 1_000, &[other]);
    assert!(!rig.lives(named) && !rig.lives(awaited));
}

#[test]
fn a_reader_of_what_is_deferred_ends_a_stale_session() {
    let mut rig = Rig::new();
    let (silent, other) = (rig.patient_mount(1), rig.open(2));
    assert_eq!(rig.leased(silent, InodeId::ROOT, 0).len(), 1);
    rig.pass(SILENCE_MS, &[other]);
    assert!(rig.lives(silent));
    rig.insist(other, &create("f", None)).expect("a new name");
    assert!(!rig.lives(silent));
}

#[test]
fn backups_and_reports_leave_a_stale_session_alone() {
    let mut volume = Volume::new();
    let (silent, admin) = (volume.rig.patient_mount(1), volume.admin);
    assert_eq!(volume.rig.leased(silent, InodeId::ROOT, 0).len(), 1);
    assert_eq!(volume.rig.answer(admin.connection, MetaRequest::Backup), Err(MetaError::Busy));
    assert_eq!(volume.try_totals(InodeId::ROOT), Err(MetaError::Busy), "it may only be slow");
    volume.rig.pass(SILENCE_MS, &[admin]);

    volume.try_totals(InodeId::ROOT).expect("totals");
    let listing = trash::Request {
        user: User { uid: 0, gids: Vec::new() },
        action: trash::Action::List { path: b"/".into(), after: 0 },
    };
    volume.rig.call(admin, Request::Trash(listing), None).expect("a listing");
    let backup = volume.rig.ask(admin.connection, MetaRequest::Backup);
    volume.rig.pass(2_000, &[admin]);
    assert!(volume.rig.answers.get(&backup).is_none_or(Result::is_ok) && volume.rig.lives(silent));
}

#[test]
fn a_jump_of_the_wall_clock_ends_no_stale_session() {
    let Volume { mut rig, admin } = Volume::new();
    let silent = rig.patient_mount(1);
    rig.pass(SILENCE_MS, &[admin]);
    rig.wall_offset += 2 * 86_400_000;
    rig.pass(2_000, &[admin]);
    assert!(rig.lives(silent));
}

#[test]
fn a_stale_session_ends_at_the_time_that_is_set() {
    let Volume { mut rig, admin } = Volume::new();
    let set = |rig: &mut Rig, value: &str| {
        let request = Request::Configure { name: "stale_timeout".into(), value: Some(value.into()) };
        rig.call(admin, request, None).expect("a setting");
    };
    set(&mut rig, "20s");
    let first = rig.patient_mount(1);
    rig.pass(20_000, &[admin]);
    let second = rig.patient_mount(2);
    assert!(rig.lives(first));
    rig.pass(SILENCE_MS, &[admin]);
    assert!(!rig.lives(first) && rig.lives(second));
    set(&mut rig, "off");
    rig.pass(200, &[admin]);
    assert!(!rig.lives(second));
}

//! The trash: what it keeps, for how long, and for which users.

use super::scope::{node, remove};
use super::totals::{ROOT, Volume, link, rmdir};
use super::*;
use protocol::batch::Deferred;
use protocol::call::{Reply, Request};
use protocol::coordination::watch::User;
use protocol::lease::Parts;
use protocol::meta::RenameMode;
use protocol::posix_acl::ACCESS_XATTR;
use protocol::quota::Totals;
use protocol::trash::{self, Action, Entry};

/// A session, and the user that it speaks for.
type Caller = (Owner, u32);

impl Volume {
    fn with_trash(value: &str) -> Self {
        let mut volume = Self::new();
        volume.set_trash(value);
        volume
    }

    fn set_trash(&mut self, value: &str) {
        let request = Request::Configure { name: "trash".into(), value: Some(value.into()) };
        self.rig.call(self.admin, request, None).expect("a setting");
    }

    fn trash(&mut self, (owner, uid): Caller, action: Action) -> Result<trash::Reply, MetaError> {
        let request = trash::Request { user: User { uid, gids: vec![uid] }, action };
        match self.rig.call(owner, Request::Trash(request), None)? {
            Reply::Trash(reply) => Ok(reply),
            other => panic!("a request about the trash was answered by {other:?}"),
        }
    }

    fn entries(&mut self, caller: Caller) -> Vec<Entry> {
        match self.trash(caller, Action::List { path: b"/".to_vec(), after: 0 }) {
            Ok(trash::Reply::Entries(entries, None)) => entries,
            other => panic!("a list was answered by {other:?}"),
        }
    }

    fn paths(&mut self, caller: Caller) -> Vec<String> {
        self.entries(caller).iter().map(|entry| String::from_utf8_lossy(&entry.path).into_owned()).collect()
    }

    fn restore(
        &mut self,
        caller: Caller,
        entry: &Entry,
        parent: InodeId,
        text: &str,
    ) -> Result<(), MetaError> {
        self.trash(caller, Action::Restore { id: entry.id, inode: entry.inode, parent, name: name(text) })
            .map(drop)
    }
}

#[test]
fn what_is_removed_or_replaced_is_restored_once() {
    let mut volume = Volume::new();
    let (root, d) = ((volume.admin, 0), volume.mkdir(ROOT, "d"));
    let (gone, old, _) = (volume.file(d, "gone", 1), volume.file(d, "f", 20), volume.file(d, "new", 300));
    volume.run(remove(d, "gone")).expect("a removal");
    assert!(!volume.rig.exists(gone), "the trash is off");
    volume.set_trash("7d");
    let replace = WriteOp::Rename {
        parent: d,
        name: name("new"),
        new_parent: d,
        new_name: name("f"),
        mode: RenameMode::Replace,
    };
    for op in [link(old, d, "second"), replace, remove(d, "second"), remove(d, "f"), rmdir(ROOT, "d")] {
        volume.run(op).expect("a change");
    }
    assert_eq!(volume.paths(root), ["/d/f", "/d/second", "/d/f", "/d"]);
    assert_eq!(volume.totals(ROOT), Totals::default());
    volume.assert_clean();

    let entries = volume.entries(root);
    assert_eq!(
        volume.restore(root, &entries[0], d, "f"),
        Err(Errno::ENOENT.into()),
        "its directory is in the trash"
    );
    volume.restore(root, &entries[3], ROOT, "d").expect("the directory");
    let Ok(MetaReply::Entry(restored)) = volume.rig.answer(volume.admin.connection, lookup("d")) else {
        panic!("no directory")
    };
    assert!(!volume.rig.exists(d), "kernels may have marked the old number as removed");
    let d = restored.inode;
    volume.restore(root, &entries[0], d, "f").expect("the old version");
    assert_eq!(volume.restore(root, &entries[0], d, "f"), Ok(()), "a repetition");
    assert_eq!(volume.restore(root, &entries[0], d, "twice"), Err(Errno::ENOENT.into()));
    assert_eq!(volume.restore(root, &entries[2], d, "f"), Err(Errno::EEXIST.into()));
    volume.restore(root, &entries[1], d, "second").expect("the hard link");
    assert_eq!((volume.paths(root), volume.totals(ROOT)), (vec!["/d/f".to_owned()], Totals::new(20, 1, 1)));
    volume.assert_clean();
}

#[test]
fn an_entry_lasts_as_long_as_was_set_when_it_was_made() {
    let mut volume = Volume::with_trash("2s");
    let (closed, open) =
        (volume.file(ROOT, "closed", 1), opened(volume.rig.write(volume.admin, 0, create("open", Some(1)))));
    ["closed", "open"].into_iter().for_each(|text| volume.run(unlink(text)).expect("a removal"));
    volume.set_trash("off");
    volume.rig.pass(2_000, &[volume.admin]);
    assert!(volume.rig.exists(closed));
    volume.rig.pass(1_100, &[volume.admin]);
    assert!(!volume.rig.exists(closed) && volume.rig.exists(open));
    assert_eq!(
        [key::TRASH, key::TRASHED, key::TRASH_DUE, key::TRASH_PATH].map(|table| volume.rig.rows(table)),
        [0; 4]
    );
    volume.assert_clean();
}

#[test]
fn a_restored_file_is_charged_to_its_quota() {
    let mut volume = Volume::with_trash("1d");
    let (root, top) = ((volume.admin, 0), volume.mkdir(ROOT, "q"));
    volume.limit(top, Some(100), None).expect("a quota");
    volume.file(top, "old", 60);
    volume.run(remove(top, "old")).expect("a removal");
    volume.file(top, "new", 60);
    let entry = volume.entries(root).remove(0);
    assert_eq!(volume.restore(root, &entry, top, "old"), Err(Errno::EDQUOT.into()));
    for op in [remove(top, "new"), rmdir(ROOT, "q")] {
        volume.run(op).expect("a removal");
    }
    let entries = volume.entries(root);
    volume.restore(root, &entries[2], ROOT, "q").expect("the directory");
    let Ok(MetaReply::Entry(top)) = volume.rig.answer(volume.admin.connection, lookup("q")) else {
        panic!("no directory")
    };
    assert_eq!(volume.restore(root, &entries[0], top.inode, "old"), Ok(()));
    assert_eq!(
        volume.restore(root, &entries[1], top.inode, "new"),
        Err(Errno::EDQUOT.into()),
        "the quota is back too"
    );
    volume.assert_clean();
}

#[test]
fn a_list_waits_for_deferred_removals() {
    let mut volume = Volume::with_trash("1d");
    let (root, file, one) = ((volume.admin, 0), volume.file(ROOT, "f", 1), volume.rig.mount(1));
    volume.rig.batch(one, |batch| batch.wanted = vec![(ROOT, 0), (file, 0)]);
    assert_eq!(volume.trash(root, Action::List { path: b"/f".to_vec(), after: 0 }), Err(MetaError::Busy));
    volume.rig.batch(one, |batch| {
        batch.changes = vec![Deferred { op: unlink("f"), time: Timestamp::default(), created: None }];
        batch.returns = vec![(ROOT, Parts::NONE), (file, Parts::NONE)];
    });
    volume.tick();
    assert_eq!(volume.paths(root), ["/f"], "the mount's clock does not shorten its time");
}

#[test]
fn users_reach_only_what_they_could_read() {
    let mut volume = Volume::with_trash("1d");
    let admin = volume.admin;
    let directory =
        |volume: &mut Volume, text, uid, mode| volume.add(node(ROOT, text, FileKind::Directory, uid, mode));
    let (private, tmp) =
        (directory(&mut volume, "private", 1, 0o700), directory(&mut volume, "tmp", 0, 0o1777));
    for (parent, text, mode) in [(private, "a", 0o644), (tmp, "secret", 0o600), (tmp, "public", 0o644)] {
        volume.add(node(parent, text, FileKind::File, 1, mode));
        volume.run(remove(parent, text)).expect("a removal");
    }
    assert_eq!(volume.paths((admin, 1)), ["/private/a", "/tmp/secret", "/tmp/public"]);
    assert_eq!(volume.paths((admin, 2)), ["/tmp/public"]);
    let entries = volume.entries((admin, 0));
    let errors =
        entries.iter().map(|entry| volume.restore((admin, 2), entry, tmp, "mine")).collect::<Vec<_>>();
    assert_eq!(errors, [Errno::ENOENT, Errno::ENOENT, Errno::EPERM].map(|errno| Err(errno.into())));
    assert_eq!(volume.restore((admin, 1), &entries[0], ROOT, "a"), Err(Errno::EACCES.into()));

    let all = Action::Purge(entries.iter().map(|entry| entry.id).collect());
    let purged = volume.trash((admin, 2), all.clone());
    assert_eq!(purged, Ok(trash::Reply::Purged { denied: vec![entries[2].id], postponed: Vec::new() }));
    assert_eq!(volume.rig.rows(key::TRASH), 3);
    volume.trash((admin, 1), all).expect("the owner");
    assert!(entries.iter().all(|entry| !volume.rig.exists(entry.inode)));
}

#[test]
fn an_acl_that_denies_a_user_hides_the_entry() {
    let mut volume = Volume::with_trash("1d");
    let [plain, guarded] =
        ["plain", "guarded"].map(|text| volume.add(node(ROOT, text, FileKind::File, 1, 0o644)));
    // user::rw-, user:2:---, group::r--, mask::r--, other::r--
    let entries = [
        (0x01_u16, 6_u16, u32::MAX),
        (0x02, 0, 2),
        (0x04, 4, u32::MAX),
        (0x10, 4, u32::MAX),
        (0x20, 4, u32::MAX),
    ];
    let encoded = entries
        .map(|(tag, bits, id)| [&tag.to_le_bytes()[..], &bits.to_le_bytes(), &id.to_le_bytes()].concat());
    let acl = [2_u32.to_le_bytes().to_vec(), encoded.concat()].concat();
    for op in [posix::set(guarded, ACCESS_XATTR, acl), unlink("plain"), unlink("guarded")] {
        volume.run(op).expect("a change");
    }
    let seen = volume.entries((volume.admin, 2));
    assert_eq!(seen.iter().map(|entry| entry.inode).collect::<Vec<_>>(), [plain]);
}

#[test]
fn a_subtree_ignores_private_parents_and_gets_no_file_that_was_last_outside() {
    let mut volume = Volume::with_trash("1d");
    let parent = volume.add(node(ROOT, "private", FileKind::Directory, 0, 0o700));
    let top = volume.add(node(parent, "top", FileKind::Directory, 1, 0o755));
    let [_, shared] = ["own", "shared"].map(|text| volume.add(node(top, text, FileKind::File, 1, 0o644)));
    for op in [link(shared, ROOT, "outside"), remove(top, "own"), remove(top, "shared"), unlink("outside")] {
        volume.run(op).expect("a change");
    }
    let guest = (volume.guest("/private/top", true), 1);
    let entries = volume.entries(guest);
    assert_eq!(volume.restore(guest, &entries[0], top, "own"), Ok(()));
    assert!(matches!(volume.restore(guest, &entries[1], top, "shared"), Err(MetaError::Refused(_))));
}

#[test]
fn limited_certificates_reach_only_their_own_part() {
    let mut volume = Volume::with_trash("1d");
    let earlier = volume.mkdir(ROOT, "top");
    volume.file(earlier, "earlier", 0);
    volume.file(ROOT, "outside", 0);
    for op in [remove(earlier, "earlier"), rmdir(ROOT, "top"), unlink("outside")] {
        volume.run(op).expect("a removal");
    }
    let top = volume.add(node(ROOT, "top", FileKind::Directory, 1, 0o777));
    for (text, uid) in [("roots", 0), ("own", 1)] {
        volume.add(node(top, text, FileKind::File, uid, 0o600));
        volume.run(remove(top, text)).expect("a removal");
    }
    let (guest, squashed) = (volume.guest("/top", false), volume.guest("/top", true));
    assert_eq!(volume.paths((guest, 0)), ["/top/roots", "/top/own"]);
    assert_eq!(
        (volume.paths((squashed, 0)), volume.paths((squashed, 1))),
        (vec![], vec!["/top/own".to_owned()])
    );
    let outside = volume.trash((guest, 0), Action::List { path: b"/outside".to_vec(), after: 0 });
    assert!(matches!(outside, Err(MetaError::Refused(_))), "{outside:?}");

    let entries = volume.entries((volume.admin, 0));
    for entry in &entries[..3] {
        assert_eq!(volume.restore((guest, 0), entry, top, "stolen"), Err(Errno::ENOENT.into()));
    }
    assert_eq!(volume.restore((squashed, 0), &entries[3], top, "stolen"), Err(Errno::ENOENT.into()));
    assert!(matches!(volume.restore((guest, 0), &entries[4], ROOT, "out"), Err(MetaError::Refused(_))));
    volume.trash((guest, 0), Action::Purge(entries.iter().map(|entry| entry.id).collect())).expect("a purge");
    assert_eq!(volume.paths((volume.admin, 0)), ["/top/earlier", "/top", "/outside"]);
}

impl Volume {
    fn survey(&mut self) -> trash::Survey {
        match self.trash((self.admin, 0), Action::Survey { path: b"/".to_vec(), after: 0 }) {
            Ok(trash::Reply::Surveyed(survey)) => survey,
            other => panic!("a survey was answered by {other:?}"),
        }
    }

    fn warnings(&mut self) -> String {
        match self.rig.answer(self.admin.connection, MetaRequest::Status) {
            Ok(MetaReply::Status(status)) => format!("{status:?}"),
            other => panic!("a status was answered by {other:?}"),
        }
    }
}

impl Volume {
    /// All pages of a path: the ids of its entries, those that do not decode, and the rows that the leader has read.
    fn search(&mut self, path: &str) -> (Vec<u64>, Vec<u64>, u64) {
        let (mut ids, mut damaged, before, mut next) =
            (Vec::new(), Vec::new(), self.rig.core.work(), Some(0));
        while let Some(after) = next {
            let Ok(trash::Reply::Surveyed(page)) =
                self.trash((self.admin, 0), Action::Survey { path: path.into(), after })
            else {
                panic!("no page after {after}");
            };
            ids.extend(page.entries.iter().map(|(entry, _)| entry.id));
            damaged.extend(page.damaged);
            next = page.next;
        }
        (ids, damaged, self.rig.core.work() - before)
    }

    /// Removes a new file. Returns its path and the id of its entry.
    fn discard(&mut self, (parent, path): (InodeId, &str), text: &str) -> (String, u64) {
        self.file(parent, text, 0);
        self.run(WriteOp::Unlink { parent, name: name(text) }).expect("a removal");
        let rows = self.rig.core.machine().committed().scan(&[key::TRASH], &[key::TRASH + 1], usize::MAX);
        let id = rows.expect("memory").last().and_then(|(row, _)| key::number_at(row, 1));
        (format!("{path}/{text}"), id.expect("an entry"))
    }
}

#[test]
fn a_path_is_found_without_reading_the_rest_of_the_trash() {
    let mut volume = Volume::with_trash("1d");
    let long = format!("/{}", "n".repeat(220));
    let [home, beside, scratch, deep] =
        ["/home", "/home2", "/scratch", &long].map(|path| (volume.mkdir(ROOT, &path[1..]), path));
    let mut removed = Vec::new();
    for number in 0..2_600 {
        let directory = [home, beside, deep].get(number % 500).copied().unwrap_or(scratch);
        removed.push(volume.discard(directory, &format!("f{}", number % 1_000)));
    }
    let wanted = |path: &str| {
        let is_within = |found: &str| found == path || found.starts_with(&format!("{path}/"));
        Vec::from_iter(removed.iter().filter(|(found, _)| is_within(found)).map(|(_, id)| *id))
    };
    let without_index =
        |row: &[u8], value| (row[0] != key::TRASH_PATH && row != key::system("trash_paths")).then_some(value);
    let upgraded = volume.copy(without_index);
    for volume in [&mut volume, &mut { upgraded }] {
        volume.rig.pass(2_000, &[volume.admin]);
        for path in [
            "/home",
            "/home/f0",
            "/home/f5",
            "/scratch",
            "/scratch/f7",
            "/none",
            &long,
            &format!("{long}/f2"),
        ] {
            let (ids, _, work) = volume.search(path);
            assert_eq!(ids, wanted(path), "{path}");
            assert!(work < 100 + 4 * ids.len() as u64, "{work} rows for {} entries of {path}", ids.len());
        }
    }

    let broken = wanted("/scratch")[0];
    let mut volume = volume.copy(|row, value| match key::number_at(row, 1) {
        Some(id) if (row[0], id) == (key::TRASH, broken) => Some(Bytes::from_static(&[0xff])),
        _ => without_index(row, value),
    });
    volume.rig.pass(2_000, &[volume.admin]);
    let (ids, damaged, _) = volume.search("/home");
    assert_eq!((ids, damaged), (wanted("/home"), vec![broken]), "its path was never known");
}

#[test]
fn a_backlog_of_expired_entries_is_worked_off_without_waiting_for_the_clock() {
    let mut volume = Volume::with_trash("1s");
    for number in 0..3_000 {
        volume.file(ROOT, &number.to_string(), 0);
        volume.run(unlink(&number.to_string())).expect("a removal");
    }
    volume.rig.ms += 2_000;
    while volume.rig.core.next_deadline().is_some_and(|at| at <= volume.rig.ms) {
        let now = volume.rig.now();
        volume.rig.core.handle_tick(&mut volume.rig.quorum, now);
        volume.rig.settle();
    }
    assert_eq!(volume.rig.rows(key::TRASH), 0);
}

#[test]
fn the_oldest_entries_leave_a_trash_that_exceeds_its_limit() {
    let mut volume = Volume::with_trash("1d");
    for text in ["a", "b", "c"] {
        let (inode, data) = (volume.file(ROOT, text, 0), vec![1; 10_000]);
        volume
            .run(WriteOp::WriteInline { inode, offset: Some(0), data, kill_privileges: false })
            .expect("a write");
        volume.run(unlink(text)).expect("a removal");
    }
    volume.rig.pass(1_000, &[volume.admin]);
    let size = volume.survey().size.expect("it is counted");
    assert_eq!((size.entries, size.bytes), (3, 30_000));
    let limit = Request::Configure { name: "trash_limit".into(), value: Some("25K".into()) };
    volume.rig.call(volume.admin, limit, None).expect("a setting");
    volume.rig.pass(2_000, &[volume.admin]);
    assert_eq!(volume.paths((volume.admin, 0)), ["/b", "/c"]);
    assert_eq!(volume.survey().size.map(|size| size.bytes), Some(20_000));
    volume.assert_clean();
}

#[test]
fn an_entry_that_does_not_decode_is_reported_and_outlasts_its_time() {
    let mut volume = Volume::with_trash("2s");
    let inode = volume.file(ROOT, "f", 1);
    volume.run(unlink("f")).expect("a removal");
    let mut volume = volume
        .copy(|row, value| Some(if row[0] == key::TRASH { Bytes::from_static(&[0xff]) } else { value }));
    volume.rig.pass(12_000, &[volume.admin]);
    assert_eq!((volume.survey().damaged.len(), volume.rig.rows(key::TRASH)), (1, 1));
    assert!(volume.rig.exists(inode));
    assert!(volume.warnings().contains("of the trash does not decode"));
}

#[test]
fn a_quota_that_does_not_decode_is_reported_and_lets_nothing_grow() {
    let mut volume = Volume::new();
    let top = volume.mkdir(ROOT, "q");
    volume.limit(top, Some(100), None).expect("a quota");
    let mut volume = volume
        .copy(|row, value| Some(if row[0] == key::QUOTA { Bytes::from_static(&[0xff]) } else { value }));
    volume.rig.pass(12_000, &[volume.admin]);
    assert_eq!(volume.run(node(top, "f", FileKind::File, 1, 0o644)), Err(Errno::EIO.into()));
    assert!(volume.warnings().contains("does not decode, so nothing can grow"));
    assert_eq!(volume.rig.rows(key::QUOTA), 1);
    volume.limit(top, Some(100), None).expect("new limits");
    volume.file(top, "f", 100);
    volume.assert_clean();
}

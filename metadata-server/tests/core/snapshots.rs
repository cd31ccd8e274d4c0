//! Snapshots beside copies of their trees, which were read when each was taken.

use super::scope::{node, remove};
use super::totals::{ROOT, Volume, link, resize, rmdir};
use super::*;
use protocol::call::{Reply, Request};
use protocol::lease::{LeaseChange, WriteMode};
use protocol::meta::{RenameMode, XattrMode};
use protocol::snapshot::restore::{Cursor, Finding, Job, Op, Outcome, Pass};
use protocol::snapshot::{self, Request as Ask};
use protocol::{Attr, Layout};
use rand_chacha::ChaCha8Rng;
use rand_core::{Rng, SeedableRng};
use std::collections::BTreeSet;

const NAMES: [&str; 3] = ["a", "b", "c"];

/// Each inode with its attributes, its entries, and its bytes and extended attributes.
type Tree = BTreeMap<InodeId, (Attr, Vec<Option<InodeId>>, [Vec<u8>; 2])>;

impl Volume {
    pub(super) fn snapshots(&mut self, request: Ask) -> Result<snapshot::Reply, MetaError> {
        match self.rig.call(self.admin, Request::Snapshot(request), None)? {
            Reply::Snapshot(reply) => Ok(reply),
            other => panic!("{other:?}"),
        }
    }

    pub(super) fn tick_with_data_servers(&mut self) {
        self.tick();
        for calls in std::mem::take(&mut self.rig.data_calls) {
            let now = self.rig.now();
            self.rig.core.handle_trimmed(calls.number, Ok(Vec::new()), &mut self.rig.quorum, now);
        }
        self.rig.poll();
        self.rig.settle();
    }

    pub(super) fn take(&mut self, directory: InodeId, number: u64) -> u64 {
        let request = Ask::Create {
            directory,
            name: name(&format!("s{number}")),
            nonce: number.into(),
            is_held: false,
        };
        for _ in 0..100 {
            if let snapshot::Reply::Created(snapshot, _) =
                self.snapshots(request.clone()).expect("it is taken")
            {
                return snapshot.id;
            }
            self.tick_with_data_servers();
        }
        panic!("it does not become ready")
    }

    fn read_in(&mut self, snapshot: Option<u64>, op: ReadOp) -> Option<MetaReply> {
        match snapshot.map(|snapshot| self.snapshots(Ask::Read { snapshot, op: op.clone() })) {
            Some(Ok(snapshot::Reply::Read(reply))) => Some(*reply),
            Some(_) => None,
            None => self.rig.answer(self.admin.connection, MetaRequest::Read(op)).ok(),
        }
    }

    fn tree(&mut self, snapshot: Option<u64>, top: InodeId) -> Tree {
        let (mut tree, mut pending) = (Tree::new(), vec![top]);
        while let Some(inode) = pending.pop() {
            let Some(MetaReply::Attr(attr)) = self.read_in(snapshot, ReadOp::Getattr(inode)) else {
                panic!("{snapshot:?} lacks {inode}")
            };
            let entries = NAMES.map(|text| {
                match self.read_in(snapshot, ReadOp::Lookup { parent: inode, name: name(text) }) {
                    Some(MetaReply::Entry(attr)) => Some(attr.inode),
                    _ => None,
                }
            });
            let bytes =
                [ReadOp::View { inode, known: 0 }, ReadOp::Getxattr { inode, name: b"user.x".to_vec() }];
            let bytes = bytes.map(|op| match self.read_in(snapshot, op) {
                Some(
                    MetaReply::View(protocol::FileView { layout: Layout::Inline(bytes), .. })
                    | MetaReply::Bytes(bytes),
                ) => bytes,
                _ => Vec::new(),
            });
            pending.extend(entries.iter().flatten());
            tree.insert(inode, (attr, entries.into(), bytes));
        }
        tree
    }

    /// The snapshot has exactly the copy's inodes, and its changes since another include all that differ.
    fn compare(
        &mut self,
        (id, top, copy): &(u64, InodeId, Tree),
        all: &[(u64, InodeId, Tree)],
        ever: &BTreeSet<InodeId>,
    ) {
        assert_eq!(self.tree(Some(*id), *top), *copy, "snapshot {id}");
        let inodes = ever.iter().copied().collect();
        let Ok(snapshot::Reply::Described(found)) = self.snapshots(Ask::Describe { snapshot: *id, inodes })
        else {
            panic!("no description")
        };
        assert!(found.iter().flatten().map(|found| &found.attr.inode).eq(copy.keys()), "coverage of {id}");
        for (other, _, before) in all.iter().filter(|(other, root, _)| root == top && other < id) {
            let Ok(snapshot::Reply::Inodes(changed)) =
                self.snapshots(Ask::Changes { between: [*other, *id], after: InodeId(0) })
            else {
                panic!("no changes")
            };
            let mut differing =
                copy.iter().filter(|(inode, now)| before.get(inode).is_some_and(|before| before != *now));
            assert!(
                differing.all(|(inode, _)| changed.items.contains(inode)),
                "changes from {other} to {id}"
            );
        }
    }
}

fn random_change(live: &Tree, rng: &mut ChaCha8Rng) -> WriteOp {
    let mut below = |end: usize| rng.next_u32() as usize % end;
    let (all, is_directory) = (live.keys().copied().collect::<Vec<_>>(), |inode: &InodeId| {
        live[inode].0.kind == FileKind::Directory
    });
    let directories: Vec<_> = all.iter().copied().filter(is_directory).collect();
    let [(parent, text), (new_parent, new)] =
        [(); 2].map(|()| (directories[below(directories.len())], NAMES[below(3)]));
    let (inode, byte) = (all[below(all.len())], below(256) as u8);
    let rename = |mode| WriteOp::Rename { parent, name: name(text), new_parent, new_name: name(new), mode };
    match below(12) {
        0 | 1 => node(parent, text, FileKind::Directory, 1, 0o755),
        2 | 3 => node(parent, text, FileKind::File, 1, 0o644),
        4 => link(inode, parent, text),
        5 => rename(RenameMode::Replace),
        6 => rename(RenameMode::Exchange),
        7 => remove(parent, text),
        8 => rmdir(parent, text),
        9 => WriteOp::WriteInline { inode, offset: None, data: vec![byte], kill_privileges: false },
        10 => resize(inode, (byte % 4).into()),
        _ => {
            WriteOp::Setxattr { inode, name: b"user.x".to_vec(), value: vec![byte], mode: XattrMode::Either }
        }
    }
}

#[test]
fn snapshots_equal_copies_and_leave_nothing_behind() {
    for seed in 0..12 {
        let (mut volume, mut rng) = (Volume::new(), ChaCha8Rng::seed_from_u64(seed));
        let (mut copies, mut ever) = (Vec::<(u64, InodeId, Tree)>::new(), BTreeSet::new());
        for step in 0..400 {
            let live = volume.tree(None, ROOT);
            ever.extend(live.keys());
            let choice = rng.next_u32() as usize;
            match rng.next_u32() % 100 {
                0..6 => {
                    let again =
                        copies.get(choice % 8).map(|(_, top, _)| *top).filter(|top| live.contains_key(top));
                    let mut directories =
                        live.iter().filter(|(_, (attr, ..))| attr.kind == FileKind::Directory).cycle();
                    let top = again
                        .or(directories.nth(choice % 50).map(|(inode, _)| *inode))
                        .expect("the root is one");
                    copies.push((volume.take(top, step), top, volume.tree(None, top)));
                }
                6..10 if !copies.is_empty() => {
                    let (snapshot, ..) = copies.remove(choice % copies.len());
                    volume.snapshots(Ask::Delete { snapshot, force: false }).expect("it is deleted");
                }
                10 => volume.fail_over(),
                11..20 => volume.tick_with_data_servers(),
                20..30 if !copies.is_empty() => {
                    volume.compare(&copies[choice % copies.len()], &copies, &ever)
                }
                _ => _ = volume.run(random_change(&live, &mut rng)),
            }
        }
        volume.assert_clean();
        ever.extend(volume.tree(None, ROOT).keys());
        while let Some(copy) = copies.pop() {
            volume.compare(&copy, &copies, &ever);
            volume.snapshots(Ask::Delete { snapshot: copy.0, force: false }).expect("it is deleted");
        }
        (0..300).for_each(|_| volume.tick_with_data_servers());
        assert!((key::SNAPSHOT..=key::CHANGED).all(|table| volume.rig.rows(table) == 0), "seed {seed}");
        assert_eq!(volume.rig.rows(key::INODE), volume.tree(None, ROOT).len(), "seed {seed}");
        volume.assert_clean();
    }
}

#[test]
fn a_restore_fills_a_file_again_after_a_write_that_was_not_committed() {
    for was_filled in [false, true] {
        let mut volume = Volume::new();
        let top = volume.mkdir(ROOT, "top");
        let (file, writer) = (volume.file(top, "a", 0), volume.admin);
        let Ok(MetaReply::Held { view, .. }) = volume.rig.write(writer, 0, WriteOp::Hold(file)) else {
            panic!("no hold")
        };
        let (truncate_seq, end) = (view.truncate_seq(), 1 << 20);
        volume
            .run(WriteOp::CommitWrite {
                inode: file,
                truncate_seq,
                end,
                allocated: 0,
                kill_privileges: false,
            })
            .expect("it is held");
        volume.rig.lease(writer, file, WriteMode::None).expect("it ends");
        let job = Job {
            snapshot: volume.take(top, 1),
            source: vec![name("a")],
            place: vec![name("top"), name("a")],
            ..Job::default()
        };
        let ask = |volume: &mut Volume, op| match volume.snapshots(Ask::Restore(Box::new((job.clone(), op))))
        {
            Ok(snapshot::Reply::Restored(outcome)) => outcome,
            other => panic!("{other:?}"),
        };
        let needs_fill =
            |volume: &mut Volume| match ask(volume, Op::Visit(Pass::Check, vec![Cursor::default()])) {
                Outcome::Visited(all) => {
                    all[0].findings.iter().any(|(_, found)| matches!(found, Finding::Fill(_)))
                }
                other => panic!("{other:?}"),
            };
        if was_filled {
            volume.rig.lease(writer, file, WriteMode::Exclusive).expect("nobody else writes");
            ask(&mut volume, Op::BeginFill { source: file, target: file });
            ask(
                &mut volume,
                Op::EndFill { directory: Cursor::default(), name: None, target: file, allocated: 0 },
            );
        }
        assert!(!needs_fill(&mut volume), "filled: {was_filled}");
        volume.rig.lease(writer, file, WriteMode::Extending).expect("nobody else writes");
        let mut failure = LeaseChange::new(file, WriteMode::None);
        failure.discard = true;
        volume.rig.change_lease(writer, failure, None).expect("it ends");
        assert!(needs_fill(&mut volume), "filled: {was_filled}");
    }
}

#[test]
fn a_mount_lets_go_of_a_leased_file_that_has_grown_since_a_snapshot() {
    for attaches in [false, true] {
        let mut volume = Volume::new();
        let inode = volume.file(ROOT, "a", 1 << 20);
        let snapshot = volume.take(ROOT, 1);
        volume.rig.lease(volume.admin, inode, WriteMode::Extending).expect("nobody else writes");
        let Some(MetaReply::View(view)) = volume.read_in(None, ReadOp::View { inode, known: 0 }) else {
            panic!("no view")
        };
        let (truncate_seq, end) = (view.truncate_seq(), 2 << 20);
        let commit = WriteOp::CommitWrite { inode, truncate_seq, end, allocated: 0, kill_privileges: false };
        volume.run(commit).expect("it is held");
        volume.rig.lease(volume.admin, inode, WriteMode::None).expect("it ends");
        let (rig, handle) = (&mut volume.rig, 1);
        let mount = rig.mount(1);
        rig.answer(mount.connection, MetaRequest::OpenFile { inode, handle }).expect("it is there");
        assert_eq!(rig.leased(mount, inode, 0).len(), 1);
        rig.write(mount, 0, unlink("a")).expect("it is there");
        assert_eq!([rig.rows(key::PIN), rig.rows(key::WRITE_BEHIND)], [1, 1]);
        if attaches {
            rig.attach(mount, 1, &[]);
        } else {
            let close = MetaRequest::CloseFile { inode, handle, release_hold: false };
            rig.answer(mount.connection, close).expect("its own lease is not in the way");
        }
        assert_eq!(rig.rows(key::PIN), 0);
        let shown = volume.read_in(Some(snapshot), ReadOp::Getattr(inode));
        assert!(matches!(shown, Some(MetaReply::Attr(Attr { size: 0x10_0000, .. }))), "{shown:?}");
    }
}

#[test]
fn the_files_of_a_deleted_snapshot_are_reclaimed_without_waiting_for_the_clock() {
    let mut volume = Volume::new();
    (0..3_000).for_each(|number| _ = volume.file(ROOT, &number.to_string(), 0));
    let snapshot = volume.take(ROOT, 0);
    (0..3_000).for_each(|number| volume.run(unlink(&number.to_string())).expect("a removal"));
    assert!(volume.rig.rows(key::CHANGED) >= 3_000);
    volume.snapshots(Ask::Delete { snapshot, force: false }).expect("it is deleted");
    volume.rig.ms += 200;
    while volume.rig.core.next_deadline().is_some_and(|at| at <= volume.rig.ms) {
        let now = volume.rig.now();
        volume.rig.core.handle_tick(&mut volume.rig.quorum, now);
        volume.rig.settle();
    }
    assert_eq!(volume.rig.rows(key::CHANGED), 0);
}

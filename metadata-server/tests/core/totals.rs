//! Recursive totals beside a model, and their computation for a tree that has none.

use super::scope::{node, remove, rename};
use super::*;
use metadata_server::fsck::totals::TotalsChecker;
use metadata_server::fsck::{Checker, Part};
use metadata_server::state::record::{Progress, encode};
use protocol::attr::FILE_SIZE_MAX;
use protocol::call::{Reply, Request};
use protocol::meta::{FsckRequest, RenameMode, SetAttr};
use protocol::quota::{self, LimitsChange, Totals};
use rand_chacha::ChaCha8Rng;
use rand_core::{Rng, SeedableRng};

pub(super) const ROOT: InodeId = InodeId::ROOT;

/// A leader, and an administrator's session that caches nothing.
pub(super) struct Volume {
    pub(super) rig: Rig,
    pub(super) admin: Owner,
}

pub(super) fn resize(inode: InodeId, size: u64) -> WriteOp {
    WriteOp::Setattr { inode, change: SetAttr { size: Some(size), ..SetAttr::default() } }
}

pub(super) fn link(inode: InodeId, parent: InodeId, text: &str) -> WriteOp {
    WriteOp::Link { inode, parent, name: name(text) }
}

pub(super) fn rmdir(parent: InodeId, text: &str) -> WriteOp {
    WriteOp::Rmdir { parent, name: name(text) }
}

impl Volume {
    pub(super) fn new() -> Self {
        Self::with(BTreeMap::new())
    }

    fn with(rows: BTreeMap<Key, Bytes>) -> Self {
        let mut rig = Rig::with(rows);
        rig.quorum.has_lease = true;
        let connection = rig.connect_as(Certificate::Admin);
        let Ok(MetaReply::Session { session, .. }) = rig.answer(connection, opens(99)) else {
            panic!("no session")
        };
        Self { rig, admin: Owner { connection, session } }
    }

    /// Proposals that are not committed are lost.
    pub(super) fn fail_over(&mut self) {
        self.rig.lead();
        self.rig.quorum.has_lease = true;
        let connection = self.rig.connect_as(Certificate::Admin);
        let attach = MetaRequest::Attach { session: self.admin.session, nonce: 99, open: Vec::new() };
        self.rig.answer(connection, attach).expect("the session lives");
        self.admin.connection = connection;
    }

    pub(super) fn run(&mut self, op: WriteOp) -> Result<(), MetaError> {
        let low_water = self.rig.sequence;
        self.rig.write(self.admin, low_water, op).map(drop)
    }

    pub(super) fn add(&mut self, op: WriteOp) -> InodeId {
        let low_water = self.rig.sequence;
        match self.rig.write(self.admin, low_water, op) {
            Ok(MetaReply::Entry(attr)) => attr.inode,
            other => panic!("a creation was answered by {other:?}"),
        }
    }

    pub(super) fn mkdir(&mut self, parent: InodeId, text: &str) -> InodeId {
        self.add(node(parent, text, FileKind::Directory, 1, 0o755))
    }

    pub(super) fn file(&mut self, parent: InodeId, text: &str, size: u64) -> InodeId {
        let file = self.add(node(parent, text, FileKind::File, 1, 0o644));
        self.run(resize(file, size)).expect("it fits");
        file
    }

    pub(super) fn ask(&mut self, owner: Owner, request: quota::Request) -> Result<quota::Reply, MetaError> {
        match self.rig.call(owner, Request::Quota(request), None)? {
            Reply::Quota(reply) => Ok(reply),
            other => panic!("a request about quotas was answered by {other:?}"),
        }
    }

    pub(super) fn try_totals(&mut self, directory: InodeId) -> Result<Totals, MetaError> {
        match self.ask(self.admin, quota::Request::Report(directory))? {
            quota::Reply::Report(report) => Ok(report.totals),
            other => panic!("a report was answered by {other:?}"),
        }
    }

    pub(super) fn totals(&mut self, directory: InodeId) -> Totals {
        self.try_totals(directory).expect("totals")
    }

    pub(super) fn limit(
        &mut self,
        directory: InodeId,
        bytes: Option<u64>,
        inodes: Option<u64>,
    ) -> Result<(), MetaError> {
        let change = LimitsChange::new(Some(bytes), Some(inodes));
        self.ask(self.admin, quota::Request::Set(directory, change)).map(drop)
    }

    pub(super) fn tick(&mut self) {
        self.rig.pass(100, &[self.admin]);
    }

    fn rows(&self) -> Vec<(Key, Bytes)> {
        self.rig.core.machine().committed().scan(&[0], &[0xff], usize::MAX).expect("memory")
    }

    /// As the command finds them: each part sees only its rows, and the shares leave memory.
    fn wrong_totals(&self) -> Option<Vec<InodeId>> {
        let (mut totals, mut shares, mut parents) = (TotalsChecker::default(), Vec::new(), Vec::new());
        let (rows, parts) = (self.rows(), [0, 1, 2].map(|number| Part { number, of: 3 }));
        for part in parts {
            let mut checker = Checker::new(part);
            for (row, value) in rows.iter().filter(|(row, _)| Checker::needs_row(row)) {
                let subjects =
                    Checker::subjects(row, value).map(|inode| Some(Part::containing(inode?, part.of)));
                if subjects == [None, None] || subjects.contains(&Some(part)) {
                    totals.row(part, row, value);
                    checker.row(row, value, value.len());
                }
            }
            shares.extend(totals.take_shares());
            parents.extend(checker.finish().directories);
        }
        for part in parts {
            let own = shares.iter().filter(|(directory, _)| Part::containing(*directory, part.of) == part);
            own.for_each(|(directory, share)| totals.add_share(*directory, share));
            totals.end_shares();
        }
        parents.sort_unstable();
        totals.finish(&parents)
    }

    #[track_caller]
    pub(super) fn assert_clean(&self) {
        assert_eq!(self.wrong_totals(), Some(Vec::new()));
        let mut checker = Checker::new(Part::ALL);
        let rows = self.rows().into_iter().filter(|(row, _)| Checker::needs_row(row));
        rows.for_each(|(row, value)| checker.row(&row, &value, value.len()));
        assert_eq!(checker.finish().suspects, []);
    }

    /// Another cluster, without sessions, whose rows are these as `edit` leaves them.
    pub(super) fn copy(&self, edit: impl Fn(&[u8], Bytes) -> Option<Bytes>) -> Self {
        let kept = self.rows().into_iter().filter(|(row, _)| ![key::SESSION, key::REPLY].contains(&row[0]));
        let mut rows: BTreeMap<_, _> =
            kept.filter_map(|(row, value)| Some((row.clone(), edit(&row, value)?))).collect();
        let progress = Progress { zab_epoch: 0, counter: 0, ..self.rig.core.machine().progress() };
        rows.insert(key::system("progress"), encode(&progress));
        Self::with(rows)
    }

    /// As a version before format 9 would have stored it.
    fn without_totals(&self) -> Self {
        self.copy(|row, value| match row[0] {
            key::TOTALS.. => None,
            key::SYSTEM if row == key::system("totals") => None,
            key::SYSTEM if row == key::system("protocol_version") => None,
            key::SYSTEM if row == key::system("format_version") => Some(encode(&8u32)),
            key::LINK => Some(Bytes::new()),
            _ => Some(value),
        })
    }

    fn finish_counting(&mut self) {
        for _ in 0..100 {
            if self.wrong_totals().is_some() {
                return;
            }
            self.tick();
        }
        panic!("the count does not end");
    }
}

/// A tree that knows the order in which links were made.
#[derive(Default)]
struct Model {
    /// Inode and age by directory and name.
    names: BTreeMap<(InodeId, String), (InodeId, u64)>,
    /// Of the inodes that are no directories.
    sizes: BTreeMap<InodeId, u64>,
    clock: u64,
}

impl Model {
    fn directories(&self) -> Vec<InodeId> {
        let named = self.names.values().map(|(inode, _)| *inode);
        named.filter(|inode| !self.sizes.contains_key(inode)).chain([ROOT]).collect()
    }

    fn walk(&self, directory: InodeId) -> Totals {
        let mut sum = Totals::default();
        let entries = self
            .names
            .range((directory, String::new())..)
            .take_while(|((parent, _), _)| *parent == directory);
        for (_, (inode, age)) in entries {
            let own = match self.sizes.get(inode) {
                Some(_) if self.names.values().any(|(other, earlier)| other == inode && earlier < age) => {
                    continue;
                }
                Some(size) => Totals::new(*size, 1, 0),
                None => {
                    let below = self.walk(*inode);
                    Totals::new(below.bytes, below.files, below.directories + 1)
                }
            };
            sum =
                Totals::new(sum.bytes + own.bytes, sum.files + own.files, sum.directories + own.directories);
        }
        sum
    }

    /// Tries a random change, and follows it if the leader takes it.
    fn step(&mut self, volume: &mut Volume, rng: &mut ChaCha8Rng) {
        let directories = self.directories();
        let mut place =
            || (directories[rng.next_u64() as usize % directories.len()], format!("n{}", rng.next_u32() % 4));
        let (here, there) = (place(), place());
        let (found, target) = (self.names.get(&here).copied(), self.names.get(&there).copied());
        self.clock += 1;
        match (rng.next_u32() % 8, found) {
            (choice, None) => {
                let kind =
                    if choice < 2 && directories.len() < 14 { FileKind::Directory } else { FileKind::File };
                let low_water = volume.rig.sequence;
                let op = node(here.0, &here.1, kind, 1, 0o755);
                if let Ok(MetaReply::Entry(attr)) = volume.rig.write(volume.admin, low_water, op) {
                    self.sizes.extend((kind == FileKind::File).then_some((attr.inode, 0)));
                    self.names.insert(here, (attr.inode, self.clock));
                }
            }
            (0 | 1, Some((inode, _))) => {
                let size = rng.next_u64() % 10_000;
                self.sizes.extend(volume.run(resize(inode, size)).ok().map(|()| (inode, size)));
            }
            (2 | 3, Some((inode, _))) => {
                let linked = volume.run(link(inode, there.0, &there.1));
                self.names.extend(linked.ok().map(|()| (there, (inode, self.clock))));
            }
            (4, Some(_)) => {
                if volume.run(remove(here.0, &here.1)).or_else(|_| volume.run(rmdir(here.0, &here.1))).is_ok()
                {
                    self.names.remove(&here);
                }
            }
            (choice, Some(source)) => {
                let mode = if choice == 5 { RenameMode::Exchange } else { RenameMode::Replace };
                let (parent, new_parent) = (here.0, there.0);
                let op = WriteOp::Rename {
                    parent,
                    name: name(&here.1),
                    new_parent,
                    new_name: name(&there.1),
                    mode,
                };
                if volume.run(op).is_ok() && target.is_none_or(|(inode, _)| inode != source.0) {
                    self.names.remove(&here);
                    self.names
                        .extend(target.filter(|_| mode == RenameMode::Exchange).map(|target| (here, target)));
                    self.names.insert(there, source);
                }
            }
        }
    }

    #[track_caller]
    fn compare(&self, volume: &mut Volume) {
        for directory in self.directories() {
            assert_eq!(volume.totals(directory), self.walk(directory), "directory {directory}");
        }
        volume.assert_clean();
    }
}

/// Has the leader count the tree again, as `zabfs fsck --repair` does.
fn recount(volume: &mut Volume) {
    let revision = protocol::Revision(volume.rig.core.machine().progress().revision);
    let request = FsckRequest::Counts { revision, inodes: 0, pools: Vec::new(), next_inode: 0 };
    volume.rig.answer(volume.admin.connection, MetaRequest::Fsck(request)).expect("a repair");
}

#[test]
fn totals_equal_a_walk_after_links_renames_failovers_and_recounts() {
    for seed in 0..8 {
        let (mut volume, mut model, mut rng) =
            (Volume::new(), Model::default(), ChaCha8Rng::seed_from_u64(seed));
        if seed % 2 == 0 {
            let on = Request::Configure { name: "trash".into(), value: Some("1s".into()) };
            volume.rig.call(volume.admin, on, None).expect("a setting");
        }
        for round in 0..24 {
            match round % 6 {
                1 => recount(&mut volume),
                2 => {
                    let lost =
                        MetaRequest::Write { sequence: u64::MAX, low_water: 0, op: create("lost", None) };
                    volume.rig.ask(volume.admin.connection, lost);
                    volume.fail_over();
                }
                3 if seed >= 4 => {
                    let directories = model.directories();
                    let directory = directories[rng.next_u64() as usize % directories.len()];
                    volume.limit(directory, Some(40_000), Some(30)).expect("a quota");
                }
                _ => {}
            }
            for step in 0..40 {
                model.step(&mut volume, &mut rng);
                if step % 10 == 9 {
                    volume.tick();
                }
            }
            volume.finish_counting();
            model.compare(&mut volume);
        }
    }
}

#[test]
fn a_tree_of_an_earlier_format_is_counted_while_it_changes() {
    const DIRECTORIES: u64 = 1100;
    let mut old = Volume::new();
    let top = old.mkdir(ROOT, "top");
    let directories: Vec<_> = (0..DIRECTORIES)
        .map(|number| {
            let directory = old.mkdir(top, &format!("d{number}"));
            (directory, old.file(directory, "f", 10))
        })
        .collect();
    let (first, last) = (directories[0], directories[directories.len() - 1]);
    let moved = old.file(ROOT, "moved", 5);
    old.run(rename(ROOT, "moved", last.0)).expect("a rename");
    old.run(link(first.1, last.0, "second")).expect("a link");

    let mut volume = old.without_totals();
    assert_eq!(volume.try_totals(top), Err(Errno::EAGAIN.into()));
    assert_eq!(volume.limit(top, Some(1), None), Err(Errno::EAGAIN.into()));
    volume.tick();
    assert_eq!(volume.try_totals(top), Err(Errno::EAGAIN.into()), "one step counts only the lower numbers");
    volume.run(resize(first.1, 11)).expect("a counted file");
    volume.run(resize(last.1, 12)).expect("a file that is not counted");
    volume.run(rename(top, "d0", last.0)).expect("a counted directory, into one that is not");
    volume.file(first.0, "new", 100);
    volume.finish_counting();
    volume.run(resize(moved, 6)).expect("a file that is not where it was created");

    assert_eq!(volume.totals(first.0), Totals::new(111, 2, 0));
    assert_eq!(volume.totals(last.0), Totals::new(111 + 12 + 6, 4, 1));
    assert_eq!(volume.totals(ROOT), Totals::new(DIRECTORIES * 10 + 109, DIRECTORIES + 2, DIRECTORIES + 1));
    let format = volume.rig.core.machine().committed().get(&key::system("format_version")).expect("memory");
    assert_eq!(format, Some(encode(&13u32)));
    volume.assert_clean();
}

#[test]
fn a_creation_writes_as_many_rows_at_any_depth() {
    let mut volume = Volume::new();
    let deep = (0..50).fold(ROOT, |parent, _| volume.mkdir(parent, "d"));
    let rows = [ROOT, deep].map(|parent| {
        volume.rig.sequence += 1;
        let op = node(parent, "f", FileKind::File, 1, 0o600);
        let request = MetaRequest::Write { sequence: volume.rig.sequence, low_water: 0, op };
        volume.rig.ask(volume.admin.connection, request);
        let writes = Txn::decode(&volume.rig.quorum.proposed[0].1).expect("a transaction").writes;
        volume.rig.settle();
        writes.keys().filter(|row| row[0] >= key::TOTALS).count()
    });
    assert_eq!(rows, [1, 1]);
}

#[test]
fn a_tree_that_is_deeper_than_one_transaction_reaches_has_totals() {
    const DEPTH: u64 = 9_000;
    let mut volume = Volume::new();
    let deep = (0..DEPTH).fold(ROOT, |parent, _| volume.mkdir(parent, "d"));
    volume.file(deep, "f", 7);
    assert_eq!((0..20).find_map(|_| volume.try_totals(ROOT).ok()), Some(Totals::new(7, 1, DEPTH)));
    volume.assert_clean();
}

#[test]
fn sparse_files_may_add_up_to_more_than_64_bits() {
    const FILES: u64 = u64::MAX / FILE_SIZE_MAX + 2;
    let mut volume = Volume::new();
    (0..FILES).for_each(|number| _ = volume.file(ROOT, &number.to_string(), FILE_SIZE_MAX));
    assert_eq!(volume.totals(ROOT).bytes, u64::MAX);
    ["0", "1"].into_iter().for_each(|text| volume.run(unlink(text)).expect("a removal"));
    assert_eq!(volume.totals(ROOT).bytes, (FILES - 2) * FILE_SIZE_MAX);
}

#[test]
fn fsck_finds_wrong_totals_and_a_recount_corrects_them() {
    let mut sound = Volume::new();
    let (a, b) = (sound.mkdir(ROOT, "a"), sound.mkdir(ROOT, "b"));
    sound.limit(b, Some(1000), None).expect("a quota");
    let stale = sound.rows().into_iter().find(|(row, _)| row[0] == key::QUOTA).expect("a quota").1;
    sound.file(a, "f", 7);
    sound.run(rename(a, "f", b)).expect("a rename");
    for table in [key::PENDING, key::HOME, key::QUOTA] {
        let mut volume = sound.copy(|row, value| match row[0] {
            key::QUOTA if table == key::QUOTA => Some(stale.clone()),
            own => (own != table).then_some(value),
        });
        assert!(volume.wrong_totals().is_some_and(|wrong| wrong.contains(&b)), "table {table:#x}");
        recount(&mut volume);
        assert_eq!(volume.wrong_totals(), None);
        volume.finish_counting();
        volume.assert_clean();
        assert_eq!((volume.totals(b), volume.totals(ROOT)), (Totals::new(7, 1, 0), Totals::new(7, 1, 2)));
    }
}

//! Replacing the files of a target, each in one step. New copies are synced in batches, and then renamed into place.

use super::files::Original;
use super::scratch::{self, Scratch};
use super::survey::Entry;
use super::verdict::{Verdict, has_time, kind};
use crate::local::{Handle, errno, is_full};
use crate::receive::apply::Applier;
use crate::receive::patch::Patch;
use crate::receive::state::Leftover;
use crate::source::{Source, is_fatal};
use crate::step::{Label, Node, Step, TreePath};
use anyhow::{Result, bail, ensure};
use protocol::snapshot::Described;
use protocol::{Attr, FileKind, InodeId};
use rustix::fs::Stat;
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A batch ends with so many files or bytes.
const BATCH_FILES: usize = 1024;
const BATCH_BYTES: u64 = 256 << 20;

/// A path that stays as it is.
pub(super) struct Skip {
    pub(super) cause: String,
    /// The old version there, unless that is an edit.
    pub(super) leftover: Option<Leftover>,
    /// It is a directory whose entries may not have been visited.
    pub(super) hides_entries: bool,
}

pub(super) struct Copier<'a> {
    pub(super) applier: &'a mut Applier,
    pub(super) scratch: Scratch,
    pub(super) skipped: BTreeMap<TreePath, Skip>,
    source: &'a Source,
    snapshot: &'a Label,
    /// Whole files in the scratch directory, by their numbers there.
    batch: Vec<(u64, InodeId, Entry)>,
    batch_bytes: u64,
    /// One current path of each inode that has several.
    first_paths: BTreeMap<InodeId, TreePath>,
    /// The inode that each local file with several names stands for.
    claims: BTreeMap<u64, InodeId>,
}

impl<'a> Copier<'a> {
    pub(super) fn new(applier: &'a mut Applier, source: &'a Source, snapshot: &'a Label) -> Result<Self> {
        let (scratch, (skipped, batch, first_paths, claims)) =
            (Scratch::open(&applier.tree.top)?, Default::default());
        Ok(Self { applier, scratch, skipped, source, snapshot, batch, batch_bytes: 0, first_paths, claims })
    }

    /// Skips the entry if its step has failed. Returns an error only if the run cannot go on.
    pub(super) fn check<T>(&mut self, entry: &Entry, result: Result<T>) -> Result<Option<T>> {
        let error = match result {
            Err(error) if !is_fatal(&error) => error,
            result => return result.map(Some),
        };
        let own = entry.found.filter(|_| entry.verdict != Verdict::Edited);
        let skip = Skip {
            cause: format!("{error:#}"),
            hides_entries: entry.is_directory() && !entry.is_obsolete(),
            leftover: own.map(|found| Leftover::new(&entry.path, &found)),
        };
        self.skipped.entry(entry.path.clone()).or_insert(skip);
        Ok(None)
    }

    /// Brings one entry up to date, apart from a directory's entries and attributes. Its original may have been read ahead.
    pub(super) async fn copy(
        &mut self,
        entry: &Entry,
        wanted: &Described,
        ahead: Option<Original<'a>>,
    ) -> Result<()> {
        // A further name is a link to the first, which has to be in place.
        let needs_batch =
            wanted.attr.nlink > 1 && self.batch.iter().any(|(_, inode, _)| *inode == wanted.attr.inode);
        if needs_batch || self.batch.len() >= BATCH_FILES || self.batch_bytes >= BATCH_BYTES {
            self.flush()?;
        }
        self.applier.disk.trim()?;
        let mut copied = self.attempt(entry, wanted, ahead).await;
        if copied.as_ref().is_err_and(is_full) && !self.batch.is_empty() {
            self.flush()?;
            copied = self.attempt(entry, wanted, None).await;
        }
        if copied.as_ref().is_err_and(is_full) && wanted.attr.kind == FileKind::File {
            copied = self.patch(entry, wanted).await;
            Patch::complete(self.applier)?;
            copied = copied.and_then(|()| self.note_current(entry));
        }
        self.check(entry, copied).map(drop)
    }

    /// Commits a change in place of the file's old version, unless that has a name which is to keep its contents.
    async fn patch(&mut self, entry: &Entry, wanted: &Described) -> Result<()> {
        let (path, Attr { inode, nlink, .. }) = (&entry.path, wanted.attr);
        let (old, naming, names_max) = match self.scratch.find(inode)? {
            Some(kept) => (Arc::new(kept), Some(Step::Unstage(inode.0)), 1),
            None if entry.found.as_ref().and_then(kind) != Some(FileKind::File) => bail!(Errno::NOSPC),
            None => {
                (self.applier.tree.get(path)?, None, if entry.origin() == Some(inode) { nlink } else { 1 })
            }
        };
        ensure!(old.stat()?.st_nlink <= names_max.into(), Errno::NOSPC);
        self.fetch(wanted).await?.patch(self.applier, self.snapshot, (&old, path), naming).await
    }

    async fn fetch(&self, wanted: &Described) -> Result<Original<'a>> {
        Original::fetch(self.source, self.snapshot.id, wanted).await
    }

    async fn attempt(
        &mut self,
        entry: &Entry,
        wanted: &Described,
        ahead: Option<Original<'a>>,
    ) -> Result<()> {
        let (path, inode) = (&entry.path, wanted.attr.inode);
        ensure!(entry.verdict != Verdict::Edited, "it was changed in the target; --repair overwrites it");
        ensure!(!entry.is_obsolete(), "the target has another kind of file there");
        if wanted.attr.kind == FileKind::Directory {
            let step =
                self.scratch.find(inode)?.map_or(Step::Make(Node::Directory), |_| Step::Unstage(inode.0));
            return if entry.found.is_some() { Ok(()) } else { self.applier.apply(path, step) };
        }
        if self.link_to_first(entry, inode)? {
            return Ok(());
        }
        if entry.verdict == Verdict::Current && entry.found.is_some_and(|found| self.claim(&found, inode)) {
            if entry.earlier.iter().any(|(_, earlier)| earlier.attr.ctime != wanted.attr.ctime) {
                self.applier
                    .apply(path, Step::Attributes(self.source.attributes(self.snapshot.id, wanted).await?))?;
            }
            return self.note_current(entry);
        }
        let original = if let Some(original) = ahead { original } else { self.fetch(wanted).await? };
        if entry.verdict == Verdict::Doubtful {
            let local = self.applier.tree.get(path)?;
            if self.adopt(&local, (&original, inode), path).await? {
                return self.note_current(entry);
            }
        }
        let number = match self.scratch.find(inode)? {
            Some(kept) if self.adopt(&kept, (&original, inode), path).await? => inode.0,
            _ => self.write(&original, path).await?,
        };
        self.batch_bytes = self.batch_bytes.saturating_add(wanted.attr.size);
        self.batch.push((number, inode, entry.clone()));
        Ok(())
    }

    /// Makes the entry a hard link of the inode's first path. Returns false if there is none, or the target has no hard links.
    fn link_to_first(&mut self, entry: &Entry, inode: InodeId) -> Result<bool> {
        let Some(first) = self.first_paths.get(&inode) else { return Ok(false) };
        if entry.found.map(|found| found.st_ino) == Some(self.applier.tree.get(first)?.stat()?.st_ino) {
            return Ok(true);
        }
        let number = self.scratch.next_number();
        match self.scratch.link(self.applier, first, number) {
            Err(error) if matches!(errno(&error), Some(Errno::PERM | Errno::NOTSUP | Errno::NOSYS)) => {
                Ok(false)
            }
            linked => {
                linked.and_then(|()| self.applier.apply(&entry.path, Step::Unstage(number))).map(|()| true)
            }
        }
    }

    /// Whether a local file may stand for this inode. Equal files that are separate in the snapshot must not stay linked.
    fn claim(&mut self, found: &Stat, inode: InodeId) -> bool {
        found.st_nlink == 1 || *self.claims.entry(found.st_ino).or_insert(inode) == inode
    }

    /// Gives a local file the original's attributes, if it has its contents.
    async fn adopt(
        &mut self,
        local: &Handle,
        (original, inode): (&Original<'_>, InodeId),
        path: &TreePath,
    ) -> Result<bool> {
        let found = local.stat()?;
        // Another time would make the file's other names look edited.
        let fits = has_time(&found, original.attributes.mtime)
            && original.equals(local).await?
            && self.claim(&found, inode);
        if fits {
            self.applier.set_attributes(local, path, original.attributes.clone())?;
        }
        Ok(fits)
    }

    /// Returns the number of a new copy.
    async fn write(&mut self, original: &Original<'_>, path: &TreePath) -> Result<u64> {
        self.applier.place(path)?;
        let number = self.scratch.next_number();
        let (directory, name) = (&self.scratch.directory, scratch::name(number));
        match original.copy(self.applier, (directory, &name), path).await {
            Ok(()) => Ok(number),
            Err(error) => {
                self.applier.disk.forget(directory, &name);
                directory.remove(&name).and(Err(error))
            }
        }
    }

    fn note_current(&mut self, entry: &Entry) -> Result<()> {
        let attr = entry.wanted.as_ref().expect("only what the snapshot has is copied").attr;
        if attr.nlink > 1 {
            self.first_paths.entry(attr.inode).or_insert_with(|| entry.path.clone());
        }
        self.scratch.release(attr.inode)
    }

    /// Makes the batch durable, and then gives its files their names.
    pub(super) fn flush(&mut self) -> Result<()> {
        self.applier.disk.sync()?;
        self.batch_bytes = 0;
        for (number, _, entry) in std::mem::take(&mut self.batch) {
            let placed = self
                .applier
                .apply(&entry.path, Step::Unstage(number))
                .and_then(|()| self.note_current(&entry));
            self.check(&entry, placed)?;
        }
        Ok(())
    }
}

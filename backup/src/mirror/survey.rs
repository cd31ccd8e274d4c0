//! Walking a target, the snapshot that it is to hold, and its earlier snapshots side by side, one directory at a time.

use super::verdict::{Verdict, judge, kind, resembles};
use crate::local::{LOST_AND_FOUND, RESERVED, Tree};
use crate::receive::state::Leftover;
use crate::source::{Source, Walk};
use crate::step::TreePath;
use anyhow::{Context as _, Result, ensure};
use protocol::snapshot::Described;
use protocol::{EntryName, FileKind, InodeId};
use rustix::fs::{self, AtFlags, Stat};
use std::collections::{BTreeMap, BTreeSet};

/// Whether an entry may be in a target although its snapshot lacks it: the target's own, or another file system.
pub(super) fn is_ignored(path: &TreePath, found: &Stat, parent: &Stat) -> bool {
    let is_own = matches!(&path.0[..], [name] if name.as_bytes() == LOST_AND_FOUND || RESERVED.contains(&name.as_bytes()));
    is_own || (kind(found) == Some(FileKind::Directory) && found.st_dev != parent.st_dev)
}

/// One path that the target or the new snapshot has.
#[derive(Clone)]
pub(super) struct Entry {
    pub(super) path: TreePath,
    pub(super) found: Option<Stat>,
    pub(super) wanted: Option<Described>,
    /// What the earlier snapshots have there, each with its snapshot.
    pub(super) earlier: Vec<(u64, Described)>,
    pub(super) verdict: Verdict,
}

impl Entry {
    fn new(path: TreePath) -> Self {
        Self { path, found: None, wanted: None, earlier: Vec::new(), verdict: Verdict::Missing }
    }

    pub(super) fn is_directory(&self) -> bool {
        self.found.as_ref().and_then(kind) == Some(FileKind::Directory)
    }

    pub(super) fn wanted_directory(&self) -> Option<&Described> {
        self.wanted.as_ref().filter(|wanted| wanted.attr.kind == FileKind::Directory)
    }

    /// Whether the target's entry has to be removed, because no rename will replace it.
    pub(super) fn is_obsolete(&self) -> bool {
        self.found.is_some()
            && (self.wanted.is_none() || self.is_directory() != self.wanted_directory().is_some())
    }

    /// The regular file of which the target has a copy here.
    pub(super) fn origin(&self) -> Option<InodeId> {
        let found = self.found.as_ref().filter(|found| kind(found) == Some(FileKind::File))?;
        self.earlier
            .iter()
            .rfind(|(_, earlier)| resembles(found, &earlier.attr))
            .map(|(_, origin)| origin.attr.inode)
    }

    /// The entry's [`Self::origin`], unless that is to stay here.
    pub(super) fn displaced(&self) -> Option<InodeId> {
        self.origin().filter(|inode| self.wanted.as_ref().is_none_or(|wanted| wanted.attr.inode != *inode))
    }
}

pub(super) struct Survey {
    pub(super) source: Source,
    pub(super) snapshot: u64,
    /// Each with its top directory.
    pub(super) earlier: Vec<(u64, InodeId)>,
    pub(super) leftovers: BTreeSet<Leftover>,
    /// Trusts no file.
    pub(super) is_doubtful: bool,
    /// Trusts no file, and treats edits as old versions.
    pub(super) repair: bool,
}

impl Survey {
    pub(super) async fn top(&self, tree: &Tree, directory: InodeId) -> Result<Entry> {
        let wanted = self
            .source
            .describe(self.snapshot, &[directory])
            .await?
            .pop()
            .context("the snapshot lacks its directory")?;
        Ok(Entry {
            found: Some(tree.top.stat()?),
            wanted: Some(wanted),
            verdict: Verdict::Current,
            ..Entry::new(TreePath::default())
        })
    }

    /// The entries of a directory that the target has.
    pub(super) async fn entries(&self, tree: &mut Tree, directory: &Entry) -> Result<Vec<Entry>> {
        let (local, mut entries) = (tree.get(&directory.path)?, BTreeMap::new());
        let (new, parent) = (|name: &EntryName| Entry::new(directory.path.join(name)), local.stat()?);
        ensure!(parent.st_dev == tree.top.stat()?.st_dev, "another file system is mounted there");
        for name in local.names()? {
            let found = fs::statat(&local.0, &name[..], AtFlags::SYMLINK_NOFOLLOW)?;
            entries.entry(EntryName::new(name)?).or_insert_with_key(new).found = Some(found);
        }
        if let Some(wanted) = directory.wanted_directory() {
            for (name, inode) in self.list(self.snapshot, wanted.attr.inode).await? {
                entries.entry(name).or_insert_with_key(new).wanted = Some(inode);
            }
        }
        for (snapshot, earlier) in self.origins(directory).await? {
            for (name, inode) in self.list(snapshot, earlier).await? {
                entries.entry(name).and_modify(|entry| entry.earlier.push((snapshot, inode)));
            }
        }
        let counts = |entry: &Entry| {
            entry.wanted.is_some()
                || !entry.found.is_some_and(|found| is_ignored(&entry.path, &found, &parent))
        };
        Ok(entries
            .into_values()
            .filter(counts)
            .map(|entry| Entry { verdict: self.judge(&entry), ..entry })
            .collect())
    }

    fn judge(&self, Entry { path, found, wanted, earlier, .. }: &Entry) -> Verdict {
        let is_leftover =
            self.repair || found.is_some_and(|found| self.leftovers.contains(&Leftover::new(path, &found)));
        match judge(found.as_ref(), wanted.as_ref(), earlier.iter().map(|(_, inode)| inode), is_leftover) {
            Verdict::Current if self.is_doubtful => Verdict::Doubtful,
            verdict => verdict,
        }
    }

    /// The directories of earlier snapshots that this one may be a copy of: those with its path, and those that have moved here.
    async fn origins(&self, directory: &Entry) -> Result<BTreeSet<(u64, InodeId)>> {
        if directory.path.0.is_empty() {
            return Ok(self.earlier.iter().copied().collect());
        }
        let by_path =
            directory.earlier.iter().filter(|(_, earlier)| earlier.attr.kind == FileKind::Directory);
        let mut origins: BTreeSet<_> =
            by_path.map(|(snapshot, earlier)| (*snapshot, earlier.attr.inode)).collect();
        if let Some(inode) = directory.wanted_directory().map(|wanted| wanted.attr.inode) {
            for (snapshot, _) in self.earlier.iter().copied() {
                if !origins.contains(&(snapshot, inode))
                    && !self.source.describe(snapshot, &[inode]).await?.is_empty()
                {
                    origins.insert((snapshot, inode));
                }
            }
        }
        Ok(origins)
    }

    async fn list(&self, snapshot: u64, directory: InodeId) -> Result<Vec<(EntryName, Described)>> {
        let (mut pages, mut all) = (Walk::new(), Vec::new());
        pages.enter(directory, ());
        while let Some(((), entries, _)) = pages.next(&self.source, snapshot).await? {
            let inodes: Vec<_> = entries.iter().map(|entry| entry.attr.inode).collect();
            let described = self.source.describe(snapshot, &inodes).await?;
            ensure!(
                described.len() == entries.len(),
                "a snapshot lacks one of its entries; run 'zabfs fsck'"
            );
            all.extend(entries.into_iter().map(|entry| entry.name).zip(described));
        }
        Ok(all)
    }
}

//! What differs between two snapshots of one directory. It costs as much as has changed, and walks only the trees that are new.

use crate::plan::{Entry, NEW, Names, OLD};
use crate::source::{PARALLEL, Source, Walk};
use anyhow::{Context as _, Result};
use fs_client::snapshot::SnapshotReader;
use futures_util::{StreamExt as _, stream};
use protocol::{Attr, FileKind, InodeId};
use std::collections::BTreeSet;
use std::rc::Rc;

/// How much a transfer has to do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Work {
    /// Files and directories.
    pub files: u64,
    /// The sizes of the files, of which less may be sent.
    pub bytes: u64,
}

impl Work {
    pub(crate) fn add(&mut self, attr: &Attr) {
        self.files += 1;
        self.bytes = self.bytes.saturating_add(if attr.kind == FileKind::File { attr.size } else { 0 });
    }
}

/// See the module. It takes about 1 KiB of memory for each name or file that has changed outside new trees.
pub struct Diff {
    pub(crate) source: Source,
    /// Without it, the top itself is new.
    pub(crate) old: Option<u64>,
    pub(crate) new: u64,
    pub(crate) names: Names,
    pub(crate) work: Work,
}

impl Diff {
    /// From one snapshot of `top` to another, which may be the earlier one. Without `old` it is from nothing, and `top` may be any
    /// inode of `new`.
    pub async fn gather(reader: SnapshotReader, top: InodeId, old: Option<u64>, new: u64) -> Result<Self> {
        Self::between(Source(Rc::new(reader)), top, old, new).await
    }

    pub(crate) async fn between(source: Source, top: InodeId, old: Option<u64>, new: u64) -> Result<Self> {
        let mut diff = Self { source, old, new, names: Names::new(top), work: Work::default() };
        diff.describe([top]).await?;
        let attr = diff.names.sides[NEW].get(&top).context("the snapshot does not have that directory")?.attr;
        match old {
            Some(old) => diff.compare([old, new]).await?,
            None => diff.survey(attr).await?,
        }
        Ok(diff)
    }

    /// What sending it takes.
    pub fn work(&self) -> Work {
        self.work
    }

    async fn compare(&mut self, between: [u64; 2]) -> Result<()> {
        let changed = self.source.changes(between).await?;
        self.describe(changed.iter().copied()).await?;
        let names = &mut self.names;
        names.changed = changed.into_iter().filter(|inode| names.is_kept(*inode)).collect();
        let directories: Vec<_> =
            names.changed.iter().copied().filter(|inode| names.is_directory(*inode)).collect();
        let source = &self.source;
        let ask = async |parent| (parent, source.changed_entries(between, parent).await);
        let answers: Vec<_> = stream::iter(directories).map(ask).buffered(PARALLEL).collect().await;
        for (parent, entries) in answers {
            for (name, inodes) in entries? {
                for side in [OLD, NEW] {
                    names.only[side].extend(inodes[side].map(|inode| Entry {
                        parent,
                        name: name.clone(),
                        inode,
                    }));
                }
            }
        }
        let named: Vec<_> = names.only.iter().flatten().map(|entry| entry.inode).collect();
        self.describe(named).await?;
        for inode in self.names.only[NEW].iter().map(|entry| entry.inode).collect::<Vec<_>>() {
            match self.names.is_kept(inode) {
                true => _ = self.names.renamed.insert(inode),
                false => self.survey(self.names.get(NEW, inode)?.attr).await?,
            }
        }
        for inode in self.names.updated() {
            self.work.add(&self.names.get(NEW, inode)?.attr);
        }
        self.describe_ancestors().await
    }

    /// Counts something new, and finds what the old snapshot has of everything below it.
    async fn survey(&mut self, top: Attr) -> Result<()> {
        let mut walk = Walk::new();
        self.work.add(&top);
        if top.kind == FileKind::Directory {
            walk.enter(top.inode, ());
        }
        while let Some(((), entries, _)) = walk.next(&self.source, self.new).await? {
            self.describe_linked(self.old, entries.iter().map(|entry| &entry.attr)).await?;
            for attr in entries.iter().map(|entry| &entry.attr) {
                if self.names.is_kept(attr.inode) {
                    self.names.renamed.insert(attr.inode);
                    continue;
                }
                self.work.add(attr);
                if attr.kind == FileKind::Directory {
                    walk.enter(attr.inode, ());
                }
            }
        }
        Ok(())
    }

    /// A file with several names can be in the `other` snapshot without having changed: one of its directories has moved.
    pub(crate) async fn describe_linked(
        &mut self,
        other: Option<u64>,
        attrs: impl Iterator<Item = &Attr>,
    ) -> Result<()> {
        let Some(other) = other else {
            return Ok(());
        };
        let linked: Vec<_> = attrs
            .filter(|attr| attr.kind != FileKind::Directory && attr.nlink > 1)
            .map(|attr| attr.inode)
            .collect();
        let found = self.source.describe(other, &linked).await?;
        self.describe(found.iter().map(|found| found.attr.inode)).await
    }

    async fn describe_ancestors(&mut self) -> Result<()> {
        let mut asked = BTreeSet::new();
        loop {
            let unknown = |side: &std::collections::BTreeMap<_, protocol::snapshot::Described>| {
                let parents = side.values().filter_map(|described| Some(described.link.as_ref()?.0));
                parents.filter(|parent| !side.contains_key(parent)).collect::<Vec<_>>()
            };
            let parents: Vec<_> =
                self.names.sides.iter().flat_map(unknown).filter(|parent| asked.insert(*parent)).collect();
            if parents.is_empty() {
                return Ok(());
            }
            self.describe(parents).await?;
        }
    }

    /// Asks both snapshots, so that an inode is known to be in both or not.
    async fn describe(&mut self, inodes: impl IntoIterator<Item = InodeId>) -> Result<()> {
        let is_unknown = |inode: &InodeId| self.names.sides.iter().all(|side| !side.contains_key(inode));
        let unknown: Vec<_> =
            inodes.into_iter().filter(is_unknown).collect::<BTreeSet<_>>().into_iter().collect();
        for (side, snapshot) in self.names.sides.iter_mut().zip([self.old, Some(self.new)]) {
            if let Some(snapshot) = snapshot {
                let described = self.source.describe(snapshot, &unknown).await?;
                side.extend(described.into_iter().map(|described| (described.attr.inode, described)));
            }
        }
        Ok(())
    }
}

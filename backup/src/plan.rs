//! The order in which the names of one snapshot become those of another. It is pure.
//!
//! Whatever gets a new name waits in a staging directory under its inode number. Then names go, the deepest first, so that every
//! path is still the old one. Then names come, the shallowest first, so that every path is the new one already. Cycles of renames
//! need no care.

use crate::step::{Phase, Position, Step, TreePath};
use anyhow::{Context as _, Result, ensure};
use protocol::snapshot::Described;
use protocol::{EntryName, FileKind, InodeId};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// The sides of a comparison.
pub(crate) const OLD: usize = 0;
pub(crate) const NEW: usize = 1;

#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) parent: InodeId,
    pub(crate) name: EntryName,
    pub(crate) inode: InodeId,
}

/// How two trees differ. An inode is *kept* if both have it.
#[derive(Debug)]
pub(crate) struct Names {
    pub(crate) top: InodeId,
    /// Every inode that is named here, and its ancestors, on each side that has it.
    pub(crate) sides: [BTreeMap<InodeId, Described>; 2],
    /// The entries of kept directories that only one side has.
    pub(crate) only: [Vec<Entry>; 2],
    /// Kept inodes that may differ.
    pub(crate) changed: BTreeSet<InodeId>,
    /// Kept inodes with a name that only the new side has.
    pub(crate) renamed: BTreeSet<InodeId>,
}

impl Names {
    pub(crate) fn new(top: InodeId) -> Self {
        Self {
            top,
            sides: Default::default(),
            only: Default::default(),
            changed: BTreeSet::new(),
            renamed: BTreeSet::new(),
        }
    }

    pub(crate) fn is_kept(&self, inode: InodeId) -> bool {
        self.sides.iter().all(|side| side.contains_key(&inode))
    }

    pub(crate) fn is_directory(&self, inode: InodeId) -> bool {
        self.sides
            .iter()
            .filter_map(|side| side.get(&inode))
            .any(|found| found.attr.kind == FileKind::Directory)
    }

    pub(crate) fn get(&self, side: usize, inode: InodeId) -> Result<&Described> {
        self.sides[side]
            .get(&inode)
            .with_context(|| format!("a snapshot names inode {inode}, which it lacks; run 'zabfs fsck'"))
    }

    /// One of an inode's paths.
    pub(crate) fn path(&self, side: usize, mut inode: InodeId) -> Result<TreePath> {
        let mut names = Vec::new();
        while inode != self.top {
            let link = self.get(side, inode)?.link.as_ref().filter(|_| names.len() < self.sides[side].len());
            let (parent, name) =
                link.with_context(|| format!("a snapshot has no path to inode {inode}; run 'zabfs fsck'"))?;
            names.push(name.clone());
            inode = *parent;
        }
        names.reverse();
        Ok(TreePath(names))
    }

    /// The paths of the entries that only one side has, the shallowest first.
    pub(crate) fn paths_only(&self, side: usize) -> Result<Vec<(TreePath, InodeId)>> {
        let path = |entry: &Entry| Ok((self.path(side, entry.parent)?.join(&entry.name), entry.inode));
        let mut paths = self.only[side].iter().map(path).collect::<Result<Vec<_>>>()?;
        paths.sort_by(|(one, _), (other, _)| (one.0.len(), one).cmp(&(other.0.len(), other)));
        Ok(paths)
    }

    /// The kept inodes that get their contents and attributes, but for the top.
    pub(crate) fn updated(&self) -> Vec<InodeId> {
        self.changed.union(&self.renamed).copied().filter(|inode| *inode != self.top).collect()
    }

    /// Everything before the first name is added.
    pub(crate) fn clearing(&self) -> Result<Vec<(Position, TreePath, Step)>> {
        let (mut steps, mut removals) = (Vec::new(), Vec::new());
        for inode in self.updated() {
            let (attr, path) = (&self.get(OLD, inode)?.attr, self.path(OLD, inode)?);
            if attr.kind == FileKind::File {
                let expect = Step::Expect { size: attr.size, mtime: attr.mtime, links: attr.nlink };
                steps.push((Position::new(Phase::Check, inode.0), path, expect));
            }
        }
        for inode in &self.renamed {
            ensure!(*inode != self.top, "a snapshot has its own directory below itself; run 'zabfs fsck'");
            match self.is_directory(*inode) {
                true => removals.push((self.path(OLD, *inode)?, Step::Stage(inode.0))),
                false => steps.push((
                    Position::new(Phase::Keep, inode.0),
                    self.path(OLD, *inode)?,
                    Step::Keep(inode.0),
                )),
            }
        }
        let is_staged = |inode: &InodeId| self.renamed.contains(inode) && self.is_directory(*inode);
        removals.extend(
            self.paths_only(OLD)?
                .into_iter()
                .filter(|(_, inode)| !is_staged(inode))
                .map(|(path, _)| (path, Step::Remove)),
        );
        removals.sort_by(|(one, _), (other, _)| {
            (Reverse(one.0.len()), one).cmp(&(Reverse(other.0.len()), other))
        });
        steps.extend(
            (0..).zip(removals).map(|(item, (path, step))| (Position::new(Phase::Remove, item), path, step)),
        );
        Ok(steps)
    }
}

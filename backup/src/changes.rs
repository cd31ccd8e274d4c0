//! A diff as people read it.

use crate::diff::Diff;
use crate::plan::{NEW, OLD};
use crate::source::Walk;
use crate::step::TreePath;
use anyhow::Result;
use protocol::{FileKind, InodeId};
use std::collections::BTreeMap;

/// One difference between two snapshots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Only the new snapshot has this name.
    Added(TreePath),
    /// Only the old one has it.
    Removed(TreePath),
    /// A file or a whole directory has moved from one path to the other.
    Renamed(TreePath, TreePath),
    /// Contents or attributes differ; of a directory, also its entries. The path is the new one.
    Modified(TreePath),
}

impl Diff {
    /// Lists every difference.
    pub async fn list(mut self, mut show: impl FnMut(Change, FileKind) -> Result<()>) -> Result<()> {
        let Some(old) = self.old else { return Ok(()) };
        let mut moved = BTreeMap::<InodeId, [Vec<TreePath>; 2]>::new();
        for (side, snapshot, other) in [(OLD, old, self.new), (NEW, self.new, old)] {
            let (mut walk, mut found) = (Walk::new(), Vec::new());
            for (path, inode) in self.names.paths_only(side)? {
                found.push((path, self.names.get(side, inode)?.attr));
            }
            loop {
                for (path, attr) in found {
                    if self.names.is_kept(attr.inode) {
                        moved.entry(attr.inode).or_default()[side].push(path);
                        continue;
                    }
                    if attr.kind == FileKind::Directory {
                        walk.enter(attr.inode, path.clone());
                    }
                    show(if side == OLD { Change::Removed(path) } else { Change::Added(path) }, attr.kind)?;
                }
                let Some((parent, entries, _)) = walk.next(&self.source, snapshot).await? else { break };
                self.describe_linked(Some(other), entries.iter().map(|entry| &entry.attr)).await?;
                found = entries.iter().map(|entry| (parent.join(&entry.name), entry.attr)).collect();
            }
        }
        for (inode, [from, to]) in &moved {
            let renamed = from.iter().zip(to).map(|(from, to)| Change::Renamed(from.clone(), to.clone()));
            let removed = from.iter().skip(to.len()).cloned().map(Change::Removed);
            let added = to.iter().skip(from.len()).cloned().map(Change::Added);
            let kind = self.names.get(NEW, *inode)?.attr.kind;
            renamed.chain(removed).chain(added).try_for_each(|change| show(change, kind))?;
        }
        for inode in &self.names.changed {
            let (before, after) = (self.names.get(OLD, *inode)?, self.names.get(NEW, *inode)?);
            let shown = |attr: &protocol::Attr| (attr.mode, attr.uid, attr.gid, attr.size, attr.mtime);
            let is_written = after.attr.kind == FileKind::File && before.modified != after.modified;
            let has_xattrs = before.has_xattrs || after.has_xattrs;
            let are_xattrs_changed = has_xattrs
                && self.source.xattrs(old, *inode).await? != self.source.xattrs(self.new, *inode).await?;
            if is_written || shown(&before.attr) != shown(&after.attr) || are_xattrs_changed {
                show(Change::Modified(self.names.path(NEW, *inode)?), after.attr.kind)?;
            }
        }
        Ok(())
    }
}

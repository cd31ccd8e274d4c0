//! Containers and znodes with a time to live. Each has a [`key::SWEEP`] row while it may become due.

use super::Result;
use crate::state::key;
use crate::state::layers::View;
use crate::state::prep::{self, Prep};
use crate::state::znode::{Fault, Node, milliseconds};
use bytes::Bytes;
use protocol::InodeId;
use protocol::znode::Lifetime;

/// A container outlives its last child by this many milliseconds, so that a busy lock keeps its directory.
const CONTAINER_GRACE_MS: u64 = 10_000;
/// Most znodes that one transaction inspects.
const SWEPT_MAX: usize = 64;

impl Prep<'_> {
    /// When a znode is due if it has no children.
    fn due_at(node: &Node) -> Option<u64> {
        let (attr, ms) = (&node.inode.attr, |time| u64::try_from(milliseconds(time)).unwrap_or(0));
        match node.znode.lifetime {
            Lifetime::Container if node.inode.children_version > 0 => {
                Some(ms(attr.mtime) + CONTAINER_GRACE_MS)
            }
            Lifetime::Ttl(ttl) if node.inode.is_directory() => {
                Some(ms(node.znode.data_time.unwrap_or(attr.btime)) + ttl)
            }
            Lifetime::Ttl(ttl) => Some(ms(attr.mtime) + ttl),
            _ => None,
        }
    }

    /// Makes sure that the leader inspects a znode by the time it is due. The caller writes the znode's row.
    pub(super) fn schedule_sweep_of(&mut self, node: &mut Node) -> bool {
        let due = Self::due_at(node).filter(|due| node.znode.sweep_at.is_none_or(|at| *due < at));
        let Some(due) = due else { return false };
        if let Some(later) = node.znode.sweep_at.replace(due) {
            self.draft.delete(key::sweep(later, node.id()));
        }
        self.draft.put(key::sweep(due, node.id()), Bytes::new());
        true
    }

    /// `parent`, as it was before, has lost a child.
    pub(super) fn child_removed(&mut self, parent: &Node) -> Result<()> {
        if parent.znode.lifetime != Lifetime::Persistent {
            let mut parent = self.tree()?.directory(parent.id())?;
            if self.tree()?.stat(&parent)?.num_children == 0 && self.schedule_sweep_of(&mut parent) {
                self.put_znode(&parent);
            }
        }
        Ok(())
    }

    /// Deletes the znodes that are due. `false` if another transaction has to go on.
    pub(crate) fn sweep_znodes(&mut self) -> prep::Result<bool> {
        let now = u64::try_from(milliseconds(self.time)).unwrap_or(0);
        let rows = self.draft.scan(&[key::SWEEP], &key::sweep(now + 1, InodeId(0)), SWEPT_MAX)?;
        for (row, _) in &rows {
            if self.draft.bytes() + self.events.bytes > super::CHANGE_BYTES_MAX / 2 {
                return Ok(false);
            }
            self.draft.delete(row.clone());
            match self.sweep_znode(InodeId(key::number_at(row, 9).unwrap_or_default()), now) {
                Err(Fault::Prep(error)) => return Err(error),
                Ok(()) | Err(Fault::Znode(_)) => {}
            }
        }
        Ok(rows.len() < SWEPT_MAX)
    }

    fn sweep_znode(&mut self, id: InodeId, now: u64) -> Result<()> {
        let tree = self.tree()?;
        let Some(inode) = self.find_inode(id)? else { return Ok(()) };
        let Some((parent, path)) = tree.locate(&inode)? else { return Ok(()) };
        let mut node = tree.node(id, parent)?;
        node.znode.sweep_at = None;
        if tree.stat(&node)?.num_children == 0 {
            if Self::due_at(&node).is_some_and(|due| due <= now) {
                return self.remove_znode(&node, &path);
            }
            self.schedule_sweep_of(&mut node);
        }
        self.put_znode(&node);
        Ok(())
    }
}

//! Containers and znodes with a time to live. Each has a [`key::SWEEP`] row while it may become due.

use super::delete::remove_znode;
use super::{CHANGE_BYTES_MAX, Result, put_znode, served_tree};
use crate::state::{self, View, key};
use crate::tree::Prep;
use crate::tree::znode::tree::Node;
use crate::tree::znode::{Fault, milliseconds};
use bytes::Bytes;
use protocol::InodeId;
use protocol::znode::Lifetime;

/// A container outlives its last child by this many milliseconds, so that a busy lock keeps its directory.
const CONTAINER_GRACE_MS: u64 = 10_000;
/// Most znodes that one transaction inspects.
const SWEPT_MAX: usize = 64;

/// When a znode is due if it has no children.
fn due_at(node: &Node) -> Option<u64> {
    let (attr, ms) = (&node.inode.attr, |time| u64::try_from(milliseconds(time)).unwrap_or(0));
    match node.znode.lifetime {
        Lifetime::Container if node.inode.children_version > 0 => Some(ms(attr.mtime) + CONTAINER_GRACE_MS),
        Lifetime::Ttl(ttl) if node.inode.is_directory() => {
            Some(ms(node.znode.data_time.unwrap_or(attr.btime)) + ttl)
        }
        Lifetime::Ttl(ttl) => Some(ms(attr.mtime) + ttl),
        _ => None,
    }
}

/// Makes sure that the leader inspects a znode by the time it is due. The caller writes the znode's row.
pub(super) fn schedule_sweep_of(prep: &mut Prep<'_>, node: &mut Node) -> bool {
    let due = due_at(node).filter(|due| node.znode.sweep_at.is_none_or(|at| *due < at));
    let Some(due) = due else { return false };
    if let Some(later) = node.znode.sweep_at.replace(due) {
        prep.draft.delete(key::sweep(later, node.id()));
    }
    prep.draft.put(key::sweep(due, node.id()), Bytes::new());
    true
}

/// `parent`, as it was before, has lost a child.
pub(super) fn child_removed(prep: &mut Prep<'_>, parent: &Node) -> Result<()> {
    if parent.znode.lifetime != Lifetime::Persistent {
        let mut parent = served_tree(prep)?.directory(parent.id())?;
        if served_tree(prep)?.stat(&parent)?.num_children == 0 && schedule_sweep_of(prep, &mut parent) {
            put_znode(prep, &parent);
        }
    }
    Ok(())
}

/// Deletes the znodes that are due. `false` if another transaction has to go on.
pub(crate) fn sweep_znodes(prep: &mut Prep<'_>) -> state::Result<bool> {
    let now = u64::try_from(milliseconds(prep.time)).unwrap_or(0);
    let rows = prep.draft.scan(&[key::SWEEP], &key::sweep(now + 1, InodeId(0)), SWEPT_MAX)?;
    for (row, _) in &rows {
        if prep.draft.bytes() + prep.events.bytes > CHANGE_BYTES_MAX / 2 {
            return Ok(false);
        }
        prep.draft.delete(row.clone());
        match sweep_znode(prep, InodeId(key::number_at(row, 9).unwrap_or_default()), now) {
            Err(Fault::Prep(error)) => return Err(error),
            Ok(()) | Err(Fault::Znode(_)) => {}
        }
    }
    Ok(rows.len() < SWEPT_MAX)
}

fn sweep_znode(prep: &mut Prep<'_>, id: InodeId, now: u64) -> Result<()> {
    let tree = served_tree(prep)?;
    let Some(inode) = prep.find_inode(id)? else { return Ok(()) };
    let Some((parent, path)) = tree.locate(&inode)? else { return Ok(()) };
    let mut node = tree.node(id, parent)?;
    node.znode.sweep_at = None;
    if tree.stat(&node)?.num_children == 0 {
        if due_at(&node).is_some_and(|due| due <= now) {
            return remove_znode(prep, &node, &path);
        }
        schedule_sweep_of(prep, &mut node);
    }
    put_znode(prep, &node);
    Ok(())
}

//! Deleting a znode.

use super::ephemerals::count_ephemeral;
use super::log::note_child;
use super::sweep::child_removed;
use super::{Caller, Result, check_version, create, forget_znode, served_tree, uncounted};
use crate::state::key;
use crate::tree::Prep;
use crate::tree::znode::constant_name;
use crate::tree::znode::system::{self, PATH, QUOTA_NAME, QUOTA_PATH};
use crate::tree::znode::tree::Node;
use protocol::EntryName;
use protocol::znode::path::{self, DATA_NAME, SYSTEM_NAME};
use protocol::znode::{Error, EventKind, Outcome, acl};

pub(super) fn delete_znode(
    prep: &mut Prep<'_>,
    caller: Caller<'_>,
    path: &str,
    version: i32,
) -> Result<Outcome> {
    let is_fixed = path == "/" || system::is_builtin(path);
    let (parent_path, name) = path::split(path).filter(|_| !is_fixed).ok_or(Error::BadPath)?;
    let tree = served_tree(prep)?;
    let parent = tree.resolve(parent_path)?;
    tree.rights(&parent)?.check(acl::DELETE, caller.ids)?;
    let node = tree.child(&parent, name)?.filter(|_| path::is_legal(path)).ok_or(Error::NoNode)?;
    let stat = tree.stat(&node)?;
    check_version(version, stat.version)?;
    if stat.num_children > 0 {
        return Err(Error::NotEmpty.into());
    }
    remove_znode(prep, &node, path)?;
    Ok(Outcome::Deleted)
}

/// Removes a znode that has no children.
pub(super) fn remove_znode(prep: &mut Prep<'_>, node: &Node, path: &str) -> Result<()> {
    let (parent_path, name) = path::split(path).ok_or(Error::Damaged)?;
    let is_long = name.len() > path::NAME_BYTES_MAX;
    let name = create::entry_of(path)?;
    if is_long {
        prep.draft.delete(key::long_name(node.parent, &name));
    }
    let parent = served_tree(prep)?.directory(node.parent)?;
    note_child(prep, EventKind::Deleted, path.into(), node, &parent)?;
    node.inode.ephemeral_owner.map_or(Ok(()), |owner| count_ephemeral(prep, owner, path, false))?;
    remove_inode(prep, node, &name)?;
    child_removed(prep, &parent)?;
    if parent_path == QUOTA_PATH {
        remove_quota_directory(prep)?;
    }
    Ok(())
}

fn remove_inode(prep: &mut Prep<'_>, node: &Node, name: &EntryName) -> Result<()> {
    forget_znode(prep, node);
    if !node.inode.is_directory() {
        prep.unlink(node.parent, name)?;
        return Ok(());
    }
    if node.inode.attr.size > 0 {
        prep.unlink(node.id(), &constant_name(DATA_NAME))?;
    }
    prep.rmdir(node.parent, name)?;
    Ok(())
}

/// With the last quota, `zookeeper/` disappears from mounts again.
fn remove_quota_directory(prep: &mut Prep<'_>) -> Result<()> {
    for (path, name) in [(QUOTA_PATH, QUOTA_NAME), (PATH, SYSTEM_NAME)] {
        let node = served_tree(prep)?.resolve(path)?;
        if node.inode.attr.size > 0 {
            break;
        }
        uncounted(prep, node.parent, |prep| remove_inode(prep, &node, &constant_name(name)))?;
    }
    Ok(())
}

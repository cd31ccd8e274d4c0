//! Deleting a znode.

use super::{Caller, Result, check_version};
use crate::state::prep::Prep;
use crate::state::znode::{Node, constant_name, system};
use protocol::EntryName;
use protocol::znode::path::{self, DATA_NAME, SYSTEM_NAME};
use protocol::znode::{Error, EventKind, Outcome, acl};

impl Prep<'_> {
    pub(super) fn delete_znode(&mut self, caller: Caller<'_>, path: &str, version: i32) -> Result<Outcome> {
        let is_fixed = path == "/" || system::is_builtin(path);
        let (parent_path, name) = path::split(path).filter(|_| !is_fixed).ok_or(Error::BadPath)?;
        let tree = self.tree()?;
        let parent = tree.resolve(parent_path)?;
        tree.rights(&parent)?.check(acl::DELETE, caller.ids)?;
        let node = tree.child(&parent, name)?.filter(|_| path::is_legal(path)).ok_or(Error::NoNode)?;
        let stat = tree.stat(&node)?;
        check_version(version, stat.version)?;
        if stat.num_children > 0 {
            return Err(Error::NotEmpty.into());
        }
        self.remove_znode(&node, path)?;
        Ok(Outcome::Deleted)
    }

    /// Removes a znode that has no children.
    pub(super) fn remove_znode(&mut self, node: &Node, path: &str) -> Result<()> {
        let (parent_path, name) = path::split(path).ok_or(Error::Damaged)?;
        let is_long = name.len() > path::NAME_BYTES_MAX;
        let name = super::create::entry_of(path)?;
        if is_long {
            self.draft.delete(crate::state::key::long_name(node.parent, &name));
        }
        let parent = self.tree()?.directory(node.parent)?;
        self.note_child(EventKind::Deleted, path.into(), node, &parent)?;
        node.inode.ephemeral_owner.map_or(Ok(()), |owner| self.count_ephemeral(owner, path, false))?;
        self.remove_inode(node, &name)?;
        self.child_removed(&parent)?;
        if parent_path == system::QUOTA_PATH {
            self.remove_quota_directory()?;
        }
        Ok(())
    }

    fn remove_inode(&mut self, node: &Node, name: &EntryName) -> Result<()> {
        self.forget_znode(node);
        if !node.inode.is_directory() {
            self.unlink(node.parent, name)?;
            return Ok(());
        }
        if node.inode.attr.size > 0 {
            self.unlink(node.id(), &constant_name(DATA_NAME))?;
        }
        self.rmdir(node.parent, name)?;
        Ok(())
    }

    /// With the last quota, `zookeeper/` disappears from mounts again.
    fn remove_quota_directory(&mut self) -> Result<()> {
        for (path, name) in [(system::QUOTA_PATH, system::QUOTA_NAME), (system::PATH, SYSTEM_NAME)] {
            let node = self.tree()?.resolve(path)?;
            if node.inode.attr.size > 0 {
                break;
            }
            self.uncounted(node.parent, |prep| prep.remove_inode(&node, &constant_name(name)))?;
        }
        Ok(())
    }
}

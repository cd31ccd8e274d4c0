//! `cp -p`, `install` and `tar` make a file private, and give it its mode last. Watchers hear of it then.

use super::Result;
use crate::state::key;
use crate::state::layers::View;
use crate::state::prep::Prep;
use crate::state::record::Dentry;
use crate::state::znode::{Access, Node};
use protocol::InodeId;
use protocol::meta::MetaReply;
use protocol::znode::path::{self, DATA_NAME};
use protocol::znode::{Error, EventKind};
use std::collections::VecDeque;

/// Most entries below an opened directory that one transaction looks at, and most bytes of its events.
const ENTRIES_MAX: usize = 8192;
const EVENT_BYTES_MAX: usize = 2 << 20;

/// What modes close.
#[derive(Clone, Copy)]
pub(super) struct Veil {
    is_closed: bool,
    hides_children: bool,
}

impl Prep<'_> {
    pub(super) fn veil(&self, node: &Node) -> Result<Veil> {
        let tree = self.tree()?;
        Ok(Veil { is_closed: tree.rights(node)?.is_closed(), hides_children: tree.hides_children(node)? })
    }

    /// Runs a change of an inode's mode.
    pub(super) fn change_mode(
        &mut self,
        id: InodeId,
        change: impl FnOnce(&mut Self) -> Result<MetaReply>,
    ) -> Result<MetaReply> {
        let (tree, inode) = (self.tree()?, self.inode(id)?);
        let Some((parent, path)) = tree.locate(&inode)? else { return change(self) };
        let (node, path) = match path::split(&path) {
            Some((directory, DATA_NAME)) => (tree.directory(parent)?, directory),
            _ => (tree.node(id, parent)?, &*path),
        };
        let before = self.veil(&node)?;
        let reply = change(self)?;
        self.note_opened(&self.tree()?.node(node.id(), node.parent)?, path, before)?;
        Ok(reply)
    }

    /// Notes what is open now, at and below `node`, and was not `before`.
    pub(super) fn note_opened(&mut self, node: &Node, path: &str, before: Veil) -> Result<()> {
        if !before.is_closed || !self.is_full_zookeeper()? {
            return Ok(());
        }
        let after = self.veil(node)?;
        if !after.is_closed {
            self.note_child(EventKind::Opened, path.into(), node, &self.tree()?.directory(node.parent)?)?;
        }
        if before.hides_children && !after.hides_children && !self.note_descendants(node, path)? {
            self.note_opened_below(path);
        }
        Ok(())
    }

    /// `false` if they are too many.
    fn note_descendants(&mut self, top: &Node, path: &str) -> Result<bool> {
        let (mut directories, mut left) = (VecDeque::from([(top.clone(), path.to_owned())]), ENTRIES_MAX);
        while let Some((directory, path)) = directories.pop_front() {
            let prefix = key::prefix1(key::DENTRY, directory.id().0);
            for (row, value) in self.draft.scan(&prefix, &key::prefix_end(&prefix), left + 1)? {
                if left == 0 || self.events.bytes > EVENT_BYTES_MAX {
                    return Ok(false);
                }
                left -= 1;
                let (tree, name) = (self.tree()?, &row[prefix.len()..]);
                let entry: Dentry = postcard::from_bytes(&value).map_err(|_| Error::Damaged)?;
                let child = tree.node(entry.inode, directory.id())?;
                if name == DATA_NAME.as_bytes() || child.znode.access != Access::Inherited {
                    continue;
                }
                let (path, veil) =
                    (path::join(&path, &tree.name_of(directory.id(), name)?), self.veil(&child)?);
                if !veil.is_closed {
                    self.note_child(EventKind::Opened, path.clone(), &child, &directory)?;
                }
                if child.inode.is_directory() && !veil.hides_children {
                    directories.push_back((child, path));
                }
            }
        }
        Ok(true)
    }
}

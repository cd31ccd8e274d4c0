//! `cp -p`, `install` and `tar` make a file private, and give it its mode last. Watchers hear of it then.

use super::log::{note_child, note_opened_below};
use super::{Result, served_tree};
use crate::state::{Dentry, View, key};
use crate::tree::Prep;
use crate::tree::znode::record::Access;
use crate::tree::znode::tree::Node;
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

pub(super) fn veil(prep: &Prep<'_>, node: &Node) -> Result<Veil> {
    let tree = served_tree(prep)?;
    Ok(Veil { is_closed: tree.rights(node)?.is_closed(), hides_children: tree.hides_children(node)? })
}

/// Runs a change of an inode's mode.
pub(super) fn change_mode(
    prep: &mut Prep<'_>,
    id: InodeId,
    change: impl FnOnce(&mut Prep<'_>) -> Result<MetaReply>,
) -> Result<MetaReply> {
    let (tree, inode) = (served_tree(prep)?, prep.inode(id)?);
    let Some((parent, path)) = tree.locate(&inode)? else { return change(prep) };
    let (node, path) = match path::split(&path) {
        Some((directory, DATA_NAME)) => (tree.directory(parent)?, directory),
        _ => (tree.node(id, parent)?, &*path),
    };
    let before = veil(prep, &node)?;
    let reply = change(prep)?;
    note_opened(prep, &served_tree(prep)?.node(node.id(), node.parent)?, path, before)?;
    Ok(reply)
}

/// Notes what is open now, at and below `node`, and was not `before`.
pub(super) fn note_opened(prep: &mut Prep<'_>, node: &Node, path: &str, before: Veil) -> Result<()> {
    if !before.is_closed {
        return Ok(());
    }
    let after = veil(prep, node)?;
    if !after.is_closed {
        note_child(prep, EventKind::Opened, path.into(), node, &served_tree(prep)?.directory(node.parent)?)?;
    }
    if before.hides_children && !after.hides_children && !note_descendants(prep, node, path)? {
        note_opened_below(prep, path);
    }
    Ok(())
}

/// `false` if they are too many.
fn note_descendants(prep: &mut Prep<'_>, top: &Node, path: &str) -> Result<bool> {
    let (mut directories, mut left) = (VecDeque::from([(top.clone(), path.to_owned())]), ENTRIES_MAX);
    while let Some((directory, path)) = directories.pop_front() {
        let prefix = key::prefix1(key::DENTRY, directory.id().0);
        for (row, value) in prep.draft.scan(&prefix, &key::prefix_end(&prefix), left + 1)? {
            if left == 0 || prep.events.bytes > EVENT_BYTES_MAX {
                return Ok(false);
            }
            left -= 1;
            let (tree, name) = (served_tree(prep)?, &row[prefix.len()..]);
            let entry: Dentry = postcard::from_bytes(&value).map_err(|_| Error::Damaged)?;
            let child = tree.node(entry.inode, directory.id())?;
            if name == DATA_NAME.as_bytes() || child.znode.access != Access::Inherited {
                continue;
            }
            let (path, veil) = (path::join(&path, &tree.name_of(directory.id(), name)?), veil(prep, &child)?);
            if !veil.is_closed {
                note_child(prep, EventKind::Opened, path.clone(), &child, &directory)?;
            }
            if child.inode.is_directory() && !veil.hides_children {
                directories.push_back((child, path));
            }
        }
    }
    Ok(true)
}

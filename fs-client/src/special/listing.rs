//! Directories of `.zabfs`.

use super::locks::What;
use super::nodes::{FIRST, FIXED, Family, Node, fixed_id};
use super::{ROOT, ROOT_NODE};
use crate::fs::ZabFs;
use crate::fuse::{Directory, DirectoryEntry, Opened, Reply};
use crate::meta::MetaFailure;
use protocol::coordination::{Read, Reading};
use protocol::{EntryName, Errno, FileKind};

/// One entry of an open special directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Item {
    name: Vec<u8>,
    inode: u64,
    /// `None` for `.` and `..`.
    node: Option<Node>,
}

impl ZabFs {
    pub(super) async fn special_opendir(&self, id: u64, node: Node) -> Result<Reply, Errno> {
        let item = |name: &[u8], node: Node| Item {
            name: name.to_vec(),
            inode: fixed_id(&node).unwrap_or(FIRST),
            node: Some(node),
        };
        let dots = [(&b"."[..], id), (b"..", if id == ROOT { ROOT_NODE } else { ROOT })];
        let mut items = Vec::from(dots.map(|(name, inode)| Item { name: name.to_vec(), inode, node: None }));
        match node {
            Node::Root => items.extend(FIXED.into_iter().map(|(name, node)| item(name, node))),
            Node::Family(family) => {
                if let Some(kind) = family.kind() {
                    let names = self.meta.names_in_use(kind).await?;
                    items.extend(names.iter().filter_map(|name| {
                        Some(item(self.meta.shown_names().show(name)?, Node::Named(family, name.clone())))
                    }));
                }
            }
            Node::Named(Family::Services, service) => {
                let Reading::Names(ids) =
                    self.meta.read_coordination(Read::Instances(service.clone())).await?
                else {
                    return Err(MetaFailure::Unexpected("a list of instances").into());
                };
                let instance =
                    |id: &EntryName| item(id.as_bytes(), Node::Instance(service.clone(), id.clone()));
                items.extend(ids.iter().map(instance));
            }
            _ if node.is_directory() => {}
            _ => return Err(Errno::ENOTDIR),
        }
        let number = self.engine.files.next_number();
        self.special_opened(number, id, What::Directory(items));
        Ok(Reply::Opened(Opened { handle: number, flags: 0 }))
    }

    pub(super) fn special_readdir(
        &self,
        handle: u64,
        offset: u64,
        size: u32,
        plus: bool,
    ) -> Result<Reply, Errno> {
        let special = self.special_handle(handle)?;
        let What::Directory(items) = &special.what else { return Err(Errno::ENOTDIR) };
        let mut listing = Directory::new(size);
        let skip = usize::try_from(offset).unwrap_or(usize::MAX);
        for (index, item) in items.iter().enumerate().skip(skip) {
            if !self.list_item(item, index as u64 + 1, plus, &mut listing) {
                break;
            }
        }
        Ok(Reply::Directory(listing))
    }

    fn list_item(&self, item: &Item, offset: u64, plus: bool, listing: &mut Directory) -> bool {
        let kind = if item.node.as_ref().is_none_or(Node::is_directory) {
            FileKind::Directory
        } else {
            FileKind::File
        };
        let shown = DirectoryEntry { inode: item.inode, offset, kind, name: &item.name };
        if !plus {
            return listing.push(&shown);
        }
        if !listing.fits_plus(&shown) {
            return false;
        }
        let private = item.node.as_ref().filter(|node| node.is_private());
        let entry = item.node.clone().filter(|_| private.is_none()).map(|node| self.special_entry(node));
        let inode = entry.map_or(item.inode, |entry| entry.node);
        let inode = private.map_or(inode, |node| super::sizes::inode_number(inode, node).0);
        listing.push_plus(&DirectoryEntry { inode, ..shown }, entry.as_ref())
    }
}

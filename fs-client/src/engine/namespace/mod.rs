//! Names and attributes.
//!
//! | module | job |
//! |---|---|
//! | `names` | creating, linking, removing and renaming |
//! | `listing` | listings that can be resumed, and that end |
//! | `attributes` | changing attributes; access times |
//! | `space` | free space |
//! | `xattrs` | extended attributes, and the flags of chattr(1) |

mod attributes;
mod listing;
mod names;
mod space;
mod xattrs;

pub(crate) use listing::Listing;
pub(crate) use names::{NewInode, Rename};

use super::{Contents, Files, is_alias};
use crate::meta::{MetaClient, MetaFailure};
use protocol::meta::{MetaReply, ReadOp};
use protocol::{Attr, EntryName, Errno, InodeId};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

/// Reads and changes the tree. Attributes include every write of this session that has returned.
pub(crate) struct Namespace {
    meta: Rc<MetaClient>,
    files: Rc<Files>,
    contents: Rc<Contents>,
    spaces: RefCell<BTreeMap<InodeId, space::KnownSpace>>,
    state: std::cell::Cell<Option<space::KnownState>>,
}

impl Namespace {
    pub(super) fn new(meta: Rc<MetaClient>, contents: Rc<Contents>) -> Self {
        Self {
            meta,
            files: contents.files().clone(),
            contents,
            spaces: RefCell::default(),
            state: None.into(),
        }
    }

    pub(crate) async fn lookup(&self, parent: InodeId, name: EntryName) -> Result<Attr, Errno> {
        if is_alias(parent) {
            return Box::pin(self.contents.snapshots.lookup(parent, name)).await;
        }
        let shows_snapshots =
            name.as_bytes() == protocol::snapshot::DIRECTORY_NAME && !self.contents.snapshots.is_hidden.get();
        let attr = match self.meta.lookup(parent, name).await {
            Err(MetaFailure::Errno(Errno::ENOENT)) if shows_snapshots => {
                return Box::pin(self.contents.snapshots.of(parent)).await;
            }
            found => found?,
        };
        if !self.files.settle_inode(attr.inode).await {
            return Ok(attr);
        }
        match self.meta.attr(attr.inode).await {
            // Replaced meanwhile, which the caller finds out with its next call.
            Err(MetaFailure::Errno(Errno::ENOENT)) => Ok(attr),
            settled => Ok(settled?),
        }
    }

    pub(crate) async fn attr(&self, inode: InodeId) -> Result<Attr, Errno> {
        if is_alias(inode) {
            return Box::pin(self.contents.snapshots.attr(inode)).await;
        }
        self.files.settle_inode(inode).await;
        Ok(self.meta.attr(inode).await?)
    }

    /// As [`attr`](Self::attr), but the times and blocks may lack this session's last writes.
    pub(crate) async fn attr_for_size(&self, inode: InodeId) -> Result<Attr, Errno> {
        if self.files.held_size(inode).is_some()
            && let Ok(attr) = self.meta.attr(inode).await
            && let Some(size) = self.files.held_size(inode)
        {
            return Ok(Attr { size, ..attr });
        }
        self.attr(inode).await
    }

    pub(crate) async fn parent(&self, directory: InodeId) -> Result<InodeId, Errno> {
        if is_alias(directory) {
            return Box::pin(self.contents.snapshots.parent(directory)).await;
        }
        Ok(self.meta.attr_and_parent(directory).await?.1)
    }

    pub(crate) async fn read_link(&self, inode: InodeId) -> Result<Vec<u8>, Errno> {
        let reply = match is_alias(inode) {
            true => {
                Box::pin(self.contents.snapshots.metadata(inode, ReadOp::Readlink, Err(Errno::EINVAL)))
                    .await?
            }
            false => self.meta.read(ReadOp::Readlink(inode)).await?,
        };
        match reply {
            MetaReply::Bytes(target) => Ok(target),
            _ => Err(MetaFailure::Unexpected("a readlink").into()),
        }
    }
}

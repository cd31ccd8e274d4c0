//! Names: looking up, making, removing, moving.

use super::{Answer, ZabFs, expect_attr};
use crate::fuse::{Interrupt, Reply, RequestHeader};
use crate::meta::MetaFailure;
use crate::special;
use bytes::Bytes;
use protocol::meta::{MetaReply, NewNode, ReadOp, RenameMode, SYMLINK_MAX, WriteOp};
use protocol::{Attr, EntryName, Errno, FileKind};
use std::rc::Rc;

impl ZabFs {
    pub(super) async fn lookup(self: &Rc<Self>, request: RequestHeader, name: Vec<u8>) -> Answer {
        if self.is_special(request.node, &name) {
            return Ok(Reply::Entry(self.special_root()));
        }
        let attr = self.look_again(request.pid, async || self.look(request.node, &name).await).await?;
        let name = EntryName::new(name).ok();
        Ok(Reply::Entry(self.entry(attr, name.as_ref().map(|name| (self.inode(request.node), name)))))
    }

    async fn look(self: &Rc<Self>, parent: u64, name: &[u8]) -> Result<Attr, Errno> {
        let attr = match name {
            b"." => self.meta.attr(self.inode(parent)).await?,
            // Nobody leaves the mount upwards.
            b".." if parent == super::ROOT_NODE => self.meta.attr(self.config.root).await?,
            b".." => self.meta.attr(self.meta.attr_and_parent(self.inode(parent)).await?.1).await?,
            _ => self.meta.lookup(self.inode(parent), EntryName::new(name)?).await?,
        };
        if !self.settle_inode(attr.inode).await {
            return Ok(attr);
        }
        match self.meta.attr(attr.inode).await {
            // Replaced meanwhile, which the kernel finds out with its next request.
            Err(MetaFailure::Errno(Errno::ENOENT)) => Ok(attr),
            settled => Ok(settled?),
        }
    }

    pub(super) async fn readlink(&self, node: u64) -> Answer {
        match self.meta.read(ReadOp::Readlink(self.inode(node))).await? {
            MetaReply::Bytes(target) => Ok(Reply::Data(Bytes::from(target))),
            _ => Err(MetaFailure::Unexpected("a readlink").into()),
        }
    }

    pub(super) async fn symlink(
        self: &Rc<Self>,
        request: RequestHeader,
        name: Vec<u8>,
        target: Vec<u8>,
    ) -> Answer {
        if target.len() > SYMLINK_MAX {
            return Err(Errno::ENAMETOOLONG);
        }
        let node = NewNode { target, ..self.new_node(request, FileKind::Symlink, 0o777) };
        self.make(request.node, name, node).await
    }

    pub(super) async fn mknod(
        self: &Rc<Self>,
        request: RequestHeader,
        name: Vec<u8>,
        mode: u32,
        rdev: u32,
    ) -> Answer {
        let kind = match FileKind::from_mode(mode) {
            None if mode & libc::S_IFMT == 0 => FileKind::File,
            None | Some(FileKind::Directory | FileKind::Symlink) => return Err(Errno::EINVAL),
            Some(kind) => kind,
        };
        let node = NewNode { rdev, ..self.new_node(request, kind, mode) };
        self.make(request.node, name, node).await
    }

    pub(super) async fn mkdir(self: &Rc<Self>, request: RequestHeader, name: Vec<u8>, mode: u32) -> Answer {
        self.make(request.node, name, self.new_node(request, FileKind::Directory, mode)).await
    }

    async fn make(self: &Rc<Self>, parent: u64, name: Vec<u8>, node: NewNode) -> Answer {
        let name = self.new_name(parent, name)?;
        let parent = self.inode(parent);
        let op = WriteOp::Create { parent, name: name.clone(), node, handle: None };
        let attr = expect_attr(self.change(op).await?, "a creation")?;
        Ok(Reply::Entry(self.made(attr, Some((parent, &name)))))
    }

    pub(super) async fn link(self: &Rc<Self>, source: u64, parent: u64, name: Vec<u8>) -> Answer {
        if special::is_local(source) {
            return Err(self.special.refusal(source));
        }
        let name = self.new_name(parent, name)?;
        let parent = self.inode(parent);
        self.drain_before_naming(self.inode(source)).await?;
        let op = WriteOp::Link { inode: self.inode(source), parent, name: name.clone() };
        let attr = expect_attr(self.change(op).await?, "a link")?;
        Ok(Reply::Entry(self.made(attr, Some((parent, &name)))))
    }

    pub(super) async fn unlink(
        self: &Rc<Self>,
        request: RequestHeader,
        name: Vec<u8>,
        caller: &Interrupt,
    ) -> Answer {
        let name = self.new_name(request.node, name)?;
        self.change_names(request, WriteOp::Unlink { parent: self.inode(request.node), name }, caller)
            .await?;
        Ok(Reply::Done)
    }

    pub(super) async fn rmdir(
        self: &Rc<Self>,
        request: RequestHeader,
        name: Vec<u8>,
        caller: &Interrupt,
    ) -> Answer {
        let name = self.new_name(request.node, name)?;
        self.change_names(request, WriteOp::Rmdir { parent: self.inode(request.node), name }, caller).await?;
        Ok(Reply::Done)
    }

    pub(super) async fn rename(
        self: &Rc<Self>,
        request: RequestHeader,
        name: Vec<u8>,
        (new_parent, new_name): (u64, Vec<u8>),
        flags: u32,
        caller: &Interrupt,
    ) -> Answer {
        let parent = request.node;
        let mode = match flags {
            0 => RenameMode::Replace,
            libc::RENAME_NOREPLACE => RenameMode::NoReplace,
            libc::RENAME_EXCHANGE => RenameMode::Exchange,
            _ => return Err(Errno::EINVAL),
        };
        if special::is_local(new_parent) {
            return Err(self.special.refusal(new_parent));
        }
        let (name, new_name) = (self.new_name(parent, name)?, self.new_name(new_parent, new_name)?);
        let (parent, new_parent) = (self.inode(parent), self.inode(new_parent));
        self.drain_before_moving(parent, &name).await?;
        if mode == RenameMode::Exchange {
            self.drain_before_moving(new_parent, &new_name).await?;
        }
        let op = WriteOp::Rename { parent, name, new_parent, new_name, mode };
        self.change_names(request, op, caller).await?;
        Ok(Reply::Done)
    }

    /// A name that is to be made, removed or moved.
    pub(super) fn new_name(&self, parent: u64, name: Vec<u8>) -> Result<EntryName, Errno> {
        self.check_writable()?;
        if self.is_special(parent, &name) {
            return Err(Errno::EPERM);
        }
        Ok(EntryName::new(name)?)
    }

    /// A new inode that belongs to the caller.
    pub(super) fn new_node(&self, request: RequestHeader, kind: FileKind, mode: u32) -> NewNode {
        let (uid, gid) = (self.meta.map_id(request.uid), self.meta.map_id(request.gid));
        NewNode { kind, mode: mode & 0o7777, uid, gid, rdev: 0, target: vec![] }
    }
}

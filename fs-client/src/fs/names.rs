//! Names: looking up, making, removing, moving.

use super::lending::place_digest;
use super::{Answer, ZabFs, expect_attr};
use crate::fuse::{Interrupt, Reply, RequestHeader};
use crate::meta::{MetaFailure, Qualified};
use crate::{os, special};
use bytes::Bytes;
use protocol::meta::{MetaReply, NewNode, ReadOp, RenameMode, SYMLINK_MAX, WriteOp};
use protocol::qualifier::Qualifier;
use protocol::{Attr, EntryName, Errno, FileKind};
use std::rc::Rc;

/// The mode that a caller asks for, and its umask.
#[derive(Clone, Copy)]
pub(super) struct NewMode {
    pub(super) mode: u32,
    pub(super) umask: u32,
}

impl NewMode {
    pub(super) fn masked(self) -> u32 {
        self.mode & !self.umask
    }

    /// Adds to a creation with the masked mode what the leader needs below a default ACL.
    pub(super) fn qualify(self, op: WriteOp) -> Qualified {
        Qualified {
            op,
            qualifier: (self.masked() != self.mode).then_some(Qualifier::Unmasked(self.mode & 0o777)),
        }
    }
}

impl ZabFs {
    pub(super) async fn lookup(
        self: &Rc<Self>,
        request: RequestHeader,
        name: Vec<u8>,
        caller: &Interrupt,
    ) -> Answer {
        if self.is_special(request.node, &name) {
            return Ok(Reply::Entry(self.special_root()));
        }
        let arrived = os::boottime();
        let attr = self.look_again(request.pid, async || self.look(request.node, &name).await).await?;
        let (name, known_parent) = (EntryName::new(name).ok(), self.moves.parent(attr.inode));
        if let Some(name) = &name
            && let Some(twin) =
                self.twin(request, &(self.inode(request.node), name.clone()), attr, arrived).await
        {
            return Ok(Reply::Entry(twin));
        }
        let entry = self.entry(attr, name.as_ref().map(|name| (self.inode(request.node), name)));
        if let Some(name) = name {
            self.note_lookup((request, caller), (name, &attr), known_parent);
        }
        Ok(Reply::Entry(entry))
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
        self.make(request.node, name, node, NewMode { mode: 0o777, umask: 0 }).await
    }

    pub(super) async fn mknod(
        self: &Rc<Self>,
        request: RequestHeader,
        name: Vec<u8>,
        mode: NewMode,
        rdev: u32,
    ) -> Answer {
        let kind = match FileKind::from_mode(mode.mode) {
            None if mode.mode & libc::S_IFMT == 0 => FileKind::File,
            None | Some(FileKind::Directory | FileKind::Symlink) => return Err(Errno::EINVAL),
            Some(kind) => kind,
        };
        let node = NewNode { rdev, ..self.new_node(request, kind, mode.masked()) };
        self.make(request.node, name, node, mode).await
    }

    pub(super) async fn mkdir(
        self: &Rc<Self>,
        request: RequestHeader,
        name: Vec<u8>,
        mode: NewMode,
    ) -> Answer {
        self.make(request.node, name, self.new_node(request, FileKind::Directory, mode.masked()), mode).await
    }

    async fn make(self: &Rc<Self>, parent: u64, name: Vec<u8>, node: NewNode, mode: NewMode) -> Answer {
        let name = self.new_name(parent, name)?;
        let parent = self.inode(parent);
        let op = WriteOp::Create { parent, name: name.clone(), node, handle: None };
        let attr =
            expect_attr(self.meta.write_qualified(self.binding(), mode.qualify(op)).await?, "a creation")?;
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
        let parent = self.inode(request.node);
        self.keep_target(parent, &name);
        self.remove_name(request, WriteOp::Unlink { parent, name }, caller).await?;
        Ok(Reply::Done)
    }

    pub(super) async fn rmdir(
        self: &Rc<Self>,
        request: RequestHeader,
        name: Vec<u8>,
        caller: &Interrupt,
    ) -> Answer {
        let name = self.new_name(request.node, name)?;
        self.remove_name(request, WriteOp::Rmdir { parent: self.inode(request.node), name }, caller).await?;
        Ok(Reply::Done)
    }

    async fn remove_name(
        self: &Rc<Self>,
        request: RequestHeader,
        op: WriteOp,
        caller: &Interrupt,
    ) -> Result<MetaReply, Errno> {
        let who = (request.pid, self.inode(request.node));
        let removal = self.removers.borrow_mut().remove(os::boottime(), who, os::process_of);
        self.change_names(request, Qualified { op, qualifier: Some(Qualifier::Removal(removal)) }, caller)
            .await
    }

    pub(super) async fn rename(
        self: &Rc<Self>,
        request: RequestHeader,
        name: Vec<u8>,
        (new_parent, new_name): (u64, Vec<u8>),
        flags: u32,
        caller: &Interrupt,
    ) -> Answer {
        self.twins.end_call(request.pid);
        self.vanished.forget_twin(request.pid);
        let parent = request.node;
        let (uid, gid) = (self.meta.map_id(request.uid), self.meta.map_id(request.gid));
        let qualifier = (flags & libc::RENAME_WHITEOUT != 0).then_some(Qualifier::Whiteout { uid, gid });
        let mode = match flags & !libc::RENAME_WHITEOUT {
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
        let moved = [self.kernel_target(parent, &name), self.kernel_target(new_parent, &new_name)];
        let places = [(new_parent, new_name.clone()), (parent, name.clone())];
        if mode == RenameMode::Replace {
            self.keep_target(new_parent, &new_name);
        }
        self.drain_before_moving(parent, &name).await?;
        if mode == RenameMode::Exchange {
            self.drain_before_moving(new_parent, &new_name).await?;
        }
        let qualifier = qualifier.or_else(|| Some(Qualifier::Removal(self.removers.borrow_mut().replace())));
        let binding = self.binding();
        let rename = async |mode| {
            self.check_binding(binding)?;
            let op =
                WriteOp::Rename { parent, name: name.clone(), new_parent, new_name: new_name.clone(), mode };
            self.change_names(request, Qualified { op, qualifier }, caller).await
        };
        // Only a rename that replaces has to wait for disks, and another mount may have made the target just now.
        let is_done = match mode {
            RenameMode::NoReplace => rename(mode).await.map(|_| true)?,
            RenameMode::Replace if moved[1].is_none() => {
                match self.yielded.first_of_two(request.pid, rename(RenameMode::NoReplace)).await {
                    Err(Errno::EEXIST) => false,
                    renamed => renamed.map(|_| true)?,
                }
            }
            _ => false,
        };
        if !is_done {
            self.sync_before_replacing(parent, &name).await?;
            if mode == RenameMode::Exchange {
                self.sync_before_replacing(new_parent, &new_name).await?;
            }
            rename(mode).await?;
        }
        let count = if mode == RenameMode::Exchange { 2 } else { 1 };
        for (inode, place) in moved.into_iter().zip(places).take(count) {
            let digest = place_digest(place.0, &place.1);
            inode
                .into_iter()
                .for_each(|inode| self.lending.amend(self.node_id(inode), |given| given.place = digest));
            self.moves.rename(inode, place);
        }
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

//! Attributes of inodes and of the whole file system.

use super::flags::after_exits;
use super::mappings::WHOLE_FILE;
use super::{Answer, ROOT_NODE, UNCACHED, ZabFs, expect_attr};
use crate::core::write_lease::Need;
use crate::fuse::operation::{SetAttr, TimeOrNow};
use crate::fuse::reply::Statfs;
use crate::fuse::{Interrupt, Reply, RequestHeader};
use crate::meta::MetaFailure;
use protocol::meta::{self, MetaReply, ReadOp, SetTime, Space, WriteOp};
use protocol::name::NAME_MAX;
use protocol::posix_acl::ACCESS_XATTR;
use protocol::quota::Capacity;
use protocol::{Attr, Errno, InodeId};
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

/// Places whose space is remembered for when no server answers.
const SPACES_MAX: usize = 1024;
/// STATFS is answered from memory if no server answers in this time.
const STATFS_PATIENCE: Duration = Duration::from_secs(1);
/// Without a metadata server, the root's attributes are answered from memory after this time: a little more than
/// it takes to find out, or a quarter of it once that is known.
const ROOT_PATIENCE: Duration = Duration::from_millis(420);
/// Unit in which space is shown.
const BLOCK_SIZE: u32 = 4096;

impl ZabFs {
    /// Attributes at a moment when the kernel [believes the size](super::truncations).
    pub(super) async fn stat(self: &Rc<Self>, request: RequestHeader) -> Result<Attr, Errno> {
        self.await_moves(request).await;
        self.lending.note_acl_copy(request.node, false);
        let mut attr = self.attr(request.node).await?;
        self.lending.note_size(request.node, attr.size);
        self.count_mapped_blocks(&mut attr);
        if self.is_correcting_size(request) {
            return Ok(attr);
        }
        self.truncations.wait(request.node, request.pid).await;
        if let Some(node) = self.nodes.find(attr.inode) {
            node.cached_pages.wait_fresh().await;
        }
        Ok(attr)
    }

    pub(crate) async fn attr(self: &Rc<Self>, node: u64) -> Result<Attr, Errno> {
        if node == ROOT_NODE {
            return self.root_attr().await;
        }
        self.settle_inode(self.inode(node)).await;
        match self.meta.attr(self.inode(node)).await {
            Err(MetaFailure::Errno(Errno::ENOENT)) => {
                self.vanished.attr(self.inode(node)).ok_or(Errno::ENOENT)
            }
            attr => Ok(attr?),
        }
    }

    async fn root_attr(&self) -> Result<Attr, Errno> {
        self.or_last_seen(&self.root_seen, self.meta.attr(self.config.root)).await
    }

    pub(super) async fn root_acl(&self) -> Result<Option<Vec<u8>>, Errno> {
        self.or_last_seen(&self.root_acl_seen, self.meta.protecting_xattr(self.config.root, ACCESS_XATTR))
            .await
    }

    /// The kernel asks for the root's attributes and ACL before anything below `.zabfs`, which must be readable when
    /// servers are gone: then, and for this one directory only, they are those that were seen last.
    async fn or_last_seen<T: Clone>(
        &self,
        seen: &RefCell<Option<T>>,
        asking: impl Future<Output = Result<T, MetaFailure>>,
    ) -> Result<T, Errno> {
        tokio::pin!(asking);
        loop {
            let patience = if self.meta.is_reachable() { ROOT_PATIENCE } else { ROOT_PATIENCE / 4 };
            match tokio::time::timeout(patience, &mut asking).await {
                Ok(answer) => return Ok(seen.borrow_mut().insert(answer?).clone()),
                Err(_) if self.meta.is_reachable() => {}
                Err(_) => {
                    if let Some(last) = seen.borrow().clone() {
                        return Ok(last);
                    }
                }
            }
        }
    }

    pub(super) async fn setattr(
        self: &Rc<Self>,
        request: RequestHeader,
        change: SetAttr,
        caller: &Interrupt,
    ) -> Answer {
        self.check_writable()?;
        let node = request.node;
        let (generation, binding) = (self.meta.generation(), self.binding());
        let handle = change.handle.and_then(|number| self.handles.file(number).ok());
        if let Some(handle) = &handle {
            handle.check_change()?;
        }
        let size = change.size;
        let _truncating = size.map(|_| self.truncations.begin(node, request.pid));
        if size.is_none() && change.mtime.is_some() {
            self.fetch_mapped_pages(node, caller).await?;
        }
        if size.is_some() || change.mtime.is_some() {
            self.outlast_changes(node).await;
        }
        let change = wanted(change);
        // What was overwritten before must not get a later time than what is set now.
        self.settle_inode(self.inode(node)).await;
        let gives_mode = change.mode.is_some();
        let attr = match size {
            Some(_) => {
                after_exits(async || self.resize(request.unique, node, change.clone(), generation).await)
                    .await?
            }
            None => {
                let op = WriteOp::Setattr { inode: self.inode(node), change };
                // What is asked of an open file ends with the session that it was asked in.
                let generation = handle.is_some().then_some(generation).or(binding);
                expect_attr(self.meta.write_in(generation, op).await?, "a setattr")?
            }
        };
        if gives_mode {
            self.nodes.get(self.inode(node)).privileges.given();
        }
        self.lending.note_size(node, attr.size);
        // The kernel would take these even if they are invalidated before it consumes the reply.
        Ok(Reply::Attributes(attr, UNCACHED))
    }

    /// Has the kernel write back what programs changed through mappings: later that would get a later time than the one that is
    /// set now.
    pub(super) async fn fetch_mapped_pages(
        self: &Rc<Self>,
        node: u64,
        caller: &Interrupt,
    ) -> Result<(), Errno> {
        let Some(node) = self.nodes.find(self.inode(node)).filter(|node| node.cached_pages.are_there())
        else {
            return Ok(());
        };
        self.refresh_pages(&node, WHOLE_FILE, caller).await;
        if node.mappers.get() > 0 && !caller.is_abandoned() {
            self.settle_invalidated(&node).await;
        }
        // Whoever is gone waits for nothing: what comes later, and these pages, would wait for him.
        if caller.is_abandoned() { Err(Errno::EINTR) } else { Ok(()) }
    }

    /// Changes the size, and whatever else, when no write of this mount is on its way. `generation`: when it was asked for.
    /// Not once the caller of the request `unique` is gone: it would cut what others have written since.
    pub(super) async fn resize(
        self: &Rc<Self>,
        unique: u64,
        node: u64,
        change: meta::SetAttr,
        generation: u64,
    ) -> Result<Attr, Errno> {
        if change.size.is_some_and(|size| size > i64::MAX as u64) {
            return Err(Errno::EFBIG);
        }
        let node = self.nodes.get(self.inode(node));
        let _resizing = node.buffer.begin_resize();
        self.drain(&node).await;
        let _gate = node.gate.write().await;
        drop(self.use_lease(&node, Need::Truncate, generation).await?);
        let is_abandoned = || self.waiting.goes_on(&[unique]);
        if is_abandoned() {
            return Err(Errno::EINTR);
        }
        let op = WriteOp::Setattr { inode: node.inode, change };
        let answer = self.meta.write_unless(Some(generation), op.into(), is_abandoned).await;
        node.forget_view();
        expect_attr(answer?.ok_or(Errno::EINTR)?, "a setattr")
    }

    /// What is known is told at once when no server answers. A leader that no data server has reported to yet says 0:
    /// then too. Only a mount that never knew waits.
    pub(crate) async fn statfs(&self, at: InodeId) -> Answer {
        let known = self.space.borrow().get(&at).copied();
        let asking = self.meta.capacity(at);
        let asked = match known {
            Some(_) => tokio::time::timeout(STATFS_PATIENCE, asking).await.ok(),
            None => Some(asking.await),
        };
        let space = match (asked, known) {
            (Some(Ok(mut new)), Some(known)) if new.space.total == 0 => {
                new.space = known.space;
                new
            }
            (Some(Ok(new)), _) => new,
            (_, Some(known)) => known,
            (Some(Err(failure)), None) => return Err(failure.into()),
            (None, None) => return Err(MetaFailure::Unexpected("a statfs").into()),
        };
        let mut spaces = self.space.borrow_mut();
        if spaces.len() >= SPACES_MAX {
            spaces.clear();
        }
        spaces.insert(at, space);
        Ok(Reply::Statfs(limited(figures(space.space), space)))
    }

    /// Whether `bytes` more would surely not fit.
    pub(super) async fn check_space(&self, inode: InodeId, bytes: u64) -> Result<(), Errno> {
        let asked = tokio::time::timeout(STATFS_PATIENCE, self.meta.read(ReadOp::StatfsAt(inode))).await;
        match asked {
            Ok(Ok(MetaReply::Statfs(space))) if space.total > 0 && bytes > space.free => Err(Errno::ENOSPC),
            _ => Ok(()),
        }
    }
}

fn wanted(change: SetAttr) -> meta::SetAttr {
    let time = |time: TimeOrNow| match time {
        TimeOrNow::Now => SetTime::Now,
        TimeOrNow::At(at) => SetTime::At(at),
    };
    meta::SetAttr {
        mode: change.mode.map(|mode| mode & 0o7777),
        uid: change.uid,
        gid: change.gid,
        size: change.size,
        atime: change.atime.map(time),
        mtime: change.mtime.map(time),
        ctime: change.ctime.map(SetTime::At),
        kill_privileges: change.kill_suid_gid,
    }
}

fn figures(space: Space) -> Statfs {
    let block = u64::from(BLOCK_SIZE);
    // Inodes are not limited by themselves; a round large number keeps tools that compute percentages happy.
    let files = space.inodes.saturating_add(space.free / block).max(1);
    Statfs {
        blocks: space.total / block,
        blocks_free: space.free / block,
        blocks_available: space.free / block,
        files,
        files_free: files - space.inodes.min(files),
        block_size: BLOCK_SIZE,
        name_max: NAME_MAX as u32,
    }
}

/// Below a quota, its limits take the place of the pool's size.
fn limited(mut shown: Statfs, capacity: Capacity) -> Statfs {
    let block = u64::from(BLOCK_SIZE);
    if let Some(bytes) = capacity.bytes {
        shown.blocks = bytes.limit.div_ceil(block);
        shown.blocks_free = shown.blocks.saturating_sub(bytes.used.div_ceil(block));
        shown.blocks_available = shown.blocks_available.min(bytes.available / block);
    }
    if let Some(inodes) = capacity.inodes {
        (shown.files, shown.files_free) = (inodes.limit, inodes.available);
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_are_in_blocks() {
        let shown = figures(Space { total: 1 << 20, free: 1 << 19, inodes: 10 });
        assert_eq!((shown.blocks, shown.blocks_free, shown.files, shown.files_free), (256, 128, 138, 128));
        assert_eq!(figures(Space::default()).files, 1);
    }
}

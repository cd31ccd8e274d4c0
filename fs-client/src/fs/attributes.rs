//! Attributes of inodes and of the whole file system.

use super::handles::FileHandle;
use super::kernel::pages::Flush;
use super::kernel::permissions::{Need, Right};
use super::{Answer, ROOT_NODE, UNCACHED, ZabFs};
use crate::core::write_calls::Verdict;
use crate::fuse::operation::{SetAttr, TimeOrNow};
use crate::fuse::reply::Statfs;
use crate::fuse::{Interrupt, Reply, RequestHeader};
use crate::meta::MetaFailure;
use crate::special::Node;
use protocol::meta::{self, SetTime, Space};
use protocol::monitor::StateSize;
use protocol::name::NAME_MAX;
use protocol::posix_acl::ACCESS_XATTR;
use protocol::quota::Capacity;
use protocol::{Attr, Errno, InodeId};
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

/// Without a metadata server, the root's attributes are answered from memory after this time: a little more than
/// it takes to find out, or a quarter of it once that is known.
const ROOT_PATIENCE: Duration = Duration::from_millis(420);
/// Unit in which space is shown.
const BLOCK_SIZE: u32 = 4096;

impl ZabFs {
    /// Attributes at a moment when the kernel believes the size.
    pub(super) async fn stat(self: &Rc<Self>, request: RequestHeader) -> Result<Attr, Errno> {
        self.stat_through(request, None).await
    }

    /// The kernel names a handle for `lseek` and `read`. Those of a writer need only the size, and so no commit.
    pub(super) async fn stat_through(
        self: &Rc<Self>,
        request: RequestHeader,
        handle: Option<u64>,
    ) -> Result<Attr, Errno> {
        self.await_moves(request).await;
        let mut attr = match handle.and_then(|handle| self.handles.file(handle).ok()) {
            Some(file)
                if file.open.may_write()
                    && !file.is_in_view()
                    && self.engine.files.held_size(file.inode()).is_some() =>
            {
                Box::pin(self.engine.namespace.attr_for_size(file.inode())).await?
            }
            _ => self.attr(request.node).await?,
        };
        self.sizes().note_size(request.node, attr.size);
        self.count_mapped_blocks(&mut attr);
        if self.is_correcting_size(request) {
            return Ok(attr);
        }
        self.pages.truncations.wait(request.node, request.pid).await;
        if let Some(node) = self.pages.find(attr.inode) {
            node.cached_pages.wait_fresh().await;
        }
        Ok(attr)
    }

    /// Those of a node in a view have that node as their inode.
    pub(crate) async fn attr(self: &Rc<Self>, node: u64) -> Result<Attr, Errno> {
        if let Some(Node::Fenced(view, outside)) = self.special.node(node) {
            self.views.check_open(view)?;
            let mut attr = Box::pin(self.attr(outside)).await?;
            self.count_mapped_blocks(&mut attr);
            return Ok(Attr { inode: InodeId(node), ..attr });
        }
        if node == ROOT_NODE {
            return self.root_attr().await;
        }
        match self.engine.namespace.attr(self.inode(node)).await {
            Err(Errno::ENOENT) => self.names.vanished.attr(self.inode(node)).ok_or(Errno::ENOENT),
            attr => attr,
        }
    }

    async fn root_attr(&self) -> Result<Attr, Errno> {
        self.or_last_seen(&self.state.root_seen, self.meta.attr(self.config.root)).await
    }

    pub(super) async fn root_acl(&self) -> Result<Option<Vec<u8>>, Errno> {
        self.or_last_seen(
            &self.state.root_acl_seen,
            self.meta.protecting_xattr(self.config.root, ACCESS_XATTR),
        )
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
        let (node, begun) = (request.node, self.engine.begin(caller)?);
        let file = change.handle.and_then(|number| self.handles.file(number).ok());
        let open = file.as_ref().map(|file| &*file.open);
        open.map_or(Ok(()), |open| open.check_change())?;
        if let Some((file, size)) = file.as_ref().zip(change.size)
            && let Some(attr) = self.check_truncation(request, file, size).await?
        {
            self.sizes().note_size(node, attr.size);
            return Ok(Reply::Attributes(attr, UNCACHED));
        }
        let (size, pages) = (change.size, self.pages.find(self.inode(node)));
        let is_own_call = pages.as_ref().is_some_and(|pages| pages.mtime.is_own_call(request, &change));
        let _truncating = size.map(|_| self.pages.truncations.begin(node, request.pid));
        if size.is_none() && change.mtime.is_some() {
            self.fetch_mapped_pages(request, caller).await?;
        }
        if let Some(size) = size {
            self.admit_size(node, size, caller).await?;
            self.pages.note_truncation(self.inode(node), size);
        }
        if size.is_some() || change.mtime.is_some() {
            self.outlast_changes(node).await;
        }
        let (namespace, subject, wanted) = (&self.engine.namespace, (self.inode(node), open), wanted(change));
        let attr = match size {
            None if is_own_call => self.attr(node).await?,
            Some(_) => self.pages.get(subject.0).resize(namespace.set_attr(begun, subject, wanted)).await?,
            None => {
                let set = async |approval| {
                    namespace.set_attr(begun.approved(&approval), subject, wanted.clone()).await
                };
                self.checked(request, &[Need::Right(subject.0, Right::Change(&wanted))], set).await?
            }
        };
        self.announce_permissions(request, &attr);
        let attr = self.impose_size(request.pid, attr, size.is_some(), caller).await;
        pages.iter().for_each(|pages| pages.mtime.note_set(&attr, is_own_call));
        // The kernel would take these even if they are invalidated before it consumes the reply.
        Ok(Reply::Attributes(attr, UNCACHED))
    }

    /// `EINTR` if a truncation to `size` may be [the kernel's](crate::core::write_calls), and would do harm. The file's
    /// attributes if it is to be skipped.
    async fn check_truncation(
        self: &Rc<Self>,
        request: RequestHeader,
        file: &FileHandle,
        size: u64,
    ) -> Result<Option<Attr>, Errno> {
        let call = file.write_call.replace(file.write_call.get().truncated());
        if !call.may_cause(request.pid, size) {
            return Ok(None);
        }
        let believed = self.bounds(request.node).map_or(0..=u64::MAX, |bounds| bounds.sizes());
        self.outlast_changes(request.node).await;
        let attr = Box::pin(self.attr(request.node)).await?;
        match call.judge(size, attr.size, &believed) {
            Verdict::Obey => Ok(None),
            Verdict::Skip => Ok(Some(attr)),
            Verdict::Refuse => Err(Errno::EINTR),
        }
    }

    /// Has the kernel write back what programs changed through mappings: later that would get a later time than the one that is
    /// set now.
    pub(super) async fn fetch_mapped_pages(
        self: &Rc<Self>,
        request: RequestHeader,
        caller: &Interrupt,
    ) -> Result<(), Errno> {
        let Some(node) = self.pages.find(self.inode(request.node)).filter(|node| node.may_be_dirty()) else {
            return Ok(());
        };
        let nodes = [node];
        tokio::select! {
            biased;
            () = Flush::new(self).by(request.pid).run(&nodes) => Ok(()),
            // Whoever is gone waits for nothing: what comes later, and these pages, would wait for him.
            () = caller.abandoned() => Err(Errno::EINTR),
        }
    }

    pub(crate) async fn statfs(&self, at: InodeId) -> Answer {
        let namespace = &self.engine.namespace;
        let (capacity, state) = tokio::join!(namespace.capacity(at), namespace.state_size());
        let capacity = capacity?;
        Ok(Reply::Statfs(limited(figures(capacity.space, state), capacity)))
    }

    /// The `statfs` of `.zabfs`, whose blocks are those of the metadata leader's state.
    pub(crate) async fn statfs_of_state(&self) -> Answer {
        let namespace = &self.engine.namespace;
        let (capacity, state) = tokio::join!(namespace.capacity(InodeId::ROOT), namespace.state_size());
        let mut space = capacity?.space;
        if let Some(state) = state {
            let used = state.used_bytes.unwrap_or(state.bytes);
            (space.total, space.free) = (used.saturating_add(state.room_bytes), state.room_bytes);
        }
        Ok(Reply::Statfs(figures(space, state)))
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

fn figures(space: Space, state: Option<StateSize>) -> Statfs {
    /// What an empty file takes of the state, rounded up.
    const INODE_BYTES: u64 = 512;
    let block = u64::from(BLOCK_SIZE);
    // A program with a 32-bit `statfs` gets EOVERFLOW for more than 2³² inodes.
    let free = state.map_or(space.free / block, |state| state.room_bytes / INODE_BYTES);
    let files = space.inodes.saturating_add(free).min(u32::MAX.into()).max(space.inodes).max(1);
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
        let shown = figures(Space { total: 1 << 20, free: 1 << 19, inodes: 10 }, None);
        assert_eq!((shown.blocks, shown.blocks_free, shown.files, shown.files_free), (256, 128, 138, 128));
        assert_eq!(figures(Space::default(), None).files, 1);
    }

    #[test]
    fn free_inodes_are_the_room_of_the_state() {
        let inodes = |room_bytes| {
            let state = StateSize { room_bytes, ..StateSize::default() };
            let shown = figures(Space { total: 1 << 40, free: 1 << 39, inodes: 10 }, Some(state));
            (shown.files, shown.files_free)
        };
        assert_eq!([0, 5_120].map(inodes), [(10, 0), (20, 10)]);
        assert_eq!(inodes(1 << 50).0, u64::from(u32::MAX));
    }
}

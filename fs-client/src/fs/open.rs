//! Opening, creating and closing.

use super::flags::after_exits;
use super::handles::{DirectoryHandle, FileHandle, Handle};
use super::kept_locks::UnderWay;
use super::names::NewMode;
use super::node::Node;
use super::{Answer, ZabFs, expect_attr};
use crate::fuse::abi::fopen;
use crate::fuse::{Opened, Reply, RequestHeader};
use crate::meta::MetaFailure;
use protocol::handle::Purpose;
use protocol::meta::{self, LockRequest, SetTime, WriteOp};
use protocol::{Attr, EntryName, Errno, FileKind, FileView, InodeId};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;
use tokio::task::JoinHandle;

/// Regular files bypass the page cache: another mount may change it at any time.
pub(super) const FILE_FLAGS: u32 = fopen::DIRECT_IO | fopen::PARALLEL_DIRECT_WRITES;
/// The kernel's `__FMODE_EXEC` among the flags of an OPEN: it is for execve(2).
const OPEN_TO_EXECUTE: u32 = 0x20;
/// How often in a row others may make and remove the name that a call creates.
const RACES_MAX: u32 = 100;
/// close(2) waits this long for its locks to be released; then that goes on by itself.
const FLUSH_PATIENCE: Duration = Duration::from_secs(1);

/// An open(2) on its way.
#[derive(Clone, Copy)]
struct Opening {
    request: RequestHeader,
    flags: u32,
    /// A truncation takes setuid and setgid.
    kill: bool,
    /// Of the session when it began.
    generation: u64,
}

impl ZabFs {
    pub(super) async fn open(self: &Rc<Self>, request: RequestHeader, flags: u32, kill: bool) -> Answer {
        let truncate = flags as i32 & libc::O_TRUNC != 0;
        if truncate || flags as i32 & libc::O_ACCMODE != libc::O_RDONLY {
            self.check_writable()?;
        }
        let opening = Opening { request, flags, kill, generation: self.meta.generation() };
        Ok(Reply::Opened(after_exits(async || self.open_inode(request.node, opening).await).await?))
    }

    /// Opens an existing file; the handle is in the table afterwards.
    async fn open_inode(self: &Rc<Self>, node: u64, opening: Opening) -> Result<Opened, Errno> {
        let (inode, Opening { request, flags, kill, generation }) = (self.inode(node), opening);
        // Who begins again where a killed program was reads nothing that still changes.
        self.outlast_changes(node).await;
        self.meta.check_open(inode, flags as i32 & libc::O_ACCMODE != libc::O_RDONLY).await?;
        let purpose = if flags & OPEN_TO_EXECUTE != 0 { Purpose::Execution } else { Purpose::Access };
        let number = purpose.handle(self.handles.number());
        let (view, inode_flags) = match flags as i32 & libc::O_ACCMODE {
            libc::O_RDONLY if self.meta.open_leased(inode, number) => (None, None),
            libc::O_RDONLY => (Some(self.meta.open_to_read(inode, number).await?), None),
            _ => self
                .open_to_write(inode, number, flags as i32)
                .await
                .map(|(view, flags)| (view, Some(flags)))?,
        };
        if purpose == Purpose::Execution {
            // It arrives before this mount gives up the lease under which it was opened, and so before any change.
            self.meta.announce(inode);
        }
        let mut opened = self.register(request, number, flags, inode, view);
        let file = self.handles.file(number)?;
        file.node.flags.set(inode_flags.unwrap_or(file.node.flags.get()));
        if opened.flags & fopen::KEEP_CACHE != 0 && self.must_see_read(&file).await {
            opened.flags &= !fopen::KEEP_CACHE;
        }
        if flags as i32 & libc::O_TRUNC != 0 {
            let change = meta::SetAttr {
                size: Some(0),
                mtime: Some(SetTime::Now),
                kill_privileges: kill,
                ..meta::SetAttr::default()
            };
            if let Err(errno) = self.resize(request.unique, node, change, generation).await {
                self.close_handle(number);
                return Err(errno);
            }
        }
        Ok(opened)
    }

    pub(super) async fn create(
        self: &Rc<Self>,
        request: RequestHeader,
        name: Vec<u8>,
        flags: u32,
        mode: NewMode,
        kill: bool,
    ) -> Answer {
        let name = self.new_name(request.node, name)?;
        let opening = Opening { request, flags, kill, generation: self.meta.generation() };
        for _ in 0..RACES_MAX {
            let number = self.handles.number();
            let op = WriteOp::Create {
                parent: self.inode(request.node),
                name: name.clone(),
                node: self.new_node(request, FileKind::File, mode.masked()),
                handle: Some(number),
            };
            let created = match self.meta.defer(Some(opening.generation), &op, None).await? {
                Some(reply) => Ok((expect_attr(reply, "a creation")?, None)),
                None => self
                    .meta
                    .create_open(opening.generation, number, mode.qualify(op))
                    .await
                    .map(|view| (view.attr, Some(view))),
            };
            match created {
                Ok((attr, view)) => {
                    let entry = self.made(attr, Some((self.inode(request.node), &name)));
                    return Ok(Reply::Created(
                        entry,
                        self.register(request, number, flags, attr.inode, view),
                    ));
                }
                Err(MetaFailure::Errno(Errno::EEXIST)) if flags as i32 & libc::O_EXCL == 0 => {}
                Err(failure) => return Err(failure.into()),
            }
            match self.open_raced(name.clone(), opening).await {
                // It was removed again.
                Err(Errno::ENOENT) => {}
                opened => return opened,
            }
        }
        Err(Errno::ESTALE)
    }

    /// Another mount made the name between the kernel's lookup and this creation.
    async fn open_raced(self: &Rc<Self>, name: EntryName, opening: Opening) -> Answer {
        let Opening { request, flags, .. } = opening;
        let attr = self.meta.lookup(self.inode(request.node), name.clone()).await?;
        self.usages.note_name(attr.inode, name.as_bytes());
        // The kernel checked nothing about this file. What is not plainly allowed it is to look at again.
        if attr.kind != FileKind::File || !is_plainly_allowed(&attr, request, flags) {
            return Err(Errno::ESTALE);
        }
        if ![0, attr.uid].contains(&request.uid) && self.meta.access_acl(attr.inode).await?.is_some() {
            return Err(Errno::ESTALE);
        }
        // And to truncate better in an OPEN of the file: of that others wait for the end, if its program is killed. But it looks
        // again only once.
        let truncate = flags as i32 & libc::O_TRUNC != 0;
        if truncate && self.vanished.comes_first(request.pid) {
            return Err(Errno::ESTALE);
        }
        let opened = self.open_inode(self.node_id(attr.inode), opening).await?;
        let attr = if truncate { Attr { size: 0, ..attr } } else { attr };
        Ok(Reply::Created(self.made(attr, None), opened))
    }

    pub(super) async fn tmpfile(
        self: &Rc<Self>,
        request: RequestHeader,
        flags: u32,
        mode: NewMode,
    ) -> Answer {
        self.check_writable()?;
        let number = self.handles.number();
        let node = self.new_node(request, FileKind::File, mode.masked());
        let op = WriteOp::Tmpfile { parent: self.inode(request.node), node, handle: number };
        let view = self.meta.create_open(self.meta.generation(), number, mode.qualify(op)).await?;
        Ok(Reply::Created(
            self.made(view.attr, None),
            self.register(request, number, flags, view.attr.inode, Some(view)),
        ))
    }

    /// A file with a write-behind lease comes without a view.
    fn register(
        &self,
        request: RequestHeader,
        number: u64,
        flags: u32,
        inode: InodeId,
        view: Option<FileView>,
    ) -> Opened {
        let node = self.nodes.get(inode);
        // The answer to an opening may have been overtaken by a change of this mount; reads check it anyway.
        if let Some(view) = view.filter(|_| !node.lease.owns_size()) {
            node.note_view(view);
        }
        let usage = self.usages.of(node.inode);
        if !node.sharing.is_shared_memory() {
            node.sharing.usage.set(usage);
        }
        // Such a kernel maps only what goes through the page cache, where a write is not atomic and a read may be stale.
        let is_cached = self.kernel.limitations().no_shared_mappings && usage.is_on_one_machine();
        let file = FileHandle::new(number, node, flags);
        file.users.set([request.pid; 2]);
        file.is_cached.set(is_cached);
        file.opened_at_fill.set(self.fill_clock());
        let flags = if is_cached { 0 } else { self.page_cache_flags(&file).unwrap_or(FILE_FLAGS) };
        file.reads_pages.set(flags & fopen::DIRECT_IO == 0);
        self.handles.insert(number, Handle::File(file));
        Opened { handle: number, flags }
    }

    /// With `cache=full`, a read-only descriptor of a file that no other mount is changing uses the page cache.
    fn page_cache_flags(&self, file: &FileHandle) -> Option<u32> {
        let node = &file.node;
        if !self.meta.writes_behind()
            || self.lending.is_off()
            || file.may_write()
            || file.flags & (libc::O_DIRECT | libc::O_TRUNC) != 0
            || !self.kernel.reaches_files_of(file.users.get()[0])
        {
            return None;
        }
        // A small file that was resized is likely to be again, and then every cached read would need a correction.
        let is_inline = self.meta.read_leased(node.inode, 0, 0).is_some()
            || node.view().is_some_and(|view| view.layout != protocol::Layout::Chunks);
        let was_resized = self.lending.given(self.node_id(node.inode)).is_some_and(|given| given.was_resized);
        if is_inline && was_resized && !self.kernel.limitations().no_shared_mappings {
            return None;
        }
        let keeps = self.meta.keep_pages(node.inode)? && !node.cached_pages.are_stale();
        if keeps {
            self.note_fill(node);
        }
        Some(if keeps { fopen::KEEP_CACHE } else { 0 })
    }

    pub(super) fn opendir(&self, node: u64, flags: u32) -> Answer {
        let number = self.handles.number();
        let directory = DirectoryHandle {
            inode: self.inode(node),
            has_lost: Cell::new(false),
            keeps_atime: flags as i32 & libc::O_NOATIME != 0,
            ahead: RefCell::new(None),
            course: RefCell::default(),
        };
        self.handles.insert(number, Handle::Directory(Rc::new(directory)));
        Ok(Reply::Opened(Opened { handle: number, flags: 0 }))
    }

    /// Answers at once; the rest happens behind it and is repeated until it is acknowledged.
    pub(super) fn release(self: &Rc<Self>, number: u64, flock_owner: Option<u64>) -> Answer {
        if let Ok(file) = self.handles.file(number) {
            if let Some(owner) = flock_owner.filter(|_| file.flocked.get()) {
                self.unlock_behind(&file.node, true, owner, &file.users.get());
            }
            for owner in file.lock_owners.take() {
                file.node.posix_owners.remove(owner);
                self.unlock_behind(&file.node, false, owner, &file.users.get());
            }
        }
        self.close_handle(number);
        Ok(Reply::Done)
    }

    /// Releases an owner's locks in a task of its own. The very next request finds the release pending.
    fn unlock_behind(
        self: &Rc<Self>,
        node: &Rc<Node>,
        flock: bool,
        owner: u64,
        users: &[u32],
    ) -> JoinHandle<()> {
        let (fs, node, pending) = (self.clone(), node.clone(), UnderWay::new(node, flock, owner, None));
        let unlocking = self.unlocking(users, None);
        tokio::task::spawn_local(async move {
            let _pending = pending;
            if let Err(errno) = fs.unlock(&node, flock, whole_file(owner), &unlocking).await {
                tracing::warn!(%errno, "a lock of a closed file was not released");
            }
        })
    }

    pub(super) fn close_handle(self: &Rc<Self>, number: u64) {
        let Some(Handle::File(file)) = self.handles.remove(number) else { return };
        self.data.forget_ahead(file.node.inode);
        self.send_gathered(&file.node);
        file.node.opened.set(file.node.opened.get() - 1);
        if file.may_write() {
            file.node.writers.set(file.node.writers.get() - 1);
        }
        if file.may_map() {
            file.node.mappers.set(file.node.mappers.get() - 1);
        }
        self.release_pages(&file.node);
        self.references.check_soon(file.node.inode);
        self.lift_fence(number);
        self.closings.set(self.closings.get() + 1);
        let fs = self.clone();
        tokio::task::spawn_local(async move {
            fs.close_in_cluster(&file).await;
            fs.closings.set(fs.closings.get() - 1);
            fs.closed.notify_waiters();
        });
    }

    async fn close_in_cluster(self: &Rc<Self>, file: &FileHandle) {
        let node = &file.node;
        node.write_backs.settle(0..u64::MAX).await;
        if file.may_write() {
            self.drain(node).await;
        }
        if node.opened.get() == 0 {
            self.stop_keeping(node).await;
        }
        if node.writers.get() == 0 && node.lease.owns_size() {
            // Returning the write lease would cut the batch short, once for every large file that `tar` extracts.
            self.meta.outlast_deferred(node.inode).await;
        }
        if node.writers.get() == 0 {
            node.lease.change(|lease, _| lease.close());
            self.leave_lease(node).await;
        }
        self.meta.close_file(node.inode, file.number, false).await;
    }

    /// One descriptor was closed: POSIX locks of its owner go, and other mounts see what was written through mappings.
    pub(super) async fn flush(self: &Rc<Self>, node: u64, handle: u64, owner: u64) -> Answer {
        let (node, file) = (self.nodes.get(self.inode(node)), self.handles.file(handle));
        // First, or the owner's number may be that of another process when its locks are released.
        if node.posix_owners.remove(owner) {
            self.drop_posix_locks(&node, owner).await;
        }
        node.write_backs.settle(0..u64::MAX).await;
        let Ok(file) = file else { return Ok(Reply::Done) };
        if file.may_write() {
            self.drain(&node).await;
        }
        let has_lost = file.lost_bytes.get() || file.dropped_pages.get();
        file.late_error.get().or(has_lost.then_some(Errno::EIO)).map_or(Ok(Reply::Done), Err)
    }

    async fn drop_posix_locks(self: &Rc<Self>, node: &Rc<Node>, owner: u64) {
        let mut users = Vec::new();
        for file in self.handles.files().iter().filter(|file| file.node.inode == node.inode) {
            if file.lock_owners.borrow_mut().remove(&owner) {
                users.extend(file.users.get());
            }
        }
        let unlocking = self.unlock_behind(node, false, owner, &users);
        // Bounded: when no server is there, the request stays in order before whatever this mount locks next.
        let _ = tokio::time::timeout(FLUSH_PATIENCE, unlocking).await;
    }
}

/// All of a file, for unlocking.
pub(super) fn whole_file(owner: u64) -> LockRequest {
    LockRequest { owner, exclusive: true, start: 0, end: u64::MAX, pid: 0 }
}

/// Whether the permission bits alone allow it, whatever other groups the caller is in.
fn is_plainly_allowed(attr: &Attr, request: RequestHeader, flags: u32) -> bool {
    let wanted = match flags as i32 & libc::O_ACCMODE {
        libc::O_RDONLY => 4,
        libc::O_WRONLY => 2,
        _ => 6,
    };
    let wanted = if flags as i32 & libc::O_TRUNC != 0 { wanted | 2 } else { wanted };
    let granted = if request.uid == attr.uid {
        attr.mode >> 6
    } else if request.gid == attr.gid {
        attr.mode >> 3
    } else {
        (attr.mode >> 3) & attr.mode
    };
    request.uid == 0 || granted & wanted == wanted
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fs::testing::attr;

    #[test]
    fn permission_bits_of_the_right_class_count() {
        let owned = Attr { mode: 0o640, uid: 5, gid: 6, ..attr(1, 0) };
        let caller = |uid, gid| RequestHeader { unique: 1, node: 1, uid, gid, pid: 1 };
        assert!(is_plainly_allowed(&owned, caller(5, 1), libc::O_RDWR as u32));
        assert!(is_plainly_allowed(&owned, caller(7, 6), libc::O_RDONLY as u32));
        assert!(!is_plainly_allowed(&owned, caller(7, 6), libc::O_WRONLY as u32));
        assert!(!is_plainly_allowed(&owned, caller(7, 7), libc::O_RDONLY as u32));
        let but_for_the_group = Attr { mode: 0o604, ..owned };
        assert!(
            !is_plainly_allowed(&but_for_the_group, caller(7, 7), libc::O_RDONLY as u32),
            "who knows his groups"
        );
        assert!(!is_plainly_allowed(&owned, caller(7, 6), (libc::O_RDONLY | libc::O_TRUNC) as u32));
        assert!(is_plainly_allowed(&owned, caller(0, 7), libc::O_RDWR as u32));
    }
}

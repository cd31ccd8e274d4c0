//! The file system: what each operation of the kernel means. Tested without a mount.
//!
//! | module | operations |
//! |---|---|
//! | [`names`] | LOOKUP, MKNOD, MKDIR, SYMLINK, LINK, UNLINK, RMDIR, RENAME, READLINK |
//! | [`attributes`] | GETATTR, STATX, SETATTR, STATFS |
//! | [`xattrs`] | SETXATTR, GETXATTR, LISTXATTR, REMOVEXATTR |
//! | [`open`] | OPEN, CREATE, TMPFILE, RELEASE, FLUSH, OPENDIR, RELEASEDIR |
//! | [`read`], [`write`], [`write_back`], [`allocate`], [`sync`] | READ, WRITE, FALLOCATE, FSYNC |
//! | `holes`, `copy` | LSEEK, COPY_FILE_RANGE |
//! | `flags`, `atime` | IOCTL for chattr(1), and ETXTBSY; `relatime` |
//! | `references`, `moves`, `census` | `O_PATH` and bind mounts; directories that other mounts move; finding their users |
//! | `buffering`, `loss` | `cache=full`: writes that return before they are sent; stopping when they are dropped |
//! | `syncfs` | SYNCFS, DESTROY |
//! | `twins`, `removers` | renames that race with another mount's; who removes a name, for the trash |
//! | `memory` | `-o memory` |
//! | [`directory`] | READDIR, READDIRPLUS |
//! | [`locking`], [`kept_locks`] | GETLK, SETLK, SETLKW |
//! | `mappings`, `sharing` | the page cache behind mappings; files that are shared memory |
//! | `fence`, `fenced` | processes that lost a lock; the tree seen through a lock |
//! | `leasing`, `lending`, `yielding` | write leases; the kernel's caches; deadlocks between those |
//! | [`session`] | lost sessions |
//! | [`vanished`] | what the kernel names and is gone |
//! | [`special`](crate::special) | everything below `.zabfs` |
//!
//! Coherence (`docs/CACHING.md`). Names and attributes are cached under read leases, chunks are written under write
//! leases, and files are FOPEN_DIRECT_IO, except read-only ones with `cache=full`. A [`node::Node`] keeps a file's *view* (size, layout, truncations, inline
//! bytes). Without a lease, a READ has the metadata leader confirm it while the data is on its way.
//!
//! While no metadata server answers, the attributes of the mount's root (alone) are those seen last.
//!
//! Bounds: the dispatcher's on requests, [`meta`](crate::meta)'s and [`data`](crate::data)'s on what is in flight.

mod allocate;
mod atime;
mod attributes;
mod buffering;
mod census;
mod commits;
mod copy;
mod directory;
mod fence;
mod fenced;
mod flags;
mod handles;
mod holes;
mod kept_locks;
mod kernel;
mod leasing;
mod lending;
mod locking;
mod loss;
mod mappings;
mod memory;
mod moves;
mod names;
mod node;
mod open;
mod posix_owners;
mod privileges;
mod ranges;
mod read;
mod references;
mod removers;
mod session;
mod sharing;
mod sync;
mod syncfs;
#[cfg(test)]
pub(crate) mod testing;
mod truncations;
mod twins;
mod vanished;
mod write;
mod write_back;
mod write_plan;
mod xattrs;
mod yielding;

pub(crate) use fence::Loss;
pub(crate) use handles::{FileHandle, Handle};
pub(crate) use kept_locks::RELEASE_TIMEOUT;

use crate::backoff::Backoff;
use crate::data::DataClient;
use crate::fuse::{Filesystem, Interrupt, Mount, Notifier, Operation, Reply, RequestHeader, Waiting};
use crate::meta::{MetaClient, MetaFailure};
use crate::mount_options::{CacheMode, CacheOptions};
use crate::processes::HANDLE_IOCTL;
use crate::special::Special;
use buffering::Buffers;
use bytes::Bytes;
use copy::Cursor;
use fence::{Effect, Fence};
use handles::Handles;
use kernel::Kernel;
use lending::Lending;
use mappings::Mappings;
use names::NewMode;
use node::Nodes;
use protocol::meta::MetaReply;
use protocol::quota::Capacity;
use protocol::{Attr, Errno, InodeId};
use sharing::Usages;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;
pub(crate) use syncfs::PATIENCE as SYNC_PATIENCE;
use tokio::sync::Notify;
use truncations::Truncations;
use vanished::{Named, Vanished};
pub(crate) use write_back::PATIENCE as PAGES_PATIENCE;
use write_back::PageRoom;
use yielding::Yielded;

/// Node id of the root of a mount.
pub(crate) const ROOT_NODE: u64 = crate::fuse::abi::ROOT_NODE;

/// The timeout of names and attributes without a lease.
pub(crate) const UNCACHED: Duration = Duration::ZERO;

/// What `poll` reports for a file that never blocks.
pub(crate) const ALWAYS_READY: u32 =
    (libc::POLLIN | libc::POLLOUT | libc::POLLRDNORM | libc::POLLWRNORM) as u32;

/// How often the last known state of the cluster is fetched for times without servers, and how long that may take.
const REFRESH_EVERY: Duration = Duration::from_secs(30);
const REFRESH_PATIENCE: Duration = Duration::from_secs(5);

/// What an operation gives.
pub(crate) type Answer = Result<Reply, Errno>;

/// How this mount differs from others.
#[derive(Clone, Debug)]
pub struct FsConfig {
    /// The cluster's directory that is the root of the mount.
    pub root: InodeId,
    /// Refuse changes.
    pub read_only: bool,
    /// This machine's name, for people.
    pub host: String,
    /// Where it is mounted, for people.
    pub mountpoint: String,
}

/// Mount options that [`FsConfig`] has no field for.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Behavior {
    /// Reads update access times.
    pub(crate) relatime: bool,
    /// Requests fail after this time.
    pub(crate) timeout: Option<Duration>,
}

/// One mount's file system.
pub struct ZabFs {
    pub(crate) meta: Rc<MetaClient>,
    pub(crate) data: Rc<DataClient>,
    pub(crate) config: FsConfig,
    pub(crate) handles: Handles,
    pub(crate) waiting: Waiting,
    pub(crate) special: Special,
    vanished: Vanished,
    behavior: Cell<Behavior>,
    references: references::References,
    moves: moves::Moves,
    census: census::Census,
    page_room: PageRoom,
    buffers: Buffers,
    pub(crate) kernel: Kernel,
    pub(crate) fence: Fence,
    views: fenced::Views,
    losses: loss::Losses,
    removers: RefCell<removers::Removers>,
    twins: twins::Twins,
    lending: Lending,
    yielded: Yielded,
    mappings: Mappings,
    usages: Usages,
    truncations: Truncations,
    /// Files that lost bytes, of which no fsync has told; at most [`sync::UNSYNCED_MAX`].
    untold_losses: RefCell<BTreeSet<InodeId>>,
    /// Any file did, since everything was synced last.
    untold: syncfs::Untold,
    /// Files with bytes on data servers that this mount wrote and nobody synced, at most [`sync::UNSYNCED_MAX`].
    unsynced: RefCell<BTreeSet<InodeId>>,
    /// [`DataClient::losses`] when open files were last told.
    told_losses: Cell<u64>,
    nodes: Nodes,
    space: RefCell<BTreeMap<InodeId, Capacity>>,
    /// The root's attributes and access ACL as they were seen last.
    root_seen: RefCell<Option<Attr>>,
    root_acl_seen: RefCell<Option<Option<Vec<u8>>>>,
    /// Closings of handles that the metadata cluster has not acknowledged.
    closings: Cell<usize>,
    closed: Notify,
    destroyed: Notify,
    /// This process is taking the mount away, and syncs afterwards.
    pub(crate) is_leaving: Cell<bool>,
}

impl ZabFs {
    /// A file system over these clients. `waiting` is the dispatcher's table of unanswered requests.
    pub fn new(meta: Rc<MetaClient>, data: Rc<DataClient>, config: FsConfig, waiting: Waiting) -> Rc<Self> {
        let fs = Rc::new(Self {
            meta,
            data,
            config,
            handles: Handles::default(),
            waiting,
            special: Special::default(),
            vanished: Vanished::default(),
            behavior: Cell::default(),
            references: references::References::default(),
            moves: moves::Moves::default(),
            census: census::Census::default(),
            page_room: PageRoom::default(),
            buffers: Buffers::default(),
            kernel: Kernel::default(),
            fence: Fence::default(),
            views: fenced::Views::default(),
            losses: loss::Losses::default(),
            removers: RefCell::default(),
            twins: twins::Twins::default(),
            lending: Lending::default(),
            yielded: Yielded::default(),
            mappings: Mappings::default(),
            usages: Usages::default(),
            truncations: Truncations::default(),
            untold_losses: RefCell::default(),
            untold: syncfs::Untold::default(),
            unsynced: RefCell::default(),
            told_losses: Cell::default(),
            nodes: Nodes::default(),
            space: RefCell::default(),
            root_seen: RefCell::default(),
            root_acl_seen: RefCell::default(),
            closings: Cell::new(0),
            closed: Notify::new(),
            destroyed: Notify::new(),
            is_leaving: Cell::new(false),
        });
        let listener = Rc::downgrade(&fs);
        fs.meta.set_upstream(listener.clone());
        fs.meta.set_presence(None);
        fs.meta.on_event(move |event| {
            if let Some(fs) = listener.upgrade() {
                fs.handle_event(event);
            }
        });
        fs
    }

    /// Applies a mount's cache options; to be called before it serves.
    pub fn set_cache_options(&self, options: &CacheOptions) {
        // The other half is for buffers, connections and the allocator.
        self.meta.set_cache_bytes(usize::try_from(options.memory_bytes / 2).unwrap_or(usize::MAX));
        self.losses.mode.set(options.errors);
        if !options.kernel {
            self.lending.switch_off();
        }
        if options.mode == Some(CacheMode::Full) {
            self.meta.enable_write_behind();
        }
    }

    pub(crate) fn set_behavior(&self, behavior: Behavior) {
        self.behavior.set(behavior);
    }

    /// Bytes of writes that have returned and are only in this process.
    pub(crate) fn buffered_bytes(&self) -> usize {
        self.buffers.bytes()
    }

    /// It is mounted, and the kernel can be told something.
    pub fn set_notifier(&self, notifier: Notifier) {
        self.kernel.set_notifier(notifier);
    }

    /// As [`set_notifier`](Self::set_notifier), and tells the mount's device number and the kernel's capabilities. Without
    /// these a lost lock stops only its own descriptor, not the whole process.
    ///
    /// # Errors
    /// The mount's device cannot be duplicated.
    pub fn set_mount(&self, mount: &Mount) -> std::io::Result<()> {
        self.kernel.set_mount(mount)
    }

    /// Keeps what is shown when servers are gone: never ends.
    pub async fn keep_last_known(self: Rc<Self>) {
        loop {
            // Only once: asking would take the root from a silent mount, which nobody here needs. The kernel's requests refresh it.
            if self.root_seen.borrow().is_none() || self.root_acl_seen.borrow().is_none() {
                let _ = tokio::time::timeout(REFRESH_PATIENCE, self.attr(ROOT_NODE)).await;
                let _ = tokio::time::timeout(REFRESH_PATIENCE, self.root_acl()).await;
            }
            let _ = tokio::time::timeout(REFRESH_PATIENCE, self.meta.refresh_permissions()).await;
            self.meta.cluster_status(REFRESH_PATIENCE).await;
            tokio::time::sleep(REFRESH_EVERY).await;
        }
    }

    /// Resolves when the kernel is done with the mount.
    pub async fn destroyed(&self) {
        self.destroyed.notified().await;
    }

    /// Waits until every closed handle is closed in the metadata cluster too.
    pub async fn settle(&self) {
        while self.closings.get() > 0 {
            self.closed.notified().await;
        }
    }

    /// Waits until these operations have ended, whose callers were killed or sent away meanwhile: what they write must
    /// not come behind what others write who were told that the callers are gone.
    pub(crate) async fn outlast(&self, operations: Vec<u64>) {
        let mut backoff = Backoff::short();
        while self.waiting.goes_on(&operations) {
            backoff.wait().await;
        }
    }

    /// Waits until these operations have ended, whether or not their callers are still there.
    pub(crate) async fn outlast_all(&self, operations: Vec<u64>) {
        let mut backoff = Backoff::short();
        while self.waiting.is_running(&operations) {
            backoff.wait().await;
        }
    }

    /// Waits for whatever may still change the bytes of `node` although it was answered.
    pub(super) async fn outlast_changes(&self, node: u64) {
        let abandoned = self.waiting.changes_to(node);
        let pages = self.nodes.find(self.inode(node)).map(|node| (node.write_backs.begun(), node));
        self.outlast(abandoned).await;
        if let Some((begun, node)) = pages {
            node.write_backs.settle_first(begun).await;
        }
    }

    /// The inode that a node id of the kernel means.
    pub(crate) fn inode(&self, node: u64) -> InodeId {
        if node == ROOT_NODE { self.config.root } else { InodeId(node) }
    }

    /// The node id under which the kernel knows an inode.
    pub(crate) fn node_id(&self, inode: InodeId) -> u64 {
        if inode == self.config.root { ROOT_NODE } else { inode.0 }
    }

    fn check_writable(&self) -> Result<(), Errno> {
        if self.config.read_only { Err(Errno::EROFS) } else { Ok(()) }
    }

    async fn answer(
        self: Rc<Self>,
        request: RequestHeader,
        operation: Operation,
        interrupt: Interrupt,
    ) -> Answer {
        if let Operation::Ioctl { handle, command: HANDLE_IOCTL, .. } = operation {
            return Ok(Reply::Ioctl(0, Bytes::copy_from_slice(&handle.to_le_bytes())));
        }
        if InodeId::LOCAL_BASE <= request.node {
            return self.special_operation(request, operation, interrupt).await;
        }
        if self.is_replaying(request.pid)
            && let Some(answer) = Box::pin(self.replay(request, &operation)).await
        {
            return answer;
        }
        let mut lost = BTreeSet::new();
        match Effect::of(&operation) {
            Effect::Changes => self.check_fence(request.pid, &interrupt).await?,
            Effect::MayMap => lost = self.lost_handles_of(request.pid, &interrupt).await?,
            Effect::Harmless => {}
        }
        let named = Named::by(request.node, &operation);
        let losses = self.fence.losses();
        let answer = self.answer_here(request, operation, interrupt.clone()).await;
        if let Ok(Reply::Opened(opened) | Reply::Created(_, opened)) = &answer {
            if self.fence.losses() != losses {
                // The search that followed the loss could not see this descriptor.
                lost.extend(self.lost_handles_of(request.pid, &interrupt).await.unwrap_or_default());
            }
            self.taint(opened.handle, lost);
        }
        self.vanished.judge(request.pid, named, answer)
    }

    fn note_act(&self, request: RequestHeader, operation: &Operation) {
        let act = match operation {
            Operation::ReadDir { offset: 0, .. } => removers::Act::Lists(self.inode(request.node)),
            // `chmod` is how some programs prepare a removal.
            Operation::Unlink { .. } | Operation::RmDir { .. } | Operation::SetAttr(_) => {
                removers::Act::Other
            }
            _ if Effect::of(operation) == Effect::Changes => removers::Act::Writes,
            _ => removers::Act::Other,
        };
        self.removers.borrow_mut().begin(crate::os::boottime(), request.pid, act, crate::os::process_of);
    }

    async fn answer_here(
        self: &Rc<Self>,
        request: RequestHeader,
        operation: Operation,
        interrupt: Interrupt,
    ) -> Answer {
        self.check_running(request.pid, &operation)?;
        let node = request.node;
        let growth = self.note_growth(request, &operation);
        self.note_act(request, &operation);
        if self.behavior.get().relatime {
            Box::pin(self.note_access(node, &operation)).await;
        }
        if let Operation::CopyFileRange { target_node, .. } = operation {
            self.waiting.retarget(request.unique, target_node, &operation);
        }
        match operation {
            Operation::Lookup { name } => self.lookup(request, name, &interrupt).await,
            Operation::GetAttr { handle: Some(handle) } => {
                let attr = self.stat_to_read(request, handle).await?;
                Ok(Reply::Attributes(attr, self.attr_timeout(&attr)))
            }
            Operation::GetAttr { .. } => {
                self.stat(request).await.map(|attr| Reply::Attributes(attr, self.attr_timeout(&attr)))
            }
            Operation::Statx { .. } => {
                self.stat(request).await.map(|attr| Reply::Statx(attr, self.attr_timeout(&attr)))
            }
            Operation::SetAttr(change) => self.setattr(request, change, &interrupt).await,
            Operation::ReadLink => self.readlink(node).await,
            Operation::Symlink { name, target } => self.symlink(request, name, target).await,
            Operation::MkNod { name, mode, rdev, umask } => {
                self.mknod(request, name, NewMode { mode, umask }, rdev).await
            }
            Operation::MkDir { name, mode, umask } => {
                self.mkdir(request, name, NewMode { mode, umask }).await
            }
            Operation::Unlink { name } => self.unlink(request, name, &interrupt).await,
            Operation::RmDir { name } => self.rmdir(request, name, &interrupt).await,
            Operation::Rename { name, new_parent, new_name, flags } => {
                self.rename(request, name, (new_parent, new_name), flags, &interrupt).await
            }
            Operation::Link { source, name } => self.link(source, node, name).await,
            Operation::Open { flags, kill_suid_gid } => self.open(request, flags, kill_suid_gid).await,
            Operation::Create { name, flags, mode, umask, kill_suid_gid } => {
                self.create(request, name, flags, NewMode { mode, umask }, kill_suid_gid).await
            }
            Operation::TmpFile { flags, mode, umask } => {
                self.tmpfile(request, flags, NewMode { mode, umask }).await
            }
            Operation::Read { handle, offset, size, lock_owner, .. } => {
                match lock_owner {
                    Some(_) => self.read(node, handle, offset, size).await.map(Reply::DataParts),
                    // The kernel names one unless it reads for its page cache.
                    None => {
                        self.count_fill(
                            request,
                            Box::pin(self.read_pages(request, handle, offset, size, &interrupt)),
                        )
                        .await
                    }
                }
            }
            Operation::Write(write) => {
                let offset = (!write.from_cache).then_some(write.offset);
                let is_append = write.flags as i32 & libc::O_APPEND != 0;
                let end =
                    offset.filter(|_| is_append).map(|offset| offset.saturating_add(write.data.len() as u64));
                // The kernel has locked the pages of a cached descriptor's write, and fills them itself.
                let is_direct = !self.handles.file(write.handle).is_ok_and(|file| file.is_cached.get());
                let reply = self.write(node, write, &interrupt).await?;
                if let Some(end) = end {
                    Box::pin(self.correct_append(request, end)).await;
                }
                if let Some(growth) = growth.as_ref().filter(|_| is_direct) {
                    growth.drop_padding(true, &interrupt).await;
                }
                self.note_written(node, offset, &reply);
                Ok(reply)
            }
            Operation::StatFs => self.statfs(self.inode(node)).await,
            Operation::Release { handle, lock_owner, flock_unlock, .. } => {
                self.release(handle, flock_unlock.then_some(lock_owner))
            }
            Operation::Flush { handle, lock_owner } => {
                self.lending.amend(node, |given| given.size_min = given.size_min.max(given.written_end));
                self.flush(node, handle, lock_owner).await
            }
            Operation::Fsync { handle, .. } => self.fsync(node, handle).await,
            Operation::SetXattr { name, value, flags, kill_sgid } => {
                self.setxattr(node, name, &value, (flags, kill_sgid), &interrupt).await
            }
            Operation::GetXattr { name, size } => self.getxattr(node, name, size).await,
            Operation::ListXattr { size } => self.listxattr(request, size).await,
            Operation::RemoveXattr { name } => self.removexattr(node, name).await,
            Operation::OpenDir { flags } => self.opendir(node, flags),
            Operation::ReadDir { handle, offset, size, plus } => {
                self.readdir(node, handle, offset, size, plus).await
            }
            Operation::ReleaseDir { handle, .. } => {
                self.handles.remove(handle);
                Ok(Reply::Done)
            }
            Operation::FsyncDir { handle, .. } => self.fsyncdir(node, handle).await,
            Operation::GetLock(lock) => self.getlk(node, lock).await,
            Operation::SetLock { lock, wait } => self.setlk(request, lock, wait, interrupt).await,
            Operation::Fallocate { handle, offset, length, mode } => {
                let reply = self.fallocate(request, handle, offset, length, mode, &interrupt).await?;
                if let Some(growth) = &growth {
                    growth.drop_padding(false, &interrupt).await;
                }
                Ok(reply)
            }
            Operation::SyncFs => self.sync_for_kernel(request.pid).await,
            Operation::Ioctl { command, input, output_size, .. } => {
                Box::pin(self.ioctl(node, command, (&input, output_size), &interrupt)).await
            }
            Operation::Seek { handle, offset, whence } => {
                Box::pin(self.seek(node, handle, (offset, whence), &interrupt)).await
            }
            Operation::CopyFileRange {
                handle,
                offset,
                target_node,
                target_handle,
                target_offset,
                length,
                ..
            } => {
                let to = Cursor { node: target_node, handle: target_handle, offset: target_offset };
                let cursors = (Cursor { node, handle, offset }, to);
                let reply = Box::pin(self.copy_range(request, cursors, length, &interrupt)).await?;
                if let Some(growth) = &growth {
                    growth.drop_padding(false, &interrupt).await;
                }
                Ok(reply)
            }
            // ENOSYS would switch polling off for queues and watches too.
            Operation::Poll { .. } => Ok(Reply::Poll(ALWAYS_READY)),
            // The kernel then checks permissions by itself.
            Operation::Access { .. } => Err(Errno::ENOSYS),
        }
    }
}

impl Filesystem for ZabFs {
    async fn handle(
        self: Rc<Self>,
        request: RequestHeader,
        operation: Operation,
        interrupt: Interrupt,
    ) -> Reply {
        let answer = self.clone().answer(request, operation, interrupt).await;
        self.removers.borrow_mut().end(crate::os::boottime(), request.pid);
        answer.unwrap_or_else(Reply::Error)
    }

    fn forget(&self, node: u64, lookups: u64) {
        if InodeId::LOCAL_BASE <= node {
            self.special.forget(node, lookups);
        } else if self.lending.forget(node, lookups) {
            self.vanished.forget(InodeId(node));
            self.moves.forget(InodeId(node));
            if self.stop_referring(InodeId(node)) {
                self.meta.forget_nameless(InodeId(node));
            }
        }
    }

    fn replied(&self) {
        self.check_timeouts();
    }

    async fn unmounting(self: Rc<Self>) {
        if !self.is_leaving.get() {
            // The kernel takes no error. It is in the log, and the exit status has it.
            let _ = self.sync_in_time().await;
        }
    }

    fn destroy(&self) {
        self.destroyed.notify_one();
    }
}

/// An answer that must be attributes.
pub(crate) fn expect_attr(reply: MetaReply, of: &'static str) -> Result<Attr, Errno> {
    match reply {
        MetaReply::Attr(attr) | MetaReply::Entry(attr) => Ok(attr),
        _ => Err(MetaFailure::Unexpected(of).into()),
    }
}

//! The mount's adapter: it turns each FUSE request into calls of the file engine, and their results into a reply.
//!
//! | module | operations |
//! |---|---|
//! | [`names`] | LOOKUP, MKNOD, MKDIR, SYMLINK, LINK, UNLINK, RMDIR, RENAME |
//! | [`attributes`], [`xattrs`] | GETATTR, STATX, SETATTR, STATFS; extended attributes |
//! | [`open`], `handles` | OPEN, CREATE, TMPFILE, RELEASE, FLUSH, OPENDIR |
//! | `contents`, `syncfs` | READ, WRITE, FALLOCATE, LSEEK, COPY_FILE_RANGE, FSYNC; SYNCFS, DESTROY |
//! | [`directory`] | READDIR, READDIRPLUS |
//! | [`locking`] | GETLK, SETLK, SETLKW |
//! | `flags`, `atime` | IOCTL for chattr(1); `relatime` |
//! | `fenced` | the tree seen through a lock |
//! | `snapshots` | everything below a `.snap` |
//! | `kernel` | keeping the kernel's caches and the machine's processes in line with the engine |
//! | [`special`](crate::special) | everything below `.zabfs` |
//!
//! Coherence (`docs/internals/LEASES.md`). Names and attributes are cached under read leases, and files are FOPEN_DIRECT_IO, except
//! read-only ones with `cache=full`.
//!
//! While no metadata server answers, the attributes of the mount's root (alone) are those seen last.
//!
//! Bounds: the dispatcher's on requests, [`meta`](crate::meta)'s and [`data`](crate::data)'s on what is in flight.

mod atime;
mod attributes;
mod contents;
mod directory;
mod fenced;
mod flags;
mod handles;
mod kernel;
mod locking;
mod names;
mod open;
mod snapshots;
mod syncfs;
mod xattrs;

pub(crate) use fenced::ViewId;
pub(crate) use handles::{FileHandle, Handle};
pub(crate) use kernel::fence::Loss;
pub(crate) use kernel::pages::{PAGES_PATIENCE, WriteThroughScope};
pub(crate) use syncfs::PATIENCE as SYNC_PATIENCE;

use crate::backoff::Backoff;
use crate::core::padding::Sizing;
use crate::core::removers;
use crate::data::DataClient;
use crate::durable::{LOSSES_XATTR, SYNC_XATTR};
use crate::engine::{Caching, Engine, EngineConfig};
use crate::fuse::{Filesystem, Interrupt, Mount, Operation, Reply, RequestHeader, Waiting};
use crate::meta::MetaClient;
use crate::mount_options::CacheOptions;
use crate::self_calls::{HANDLE_IOCTL, KNOCK};
use crate::special::Special;
use bytes::Bytes;
use contents::Cursor;
use handles::Handles;
use kernel::Kernel;
use kernel::failed_writes::Writing;
use kernel::fence::{Effect, Fence};
use kernel::names::{Named, Names};
use kernel::pages::{ClosedFiles, Flush, PageCache, WriteThrough};
pub(crate) use kernel::permissions::Right;
use kernel::permissions::{reads_acl, sizing_of};
use open::Opening;
use protocol::{Attr, Errno, InodeId};
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::{Rc, Weak};
use std::time::Duration;
use tokio::sync::Notify;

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
    /// Reads update access times.
    pub relatime: bool,
    /// Requests fail after this time.
    pub timeout: Option<Duration>,
}

/// State of the mount as a whole.
#[derive(Default)]
struct MountState {
    /// The alias of the root, if a snapshot is mounted.
    snapshot_root: Cell<Option<InodeId>>,
    /// The top of a job's snapshot has a real `.zabfs`, which hides the special directory.
    hides_special: Cell<bool>,
    /// The root's attributes and access ACL as they were seen last.
    root_seen: RefCell<Option<Attr>>,
    root_acl_seen: RefCell<Option<Option<Vec<u8>>>>,
    reported: syncfs::Reported,
    destroyed: Notify,
    /// This process is taking the mount away, and syncs afterwards.
    is_leaving: Cell<bool>,
}

/// One mount's file system.
pub struct ZabFs {
    pub(crate) engine: Rc<Engine>,
    pub(crate) meta: Rc<MetaClient>,
    pub(crate) config: FsConfig,
    pub(crate) handles: Handles,
    pub(crate) waiting: Waiting,
    pub(crate) special: Special,
    pub(crate) kernel: Kernel,
    pub(crate) fence: Fence,
    names: Names,
    pages: PageCache,
    views: fenced::Views,
    state: MountState,
}

impl ZabFs {
    /// A file system over these clients. `waiting` is the dispatcher's table of unanswered requests.
    pub fn new(meta: Rc<MetaClient>, data: Rc<DataClient>, config: FsConfig, waiting: Waiting) -> Rc<Self> {
        let engine_config = EngineConfig {
            read_only: config.read_only,
            name: config.mountpoint.clone(),
            outlasts_silence: true,
        };
        Rc::new_cyclic(|observer: &Weak<Self>| Self {
            engine: Engine::start(meta.clone(), data, engine_config, Some(observer.clone())),
            meta,
            config,
            handles: Handles::default(),
            waiting,
            special: Special::default(),
            kernel: Kernel::default(),
            fence: Fence::default(),
            names: Names::default(),
            pages: PageCache::default(),
            views: fenced::Views::default(),
            state: MountState::default(),
        })
    }

    /// Applies a mount's cache options; to be called before it serves.
    pub fn set_cache_options(&self, options: &CacheOptions) {
        self.engine.set_cache_options(options);
        if options.write_through {
            self.set_write_through(WriteThroughScope::Suitable);
        }
        if !options.kernel {
            self.names.lending.switch_off();
        }
    }

    pub(crate) fn write_through(&self) -> WriteThroughScope {
        self.pages.writes_through.get()
    }

    pub(crate) fn set_write_through(&self, scope: WriteThroughScope) {
        self.pages.writes_through.set(scope);
    }

    /// Whether `write_through=always` would have saved many requests in the `interval` since the last call.
    pub(crate) fn suggests_write_through(&self, interval: Duration) -> bool {
        self.pages.advice.is_due(interval)
    }

    /// This process takes the mount away, and syncs afterwards.
    pub(crate) fn leave(&self) {
        self.state.is_leaving.set(true);
        self.engine.files.take_precautions();
    }

    /// It is mounted: tells the mount's device number and the kernel's capabilities. Without
    /// these a lost lock stops only its own descriptor, not the whole process.
    ///
    /// # Errors
    /// The mount's device cannot be duplicated.
    pub(crate) fn set_mount(&self, mount: &Mount) -> std::io::Result<()> {
        self.kernel.set_mount(mount)
    }

    /// Keeps what is shown when servers are gone: never ends.
    pub(crate) async fn keep_last_known(self: Rc<Self>) {
        loop {
            // Only once: asking would take the root from a silent mount, which nobody here needs. The kernel's requests refresh it.
            if self.state.root_seen.borrow().is_none() || self.state.root_acl_seen.borrow().is_none() {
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
        self.state.destroyed.notified().await;
    }

    /// Waits until every closed handle is closed in the metadata cluster too.
    pub async fn settle(&self) {
        self.engine.wait_for_closings().await;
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
        let pages = self.pages.find(self.inode(node)).map(|node| (node.write_backs.begun(), node));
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

    async fn answer(
        self: Rc<Self>,
        request: RequestHeader,
        operation: Operation,
        interrupt: Interrupt,
    ) -> Answer {
        self.note_call(request, &operation);
        let writing = Writing::begin(&self.handles, (request.pid, &operation), || self.bounds(request.node));
        let answer = self.route(request, operation, interrupt.clone()).await;
        if let Some(mut writing) = writing {
            writing.is_written = answer.is_ok() && !interrupt.is_abandoned();
        }
        answer
    }

    async fn route(
        self: Rc<Self>,
        request: RequestHeader,
        operation: Operation,
        interrupt: Interrupt,
    ) -> Answer {
        let is_direct_read = matches!(operation, Operation::Read { lock_owner: Some(_), .. });
        let _pinning = is_direct_read.then(|| self.pages.note_direct_read(request.pid));
        if !self.kernel.callers().sees_threads(request.pid) {
            interrupt.note_unseen();
        }
        if matches!(operation, Operation::Rename { .. } | Operation::Unlink { .. } | Operation::RmDir { .. })
        {
            self.names.unleased.borrow_mut().note_lock(request.node);
        }
        if let Operation::Ioctl { handle, command: HANDLE_IOCTL, .. } = operation {
            return Ok(Reply::Ioctl(0, Bytes::copy_from_slice(&handle.to_le_bytes())));
        }
        if matches!(&operation, Operation::RemoveXattr { name } if name == KNOCK.as_bytes()) {
            Box::pin(self.hold_knock(request.node)).await;
            return Err(Errno(libc::ENODATA));
        }
        if matches!(&operation, Operation::GetXattr { name, size: 0 } if name == SYNC_XATTR.as_bytes()) {
            // It reports a loss only once.
            interrupt.note_effect();
            return Box::pin(self.syncfs()).await.map(|_| Reply::XattrSize(0));
        }
        if let Operation::GetXattr { name, size } = &operation
            && name == LOSSES_XATTR.as_bytes()
        {
            return xattrs::sized(Box::pin(self.unheard_losses(request)).await?, *size);
        }
        if let Some(node) = kernel::reach::privately_named(request, &operation) {
            return Box::pin(self.look_up_private(node)).await;
        }
        if let Some(InodeId(node)) = self.alias_of(request.node, &operation) {
            return Box::pin(self.snapshot_operation(RequestHeader { node, ..request }, operation)).await;
        }
        self.await_detour(request, &operation).await;
        let _holder = self.note_lock_holder(request, &operation);
        if InodeId::LOCAL_BASE <= request.node {
            return Box::pin(self.special_operation(request, operation, interrupt)).await;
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
        let extension = kernel::pages::extension(request.node, &operation);
        let answer = self.answer_here(request, operation, interrupt.clone()).await;
        if let (Some(extension), Ok(reply), false) = (extension, &answer, interrupt.is_abandoned()) {
            self.note_extended(extension, reply);
        }
        if let Ok(Reply::Opened(opened) | Reply::Created(_, opened)) = &answer {
            if self.fence.losses() != losses {
                // The search that followed the loss could not see this descriptor.
                lost.extend(self.lost_handles_of(request.pid, &interrupt).await.unwrap_or_default());
            }
            self.taint(opened.handle, lost);
        }
        self.names.vanished.judge(request.pid, named, answer)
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
        self.names.removers.borrow_mut().begin(
            crate::os::boottime(),
            request.pid,
            act,
            crate::callers::process_of,
        );
    }

    /// Large futures are boxed: every request would pay for copying the largest.
    async fn answer_here(
        self: &Rc<Self>,
        request: RequestHeader,
        operation: Operation,
        interrupt: Interrupt,
    ) -> Answer {
        self.check_running(request.pid, &operation)?;
        let node = request.node;
        let growth = self.note_growth(request, &operation);
        let through = WriteThrough::of(self, &operation);
        self.note_act(request, &operation);
        if self.config.relatime {
            Box::pin(self.note_access(node, &operation)).await;
        }
        if let Operation::CopyFileRange { target_node, .. } = operation {
            self.waiting.retarget(request.unique, target_node, &operation);
        }
        match operation {
            Operation::Lookup { name } => self.lookup(request, name, &interrupt).await,
            Operation::GetAttr { handle } => {
                let attr = self.stat_for_kernel(request, handle).await?;
                Ok(Reply::Attributes(attr, self.attr_timeout(&attr)))
            }
            Operation::Statx { .. } => {
                let attr = self.stat_for_kernel(request, None).await?;
                Ok(Reply::Statx(attr, self.attr_timeout(&attr)))
            }
            Operation::SetAttr(change) => Box::pin(self.setattr(request, change, &interrupt)).await,
            Operation::ReadLink => {
                Ok(Reply::Data(self.engine.namespace.read_link(self.inode(node)).await?.into()))
            }
            Operation::Symlink { name, target } => self.symlink(request, name, target, &interrupt).await,
            Operation::MkNod { name, mode, rdev, umask } => {
                self.mknod(request, name, (mode, umask), rdev, &interrupt).await
            }
            Operation::MkDir { name, mode, umask } => {
                self.mkdir(request, name, (mode, umask), &interrupt).await
            }
            Operation::Unlink { name } => self.remove(request, name, false, &interrupt).await,
            Operation::RmDir { name } => self.remove(request, name, true, &interrupt).await,
            Operation::Rename { name, new_parent, new_name, flags } => {
                Box::pin(self.rename(request, name, (new_parent, new_name), flags, &interrupt)).await
            }
            Operation::Link { source, name } => Box::pin(self.link(request, source, name, &interrupt)).await,
            Operation::Open { flags, kill_suid_gid } => {
                let opening = Opening { request, flags, kill_suid_gid, caller: &interrupt };
                Box::pin(self.open(node, opening)).await.map(Reply::Opened)
            }
            Operation::Create { name, flags, mode, umask, kill_suid_gid } => {
                let opening = Opening { request, flags, kill_suid_gid, caller: &interrupt };
                Box::pin(self.create(name, (mode, umask), opening)).await
            }
            Operation::TmpFile { flags, mode, umask } => {
                let opening = Opening { request, flags, kill_suid_gid: false, caller: &interrupt };
                Box::pin(self.tmpfile((mode, umask), opening)).await
            }
            Operation::Read { handle, offset, size, lock_owner, flags, .. } => {
                let caching =
                    if flags as i32 & libc::O_DIRECT == 0 { Caching::Fill } else { Caching::Bypass };
                match lock_owner {
                    Some(_) => {
                        let reading = Box::pin(self.read(node, handle, offset, size, caching));
                        self.pages.advice.count(self, (handle, size), reading).await.map(Reply::DataParts)
                    }
                    // The kernel names one unless it reads for its page cache.
                    None => Box::pin(self.read_pages(request, handle, offset, size, &interrupt)).await,
                }
            }
            Operation::Write(write) => {
                let offset = (!write.from_cache).then_some(write.offset);
                let is_append = write.flags as i32 & libc::O_APPEND != 0;
                let end =
                    offset.filter(|_| is_append).map(|offset| offset.saturating_add(write.data.len() as u64));
                // The kernel has locked the pages of a cached descriptor's write, and fills them itself.
                let file = self.handles.file(write.handle).ok();
                let is_direct = !file.as_ref().is_some_and(|file| file.is_cached.get());
                let is_in_view = file.as_ref().is_some_and(|file| file.is_in_view());
                let size = write.offset.saturating_add(write.data.len() as u64);
                let cached = file.as_ref().filter(|_| offset.is_some() && !is_direct);
                let _running = cached.map(|file| file.pages.begin_cached_write(size));
                if cached.is_some() {
                    Box::pin(self.admit_size(node, size, &interrupt)).await?;
                }
                let (end, writing) =
                    (end.filter(|_| through.is_none()), Box::pin(self.write(node, write, &interrupt)));
                let reply = match through {
                    Some(through) => Box::pin(through.run(writing, (request.pid, &interrupt))).await?,
                    None => writing.await?,
                };
                if let Some(end) = end {
                    Box::pin(self.correct_append(request, end)).await;
                }
                match &growth {
                    Some(growth) if is_direct => Box::pin(growth.await_turn(&interrupt)).await,
                    Some(growth) if self.pages.writes_through.get() == WriteThroughScope::All => {
                        growth.skip_turn()
                    }
                    _ => {}
                }
                // Otherwise the size that rises, if any, is not this node's.
                if let Some(offset) = offset.filter(|_| !is_in_view && !interrupt.is_abandoned()) {
                    self.note_written(node, offset, &reply);
                }
                Ok(reply)
            }
            Operation::StatFs => self.statfs(self.inode(node)).await,
            Operation::Release { handle, lock_owner, flock_unlock, .. } => {
                self.release(handle, flock_unlock.then_some(lock_owner));
                Ok(Reply::Done)
            }
            Operation::Flush { handle, lock_owner } => {
                self.sizes().note_writes_taken(node);
                self.flush(node, handle, lock_owner).await
            }
            Operation::Fsync { handle, .. } => Box::pin(self.fsync(handle)).await,
            Operation::SetXattr { name, value, flags, kill_sgid } => {
                Box::pin(self.setxattr(request, name, &value, (flags, kill_sgid), &interrupt)).await
            }
            Operation::GetXattr { name, size } => self.getxattr(node, name, size).await,
            Operation::ListXattr { size } => self.listxattr(request, size).await,
            Operation::RemoveXattr { name } => Box::pin(self.removexattr(request, name, &interrupt)).await,
            Operation::OpenDir { flags } => Ok(self.opendir(node, flags)),
            Operation::ReadDir { handle, offset, size, plus } => {
                Box::pin(self.readdir(request, handle, offset, size, plus)).await
            }
            Operation::ReleaseDir { handle, .. } => {
                self.handles.remove(handle);
                Ok(Reply::Done)
            }
            Operation::FsyncDir { handle, .. } => Box::pin(self.fsyncdir(handle)).await,
            Operation::GetLock(lock) => self.getlk(node, lock).await,
            Operation::SetLock { lock, wait } => Box::pin(self.setlk(request, lock, wait, interrupt)).await,
            Operation::Fallocate { handle, offset, length, mode } => {
                let _suspended = self.suspend_sizes(growth.as_ref());
                let reply =
                    Box::pin(self.fallocate(request, handle, offset, length, mode, &interrupt)).await?;
                if let Some(growth) = &growth {
                    Box::pin(growth.drop_padding(&interrupt)).await;
                }
                Ok(reply)
            }
            Operation::SyncFs => Box::pin(self.sync_for_kernel(request)).await,
            Operation::Ioctl { command, input, output_size, .. } => {
                Box::pin(self.ioctl(request, command, (&input, output_size), &interrupt)).await
            }
            Operation::Seek { handle, offset, whence } => {
                Box::pin(self.seek(request, handle, (offset, whence), &interrupt)).await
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
                let _suspended = self.suspend_sizes(growth.as_ref());
                let to = Cursor { node: target_node, handle: target_handle, offset: target_offset };
                let cursors = (Cursor { node, handle, offset }, to);
                let reply = Box::pin(self.copy_range(request, cursors, length, &interrupt)).await?;
                if let Some(growth) = &growth {
                    Box::pin(growth.drop_padding(&interrupt)).await;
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
        if let Some(reply) = Flush::answer(&self, request, &operation) {
            return reply;
        }
        let (sizing, is_acl, caller) = (sizing_of(&operation), reads_acl(&operation), interrupt.clone());
        let through = WriteThrough::of(&self, &operation);
        let began = tokio::time::Instant::now();
        let answer = self.clone().answer(request, operation, interrupt).await;
        self.names.vanished.note_wait(request.pid, began);
        if let (Some(refused), Err(_)) = (through, &answer) {
            refused.drop_pages();
        }
        if let Ok(reply) = &answer {
            self.note_permissions(
                request,
                reply,
                if caller.is_abandoned() { Sizing::Offers } else { sizing },
            );
        }
        if is_acl {
            self.note_acl(request.node, &answer);
        }
        self.names.removers.borrow_mut().end(crate::os::boottime(), request.pid);
        answer.unwrap_or_else(Reply::Error)
    }

    fn forget(&self, node: u64, lookups: u64) {
        if InodeId::LOCAL_BASE <= node {
            self.special.forget(node, lookups);
            if self.special.node(node).is_none() {
                self.sizes().forget(node);
                self.kernel.permissions.forget(node);
                self.names.twins.forget(node);
            }
        } else if self.names.lending.forget(node, lookups) {
            ClosedFiles(self).forget(InodeId(node));
            self.sizes().forget(node);
            self.names.vanished.forget(InodeId(node));
            self.names.moves.forget(InodeId(node));
            if self.stop_referring(InodeId(node)) {
                self.meta.forget_nameless(InodeId(node));
            }
        }
    }

    fn retrieved(&self, unique: u64, bytes: &[u8]) {
        self.kernel.note_retrieved(unique, bytes);
    }

    async fn unmounting(self: Rc<Self>) {
        self.engine.files.take_precautions();
        if !self.state.is_leaving.get() {
            // The kernel takes no error. It is in the log, and the exit status has it.
            let _ = self.sync_in_time().await;
        }
    }

    fn destroy(&self) {
        self.state.destroyed.notify_one();
    }
}

//! How the mount gets hold of its own files, to have the kernel ask for their attributes or take their locks.
//!
//! | way | what it needs |
//! |---|---|
//! | the file handle | `CAP_DAC_READ_SEARCH` |
//! | a descriptor in `/proc` | a visible process that has one |
//! | a private name in `.zabfs` | no directory. Like any lookup, it voids the sizes that are on their way |
//! | the path | a special file; or a directory, which cannot have a second name |
//!
//! All but the descriptor begin at the mount point. If that is gone, hidden or read-only, they begin at a
//! [spare mount](crate::fuse::spare), or else above the directory from which the caller has reached the file.

use super::Kernel;
use super::callers::SEARCH_TIMEOUT;
use crate::core::padding::Sizing;
use crate::fs::{Answer, ZabFs};
use crate::fuse::{Operation, Reply, RequestHeader};
use crate::processes::{self, Device};
use crate::{special, threads};
use protocol::{Attr, Errno, FileKind, InodeId};
use std::ops::RangeInclusive;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;
use std::rc::Rc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;
use tokio::task::spawn_blocking;

/// With an inode's number, a name in `.zabfs` that exists only for the mount's own threads.
const PRIVATE_NAME: &str = "inode-";
/// The first lookup of `.zabfs` waits for the lock of the root, which a caller may hold.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

enum Way {
    /// Through this thread's descriptor, or else by the handle.
    Caller(u32),
    Search,
    /// Of this node.
    PrivateName(u64),
    Path(Vec<u8>),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Start {
    Mountpoint,
    Spare,
    /// Above a directory of this thread.
    Caller(u32),
}

#[derive(PartialEq, Eq)]
enum Miss {
    Unreachable,
    Late,
}

impl Way {
    /// An `O_PATH` descriptor. This blocks.
    fn refer(self, inode: InodeId, mountpoint: &Path, device: Device) -> Option<OwnedFd> {
        match self {
            Self::Caller(thread) => processes::refer_to(inode, thread, (mountpoint, device)),
            Self::Search => processes::refer_through_any(inode, device),
            Self::Path(path) => processes::refer_by_path(mountpoint, device, &path, inode),
            Self::PrivateName(node) => {
                let path = [special::NAME, format!("/{PRIVATE_NAME}{node}").as_bytes()].concat();
                let look_up = || processes::refer_by_path(mountpoint, device, &path, inode);
                let file = threads::watched(look_up)?;
                // This lookup fails, and so drops the name, which would keep the inode in the kernel.
                drop(look_up());
                Some(file)
            }
        }
    }
}

impl Kernel {
    /// Has the kernel ask for the size of a file that `reader` reads, unless it believes one that is `wanted`. Returns what it
    /// believes when that holds, or it has asked in vain, or after `patience`; `None` if the file cannot be reached.
    pub(in crate::fs) async fn correct_size(
        &self,
        inode: InodeId,
        reader: u32,
        wanted: RangeInclusive<u64>,
        patience: Duration,
    ) -> Option<u64> {
        if self.model.get().is_some() || !self.sees(reader) {
            return self.correct_size_anyhow(inode, reader, wanted, patience).await;
        }
        let correct = move |file| processes::correct_size(file, &wanted, patience);
        self.call(inode, (Start::Mountpoint, Way::Caller(reader)), Duration::MAX, correct).await.ok()
    }

    /// The same for a caller that may have no descriptor.
    pub(in crate::fs) async fn correct_size_anyhow(
        &self,
        inode: InodeId,
        caller: u32,
        wanted: RangeInclusive<u64>,
        patience: Duration,
    ) -> Option<u64> {
        if let Some(model) = self.model.get() {
            return model.correct_size(inode.0, wanted, patience).await;
        }
        let correct = move |file| processes::correct_size(file, &wanted, patience);
        self.call_somehow(inode, caller, LOOKUP_TIMEOUT, correct).await.ok()
    }

    /// The same for the node of a fenced view.
    pub(in crate::fs) async fn correct_view_size(
        &self,
        (node, inode): (u64, InodeId),
        caller: u32,
        wanted: RangeInclusive<u64>,
        patience: Duration,
    ) -> Option<u64> {
        if let Some(model) = self.model.get() {
            return model.correct_size(node, wanted, patience).await;
        }
        let correct = move |file| processes::correct_size(file, &wanted, patience);
        self.call_in_view((node, inode), caller, correct).await.ok()
    }

    pub(in crate::fs) async fn reaches_in_view(&self, file: (u64, InodeId)) -> bool {
        match self.model.get() {
            Some(model) => model.is_reachable(),
            None => self.call_in_view(file, 0, |_| Some(())).await != Err(Miss::Unreachable),
        }
    }

    pub(in crate::fs) async fn knock_in_view(&self, file: (u64, InodeId)) {
        match self.model.get() {
            Some(model) => _ = model.knock(file.0).await,
            None => _ = self.call_in_view(file, 0, knock).await,
        }
    }

    fn starts(&self, caller: u32) -> impl Iterator<Item = Start> {
        [Start::Mountpoint, Start::Spare]
            .into_iter()
            .chain(self.sees(caller).then_some(Start::Caller(caller)))
    }

    /// Only the private name is sure to lead to a view's node.
    async fn call_in_view<T: Send + 'static>(
        &self,
        (node, inode): (u64, InodeId),
        caller: u32,
        call: impl FnOnce(OwnedFd) -> Option<T> + Clone + Send + 'static,
    ) -> Result<T, Miss> {
        for start in self.starts(caller) {
            match self.call(inode, (start, Way::PrivateName(node)), LOOKUP_TIMEOUT, call.clone()).await {
                Err(Miss::Unreachable) => {}
                result => return result,
            }
        }
        Err(Miss::Unreachable)
    }

    /// Whether the mount can make calls on the file, now or when the root is unlocked.
    pub(in crate::fs) async fn reaches(&self, inode: InodeId) -> bool {
        match self.model.get() {
            Some(model) => model.is_reachable(),
            None => self.call_somehow(inode, 0, LOOKUP_TIMEOUT, |_| Some(())).await != Err(Miss::Unreachable),
        }
    }

    /// Has the kernel send a request for which it takes the file's lock. Returns when that is answered; false if there is none.
    pub(in crate::fs) async fn knock(&self, inode: InodeId) -> bool {
        match self.model.get() {
            Some(model) => model.knock(inode.0).await,
            None => self.call_somehow(inode, 0, Duration::MAX, knock).await.is_ok(),
        }
    }

    /// Tries each way until the call gives a result. `caller` may be 0, and `limit` is for the private name.
    async fn call_somehow<T: Send + 'static>(
        &self,
        inode: InodeId,
        caller: u32,
        limit: Duration,
        call: impl FnOnce(OwnedFd) -> Option<T> + Clone + Send + 'static,
    ) -> Result<T, Miss> {
        let (has_handles, is_seen) = (self.opens_by_handle.get(), self.sees(caller));
        let ways = [
            (has_handles, Start::Mountpoint, Way::Caller(0), Duration::MAX),
            (is_seen, Start::Mountpoint, Way::Caller(caller), SEARCH_TIMEOUT),
            (has_handles, Start::Spare, Way::Caller(0), Duration::MAX),
            (self.sees_processes.get() && !is_seen, Start::Mountpoint, Way::Search, SEARCH_TIMEOUT),
            (true, Start::Mountpoint, Way::PrivateName(inode.0), limit),
            (true, Start::Spare, Way::PrivateName(inode.0), limit),
            (is_seen, Start::Caller(caller), Way::PrivateName(inode.0), limit),
            (is_seen, Start::Mountpoint, Way::Search, SEARCH_TIMEOUT),
        ];
        for (_, start, way, limit) in ways.into_iter().filter(|(is_open, ..)| *is_open) {
            let is_private = matches!(way, Way::PrivateName(_));
            match self.call(inode, (start, way), limit, call.clone()).await {
                Err(Miss::Unreachable) => {}
                Err(Miss::Late) if !is_private => {}
                result => return result,
            }
        }
        Err(Miss::Unreachable)
    }

    /// Makes the call, if the file is found within `limit`.
    async fn call<T: Send + 'static>(
        &self,
        inode: InodeId,
        (start, way): (Start, Way),
        limit: Duration,
        call: impl FnOnce(OwnedFd) -> Option<T> + Send + 'static,
    ) -> Result<T, Miss> {
        let (device, mountpoint) =
            self.device.get().zip(self.mountpoint.get().cloned()).ok_or(Miss::Unreachable)?;
        let source = self.source.get().filter(|_| start == Start::Spare).cloned();
        self.start_watchdog();
        let work = move || {
            let spare = source.map(|source| source.mount()).transpose().map_err(|_| Miss::Unreachable)?;
            let root = spare
                .as_ref()
                .map_or(mountpoint, |root| format!("/proc/self/fd/{}/", root.as_raw_fd()).into());
            let (found, finding) = mpsc::sync_channel(0);
            let calling = threads::spawn_apart(move || {
                let file = match start {
                    Start::Mountpoint | Start::Spare => way.refer(inode, &root, device)?,
                    Start::Caller(thread) => {
                        let root = processes::root_above(thread, device)?;
                        way.refer(
                            inode,
                            format!("/proc/thread-self/fd/{}/", root.as_raw_fd()).as_ref(),
                            device,
                        )?
                    }
                };
                found.send(()).ok().and_then(|()| call(file))
            });
            let calling = calling.ok_or(Miss::Late)?;
            let finding = { finding }.recv_timeout(limit);
            // Whoever leaves the file system last waits for this process, so that must be the thread without the device.
            drop(spare);
            match finding {
                Ok(()) => calling.join().map_err(|_| Miss::Late)?.ok_or(Miss::Unreachable),
                Err(RecvTimeoutError::Timeout) => Err(Miss::Late),
                Err(RecvTimeoutError::Disconnected) => Err(Miss::Unreachable),
            }
        };
        spawn_blocking(work).await.unwrap_or(Err(Miss::Late))
    }
}

fn knock(file: OwnedFd) -> Option<()> {
    processes::knock(file).then_some(())
}

impl ZabFs {
    /// Has the kernel ask for the attributes of the request's node, unless it has this mode and these owners. Returns whether
    /// it has them then; `None` if the node cannot be reached.
    pub(in crate::fs) async fn correct_permissions(
        &self,
        request: RequestHeader,
        attr: Attr,
        patience: Duration,
    ) -> Option<bool> {
        if let Some(model) = self.kernel.model.get() {
            return model.correct_permissions(request.node, attr, patience).await;
        }
        let correct = move |file| processes::correct_permissions(file, &attr, patience);
        let result = self.call_for(request, &attr, correct).await;
        if result == Err(Miss::Late) { Some(false) } else { result.ok() }
    }

    /// As [`Kernel::knock`] for the request's node, of any kind. False if it cannot be reached.
    pub(in crate::fs) async fn knock_for(&self, request: RequestHeader, attr: &Attr) -> bool {
        match self.kernel.model.get() {
            Some(model) => model.knock(request.node).await,
            None => self.call_for(request, attr, knock).await != Err(Miss::Unreachable),
        }
    }

    /// As [`Kernel::knock`] for a directory.
    pub(in crate::fs) async fn knock_at_directory(&self, directory: InodeId) -> bool {
        let is_plain = !special::is_local(directory.0) || self.kernel.model.get().is_some();
        is_plain && self.kernel.knock(directory).await
            || self.call_by_path(self.node_id(directory), 0, Duration::MAX, knock).await.is_ok()
    }

    async fn call_for<T: Send + 'static>(
        &self,
        RequestHeader { node, pid, .. }: RequestHeader,
        &Attr { inode, kind, .. }: &Attr,
        call: impl FnOnce(OwnedFd) -> Option<T> + Clone + Send + 'static,
    ) -> Result<T, Miss> {
        let has_handle = node == inode.0 && self.kernel.opens_by_handle.get();
        for start in [Start::Mountpoint, Start::Spare].into_iter().filter(|_| has_handle) {
            match self.kernel.call(inode, (start, Way::Caller(0)), LOOKUP_TIMEOUT, call.clone()).await {
                Err(Miss::Unreachable) => {}
                result => return result,
            }
        }
        if kind == FileKind::Directory || special::is_local(inode.0) {
            self.call_by_path(node, pid, LOOKUP_TIMEOUT, call).await
        } else if node != inode.0 || self.pages.view_sizes.has_inode(inode) {
            // A descriptor does not show whether it is a view's.
            self.kernel.call_in_view((node, inode), pid, call).await
        } else {
            self.kernel.call_somehow(inode, pid, LOOKUP_TIMEOUT, call).await
        }
    }

    /// For a special file, or a directory, which may be in a view. `caller` may be 0.
    async fn call_by_path<T: Send + 'static>(
        &self,
        node: u64,
        caller: u32,
        limit: Duration,
        call: impl FnOnce(OwnedFd) -> Option<T> + Clone + Send + 'static,
    ) -> Result<T, Miss> {
        let (path, inode) = self.path_of(node).await.ok_or(Miss::Unreachable)?;
        for start in self.kernel.starts(caller) {
            match self.kernel.call(inode, (start, Way::Path(path.clone())), limit, call.clone()).await {
                Err(Miss::Unreachable) => {}
                result => return result,
            }
        }
        let has_moved = self.path_of(node).await.is_some_and(|(current, _)| current != path);
        Err(if has_moved { Miss::Late } else { Miss::Unreachable })
    }

    /// Below the mount point, with the inode's number that `stat` shows there.
    async fn path_of(&self, node: u64) -> Option<(Vec<u8>, InodeId)> {
        let (mut path, inode) = match self.special.node(node) {
            Some(special::Node::Fenced(view, node)) => (self.views.path(view)?, self.inode(node)),
            Some(special) => return Some((special.path()?, InodeId(node))),
            None => (Vec::new(), self.inode(node)),
        };
        if inode != self.config.root {
            path.extend(self.path_in_mount(inode).await?);
        }
        Some((path, inode))
    }

    /// The answer to a LOOKUP of a private name.
    pub(in crate::fs) async fn look_up_private(self: &Rc<Self>, thread: u32, node: u64) -> Answer {
        if let Some(special::Node::Fenced(view, outside)) = self.special.node(node) {
            let entry = self.view_entry(view, outside, self.attr(outside).await?);
            self.offer_in_view(thread, (entry.node, entry.attr.size), Sizing::Offers);
            return Ok(Reply::Entry(entry));
        }
        let attr = self.attr(node).await?;
        if attr.kind == FileKind::Directory || !self.names.lending.is_known(node) {
            return Err(Errno::ENOENT);
        }
        let entry = self.made(attr, None);
        // Nobody has waited for this size.
        self.kernel.invalidate_attributes(node);
        Ok(Reply::Entry(entry))
    }
}

/// The node whose private name a request looks up.
pub(in crate::fs) fn privately_named(request: RequestHeader, operation: &Operation) -> Option<u64> {
    let (special::ROOT, Operation::Lookup { name }) = (request.node, operation) else { return None };
    threads::own(request.pid)?;
    str::from_utf8(name).ok()?.strip_prefix(PRIVATE_NAME)?.parse().ok()
}

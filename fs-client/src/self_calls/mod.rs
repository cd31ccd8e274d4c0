//! [`SelfCalls`]: the mount's calls on its own files, which have the kernel ask for their attributes, take their locks or
//! write their pages back.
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

mod syscalls;
mod threads;
mod uring;

pub use syscalls::KNOCK;
pub(crate) use syscalls::{HANDLE_IOCTL, correct_permissions};
pub(crate) use threads::{is_flushing, own, spawn_apart};

use crate::callers::{Callers, Device, SEARCH_TIMEOUT, files};
use crate::fuse::watchdog::Watchdog;
use crate::fuse::{Mount, spare};
use crate::{simulation, special};
use protocol::InodeId;
use std::cell::{Cell, OnceCell};
use std::collections::BTreeSet;
use std::io;
use std::ops::RangeInclusive;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;
use tokio::task::spawn_blocking;

/// With an inode's number, a name in `.zabfs` that exists only for the mount's own threads.
pub(crate) const PRIVATE_NAME: &str = "inode-";
/// The first lookup of `.zabfs` waits for the lock of the root, which a caller may hold.
pub(crate) const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// A node of the kernel, and the inode's number that `stat` shows for it. They differ in a view.
type File = (u64, InodeId);

#[derive(Clone)]
pub(crate) enum Way {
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
pub(crate) enum Miss {
    Unreachable,
    Late,
}

impl Way {
    /// An `O_PATH` descriptor. This blocks.
    fn refer(self, inode: InodeId, mountpoint: &Path, device: Device) -> Option<OwnedFd> {
        match self {
            Self::Caller(thread) => syscalls::refer_to(inode, thread, (mountpoint, device)),
            Self::Search => files::refer_through_any(inode, device),
            Self::Path(path) => syscalls::refer_by_path(mountpoint, device, &path, inode),
            Self::PrivateName(node) => {
                let path = [special::NAME, format!("/{PRIVATE_NAME}{node}").as_bytes()].concat();
                let look_up = || syscalls::refer_by_path(mountpoint, device, &path, inode);
                let file = threads::watched(look_up)?;
                // This lookup fails, and so drops the name, which would keep the inode in the kernel.
                drop(look_up());
                Some(file)
            }
        }
    }
}

/// Those of one mount. Empty until it is mounted.
#[derive(Default)]
pub(crate) struct SelfCalls {
    pub(crate) callers: Callers,
    /// Takes the calls in a simulation.
    model: OnceCell<Rc<dyn simulation::Kernel>>,
    device: Cell<Option<Device>>,
    mountpoint: OnceCell<PathBuf>,
    source: OnceCell<Arc<spare::Source>>,
    opens_by_handle: Cell<bool>,
    watchdog: OnceCell<Option<Watchdog>>,
    count: Cell<u64>,
}

impl SelfCalls {
    pub(crate) fn set_model(&self, model: Rc<dyn simulation::Kernel>) {
        self.callers.set_model(model.clone());
        let _ = self.model.set(model);
    }

    pub(crate) fn set_mount(&self, mount: &Mount) -> io::Result<()> {
        self.callers.set_device(mount.device_number());
        self.device.set(Some(mount.device_number()));
        let _ = self.mountpoint.set(mount.mountpoint().to_owned());
        let _ = self.source.set(Arc::new(spare::Source::of(mount)?));
        self.opens_by_handle.set(syscalls::opens_by_handle());
        Ok(())
    }

    /// How many there have been.
    pub(crate) fn count(&self) -> u64 {
        self.count.get()
    }

    fn begin(&self) {
        self.count.update(|count| count + 1);
        self.start_watchdog();
    }

    /// To be called before another thread of this process waits inside the kernel for one of the mount's requests.
    pub(crate) fn start_watchdog(&self) {
        let Some(connection) = self.device.get().map(crate::fuse::mount::connection_of) else { return };
        self.watchdog.get_or_init(|| {
            let warn = |error: &io::Error| {
                tracing::warn!(%error, "no watchdog: if this process is killed, the mount may hang until 'umount -f'");
            };
            Watchdog::start(connection).inspect_err(warn).ok()
        });
    }

    /// Has the kernel look up a directory by its path in the mount, as far as that succeeds.
    pub(crate) async fn look_up(&self, path: Vec<u8>) {
        let Some((device, mountpoint)) = self.device.get().zip(self.mountpoint.get().cloned()) else {
            return;
        };
        self.begin();
        let _ = spawn_blocking(move || {
            threads::apart(move || threads::watched(|| drop(syscalls::look_up(&mountpoint, device, &path))))
        })
        .await;
    }

    /// Whether io_uring advances the position of the file with this path below the mount point; `None` if that cannot be tried.
    ///
    /// It starts no watchdog, whose thread would keep the terminal or pipes that a starting daemon still has.
    pub(crate) async fn advances_position(&self, path: Vec<u8>, inode: InodeId) -> Option<bool> {
        let (device, mountpoint) = self.device.get().zip(self.mountpoint.get().cloned())?;
        let probe =
            move || uring::advances_position(syscalls::refer_by_path(&mountpoint, device, &path, inode)?);
        spawn_blocking(move || threads::apart(probe)).await.ok()??
    }

    /// Whether [`Self::correct_size`] can reach the files that a caller has open.
    pub(crate) fn reaches_files_of(&self, caller: u32) -> bool {
        self.opens_by_handle.get() || self.callers.sees(caller)
    }

    /// As [`files::inodes_in_use`]; `None` if the mount's users cannot be seen.
    pub(crate) async fn inodes_in_use(&self) -> Option<BTreeSet<InodeId>> {
        let device = self.callers.device()?;
        self.callers.count_search();
        self.start_watchdog();
        spawn_blocking(move || threads::apart(move || files::inodes_in_use(device))).await.ok()?
    }

    /// Has the kernel ask for the size of a file that `reader` reads, unless it believes one that is `wanted`. Returns what it
    /// believes when that holds, or it has asked in vain, or after `patience`; `None` if the file cannot be reached.
    pub(crate) async fn correct_size(
        &self,
        file @ (node, inode): File,
        reader: u32,
        wanted: RangeInclusive<u64>,
        patience: Duration,
    ) -> Option<u64> {
        if self.model.get().is_some() || node != inode.0 || !self.callers.sees(reader) {
            return self.correct_size_anyhow(file, reader, wanted, patience).await;
        }
        let correct = move |file| syscalls::correct_size(file, &wanted, patience);
        self.call(inode, (Start::Mountpoint, Way::Caller(reader)), Duration::MAX, correct).await.ok()
    }

    /// The same for a caller that may have no descriptor.
    pub(crate) async fn correct_size_anyhow(
        &self,
        file: File,
        caller: u32,
        wanted: RangeInclusive<u64>,
        patience: Duration,
    ) -> Option<u64> {
        if let Some(model) = self.model.get() {
            return model.correct_size(file.0, wanted, patience).await;
        }
        let correct = move |file| syscalls::correct_size(file, &wanted, patience);
        self.call_somehow(file, caller, LOOKUP_TIMEOUT, correct).await.ok()
    }

    pub(crate) async fn call_by_handle<T: Send + 'static>(
        &self,
        inode: InodeId,
        call: impl FnOnce(OwnedFd) -> Option<T> + Clone + Send + 'static,
    ) -> Result<T, Miss> {
        if !self.opens_by_handle.get() {
            return Err(Miss::Unreachable);
        }
        self.call_one_way((inode, Way::Caller(0)), 0, LOOKUP_TIMEOUT, call).await
    }

    /// Tries each start. `caller` may be 0.
    pub(crate) async fn call_one_way<T: Send + 'static>(
        &self,
        (inode, way): (InodeId, Way),
        caller: u32,
        limit: Duration,
        call: impl FnOnce(OwnedFd) -> Option<T> + Clone + Send + 'static,
    ) -> Result<T, Miss> {
        let above = self.callers.sees(caller).then_some(Start::Caller(caller));
        for start in [Start::Mountpoint, Start::Spare].into_iter().chain(above) {
            match self.call(inode, (start, way.clone()), limit, call.clone()).await {
                Err(Miss::Unreachable) => {}
                result => return result,
            }
        }
        Err(Miss::Unreachable)
    }

    /// Whether the mount can make calls on the file, now or when the root is unlocked.
    pub(crate) async fn reaches(&self, file: File) -> bool {
        match self.model.get() {
            Some(model) => model.is_reachable(),
            None => self.call_somehow(file, 0, LOOKUP_TIMEOUT, |_| Some(())).await != Err(Miss::Unreachable),
        }
    }

    /// Has the kernel send a request for which it takes the file's lock. Returns when that is answered; false if there is none.
    pub(crate) async fn knock(&self, file: File) -> bool {
        match self.model.get() {
            Some(model) => model.knock(file.0).await,
            None => self.call_somehow(file, 0, Duration::MAX, knock).await.is_ok(),
        }
    }

    /// Has the kernel send a SETATTR that sets only the access time to now. Returns whether that has succeeded.
    pub(crate) async fn touch(&self, file: File) -> bool {
        if let Some(model) = self.model.get() {
            return model.touch(file.0).await;
        }
        self.call_somehow(file, 0, LOOKUP_TIMEOUT, |file| Some(syscalls::touch(file))).await == Ok(true)
    }

    /// Has the kernel write back a file's dirty pages, and keep them. False if it cannot be made to. `caller` may be 0.
    pub(crate) async fn flush(&self, file: File, caller: u32) -> bool {
        // Another way would not help where this one finds the file.
        let flush = |file| Some(syscalls::flush(file).is_some());
        self.call_somehow(file, caller, LOOKUP_TIMEOUT, flush).await == Ok(true)
    }

    /// Tries each way until the call gives a result. `caller` may be 0, and `limit` is for the private name.
    pub(crate) async fn call_somehow<T: Send + 'static>(
        &self,
        (node, inode): File,
        caller: u32,
        limit: Duration,
        call: impl FnOnce(OwnedFd) -> Option<T> + Clone + Send + 'static,
    ) -> Result<T, Miss> {
        if node != inode.0 {
            // Nothing else is sure to lead to a view's node.
            return self.call_one_way((inode, Way::PrivateName(node)), caller, limit, call).await;
        }
        let (has_handles, is_seen) = (self.opens_by_handle.get(), self.callers.sees(caller));
        let ways = [
            (has_handles, Start::Mountpoint, Way::Caller(0), Duration::MAX),
            (is_seen, Start::Mountpoint, Way::Caller(caller), SEARCH_TIMEOUT),
            (has_handles, Start::Spare, Way::Caller(0), Duration::MAX),
            (true, Start::Mountpoint, Way::PrivateName(inode.0), limit),
            (true, Start::Spare, Way::PrivateName(inode.0), limit),
            (is_seen, Start::Caller(caller), Way::PrivateName(inode.0), limit),
            (self.callers.device().is_some(), Start::Mountpoint, Way::Search, SEARCH_TIMEOUT),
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
        self.begin();
        if matches!(way, Way::Search) {
            self.callers.count_search();
        }
        let work = move || {
            let spare = source.map(|source| source.mount()).transpose().map_err(|_| Miss::Unreachable)?;
            let root = spare
                .as_ref()
                .map_or(mountpoint, |root| format!("/proc/self/fd/{}/", root.as_raw_fd()).into());
            let (found, finding) = mpsc::sync_channel(0);
            let calling = spawn_apart(move || {
                let file = match start {
                    Start::Mountpoint | Start::Spare => way.refer(inode, &root, device)?,
                    Start::Caller(thread) => {
                        let root = syscalls::root_above(thread, device)?;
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

pub(crate) fn knock(file: OwnedFd) -> Option<()> {
    syscalls::knock(file).then_some(())
}

/// Asks the mount which handle a descriptor of another process is. Blocks.
pub(crate) fn handle_of(pid: u32, fd: u32, device: Device) -> Option<u64> {
    threads::apart(move || syscalls::handle_of(pid, fd, device))?
}

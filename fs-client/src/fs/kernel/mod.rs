//! Keeping the kernel's caches and the machine's processes in line with the engine.
//!
//! | module | job |
//! |---|---|
//! | this one | [`Kernel`]: invalidations, and what is known about the mount |
//! | `callers` | the progress of the threads that use it |
//! | `reach` | the calls that it makes on its own files |
//! | `observer`, `cache` | the engine's events; the timeouts that the kernel gets |
//! | `names` | names that other mounts remove or move while the kernel uses them |
//! | `pages` | the page cache: mappings, write-back, sizes |
//! | `permissions` | the modes and owners that the kernel checks against |
//! | `fence`, `stop`, `removals` | refusing changes after the loss of a lock, or of deferred work |
//! | `memory` | `-o memory` |

pub(super) mod cache;
mod callers;
pub(super) mod fence;
mod memory;
pub(super) mod names;
mod observer;
pub(super) mod pages;
pub(super) mod permissions;
pub(super) mod reach;
mod removals;
mod stop;

use crate::backoff::Backoff;
use crate::fuse::init::Limitations;
use crate::fuse::notify::Known;
use crate::fuse::watchdog::Watchdog;
use crate::fuse::{Mount, Notifier, fatal, mountinfo, spare};
use crate::processes::{self, Device};
use crate::{simulation, threads};
use protocol::InodeId;
use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::{spawn_blocking, yield_now};
use tokio::time::timeout;

/// A kernel that sends requests without a pause for so long has handed over those that were queued at the start.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(100);

/// Empty until the file system is mounted.
#[derive(Default)]
pub(crate) struct Kernel {
    notifier: OnceCell<Notifier>,
    /// Stands for the notifier in a simulation.
    model: OnceCell<Rc<dyn simulation::Kernel>>,
    device: Cell<Option<Device>>,
    mountpoint: OnceCell<PathBuf>,
    source: OnceCell<Arc<spare::Source>>,
    sees_processes: Cell<bool>,
    sees_processor_time: Cell<bool>,
    census: RefCell<threads::Census>,
    opens_by_handle: Cell<bool>,
    ignores_permissions: Cell<bool>,
    limitations: Cell<Limitations>,
    watchdog: OnceCell<Option<Watchdog>>,
    pub(in crate::fs) permissions: permissions::KernelPermissions,
}

impl Kernel {
    pub(in crate::fs) fn set_notifier(&self, notifier: Notifier) {
        // There is one mount.
        let _ = self.notifier.set(notifier);
    }

    pub(crate) fn set_model(&self, model: Rc<dyn simulation::Kernel>) {
        let _ = self.model.set(model);
    }

    pub(in crate::fs) fn set_mount(&self, mount: &Mount) -> io::Result<()> {
        self.set_notifier(mount.notifier()?);
        self.device.set(Some(mount.device_number()));
        let _ = self.mountpoint.set(mount.mountpoint().to_owned());
        let _ = self.source.set(Arc::new(spare::Source::of(mount)?));
        self.sees_processes.set(fatal::proc_is_ours());
        self.sees_processor_time.set(threads::show_processor_time());
        self.opens_by_handle.set(processes::opens_by_handle());
        self.ignores_permissions.set(mount.granted().ignores_permissions());
        self.limitations.set(Limitations::of(&mount.granted(), mount.is_block()));
        Ok(())
    }

    /// The number by which `/proc` names the mount; `None` if `/proc` does not show its callers.
    pub(in crate::fs) fn device(&self) -> Option<Device> {
        self.device.get().filter(|_| self.sees_processes.get())
    }

    fn checks_access(&self) -> bool {
        !self.ignores_permissions.get()
    }

    pub(crate) fn limitations(&self) -> Limitations {
        self.limitations.get()
    }

    /// To be called before another thread of this process waits inside the kernel for one of the mount's requests.
    pub(in crate::fs) fn start_watchdog(&self) {
        let Some(connection) = self.device.get().map(crate::fuse::mount::connection_of) else { return };
        self.watchdog.get_or_init(|| {
            let warn = |error: &io::Error| {
                tracing::warn!(%error, "no watchdog: if this process is killed, the mount may hang until 'umount -f'");
            };
            Watchdog::start(connection).inspect_err(warn).ok()
        });
    }

    /// Has the kernel write back and drop the node's pages that touch `range`.
    pub(in crate::fs) async fn invalidate(&self, node: u64, range: Range<u64>) -> io::Result<()> {
        if let Some(model) = self.model.get() {
            model.invalidate_pages(node, range).await;
            return Ok(());
        }
        let length = if range.end > i64::MAX as u64 { 0 } else { range.end - range.start };
        self.notify_blocking(move |notifier| notifier.inval_inode(node, range.start, length)).await.map(drop)
    }

    /// Has the kernel drop the node's attributes; never blocks. It fails only when the mount is gone, and with it the cache.
    pub(in crate::fs) fn invalidate_attributes(&self, node: u64) -> Known {
        if let Some(model) = self.model.get() {
            return model.invalidate_attributes(node);
        }
        self.notifier.get().and_then(|notifier| notifier.inval_attributes(node).ok()).unwrap_or(Known::No)
    }

    /// Has the kernel drop a name, and detach what is mounted on it. Waits for the directory's lock.
    pub(in crate::fs) async fn invalidate_entry(&self, parent: u64, name: &[u8]) -> io::Result<Known> {
        if let Some(model) = self.model.get() {
            return Ok(model.invalidate_entry(parent, name, false).await);
        }
        let name = name.to_vec();
        self.notify_blocking(move |notifier| notifier.inval_entry(parent, &name)).await
    }

    /// Has the kernel look a name up again at its next use. Waits for the directory's lock.
    pub(in crate::fs) async fn expire_entry(&self, parent: u64, name: &[u8]) -> io::Result<Known> {
        if let Some(model) = self.model.get() {
            return Ok(model.invalidate_entry(parent, name, true).await);
        }
        let name = name.to_vec();
        self.notify_blocking(move |notifier| notifier.expire_entry(parent, &name)).await
    }

    /// The options that the kernel lists for the mount now.
    pub(in crate::fs) fn options(&self) -> Vec<String> {
        self.mountpoint
            .get()
            .and_then(|mountpoint| mountinfo::options_at(mountpoint).ok())
            .unwrap_or_default()
    }

    /// Has the kernel look up a directory by its path in the mount, as far as that succeeds.
    pub(in crate::fs) async fn look_up(&self, path: Vec<u8>) {
        let Some((device, mountpoint)) = self.device.get().zip(self.mountpoint.get().cloned()) else {
            return;
        };
        self.start_watchdog();
        let _ = spawn_blocking(move || {
            threads::apart(move || drop(processes::look_up(&mountpoint, device, &path)))
        })
        .await;
    }

    /// Whether the descriptors of a caller can be seen.
    pub(in crate::fs) fn sees(&self, caller: u32) -> bool {
        self.device.get().is_none() || (self.sees_processes.get() && processes::shows_descriptors(caller))
    }

    /// Whether [`Self::correct_size`] can reach the files that a caller has open.
    pub(in crate::fs) fn reaches_files_of(&self, caller: u32) -> bool {
        self.opens_by_handle.get() || self.sees(caller)
    }

    /// Has the kernel forget those of these nodes that nothing uses. It fails before Linux 6.18.
    pub(in crate::fs) async fn prune(&self, nodes: Vec<u64>) -> io::Result<Known> {
        self.notify_blocking(move |notifier| notifier.prune(&nodes)).await
    }

    /// As [`processes::inodes_in_use`]; `None` if the mount's users cannot be seen.
    pub(in crate::fs) async fn inodes_in_use(&self) -> Option<BTreeSet<InodeId>> {
        let device = self.device()?;
        self.start_watchdog();
        spawn_blocking(move || threads::apart(move || processes::inodes_in_use(device))).await.ok()?
    }

    /// Says that a polled file may be ready; never blocks.
    pub(crate) fn wake_poll(&self, poll_handle: u64) {
        if let Some(notifier) = self.notifier.get() {
            // It fails only when the mount is gone.
            let _ = notifier.poll_wakeup(poll_handle);
        }
    }

    /// Sends a notification that may wait for one of the mount's requests.
    async fn notify_blocking(
        &self,
        send: impl FnOnce(Notifier) -> io::Result<Known> + Send + 'static,
    ) -> io::Result<Known> {
        let Some(notifier) = self.notifier.get().cloned() else { return Ok(Known::No) };
        self.start_watchdog();
        spawn_blocking(move || send(notifier)).await?
    }

    /// Returns when the dispatcher has read the requests that the kernel has queued so far.
    pub(crate) async fn drain_requests(&self) {
        if self.model.get().is_some() {
            // Each request has a task there, which may not have run yet.
            return yield_now().await;
        }
        let Some(notifier) = self.notifier.get() else { return };
        let draining = async {
            let mut backoff = Backoff::new(Duration::from_millis(1), Duration::from_millis(4));
            while notifier.has_unread_requests() {
                backoff.wait().await;
            }
        };
        let _ = timeout(DRAIN_TIMEOUT, draining).await;
    }
}

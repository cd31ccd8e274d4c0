//! Keeping the kernel's caches and the machine's processes in line with the engine.
//!
//! | module | job |
//! |---|---|
//! | this one | [`Kernel`]: invalidations, and what is known about the mount |
//! | `reach` | the way to one of its own nodes |
//! | `observer`, `cache` | the engine's events; the timeouts that the kernel gets |
//! | `names` | names that other mounts remove or move while the kernel uses them |
//! | `pages` | the page cache: mappings, write-back, sizes |
//! | `permissions` | the modes and owners that the kernel checks against |
//! | `fence`, `stop`, `removals` | refusing changes after the loss of a lock, or of deferred work |
//! | `failed_writes` | the truncation that the kernel makes after a failed write |
//! | `memory` | `-o memory` |

pub(super) mod cache;
pub(super) mod failed_writes;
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
use crate::callers::Callers;
use crate::fuse::init::Limitations;
use crate::fuse::notify::Known;
use crate::fuse::{Mount, Notifier, mountinfo};
use crate::self_calls::SelfCalls;
use crate::simulation;
use bytes::Bytes;
use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::{spawn_blocking, yield_now};
use tokio::time::timeout;

/// A kernel that sends requests without a pause for so long has handed over those that were queued at the start.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(100);
/// The kernel queues retrieved bytes at once, so only a broken connection takes this long.
const RETRIEVE_TIMEOUT: Duration = Duration::from_secs(1);

/// Empty until the file system is mounted.
#[derive(Default)]
pub(crate) struct Kernel {
    notifier: OnceCell<Notifier>,
    /// Stands for the notifier in a simulation.
    model: OnceCell<Rc<dyn simulation::Kernel>>,
    mountpoint: OnceCell<PathBuf>,
    pub(crate) self_calls: SelfCalls,
    ignores_permissions: Cell<bool>,
    limitations: Cell<Limitations>,
    /// The questions for cached bytes that are not answered, and the number of the last one.
    retrievals: RefCell<BTreeMap<u64, oneshot::Sender<Bytes>>>,
    last_retrieval: Cell<u64>,
    pub(in crate::fs) permissions: permissions::KernelPermissions,
}

impl Kernel {
    fn set_notifier(&self, notifier: Notifier) {
        // There is one mount.
        let _ = self.notifier.set(notifier);
    }

    pub(crate) fn set_model(&self, model: Rc<dyn simulation::Kernel>) {
        self.self_calls.set_model(model.clone());
        let _ = self.model.set(model);
    }

    pub(in crate::fs) fn set_mount(&self, mount: &Mount) -> io::Result<()> {
        self.set_notifier(mount.notifier()?);
        self.self_calls.set_mount(mount)?;
        let _ = self.mountpoint.set(mount.mountpoint().to_owned());
        self.ignores_permissions.set(mount.granted().ignores_permissions());
        self.limitations.set(Limitations::of(&mount.granted(), mount.is_block()));
        Ok(())
    }

    pub(crate) fn callers(&self) -> &Callers {
        &self.self_calls.callers
    }

    fn checks_access(&self) -> bool {
        !self.ignores_permissions.get()
    }

    pub(crate) fn limitations(&self) -> Limitations {
        self.limitations.get()
    }

    /// Whether a thread belongs to io_uring, which does not advance the positions of direct descriptors here.
    pub(crate) fn loses_position_of(&self, opener: u32) -> bool {
        // The kernel names those threads so.
        self.limitations().loses_positions && crate::callers::command_of(opener).starts_with("iou-")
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

    /// What the node's pages have in `range`, up to the first that is not cached. It waits for no page.
    pub(in crate::fs) async fn retrieve(&self, node: u64, range: Range<u64>) -> Option<Bytes> {
        if let Some(model) = self.model.get() {
            return Some(model.retrieve(node, range));
        }
        self.last_retrieval.update(|last| last + 2);
        let (unique, (sender, bytes)) = (self.last_retrieval.get(), oneshot::channel());
        let size = u32::try_from(range.end - range.start).ok()?;
        self.notifier.get()?.retrieve(unique, node, range.start, size).ok().filter(|it| *it == Known::Yes)?;
        self.retrievals.borrow_mut().insert(unique, sender);
        let bytes = timeout(RETRIEVE_TIMEOUT, bytes).await;
        self.retrievals.borrow_mut().remove(&unique);
        bytes.ok()?.ok()
    }

    pub(in crate::fs) fn note_retrieved(&self, unique: u64, bytes: &[u8]) {
        if let Some(asker) = self.retrievals.borrow_mut().remove(&unique) {
            let _ = asker.send(Bytes::copy_from_slice(bytes));
        }
    }

    /// Has the kernel drop the node's attributes; never blocks. It fails only when the mount is gone, and with it the cache.
    pub(crate) fn invalidate_attributes(&self, node: u64) -> Known {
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

    /// Has the kernel forget those of these nodes that nothing uses. It fails before Linux 6.18.
    pub(in crate::fs) async fn prune(&self, nodes: Vec<u64>) -> io::Result<Known> {
        self.notify_blocking(move |notifier| notifier.prune(&nodes)).await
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
        self.self_calls.start_watchdog();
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

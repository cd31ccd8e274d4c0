//! How the mount gets hold of its own files, to have the kernel ask for their sizes or take their locks.
//!
//! | way | what it needs |
//! |---|---|
//! | the file handle | `CAP_DAC_READ_SEARCH` |
//! | a descriptor in `/proc` | a visible process that has one |
//! | a private name in `.zabfs` | a regular file. Like any lookup, it voids the sizes that are on their way |
//! | the path | a directory, which cannot have a second name |

use super::Kernel;
use super::callers::{SEARCH_TIMEOUT, run_within};
use crate::fs::{Answer, ZabFs};
use crate::fuse::{Operation, Reply, RequestHeader};
use crate::{processes, special, threads};
use protocol::{Errno, FileKind, InodeId};
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::time::Duration;
use tokio::task::spawn_blocking;

/// With an inode's number, a name in `.zabfs` that exists only for the mount's own threads.
const PRIVATE_NAME: &str = "inode-";
/// The first lookup of `.zabfs` waits for the lock of the root, which a caller may hold.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

impl Kernel {
    /// An `O_PATH` descriptor of the file, for a caller whose own descriptors are hidden.
    pub(super) async fn refer_through_any(&self, inode: InodeId) -> Option<OwnedFd> {
        self.refer_within(inode, LOOKUP_TIMEOUT).await?
    }

    /// The same; `None` if the lookup takes longer than `limit`.
    async fn refer_within(&self, inode: InodeId, limit: Duration) -> Option<Option<OwnedFd>> {
        let Some((device, mountpoint)) = self.device.get().zip(self.mountpoint.get().cloned()) else {
            return Some(None);
        };
        self.start_watchdog();
        if self.opens_by_handle.get() {
            let mountpoint = mountpoint.clone();
            let opening = spawn_blocking(move || processes::refer_to(inode, 0, (&mountpoint, device)));
            if let Ok(Some(file)) = opening.await {
                return Some(Some(file));
            }
        }
        if self.sees_processes.get()
            && let Some(Some(file)) =
                run_within(SEARCH_TIMEOUT, move || processes::refer_through_any(inode, device)).await
        {
            return Some(Some(file));
        }
        let notifier = self.notifier.get()?.clone();
        let look_up = move || {
            let name = format!("{PRIVATE_NAME}{}", inode.0).into_bytes();
            let path = [special::NAME, &name].join(&b'/');
            let file = threads::watched(|| processes::refer_by_path(&mountpoint, device, &path, inode));
            // The name would keep the inode in the kernel. This fails only when the mount is gone.
            let _ = notifier.inval_entry(special::ROOT, &name);
            file
        };
        run_within(limit, look_up).await
    }

    /// Whether the mount can make calls on the file, now or when the root is unlocked.
    pub(in crate::fs) async fn reaches(&self, inode: InodeId) -> bool {
        self.model.get().is_some() || !matches!(self.refer_within(inode, LOOKUP_TIMEOUT).await, Some(None))
    }

    /// Has the kernel send a request for which it takes the file's lock. Returns when that is answered; false if there is none.
    pub(in crate::fs) async fn knock(&self, inode: InodeId) -> bool {
        if let Some(model) = self.model.get() {
            return model.knock(inode.0).await;
        }
        let Some(Some(file)) = self.refer_within(inode, Duration::MAX).await else { return false };
        spawn_blocking(move || processes::knock(&file)).await.unwrap_or(false)
    }
}

impl ZabFs {
    /// As [`Kernel::knock`] for a directory.
    pub(in crate::fs) async fn knock_at_directory(&self, directory: InodeId) {
        if self.kernel.knock(directory).await {
            return;
        }
        let Some((device, mountpoint)) = self.kernel.device.get().zip(self.kernel.mountpoint.get().cloned())
        else {
            return;
        };
        if let Some(path) = self.path_in_mount(directory).await {
            let refer = move || processes::refer_by_path(&mountpoint, device, &path, directory);
            let _ = spawn_blocking(move || refer().is_some_and(|file| processes::knock(&file))).await;
        }
    }

    /// The answer to a LOOKUP of a private name.
    pub(in crate::fs) async fn look_up_private(self: &Rc<Self>, node: u64) -> Answer {
        let attr = self.attr(node).await?;
        if attr.kind != FileKind::File || !self.names.lending.is_known(node) {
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

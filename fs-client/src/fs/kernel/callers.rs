//! What the [`Kernel`] shows of the threads that use the mount's files.

use super::Kernel;
use crate::core::padding::Activity;
use crate::{processes, threads};
use protocol::InodeId;
use std::os::fd::OwnedFd;
use std::time::Duration;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

/// `/proc` does not show a process during its `exec`, which may be waiting for the mount.
const EXEC_TIMEOUT: Duration = Duration::from_millis(250);
/// The same for a search of all processes.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(1);

impl Kernel {
    /// Whether the progress of a caller can be seen.
    pub(in crate::fs) fn sees_threads(&self, caller: u32) -> bool {
        caller != 0
            && (self.model.get().is_some() || self.device().is_some() && self.sees_processor_time.get())
    }

    /// What a caller is doing, as far as that is known without a wait.
    pub(in crate::fs) fn activity(&self, thread: u32) -> Activity {
        match self.model.get() {
            _ if !self.sees_threads(thread) => Activity::Unseen,
            Some(model) => model.activity(thread),
            None => threads::activity(thread),
        }
    }

    /// The same, and a wait for a page is told from other uninterruptible ones.
    pub(in crate::fs) async fn examine(&self, thread: u32) -> Activity {
        let activity = self.activity(thread);
        if activity != Activity::AwaitsPage || self.model.get().is_some() {
            return activity;
        }
        // Timed from its start: the pool may have no thread or processor for it at first.
        let (started, start) = tokio::sync::oneshot::channel();
        let looking = spawn_blocking(move || started.send(()).is_ok() && threads::awaits_page(thread));
        let _ = start.await;
        match timeout(EXEC_TIMEOUT, looking).await {
            Ok(Ok(true)) => activity,
            _ => Activity::Asleep,
        }
    }

    /// Whether a fill is known not to be for a fault of this caller.
    pub(in crate::fs) async fn lacks_mapping(&self, caller: u32, inode: InodeId) -> bool {
        if let Some(model) = self.model.get() {
            return model.lacks_mapping(caller);
        }
        let Some(device) = self.device() else { return false };
        let looking = spawn_blocking(move || processes::lacks_mapping(caller, inode, device));
        timeout(EXEC_TIMEOUT, looking).await.is_ok_and(|lacks| lacks.unwrap_or(false))
    }

    /// The threads that may be in the middle of reading the file. `with_hidden`: also those that hide their descriptors.
    pub(in crate::fs) async fn awake_users(&self, inode: InodeId, with_hidden: bool) -> Vec<u32> {
        if let Some(model) = self.model.get() {
            let mut threads = model.threads_with_descriptor(inode.0);
            threads
                .retain(|thread| self.sees_threads(*thread) && model.activity(*thread) != Activity::Asleep);
            return threads;
        }
        let Some(device) = self.device().filter(|_| self.sees_processor_time.get()) else {
            return Vec::new();
        };
        self.start_watchdog();
        let mut census = self.census.borrow().clone();
        let Ok((awake, census)) = spawn_blocking(move || (census.awake(), census)).await else {
            return Vec::new();
        };
        self.census.replace(census);
        let all = awake.concat();
        if all.is_empty() {
            return all;
        }
        let is_user =
            move |threads: &Vec<u32>| threads::have_descriptor(threads, inode, device).unwrap_or(with_hidden);
        let searching = spawn_blocking(move || awake.into_iter().filter(is_user).flatten().collect());
        timeout(SEARCH_TIMEOUT, searching).await.ok().and_then(Result::ok).unwrap_or(all)
    }

    /// An `O_PATH` descriptor of the file, for a caller whose own descriptors are hidden.
    pub(super) async fn refer_through_any(&self, inode: InodeId) -> Option<OwnedFd> {
        let (device, mountpoint) = self.device().zip(self.mountpoint.get().cloned())?;
        let (started, start) = tokio::sync::oneshot::channel();
        let searching = spawn_blocking(move || {
            started.send(()).ok()?;
            processes::refer_through_any(inode, (&mountpoint, device))
        });
        start.await.ok()?;
        timeout(SEARCH_TIMEOUT, searching).await.ok()?.ok()?
    }

    /// Whether the mount can make calls on the file.
    pub(in crate::fs) async fn reaches(&self, inode: InodeId) -> bool {
        self.model.get().is_some()
            || self.opens_by_handle.get()
            || self.refer_through_any(inode).await.is_some()
    }

    /// Has the kernel send a request for which it takes the file's lock. Returns when that is answered; false if there is none.
    pub(in crate::fs) async fn knock(&self, inode: InodeId) -> bool {
        if let Some(model) = self.model.get() {
            return model.knock(inode.0).await;
        }
        self.start_watchdog();
        let Some(file) = self.refer_through_any(inode).await else { return false };
        spawn_blocking(move || processes::knock(&file)).await.unwrap_or(false)
    }
}

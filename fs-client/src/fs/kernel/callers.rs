//! What the [`Kernel`] shows of the threads that use the mount's files.

use super::Kernel;
use crate::core::padding::{Activity, Progress, Verdict};
use crate::{processes, threads};
use protocol::InodeId;
use std::os::fd::OwnedFd;
use std::time::Duration;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

/// `/proc` does not show a process during its `exec`, which may be waiting for the mount.
const EXEC_TIMEOUT: Duration = Duration::from_millis(250);
/// The same for a search of all processes.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(1);

impl Kernel {
    /// Whether the progress of a caller can be seen.
    pub(in crate::fs) fn sees_threads(&self, caller: u32) -> bool {
        caller != 0 && self.sees_own_threads()
    }

    fn sees_own_threads(&self) -> bool {
        self.model.get().is_some() || self.device().is_some() && self.sees_processor_time.get()
    }

    /// Whether the mount may make calls on any of its files, and can watch them.
    pub(in crate::fs) fn reaches_all_files(&self) -> bool {
        self.sees_own_threads() && (self.model.get().is_some() || self.opens_by_handle.get())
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
        if look(move || threads::awaits_page(thread)).await == Some(true) {
            activity
        } else {
            Activity::Asleep
        }
    }

    /// Whether a fill is known not to be the last attempt for a page fault of this caller, which would end in `SIGBUS`.
    pub(in crate::fs) async fn survives_failed_fill(&self, caller: u32, inode: InodeId) -> bool {
        if let Some(model) = self.model.get() {
            return model.lacks_mapping(caller);
        }
        let Some(device) = self.device().filter(|_| self.sees_threads(caller)) else { return false };
        if look(move || processes::lacks_mapping(caller, inode, device)).await == Some(true) {
            return true;
        }
        let mut progress = Progress::default();
        loop {
            let activity = self.activity(caller);
            if !matches!(activity, Activity::Runnable(_)) {
                match look(move || threads::may_be_faulting(caller)).await {
                    Some(None) => {}
                    faulting => return faulting == Some(Some(false)),
                }
            } else if progress.judge(activity, Duration::ZERO) == Verdict::Passed {
                // It has left the fill to the background.
                return true;
            }
            sleep(Duration::from_millis(1)).await;
        }
    }

    /// The threads that may still be in the middle of a read of the file that had begun at `since`. `with_hidden`: also those
    /// that hide their descriptors.
    pub(in crate::fs) async fn awake_users(
        &self,
        inode: InodeId,
        since: Duration,
        with_hidden: bool,
    ) -> Vec<u32> {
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
        let Ok((awake, census)) = spawn_blocking(move || (census.awake(since), census)).await else {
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
        self.start_watchdog();
        if self.opens_by_handle.get() {
            let mountpoint = mountpoint.clone();
            let opening = spawn_blocking(move || processes::refer_to(inode, 0, (&mountpoint, device)));
            if let Ok(Some(file)) = opening.await {
                return Some(file);
            }
        }
        run_within(SEARCH_TIMEOUT, move || processes::refer_through_any(inode, device)).await?
    }

    /// Whether the mount can make calls on the file.
    pub(in crate::fs) async fn reaches(&self, inode: InodeId) -> bool {
        self.model.get().is_some() || self.refer_through_any(inode).await.is_some()
    }

    /// Has the kernel send a request for which it takes the file's lock. Returns when that is answered; false if there is none.
    pub(in crate::fs) async fn knock(&self, inode: InodeId) -> bool {
        if let Some(model) = self.model.get() {
            return model.knock(inode.0).await;
        }
        let Some(file) = self.refer_through_any(inode).await else { return false };
        spawn_blocking(move || processes::knock(&file)).await.unwrap_or(false)
    }
}

/// Reads what `/proc` shows of one process.
async fn look<T: Send + 'static>(read: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    run_within(EXEC_TIMEOUT, read).await
}

/// Timed from its start: the pool may have no thread or processor for it at first.
async fn run_within<T: Send + 'static>(
    limit: Duration,
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    let (started, start) = tokio::sync::oneshot::channel();
    let working = spawn_blocking(move || started.send(()).ok().map(|()| work()));
    start.await.ok()?;
    timeout(limit, working).await.ok()?.ok()?
}

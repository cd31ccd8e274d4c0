//! What the [`Kernel`] shows of the threads that use the mount's files.

use super::Kernel;
use crate::core::padding::{Activity, Progress, Verdict};
use crate::{processes, threads};
use protocol::InodeId;
use std::time::Duration;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

/// `/proc` does not show a process during its `exec`, which may be waiting for the mount.
const EXEC_TIMEOUT: Duration = Duration::from_millis(250);
/// The same for a search of all processes.
pub(super) const SEARCH_TIMEOUT: Duration = Duration::from_secs(1);
/// Threads that are examined in one turn of the mount.
pub(super) const LOOKS_PER_TURN: usize = 16;

impl Kernel {
    /// Whether the progress of a caller can be seen.
    pub(in crate::fs) fn sees_threads(&self, caller: u32) -> bool {
        caller != 0 && (self.sees_its_namespace() || threads::own(caller).is_some())
    }

    fn sees_its_namespace(&self) -> bool {
        self.model.get().is_some() || self.device().is_some() && self.sees_processor_time.get()
    }

    /// What a caller is doing, as far as that is known without a wait. It was seen when it called, or else is given as 0.
    pub(in crate::fs) fn activity(&self, thread: u32) -> Activity {
        match self.model.get() {
            _ if thread == 0 => Activity::Unseen,
            Some(model) => model.activity(thread),
            None => self.shown(thread).map_or(Activity::Gone, threads::activity),
        }
    }

    /// Its number in `/proc`.
    fn shown(&self, thread: u32) -> Option<u32> {
        if self.sees_its_namespace() { Some(thread) } else { threads::own(thread) }
    }

    /// The same, and a wait for a page is told from other uninterruptible ones.
    pub(in crate::fs) async fn examine(&self, thread: u32) -> Activity {
        let activity = self.activity(thread);
        if activity != Activity::AwaitsPage || self.model.get().is_some() {
            return activity;
        }
        let shown = self.shown(thread);
        if look(move || shown.is_some_and(threads::awaits_page)).await == Some(true) {
            activity
        } else {
            Activity::Asleep
        }
    }

    /// A number for the wait for a page that the thread is in. Its next wait has another.
    pub(in crate::fs) fn wait_number(&self, thread: u32) -> Option<u64> {
        match self.model.get() {
            Some(model) => (model.activity(thread) == Activity::AwaitsPage).then_some(0),
            None => threads::wait_number(self.shown(thread)?),
        }
    }

    /// Whether the kernel shows that a thread waits for a page for another reason than a size. It shows that only to root.
    pub(in crate::fs) async fn is_past_sizes(&self, thread: u32) -> bool {
        let Some(shown) = self.shown(thread).filter(|_| self.model.get().is_none()) else { return false };
        look(move || threads::is_past_sizes(shown)).await == Some(true)
    }

    /// Whether a fill is known not to be the last attempt for a page fault of this caller, which would end in `SIGBUS`.
    pub(in crate::fs) async fn survives_failed_fill(&self, caller: u32, inode: InodeId) -> bool {
        if let Some(model) = self.model.get() {
            return model.lacks_mapping(caller);
        }
        let Some(device) = self.device().filter(|_| caller != 0) else { return false };
        if look(move || processes::lacks_mapping(caller, inode, device)).await == Some(true) {
            return true;
        }
        if !self.sees_threads(caller) {
            return false;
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
        (node, inode): (u64, InodeId),
        since: Duration,
        with_hidden: bool,
    ) -> Vec<u32> {
        if let Some(model) = self.model.get() {
            let mut threads = model.threads_with_descriptor(node);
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
}

/// Reads what `/proc` shows of one process. Timed from its start: the pool may have no thread or processor for it at first.
async fn look<T: Send + 'static>(read: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    let (started, start) = tokio::sync::oneshot::channel();
    let working = spawn_blocking(move || started.send(()).ok().map(|()| read()));
    start.await.ok()?;
    timeout(EXEC_TIMEOUT, working).await.ok()?.ok()?
}

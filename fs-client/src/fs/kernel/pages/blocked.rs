//! Callers that have a size to take, and wait for a page.
//!
//! One may be dropping the pages after its size, and so holds up the file's growth. Or it is long past that, and waits for another
//! file's disk. The clock does not tell which. The kernel shows it to root. Otherwise the mount *probes*: it drops those pages
//! itself, which takes each lock in turn. A thread that sleeps through that does not wait for any of them.

use super::{FilePages, WHOLE_FILE};
use crate::core::padding::Untaken;
use crate::fs::ZabFs;
use crate::fuse::Interrupt;
use crate::os;
use protocol::Errno;
use std::rc::Rc;
use std::time::Duration;
use tokio::task::{JoinHandle, spawn_local};

/// A caller that is blocked for so long, and not by a fill, waits for the operation that waits for it.
const ADMISSION_DEADLOCK_MAX: Duration = Duration::from_secs(1);

/// A probe, which ends with its wait.
struct Probe(JoinHandle<()>);

impl Drop for Probe {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl ZabFs {
    /// Returns when the visible callers among these drop no more pages.
    pub(super) async fn outwait_dropping(self: &Rc<Self>, node: &Rc<FilePages>, answers: &[Untaken]) {
        let mut probe = None;
        while self.look_at_blocked(node, answers, &mut probe).await {
            self.outwait_visible(node, answers).await;
        }
    }

    /// Returns when a truncation, or a write through the page cache, may bring the file to `size`. Until it has the answer the
    /// kernel takes no other size, so no rival comes later. But it keeps pages busy, and only a failure frees a caller that
    /// waits for one.
    pub(in crate::fs) async fn admit_size(
        self: &Rc<Self>,
        id: u64,
        size: u64,
        caller: &Interrupt,
    ) -> Result<(), Errno> {
        let answers: Vec<_> =
            self.known_sizes().answers.of(id).filter(|answer| answer.precedes_size(size)).collect();
        if answers.is_empty() {
            return Ok(());
        }
        let (node, mut probe, mut blocked_since) = (self.pages.get(self.inode(id)), None, None);
        let waiting = async {
            loop {
                self.outwait_visible(&node, &answers).await;
                if !self.look_at_blocked(&node, &answers, &mut probe).await {
                    return Ok(());
                }
                let now = os::boottime();
                // A fill that corrects the size waits for the operation too.
                if node.padding().is_filling(WHOLE_FILE) && !node.cached_pages.is_corrected() {
                    blocked_since = None;
                } else if now >= *blocked_since.get_or_insert(now) + ADMISSION_DEADLOCK_MAX {
                    return Err(Errno::EINTR);
                }
            }
        };
        tokio::select! {
            biased;
            admitted = waiting => admitted,
            () = caller.abandoned() => Err(Errno::EINTR),
        }
    }

    /// Returns when the threads that waited for a page from `start` on have woken.
    async fn take_page_locks(self: &Rc<Self>, node: &Rc<FilePages>, start: u64) {
        let _ = self.invalidate(node.clone(), start..u64::MAX).await;
        // A lock wakes one waiter at a time, and those ahead may get no processor.
        self.outwait_page_users(node, |_| false).await;
    }

    /// Ends the wait for those who are known to drop no pages, and has a probe run for the rest. False if there is none.
    async fn look_at_blocked(
        self: &Rc<Self>,
        node: &Rc<FilePages>,
        answers: &[Untaken],
        probe: &mut Option<Probe>,
    ) -> bool {
        let is_left = |answer: &&Untaken| {
            answer.thread != 0 && answer.zeroes() && self.known_sizes().answers.is_untaken(answer)
        };
        for answer in answers.iter().filter(is_left) {
            if self.kernel.callers().is_past_sizes(answer.thread).await {
                self.sizes().answers.take(answer);
            }
        }
        let blocked: Vec<_> = answers.iter().filter(is_left).copied().collect();
        if blocked.is_empty() {
            return false;
        }
        if probe.as_ref().is_none_or(|probe| probe.0.is_finished()) {
            *probe = Some(Probe(spawn_local(self.clone().probe(node.clone(), blocked))));
        }
        true
    }

    async fn probe(self: Rc<Self>, node: Rc<FilePages>, blocked: Vec<Untaken>) {
        let Some(start) = blocked.iter().map(|answer| answer.size).min() else { return };
        let waits: Vec<_> =
            blocked.iter().map(|answer| self.kernel.callers().wait_number(answer.thread)).collect();
        self.take_page_locks(&node, start).await;
        for (answer, wait) in blocked.iter().zip(waits) {
            if wait.is_some() && wait == self.kernel.callers().wait_number(answer.thread) {
                self.sizes().answers.take(answer);
            }
        }
    }
}

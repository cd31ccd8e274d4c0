//! A GETATTR beside a truncation on the same mount.
//!
//! From before it sends a truncating SETATTR until its caller has taken the answer, the kernel ignores every other size that it is
//! told. So a GETATTR waits for the truncation. Nothing tells when the caller has taken its answer: it has if it sleeps again, and
//! very likely after a moment. The timeouts only save attempts, as a correction checks the size that the kernel has.

use crate::callers;
use crate::watch;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// A `stat` waits this long for a truncation, which may be waiting for data servers.
const TRUNCATION_TIMEOUT: Duration = Duration::from_secs(2);
/// A caller that still runs this long after its answer is taken to have used it.
const WAKE_TIMEOUT: Duration = Duration::from_millis(20);

/// The last truncation of each node, while it runs and for [`WAKE_TIMEOUT`]. The kernel sends one per node at a time.
#[derive(Default)]
pub(in crate::fs) struct Truncations(RefCell<BTreeMap<u64, Truncation>>);

#[derive(Clone)]
struct Truncation {
    thread: u32,
    answered: watch::Receiver<Option<Instant>>,
}

/// A truncation that ends when this is dropped.
pub(in crate::fs) struct Truncating(watch::Sender<Option<Instant>>);

impl Drop for Truncating {
    fn drop(&mut self) {
        self.0.send_replace(Some(Instant::now()));
    }
}

impl Truncations {
    pub(in crate::fs) fn begin(&self, node: u64, thread: u32) -> Truncating {
        let (sender, answered) = watch::channel(None);
        let mut truncations = self.0.borrow_mut();
        truncations
            .retain(|_, earlier| earlier.answered.borrow().is_none_or(|at| at.elapsed() < WAKE_TIMEOUT));
        truncations.insert(node, Truncation { thread, answered });
        Truncating(sender)
    }

    /// Waits until the kernel takes sizes of `node` again.
    pub(in crate::fs) async fn wait(&self, node: u64, asking: u32) {
        // All threads that the mount cannot see have the number 0.
        let last = self.0.borrow().get(&node).filter(|last| last.thread != asking || asking == 0).cloned();
        let Some(Truncation { thread, mut answered }) = last else { return };
        let _ = timeout(TRUNCATION_TIMEOUT, answered.wait_for(Option::is_some)).await;
        let Some(at) = *answered.borrow() else { return };
        while at.elapsed() < WAKE_TIMEOUT && callers::is_runnable(thread) {
            sleep(Duration::from_millis(1)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::task::{Context, Poll, Waker};

    /// No such thread: it is not runnable.
    const CALLER: u32 = u32::MAX;

    #[tokio::test]
    async fn stat_waits_for_another_threads_truncation_of_its_file() {
        let truncations = Truncations::default();
        let truncating = truncations.begin(5, CALLER);
        let mut context = Context::from_waker(Waker::noop());
        for (node, thread) in [(6, 1), (5, CALLER)] {
            assert!(std::pin::pin!(truncations.wait(node, thread)).poll(&mut context).is_ready());
        }
        let mut stat = std::pin::pin!(truncations.wait(5, 1));
        assert_eq!(stat.as_mut().poll(&mut context), Poll::Pending);
        drop(truncating);
        assert!(stat.poll(&mut context).is_ready());
    }

    #[tokio::test]
    async fn two_unseen_callers_are_not_taken_for_one_thread() {
        let truncations = Truncations::default();
        let _truncating = truncations.begin(5, 0);
        let stat = std::pin::pin!(truncations.wait(5, 0));
        assert_eq!(stat.poll(&mut Context::from_waker(Waker::noop())), Poll::Pending);
    }
}

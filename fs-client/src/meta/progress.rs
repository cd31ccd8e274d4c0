//! Whether the data servers answer this session. The leader is told while it recalls a lease, and when one does not, so that
//! it evicts a mount that is stuck and none that is slow.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::time::Duration;

use protocol::DataServerId;
use protocol::health::Report;
use tokio::time::Instant;

/// The leader repeats a recall every second while somebody waits.
const RECALL_COUNTS_FOR: Duration = Duration::from_secs(3);

/// A longer silence is reported without a recall: somebody may wait for a lock.
const REPORTED_SILENCE_MS: u32 = 3_000;

/// A server, and whether it is written to. Its reads may be answered by others.
type Way = (DataServerId, bool);

#[derive(Default)]
pub(crate) struct Progress {
    /// How many requests wait on each way, and since when none was answered.
    waits: RefCell<BTreeMap<Way, (usize, Instant)>>,
    /// Since the last report.
    was_answered: Cell<bool>,
    recalled: Cell<Option<Instant>>,
    /// Since when some request has been retried. Those requests share it.
    retried_since: RefCell<Weak<Instant>>,
}

/// One request that waits for a data server, through all attempts there.
pub(crate) struct Wait<'a> {
    progress: &'a Progress,
    pub(crate) way: Way,
}

impl Progress {
    pub(crate) fn wait_for(&self, way: Way) -> Wait<'_> {
        self.waits.borrow_mut().entry(way).or_insert_with(|| (0, Instant::now())).0 += 1;
        Wait { progress: self, way }
    }

    /// A request is retried for as long as the result is kept.
    pub(crate) fn note_retry(&self) -> Rc<Instant> {
        let since = self.retried_since.borrow().upgrade().unwrap_or_else(|| Rc::new(Instant::now()));
        self.retried_since.replace(Rc::downgrade(&since));
        since
    }

    /// For how long requests have been retried, or a server has answered none.
    pub(crate) fn stall(&self) -> Duration {
        let retried = self.retried_since.borrow().upgrade().map(|since| *since);
        let oldest = self.waits.borrow().values().map(|(_, since)| *since).chain(retried).min();
        oldest.map_or(Duration::ZERO, |since| since.elapsed())
    }

    pub(super) fn note_recall(&self) {
        self.recalled.set(Some(Instant::now()));
    }

    pub(super) fn silent_servers(&self) -> Vec<DataServerId> {
        let is_long = |since: &Instant| since.elapsed().as_millis() >= REPORTED_SILENCE_MS.into();
        self.waits.borrow().iter().filter(|(_, (_, since))| is_long(since)).map(|(way, _)| way.0).collect()
    }

    /// What to send with a heartbeat.
    pub(super) fn report(&self) -> Option<Report> {
        let oldest = self.waits.borrow().values().map(|(_, since)| *since).min();
        let is_writing =
            self.was_answered.take() || self.waits.borrow().keys().any(|(_, is_write)| *is_write);
        let silent_ms = oldest.map_or(0, |since| since.elapsed().as_millis().try_into().unwrap_or(u32::MAX));
        let is_recalled = self.recalled.get().is_some_and(|at| at.elapsed() < RECALL_COUNTS_FOR);
        ((is_writing && is_recalled) || silent_ms >= REPORTED_SILENCE_MS)
            .then_some(Report::Writing(silent_ms))
    }
}

impl Wait<'_> {
    pub(crate) fn answered(self) {
        self.progress.was_answered.set(self.progress.was_answered.get() || self.way.1);
        self.progress.waits.borrow_mut().entry(self.way).and_modify(|(_, since)| *since = Instant::now());
    }
}

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        self.progress.waits.borrow_mut().retain(|way, (count, _)| {
            *count -= usize::from(*way == self.way);
            *count > 0
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_most_silent_server_is_reported_during_a_recall_or_after_a_while() {
        let progress = Progress::default();
        let [stuck, first, second] = [1, 2, 2].map(|id| progress.wait_for((DataServerId(id), true)));
        tokio::time::advance(Duration::from_secs(2)).await;
        assert_eq!(progress.report(), None);
        tokio::time::advance(Duration::from_secs(7)).await;
        assert_eq!(progress.report(), Some(Report::Writing(9_000)));
        progress.note_recall();
        first.answered();
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(progress.report(), Some(Report::Writing(10_000)));
        drop(stuck);
        assert_eq!(progress.report(), Some(Report::Writing(1000)));
        second.answered();
        assert_eq!([progress.report(), progress.report()], [Some(Report::Writing(0)), None]);
    }
}

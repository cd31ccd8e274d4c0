//! Makes the state durable in the background, so that the log before it can be purged.

use tokio::task::JoinHandle;
use zab::{Tick, Zxid};

use super::{Driver, Event};
use crate::quorum::error::StorageError;
use crate::quorum::state_machine::{StateError, StateMachine};
use crate::quorum::storage::remove_damaged_states;

/// Bytes per millisecond that the checkpoints of a lightly used state write beside its rows.
const OVERHEAD_RATE: u64 = 50;
/// The longest time between two checkpoints, in milliseconds.
const INTERVAL_MAX_MS: u64 = 600_000;

pub(super) struct Checkpoints {
    pub(super) interval_ms: u64,
    pub(super) bytes: u64,
    pub(super) is_running: bool,
    /// The state's file is of no use any more, until there is another one.
    pub(super) is_given_up: bool,
    pub(super) last_at: Tick,
    /// When one was last begun or postponed.
    pub(super) considered_at: Tick,
    /// Bytes applied since the last one began.
    pub(super) applied_bytes: u64,
}

impl Checkpoints {
    pub(super) fn due_at(&self) -> Option<Tick> {
        if self.is_running || self.is_given_up || self.applied_bytes == 0 {
            None
        } else if self.applied_bytes >= self.bytes {
            Some(0)
        } else {
            Some(self.considered_at + self.interval_ms)
        }
    }

    /// Whether one that is due is worth its `overhead`. The bytes to replay after a crash stay bounded either way.
    fn is_worthwhile(&self, now: Tick, overhead: u64) -> bool {
        self.applied_bytes >= self.bytes
            || now >= self.last_at + (overhead / OVERHEAD_RATE).min(INTERVAL_MAX_MS)
    }
}

impl Driver {
    pub(super) fn handle_checkpoint_due(&mut self, state: &mut impl StateMachine, now: Tick) {
        self.checkpoints.considered_at = now;
        if self.checkpoints.is_worthwhile(now, state.checkpoint_overhead()) {
            self.start_checkpoint(state, now);
        }
    }

    fn start_checkpoint(&mut self, state: &mut impl StateMachine, now: Tick) {
        self.checkpoints.last_at = now;
        self.checkpoints.applied_bytes = 0;
        let Some(job) = state.checkpoint() else { return };
        self.checkpoints.is_running = true;
        let generation = self.generation;
        let (directory, path) = (self.files.directory.clone(), self.files.path.clone());
        let is_whole = !self.quorum.inner.peer.borrow().record().needs_sync;
        let work = tokio::task::spawn_blocking(move || {
            let zxid = job.run()?;
            // The first checkpoint may have made the file: the log must not be purged before its name is durable.
            directory.sync()?;
            if is_whole {
                remove_damaged_states(&path);
            }
            Ok(zxid)
        });
        self.report_when_done(async move {
            let result = ended(work).await;
            Event::CheckpointEnded { generation, result }
        });
    }

    /// The next start then knows what was committed, and keeps that from a leader whose disk was rolled back.
    pub(super) async fn make_last_checkpoint(&mut self, state: &mut impl StateMachine) {
        if self.checkpoints.due_at().is_some() {
            self.start_checkpoint(state, self.quorum.now());
        }
        while self.checkpoints.is_running {
            self.checkpoints.is_running =
                !matches!(self.reports.recv().await, None | Some(Event::CheckpointEnded { .. }));
        }
    }

    pub(super) fn handle_checkpoint_ended(
        &mut self,
        generation: u64,
        result: Result<Zxid, StateError>,
        state: &mut impl StateMachine,
    ) -> Result<(), StorageError> {
        self.checkpoints.is_running = false;
        if generation != self.generation {
            // It was of a state that a snapshot replaced.
            return Ok(());
        }
        let zxid = match result {
            Ok(zxid) => zxid,
            Err(error) if state.is_damaged() => {
                tracing::error!(
                    "This metadata server makes no checkpoints any more: {error}. It takes changes for as long as they fit into its log."
                );
                self.checkpoints.is_given_up = true;
                return Ok(());
            }
            Err(error) => return Err(StorageError::State(error)),
        };
        state.checkpointed(zxid);
        self.quorum.inner.peer.borrow_mut().compact(zxid);
        Ok(())
    }
}

/// The result of blocking work; a panic in it is an error like any other.
async fn ended<T>(work: JoinHandle<Result<T, StateError>>) -> Result<T, StateError> {
    work.await.unwrap_or_else(|error| Err(error.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_state_with_few_changes_gets_few_checkpoints() {
        let first_second = |applied_bytes, overhead| {
            let checkpoints = Checkpoints {
                interval_ms: 5_000,
                bytes: 8 << 20,
                is_running: false,
                is_given_up: false,
                last_at: 0,
                considered_at: 0,
                applied_bytes,
            };
            (5..).find(|seconds| checkpoints.is_worthwhile(seconds * 1000, overhead))
        };
        assert_eq!(
            [0, 11_000_000, 116_000_000].map(|overhead| first_second(100, overhead)),
            [5, 220, 600].map(Some)
        );
        assert_eq!(first_second(8 << 20, 116_000_000), Some(5), "the log to replay is bounded");
    }
}

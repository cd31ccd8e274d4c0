//! Drives the conversion and compaction of a running server's state, slowly and on one server at a time.

use super::StateFile;
use super::writer::Writer;
use crate::node::Node;
use crate::quorum::{Quorum, StateError};
use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;

/// Bytes of rows in one step, for which a checkpoint may have to wait.
const STEP_BYTES: u64 = 2 << 20;
/// The pause after a step, in multiples of its duration.
const PAUSE_FACTOR: u32 = 3;
const IDLE_PAUSE: Duration = Duration::from_secs(1);
/// How long maintenance rests after an error.
const RETRY_AFTER: Duration = Duration::from_secs(600);
/// The servers take turns of this many seconds, by their wall clocks.
const TURN_SECONDS: u64 = 3;

/// Whether the member at `place` of `count` has its turn at this second.
fn has_turn(seconds: u64, (place, count): (u64, u64)) -> bool {
    (seconds / TURN_SECONDS).checked_rem(count).is_none_or(|turn| turn == place % count)
}

/// The maintenance of one server's state. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct Maintenance {
    /// Held by the thread that takes a step.
    step: Arc<Mutex<()>>,
}

impl Maintenance {
    /// Never ends. Dropping the future lets a step finish.
    pub(crate) async fn run(self, node: Rc<RefCell<Node>>, quorum: Quorum, reserve: u64) {
        let (mut file, mut rests_until) = (node.borrow().file().clone(), Instant::now());
        self.abandon(file.clone()).await;
        loop {
            let current = node.borrow().file().clone();
            if !Arc::ptr_eq(&current.0, &file.0) {
                self.abandon(std::mem::replace(&mut file, current)).await;
            }
            let (began, stepped) = (Instant::now(), file.clone());
            let seconds = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
            let may_work = rests_until <= began && has_turn(seconds, quorum.place_among_members());
            let has_worked = match self.blocking(move || step(&stepped, reserve, may_work)).await {
                Some(Ok(has_worked)) => has_worked,
                Some(Err(error)) => {
                    tracing::warn!("the state is converted or compacted later: {error}");
                    rests_until = Instant::now() + RETRY_AFTER;
                    false
                }
                None => return node.borrow_mut().fail("the maintenance of its state has panicked".into()),
            };
            if has_worked {
                node.borrow_mut().renew_view();
            }
            tokio::time::sleep(if has_worked { began.elapsed() * PAUSE_FACTOR } else { IDLE_PAUSE }).await;
        }
    }

    /// Resolves when no step is under way.
    pub(crate) async fn idle(&self) {
        drop(self.step.lock().await);
    }

    async fn abandon(&self, file: StateFile) {
        self.blocking(move || file.0.write(Writer::abandon)).await;
    }

    /// `None` if `work` panics.
    async fn blocking<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let guard = self.step.clone().lock_owned().await;
        let guarded = move || {
            let _guard = guard;
            work()
        };
        spawn_blocking(guarded).await.ok()
    }
}

/// Returns whether it has converted or copied anything.
fn step(file: &StateFile, reserve: u64, may_work: bool) -> Result<bool, StateError> {
    let Some(space) = file.space(reserve) else { return Ok(false) };
    file.0.write(|writer, shared| {
        writer.release(shared, space);
        if may_work { writer.maintain(shared, space, STEP_BYTES) } else { Ok(false) }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_take_turns() {
        let working = |seconds| Vec::from_iter((0..3).filter(|place| has_turn(seconds, (*place, 3))));
        assert_eq!([0, 1, 2, 3].map(|turn| working(turn * TURN_SECONDS)), [[0], [1], [2], [0]]);
        assert!(has_turn(7, (0, 0)), "a server that knows no member yet");
    }
}

//! Which groups are filled now, and how fast: those with the fewest complete copies first, a few at a time.
//!
//! Each round reads one piece of each group on another thread, sends it, and rests by its [pace](super::pace). A group that is
//! down to its last copy does not wait for clients.

use super::pace::Job;
use super::{Driver, TICK, now};
use crate::pg::Replica;
use protocol::PgId;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// Groups that this server fills at once: more would only share the same credit, and end later.
const FILLED_AT_ONCE: usize = 4;
pub(super) const PIECE_BYTES: u32 = 1 << 20;
/// A receiver that takes longer keeps no other group waiting.
const ACK_TIMEOUT: Duration = Duration::from_millis(250);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(1);

impl Driver {
    /// Gives recovery its share, as long as the server lives.
    pub async fn recover(self: Rc<Self>) {
        loop {
            let mut filled = self.filled_next();
            let Some((copies, _)) = filled.first().filter(|_| self.ending.borrow().is_none()) else {
                sleep(TICK).await;
                continue;
            };
            let load = if *copies > 1 { self.pace.borrow_mut().load(now().0) } else { 0.0 };
            // Beside clients one piece is under way, so that its time includes the receiver's.
            let (groups, window) =
                if load > 0.0 { (1, PIECE_BYTES / 8) } else { (FILLED_AT_ONCE, PIECE_BYTES * 3 / 2) };
            filled.truncate(groups);
            let began = Instant::now();
            for (_, pg) in &filled {
                self.read_ahead(*pg, Replica::upcoming_fills).await;
                self.step(*pg, |replica, cx| replica.handle_credit(cx, PIECE_BYTES.into()));
            }
            let (sent, is_full) = (Instant::now(), |pg| {
                self.groups
                    .borrow()
                    .get(pg)
                    .is_some_and(|replica| replica.fill_bytes_in_flight() > window as usize)
            });
            while filled.iter().any(|(_, pg)| is_full(pg)) && sent.elapsed() < ACK_TIMEOUT {
                sleep(POLL_INTERVAL).await;
            }
            let rest = self.pace.borrow().rest(Job::Recovery, load, began.elapsed());
            if rest.is_zero() { tokio::task::yield_now().await } else { sleep(rest).await }
        }
    }

    pub(super) fn filled_next(&self) -> Vec<(usize, PgId)> {
        most_endangered(
            self.groups.borrow().iter().filter_map(|(pg, r)| Some((r.fill_urgency()?, *pg))).collect(),
        )
    }
}

/// The groups to fill next, of (complete copies, group).
fn most_endangered(mut wishes: Vec<(usize, PgId)>) -> Vec<(usize, PgId)> {
    wishes.sort_unstable();
    wishes.truncate(FILLED_AT_ONCE);
    wishes
}

#[cfg(test)]
mod tests {
    use super::*;
    use protocol::PoolId;

    #[test]
    fn groups_with_the_fewest_complete_copies_come_first() {
        let pg = |seed| PgId { pool: PoolId(1), seed };
        let wishes = vec![(3, pg(0)), (2, pg(1)), (1, pg(9)), (2, pg(4)), (2, pg(3)), (1, pg(5))];
        assert_eq!(most_endangered(wishes), [(1, pg(5)), (1, pg(9)), (2, pg(1)), (2, pg(3))]);
    }
}

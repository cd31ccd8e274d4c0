//! Which groups are filled now, and how fast: those with the fewest complete copies first, a few at a time.
//!
//! A client's request waits for the piece that is being copied when it arrives, here and on the receiver. So beside clients the
//! pieces are small, and between two of them the server rests several times as long as the last one took. A group that is
//! down to its last copy does not wait for clients.

use super::{Driver, TICK, now};
use protocol::PgId;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// Groups that this server fills at once: more would only share the same credit, and end later.
const FILLED_AT_ONCE: usize = 4;
/// Bytes per [`TICK`] while clients are quiet: 200 MiB/s.
const QUIET_BYTES: i64 = 10 << 20;
/// They are when none has asked for anything for so many milliseconds.
const QUIET_MS: u64 = 250;
/// Bytes at a time while they are not.
const BUSY_BYTES: i64 = 64 << 10;
/// The rest after that, in multiples of the time it took …
const RESTS: u32 = 24;
/// … but so that it comes to 16 MiB/s at most, and to about one at least.
const REST_MIN: Duration = Duration::from_millis(4);
const REST_MAX: Duration = TICK;

impl Driver {
    /// Gives recovery what foreground work leaves, as long as the server lives.
    pub async fn recover(self: Rc<Self>) {
        loop {
            let filled = self.filled_next();
            if filled.is_empty() {
                sleep(TICK).await;
            }
            for (copies, pg) in &filled {
                let (is_busy, began) = (*copies > 1 && self.has_clients(), Instant::now());
                let credit = if is_busy { BUSY_BYTES } else { QUIET_BYTES / filled.len() as i64 };
                self.step(*pg, |replica, cx| replica.handle_credit(cx, credit));
                // Sending it, and whatever waits to be served, is part of what it takes.
                tokio::task::yield_now().await;
                sleep(rest(is_busy, began.elapsed(), filled.len())).await;
            }
        }
    }

    /// Whether there is something more urgent than scrubs.
    pub(super) fn is_busy(&self) -> bool {
        self.has_clients() || !self.filled_next().is_empty()
    }

    fn has_clients(&self) -> bool {
        now().since(self.last_request.get()) < QUIET_MS
    }

    fn filled_next(&self) -> Vec<(usize, PgId)> {
        most_endangered(
            self.groups.borrow().iter().filter_map(|(pg, r)| Some((r.fill_urgency()?, *pg))).collect(),
        )
    }
}

/// How long to wait after the turn of one of so many groups.
fn rest(is_busy: bool, took: Duration, groups: usize) -> Duration {
    if is_busy {
        (took * RESTS).clamp(REST_MIN, REST_MAX)
    } else {
        (TICK / groups as u32).saturating_sub(took)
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
    fn the_busier_the_server_the_longer_recovery_rests_but_it_never_ends() {
        let rests = [0, 1, 2, 1000].map(|took| rest(true, Duration::from_millis(took), 2).as_millis());
        assert_eq!(rests, [4, 24, 48, 50]);
        assert_eq!(rest(false, Duration::from_millis(20), 2), Duration::from_millis(5));
    }

    #[test]
    fn groups_with_the_fewest_complete_copies_come_first() {
        let pg = |seed| PgId { pool: PoolId(1), seed };
        let wishes = vec![(3, pg(0)), (2, pg(1)), (1, pg(9)), (2, pg(4)), (2, pg(3)), (1, pg(5))];
        assert_eq!(most_endangered(wishes), [(1, pg(5)), (1, pg(9)), (2, pg(1)), (2, pg(3))]);
    }
}

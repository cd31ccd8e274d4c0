//! When groups are scrubbed: one of those that this server leads at a time, the longest overdue first, at their
//! [pace](super::pace).

use super::pace::Job;
use super::recovery::{PIECE_BYTES, POLL_INTERVAL};
use super::{Driver, TICK, now, unix_s};
use crate::pg::Replica;
use protocol::PgId;
use protocol::data::{DataError, DataReply, DataResponse};
use std::rc::Rc;
use std::time::{Duration, Instant};

/// The pause while a scrub waits for other members.
const WAIT_INTERVAL: Duration = Duration::from_millis(10);
/// After its start, a server has at most so many seconds to catch up.
const CATCH_UP_S: u64 = 86_400;
/// No scrub is overdue by fewer seconds.
const GRACE_S: u64 = 60;

/// How often groups are scrubbed, in seconds; 0 for only when an administrator says so.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScrubIntervals {
    /// Copies are compared.
    pub light_s: u64,
    /// Every block of every copy is read too.
    pub deep_s: u64,
}

impl Default for ScrubIntervals {
    fn default() -> Self {
        Self { light_s: 24 * 3600, deep_s: 7 * 24 * 3600 }
    }
}

impl Driver {
    /// Gives scrubs their share, as long as the server lives.
    pub(super) async fn scrub(self: Rc<Self>) {
        loop {
            if self.lease_until.get() <= now() {
                tokio::time::sleep(TICK).await;
                continue;
            }
            let (groups, began, mut has_read) = (self.scrubbed_next(), Instant::now(), false);
            for pg in &groups {
                has_read |= self.read_ahead(*pg, Replica::upcoming_scrub).await;
                self.step(*pg, |replica, cx| replica.handle_scrub_credit(cx, PIECE_BYTES.into()));
            }
            let load = if self.filled_next().is_empty() { self.pace.borrow_mut().load(now().0) } else { 1.0 };
            let least = if has_read {
                POLL_INTERVAL
            } else if groups.is_empty() {
                TICK
            } else {
                WAIT_INTERVAL
            };
            let rest = self.pace.borrow().rest(Job::Scrub, load, began.elapsed());
            tokio::time::sleep(rest.max(least)).await;
        }
    }

    /// How many of the groups that this server leads have missed two scrubs.
    pub(super) fn overdue_scrubs(&self) -> u32 {
        let (ScrubIntervals { light_s, deep_s }, clocks) =
            (self.scrub_every.get(), (unix_s(), now().since(self.started) / 1000));
        let groups = self.groups.borrow();
        let records = groups.values().filter_map(|replica| Some(replica.report()?.scrub));
        records
            .filter(|record| {
                is_overdue(clocks, record.last_light, light_s) || is_overdue(clocks, record.last_deep, deep_s)
            })
            .count() as u32
    }

    /// The groups whose scrubs go on. It begins the next one that is due.
    fn scrubbed_next(self: &Rc<Self>) -> Vec<PgId> {
        let ScrubIntervals { light_s, deep_s } = self.scrub_every.get();
        let now = unix_s();
        let (next, reading) = {
            let groups = self.groups.borrow();
            let due = groups.iter().filter_map(|(pg, replica)| {
                let (since, deep) = replica.scrub_due(now, light_s, deep_s)?;
                Some((since, *pg, deep, replica.is_scrubbing()))
            });
            // One under way is due since ever, so that it comes first.
            let next = due.min_by_key(|(since, pg, ..)| (*since, *pg));
            let reading = groups.iter().filter(|(_, replica)| replica.is_verifying()).map(|(pg, _)| *pg);
            (next, reading.collect::<Vec<PgId>>())
        };
        if let Some((_, pg, deep, false)) = next {
            self.step(pg, |replica, cx| _ = replica.handle_scrub_start(cx, deep));
        }
        next.map(|(_, pg, ..)| pg).into_iter().chain(reading).collect()
    }

    /// An administrator wants these groups scrubbed.
    pub(super) fn start_scrubs(self: &Rc<Self>, pgs: &[PgId], deep: bool) -> DataResponse {
        for pg in pgs {
            let mut leads = false;
            self.step(*pg, |replica, cx| leads = replica.handle_scrub_start(cx, deep));
            if !leads {
                let map = self.map.borrow();
                let config = map.as_ref().and_then(|map| map.pgs.get(pg));
                return Err(DataError::NotPrimary { version: config.map_or(0, |config| config.version) });
            }
        }
        Ok(DataReply::Scrubbing)
    }
}

/// In seconds. A group that was never scrubbed is the next in any case.
fn is_overdue((now, uptime): (u64, u64), last: u64, interval: u64) -> bool {
    interval > 0
        && last > 0
        && uptime > interval.min(CATCH_UP_S) + GRACE_S
        && now.saturating_sub(last + GRACE_S) / 2 > interval
}

#[cfg(test)]
mod tests {
    use super::is_overdue;

    #[test]
    fn a_scrub_is_overdue_after_two_intervals_in_which_it_could_have_run() {
        assert!(is_overdue((9_000, 2_000), 6_000, 1_000));
        for (uptime, last, interval) in
            [(2_000, 7_000, 1_000), (500, 6_000, 1_000), (2_000, 0, 1_000), (2_000, 6_000, 0)]
        {
            assert!(!is_overdue((9_000, uptime), last, interval), "{uptime} {last} {interval}");
        }
    }
}

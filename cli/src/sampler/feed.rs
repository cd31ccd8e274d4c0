//! The latest response to a repeated request, with its age.

use rustix::time::{ClockId, clock_gettime};
use std::cell::RefCell;
use std::time::Duration;
use tokio::time::MissedTickBehavior;

/// A value is outdated once its successor is this late, or one interval if that is longer.
const GRACE: Duration = Duration::from_secs(2);
/// The most that a cluster which is always slow adds to that.
const SLOWNESS_MAX: Duration = Duration::from_secs(5);

/// A monotonic clock. Unlike `Instant`, it runs while the machine is suspended.
pub(crate) fn uptime() -> Duration {
    clock_gettime(ClockId::Boottime).try_into().expect("the uptime is not negative")
}

/// A value of a [`Feed`] at one moment.
pub(crate) struct Aged<T> {
    pub(crate) value: T,
    /// The time since its request was sent.
    pub(crate) age: Duration,
    /// The age from which it is outdated.
    pub(crate) lifetime: Duration,
}

impl<T> Aged<T> {
    pub(crate) fn is_outdated(&self) -> bool {
        self.age >= self.lifetime
    }
}

/// Repeats a request, and hands out the latest response only together with its age.
pub(crate) struct Feed<T> {
    interval: Duration,
    latest: RefCell<Option<Response<T>>>,
}

struct Response<T> {
    value: T,
    /// The [`uptime`] at which the request was sent.
    sent: Duration,
    latency: Duration,
    lifetime: Duration,
}

impl<T: Clone> Feed<T> {
    pub(crate) fn new(interval: Duration) -> Self {
        Self { interval, latest: RefCell::new(None) }
    }

    /// Calls `request` once in each interval, with the [`uptime`] of the call. Never returns.
    pub(crate) async fn follow(&self, mut request: impl AsyncFnMut(Duration) -> T) {
        let mut ticks = tokio::time::interval(self.interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let sent = uptime();
            let value = request(sent).await;
            self.record(value, sent, uptime());
        }
    }

    /// The latest value at the [`uptime`] `now`; `None` before the first.
    pub(crate) fn latest(&self, now: Duration) -> Option<Aged<T>> {
        self.latest.borrow().as_ref().map(|Response { value, sent, lifetime, .. }| Aged {
            value: value.clone(),
            age: now.saturating_sub(*sent),
            lifetime: *lifetime,
        })
    }

    /// Forgets the latest value.
    pub(crate) fn clear(&self) {
        self.latest.take();
    }

    fn record(&self, value: T, sent: Duration, received: Duration) {
        let latency = received.saturating_sub(sent);
        // One slow response is a stall, and two are the cluster's pace. At that pace, a value has to last for its own
        // latency and for its successor's.
        let pace = self.latest.take().map_or(Duration::ZERO, |previous| previous.latency.min(latency));
        let lifetime = self.interval + GRACE.max(self.interval) + (2 * pace).min(SLOWNESS_MAX);
        self.latest.replace(Some(Response { value, sent, latency, lifetime }));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether the last of these responses, each with the milliseconds of its request and its arrival, is outdated at `now`.
    fn is_outdated(responses: &[(u64, u64)], now: u64) -> bool {
        let feed = Feed::new(Duration::from_secs(1));
        for &(sent, received) in responses {
            feed.record((), Duration::from_millis(sent), Duration::from_millis(received));
        }
        feed.latest(Duration::from_millis(now)).expect("there was a response").is_outdated()
    }

    #[test]
    fn a_value_is_outdated_three_seconds_after_its_request() {
        assert!(!is_outdated(&[(0, 10), (1_000, 1_010)], 3_900));
        assert!(is_outdated(&[(0, 10), (1_000, 1_010)], 4_100));
    }

    #[test]
    fn a_response_that_was_stalled_is_outdated_on_arrival() {
        assert!(is_outdated(&[(0, 10), (1_000, 5_000)], 5_000));
        assert!(is_outdated(&[(0, 4_000)], 4_000));
    }

    #[test]
    fn a_steadily_slow_cluster_stays_current_within_a_limit() {
        assert!(!is_outdated(&[(0, 2_500), (2_500, 5_000)], 7_500));
        assert!(is_outdated(&[(0, 9_000), (9_000, 18_000)], 18_000));
        assert!(is_outdated(&[(0, 2_500), (2_500, 5_000), (5_000, 5_010)], 8_100), "it is fast again");
    }
}

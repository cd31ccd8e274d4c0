//! The cluster's time as a mount can tell it. It errs on the early side, so that a later synchronous change has a later time.

use protocol::Timestamp;
use std::time::Duration;

/// An estimate is replaced after this long even by a lower one: the leader's clock may stand still after a failover.
const TRUSTED_FOR: Duration = Duration::from_secs(10);
/// The leader's time goes back only if it was ahead by more than this many seconds.
const SET_BACK_S: i64 = 24 * 3600;

#[derive(Default)]
pub(super) struct Clock {
    /// The leader's clock showed `time` no later than `at`.
    at: Duration,
    time: Timestamp,
    /// No change gets an earlier time.
    last: Timestamp,
}

impl Clock {
    fn estimate(&self, now: Duration) -> Timestamp {
        let elapsed = now.saturating_sub(self.at);
        // A thousandth is for clocks that drift.
        let since = elapsed - elapsed / 1000 + Duration::from_nanos(self.time.nanoseconds.into());
        Timestamp {
            seconds: self.time.seconds.saturating_add_unsigned(since.as_secs()),
            nanoseconds: since.subsec_nanos(),
        }
    }

    pub(super) fn observe(&mut self, now: Duration, time: Timestamp) {
        if time > self.estimate(now) || now > self.at + TRUSTED_FOR {
            (self.at, self.time) = (now, time);
        }
        if self.last.seconds.saturating_sub(time.seconds) > SET_BACK_S {
            (self.at, self.time, self.last) = (now, time, time);
        }
    }

    pub(super) fn is_set(&self) -> bool {
        self.time != Timestamp::default()
    }

    /// The time of the mount's newest change.
    pub(super) fn last(&self) -> Timestamp {
        self.last
    }

    /// The mount has seen a change of this time.
    pub(super) fn raise(&mut self, time: Timestamp) {
        self.last = self.last.max(time);
    }

    /// The time of a change that is made now.
    pub(super) fn next(&mut self, now: Duration) -> Timestamp {
        self.last = self.estimate(now).max(self.last.next());
        self.last
    }
}

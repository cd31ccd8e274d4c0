//! A path walk that waits at a barred directory, and may hold the lock that a probe needs.

use std::time::Duration;

/// A path walk that keeps a probe waiting for so long is taken to hold the directory's lock.
const DEADLOCK_MAX: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum BarredWalk {
    #[default]
    Harmless,
    Suspected,
    ToleratedUntil(Duration),
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum WalkStep {
    Wait,
    /// During an outage the lock's holder waits for the servers, so that time does not count.
    AwaitServers,
    /// The kernel is to release its locks and walk the path again.
    Restart,
}

impl BarredWalk {
    pub(crate) fn step(&mut self, now: Duration, probe_awaits_lock: bool) -> WalkStep {
        *self = match *self {
            _ if !probe_awaits_lock => Self::Harmless,
            Self::Harmless => Self::Suspected,
            Self::Suspected => Self::ToleratedUntil(now + DEADLOCK_MAX),
            tolerated @ Self::ToleratedUntil(_) => tolerated,
        };
        match *self {
            Self::Suspected => WalkStep::AwaitServers,
            Self::ToleratedUntil(deadline) if deadline <= now => WalkStep::Restart,
            Self::Harmless | Self::ToleratedUntil(_) => WalkStep::Wait,
        }
    }
}

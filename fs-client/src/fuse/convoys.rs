//! Callers that queue in the kernel behind a request that times out. No I/O and no clock.
//!
//! An append or a change of a directory holds the inode's lock until it is answered. The mount sees the next caller only then, and
//! would give it a whole timeout of its own: the tenth would wait ten. A caller has been waiting for the lock if its request comes
//! right after the timeout and it has sent no other since. It is answered at once while the first operation is still stuck.

use super::operation::RequestHeader;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// Within this time the kernel hands the lock to the next caller.
const HANDOVER: Duration = Duration::from_millis(250);
/// Most inodes that are watched, and most threads per inode; beyond it callers get a timeout of their own.
const WATCHED_MAX: usize = 1024;

#[derive(Debug, Default)]
pub(super) struct Convoys(BTreeMap<u64, Convoy>);

#[derive(Debug)]
struct Convoy {
    /// The request that timed out.
    stuck: u64,
    released: Instant,
    /// Threads that have been running since.
    running: BTreeSet<u32>,
}

impl Convoys {
    /// A request that holds its inode's lock is answered ETIMEDOUT.
    pub(super) fn timed_out(&mut self, header: &RequestHeader, now: Instant) {
        if self.0.len() < WATCHED_MAX {
            self.0.insert(
                header.node,
                Convoy { stuck: header.unique, released: now, running: [header.pid].into() },
            );
        }
    }

    /// To be told of every request. Whether this one has waited for the lock of one that timed out.
    pub(super) fn has_waited(
        &mut self,
        header: &RequestHeader,
        locks_inode: bool,
        is_stuck: impl Fn(u64) -> bool,
        now: Instant,
    ) -> bool {
        self.0.retain(|_, convoy| {
            now.saturating_duration_since(convoy.released) < HANDOVER
                && is_stuck(convoy.stuck)
                && convoy.running.len() < WATCHED_MAX
        });
        let mut has_waited = false;
        for (node, convoy) in &mut self.0 {
            if convoy.running.insert(header.pid) && locks_inode && *node == header.node {
                (has_waited, convoy.released) = (true, now);
            }
        }
        has_waited
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(node: u64, pid: u32) -> RequestHeader {
        RequestHeader { unique: pid.into(), node, uid: 0, gid: 0, pid }
    }

    #[test]
    fn only_callers_that_were_queued_share_the_timeout() {
        let (mut convoys, start) = (Convoys::default(), Instant::now());
        convoys.timed_out(&request(5, 1), start);
        let mut has_waited =
            |node, pid, locks, after| convoys.has_waited(&request(node, pid), locks, |_| true, start + after);
        let step = HANDOVER * 3 / 4;
        assert!(!has_waited(5, 1, true, Duration::ZERO), "the first caller tries again");
        assert!(has_waited(5, 2, true, step) && has_waited(5, 3, true, 2 * step));
        assert!(
            !has_waited(5, 4, false, 2 * step) && !has_waited(5, 4, true, 2 * step),
            "it has just opened the file"
        );
        assert!(!has_waited(6, 5, true, 2 * step), "another file");
        assert!(!has_waited(5, 6, true, 2 * step + HANDOVER), "the queue was empty");
    }

    #[test]
    fn the_queue_is_served_once_the_servers_are_back() {
        let (mut convoys, now) = (Convoys::default(), Instant::now());
        convoys.timed_out(&request(5, 1), now);
        assert!(!convoys.has_waited(&request(5, 2), true, |_| false, now));
    }
}

//! Leases that end after [`LEASE_MS`] and are never recalled. The server grants none: they remain for programs that keep
//! a [`LeaderMemory`](crate::core::leader::LeaderMemory) of their own.

use protocol::meta::LEASE_MS;
use protocol::{InodeId, SessionId};
use std::collections::BTreeMap;

/// No leases on an inode for so long after one was in somebody's way.
const SHARED_MS: u64 = 60_000;
/// None for others for so long after a session changed it.
const CHANGED_MS: u64 = 500;
/// Inodes that are known here; beyond it nobody gets a lease.
const INODES_MAX: usize = 100_000;

#[derive(Clone, Copy, Debug, Default)]
struct Lease {
    /// `None`: several.
    holder: Option<SessionId>,
    until: u64,
    /// None is granted before.
    not_before: u64,
    /// Who changed it last, and until when nobody else gets one.
    changed: Option<(SessionId, u64)>,
}

impl Lease {
    fn may_be_of(&self, now: u64, session: SessionId) -> bool {
        self.not_before <= now && self.changed.is_none_or(|(by, until)| by == session || until <= now)
    }

    fn is_over(&self, now: u64) -> bool {
        self.until.max(self.not_before).max(self.changed.map_or(0, |(_, until)| until)) <= now
    }
}

/// See the module. Times are in milliseconds of the leader's clock.
#[derive(Debug, Default)]
pub(super) struct Timed {
    inodes: BTreeMap<InodeId, Lease>,
    swept_at: usize,
    /// While there are too many, when they are looked through again.
    sweep_again: u64,
    /// Until then leases of an earlier leader may be valid.
    unknown_until: u64,
}

impl Timed {
    /// A new leader's. Without clients there are no leases.
    pub(super) fn new(now: u64, has_clients: bool) -> Self {
        Self { unknown_until: if has_clients { now + LEASE_MS } else { 0 }, ..Self::default() }
    }

    /// Grants a lease on all of these inodes, or none.
    pub(super) fn grant(&mut self, now: u64, session: SessionId, inodes: &[InodeId]) -> bool {
        self.sweep(now);
        let is_shared = |id| self.inodes.get(id).is_some_and(|lease| !lease.may_be_of(now, session));
        if self.inodes.len() >= INODES_MAX || inodes.iter().any(is_shared) {
            return false;
        }
        for id in inodes {
            let lease = self.inodes.entry(*id).or_default();
            let is_alone = lease.until <= now || lease.holder == Some(session);
            (lease.holder, lease.until) = (is_alone.then_some(session), now + LEASE_MS);
        }
        true
    }

    /// Whether a change of these inodes has to wait for leases of other sessions. If not, it is made.
    pub(super) fn are_in_the_way(&mut self, now: u64, session: SessionId, changed: &[InodeId]) -> bool {
        let mut found = !changed.is_empty() && now < self.unknown_until;
        for id in changed {
            if let Some(lease) = self.inodes.get_mut(id)
                && lease.until > now
                && lease.holder != Some(session)
            {
                lease.not_before = now + SHARED_MS;
                found = true;
            }
        }
        if found {
            return true;
        }
        self.sweep(now);
        if self.inodes.len() < INODES_MAX {
            for id in changed {
                self.inodes.entry(*id).or_default().changed = Some((session, now + CHANGED_MS));
            }
        }
        false
    }

    /// Amortised: a sweep costs as much as the insertions since the last one.
    fn sweep(&mut self, now: u64) {
        let is_full = self.inodes.len() >= INODES_MAX && now >= self.sweep_again;
        if is_full || self.inodes.len() > 2 * self.swept_at + 1024 {
            self.inodes.retain(|_, lease| !lease.is_over(now));
            (self.swept_at, self.sweep_again) = (self.inodes.len(), now + CHANGED_MS);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::leader::LeaderMemory;

    #[test]
    fn a_lease_delays_other_sessions_until_it_ends() {
        let (mut memory, file) = (LeaderMemory::new(0, []), [InodeId(7)]);
        assert!(memory.leases.grant(0, SessionId(1), &file));
        assert!(!memory.leases.are_in_the_way(1, SessionId(1), &file));
        assert!(memory.leases.are_in_the_way(1, SessionId(2), &file));
        assert!(!memory.leases.are_in_the_way(LEASE_MS, SessionId(2), &file));
    }
}

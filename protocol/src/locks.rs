//! The table of one lock: who holds it, who waits, and what stands in whose way. Pure.
//!
//! The metadata cluster keeps a table per resource; a mount that keeps the locks of a file to itself has one of its own.
//! POSIX ranges split, merge and replace as fcntl(2) says; flock and named locks are whole-resource.

use crate::SessionId;
use crate::meta::{LockEntry, LockResource};
use serde::{Deserialize, Serialize};

/// Most locks of a file that a session keeps to itself: with more it does not begin to, and at this many it returns them.
pub const KEPT_MAX: usize = 1_000;

/// Holders and waiters of one lock.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockTable {
    /// Who has it.
    pub holders: Vec<LockEntry>,
    /// Who waits, first in line first.
    pub waiters: Vec<LockEntry>,
    /// The session that keeps it to itself: it alone knows who holds it, and nobody waits. Of a named lock: the
    /// session of its holder, if the lock is broken and the holder has not confirmed that.
    pub kept_by: Option<SessionId>,
}

/// What a request has to wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// Somebody holds it.
    Holder,
    /// It is free, and somebody came first.
    Turn,
}

impl LockTable {
    /// Whether it says nothing.
    pub fn is_idle(&self) -> bool {
        self.holders.is_empty() && self.waiters.is_empty() && self.kept_by.is_none()
    }

    /// Adds a granted lock, replacing what its owner held in the range.
    pub fn grant(&mut self, resource: &LockResource, mut entry: LockEntry) {
        let range = (entry.request.start, entry.request.end);
        self.holders = cut(std::mem::take(&mut self.holders), entry.session, entry.request.owner, range);
        if matches!(resource, LockResource::Posix(_)) {
            self.absorb_neighbours(&mut entry);
        }
        self.holders.push(entry);
    }

    /// Neighbouring ranges of one owner become one lock, so that locking byte by byte stays small. Not those
    /// that somebody waited for: the wait may yet be cancelled, and then exactly its range is given back.
    fn absorb_neighbours(&mut self, entry: &mut LockEntry) {
        if entry.waiter != 0 {
            return;
        }
        self.holders.retain(|held| {
            let (ours, theirs) = (&mut entry.request, &held.request);
            let is_alike = held.session == entry.session
                && (theirs.owner, theirs.exclusive) == (ours.owner, ours.exclusive)
                && held.waiter == 0;
            let touches = theirs.end.checked_add(1) == Some(ours.start)
                || ours.end.checked_add(1) == Some(theirs.start);
            if is_alike && touches {
                (ours.start, ours.end) = (ours.start.min(theirs.start), ours.end.max(theirs.end));
            }
            !(is_alike && touches)
        });
    }

    /// Owners that `owner` waits for on this resource.
    pub fn before(&self, owner: Owner) -> impl Iterator<Item = Owner> {
        let waits = self.waiters.iter().enumerate().filter(move |(_, waiter)| owner_of(waiter) == owner);
        waits.flat_map(|(at, waiter)| {
            let queue = if goes_first(&self.holders, waiter) { &[] } else { &self.waiters[..at] };
            self.holders.iter().chain(queue).filter(|other| conflicts(other, waiter)).map(owner_of)
        })
    }
}

/// Who locks: the session, and the owner within it.
pub type Owner = (SessionId, u64);

/// The owner of an entry.
pub fn owner_of(entry: &LockEntry) -> Owner {
    (entry.session, entry.request.owner)
}

/// Whether one owner has both.
pub fn same_owner(a: &LockEntry, b: &LockEntry) -> bool {
    owner_of(a) == owner_of(b)
}

fn overlap(a: &LockEntry, b: &LockEntry) -> bool {
    a.request.start <= b.request.end && b.request.start <= a.request.end
}

fn conflicts(held: &LockEntry, wish: &LockEntry) -> bool {
    overlap(held, wish) && (held.request.exclusive || wish.request.exclusive) && !same_owner(held, wish)
}

/// Whether the owner of `wish` holds some of what it asks for.
fn owns(holders: &[LockEntry], wish: &LockEntry) -> bool {
    holders.iter().any(|held| same_owner(held, wish) && overlap(held, wish))
}

/// Whether `wish` is granted before those who wait for something that excludes it.
///
/// An owner that holds some of it already is, or converting a shared lock would wait for those who wait for it. So is whoever
/// wants a shared lock, as on a local disk: he may work for somebody who has one, and waits for him.
fn goes_first(holders: &[LockEntry], wish: &LockEntry) -> bool {
    !wish.request.exclusive || owns(holders, wish)
}

/// What `wish` has to wait for.
pub fn obstacle(holders: &[LockEntry], queue: &[LockEntry], wish: &LockEntry) -> Option<Obstacle> {
    if holders.iter().any(|held| conflicts(held, wish)) {
        return Some(Obstacle::Holder);
    }
    let has_turn = goes_first(holders, wish) || !queue.iter().any(|waiter| conflicts(waiter, wish));
    (!has_turn).then_some(Obstacle::Turn)
}

/// Removes `[start, end]` from what `owner` holds, splitting what reaches beyond.
pub fn cut(
    holders: Vec<LockEntry>,
    session: SessionId,
    owner: u64,
    (start, end): (u64, u64),
) -> Vec<LockEntry> {
    let mut kept = Vec::with_capacity(holders.len() + 1);
    for entry in holders {
        let (first, last) = (entry.request.start, entry.request.end);
        if entry.session != session || entry.request.owner != owner || last < start || end < first {
            kept.push(entry);
            continue;
        }
        if first < start {
            let mut left = entry.clone();
            left.request.end = start - 1;
            kept.push(left);
        }
        if end < last {
            let mut right = entry;
            right.request.start = end + 1;
            kept.push(right);
        }
    }
    kept
}

/// The lock that keeps `wish` from being granted, for F_GETLK.
pub fn conflict<'a>(table: &'a LockTable, wish: &LockEntry) -> Option<&'a LockEntry> {
    table.holders.iter().find(|h| conflicts(h, wish))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::meta::{LockHolderInfo, LockRequest};
    use crate::{InodeId, Timestamp};

    fn entry(session: u64, owner: u64, range: (u64, u64), exclusive: bool) -> LockEntry {
        LockEntry {
            session: SessionId(session),
            request: LockRequest { owner, exclusive, start: range.0, end: range.1, pid: 1 },
            holder: LockHolderInfo::default(),
            token: 1,
            waiter: 0,
            since: Timestamp::default(),
        }
    }

    #[test]
    fn unlocking_the_middle_leaves_both_ends() {
        let kept = cut(vec![entry(1, 1, (0, 99), true)], SessionId(1), 1, (10, 19));
        let ranges: Vec<_> = kept.iter().map(|e| (e.request.start, e.request.end)).collect();
        assert_eq!(ranges, [(0, 9), (20, 99)]);
    }

    #[test]
    fn a_reader_passes_a_waiting_writer_and_a_writer_does_not() {
        let holders = [entry(1, 1, (0, 9), false)];
        let queue = [entry(2, 1, (0, 9), true)];
        assert_eq!(obstacle(&holders, &queue, &entry(3, 1, (0, 9), false)), None);
        assert_eq!(obstacle(&[], &queue, &entry(3, 1, (0, 9), true)), Some(Obstacle::Turn));
    }

    #[test]
    fn an_owner_converts_its_own_lock() {
        let mut table = LockTable::default();
        let resource = LockResource::Posix(InodeId(9));
        table.grant(&resource, entry(1, 1, (0, 9), false));
        assert_eq!(obstacle(&table.holders, &[], &entry(1, 1, (0, 4), true)), None);
        table.grant(&resource, entry(1, 1, (0, 4), true));
        let ranges: Vec<_> =
            table.holders.iter().map(|e| (e.request.start, e.request.end, e.request.exclusive)).collect();
        assert_eq!(ranges, [(5, 9, false), (0, 4, true)]);
    }

    #[test]
    fn neighbouring_ranges_become_one_unless_somebody_waited_for_one() {
        let mut table = LockTable::default();
        let resource = LockResource::Posix(InodeId(9));
        for range in [(0, 4), (10, 14), (5, 9)] {
            table.grant(&resource, entry(1, 1, range, true));
        }
        assert_eq!(table.holders.len(), 1);
        table.grant(&resource, LockEntry { waiter: 7, ..entry(1, 1, (15, u64::MAX), true) });
        let ranges: Vec<_> = table.holders.iter().map(|e| (e.request.start, e.request.end)).collect();
        assert_eq!(ranges, [(0, 14), (15, u64::MAX)]);
    }
}

//! Read leases by inode and session, and their recalls. Pure.

use super::HOLD_BACK;
use protocol::lease::{Parts, Recall, SESSION_LEASES_MAX};
use protocol::{InodeId, SessionId};
use std::collections::{BTreeMap, BTreeSet};

/// The parts that are recalled together.
const GROUPS: [Parts; 2] = [Parts::NAME, Parts::CONTENTS];

#[derive(Clone, Copy, Debug, Default)]
struct Lease {
    parts: Parts,
    /// Of its newest grant; 0 if it was reasserted.
    number: u64,
}

#[derive(Clone, Copy, Debug)]
struct Pending {
    number: u64,
    /// The holder's when the recall was sent.
    horizon: u64,
}

#[derive(Debug, Default)]
struct Holder {
    inodes: BTreeSet<InodeId>,
    /// Of the newest grant or recall.
    number: u64,
    /// Of the newest recall since it reasserted.
    recalled: u64,
    /// From then on it relies on no lease, unless it has processed every recall so far.
    horizon: u64,
}

#[derive(Debug, Default)]
pub(super) struct Table {
    leases: BTreeMap<(InodeId, SessionId), Lease>,
    holders: BTreeMap<SessionId, Holder>,
    /// Holders whose leases are not in the table: they may have any until their horizon.
    unknown: BTreeSet<SessionId>,
    /// Unacknowledged recalls of a group of parts.
    recalls: BTreeMap<(InodeId, SessionId, Parts), Pending>,
    /// When a recall, or the wait for an unknown holder, is over. Entries may outlive their reason.
    deadlines: BTreeSet<(u64, InodeId)>,
}

impl Table {
    pub(super) fn inheriting(sessions: impl IntoIterator<Item = (SessionId, u64)>) -> Self {
        let mut table = Self::default();
        for (session, horizon) in sessions {
            table.holders.insert(session, Holder { horizon, ..Holder::default() });
            table.expect(session);
        }
        table
    }

    /// The session has attached and will reassert its leases. Returns the inodes whose recalls that ends.
    pub(super) fn expect(&mut self, session: SessionId) -> Vec<InodeId> {
        let Some(holder) = self.holders.get_mut(&session) else { return Vec::new() };
        self.unknown.insert(session);
        self.deadlines.insert((holder.horizon, HOLD_BACK));
        let mut recalled = Vec::new();
        for inode in std::mem::take(&mut holder.inodes) {
            self.leases.remove(&(inode, session));
            let groups = GROUPS.map(|group| self.recalls.remove(&(inode, session, group)));
            recalled.extend(groups.iter().any(Option::is_some).then_some(inode));
        }
        recalled
    }

    /// The inodes whose names the session has leased.
    pub(super) fn names(&self, session: SessionId) -> BTreeSet<InodeId> {
        let inodes = self.holders.get(&session).into_iter().flat_map(|holder| &holder.inodes).copied();
        inodes
            .filter(|inode| {
                self.leases.get(&(*inode, session)).is_some_and(|lease| lease.parts.has(Parts::NAME))
            })
            .collect()
    }

    /// The session has ended, or relies on no lease. Returns the inodes whose recalls that ends.
    pub(super) fn forget(&mut self, session: SessionId) -> Vec<InodeId> {
        let recalled = self.expect(session);
        self.unknown.remove(&session);
        self.holders.remove(&session);
        recalled
    }

    /// Adds the leases that the session relies on. From now on it can be granted others.
    pub(super) fn reassert(&mut self, session: SessionId, horizon: u64, leases: &[(InodeId, Parts)]) {
        let holder = self.holders.entry(session).or_default();
        holder.horizon = holder.horizon.max(horizon);
        if self.unknown.remove(&session) {
            holder.recalled = 0;
        }
        leases.iter().for_each(|(inode, parts)| self.add(session, *inode, *parts));
    }

    /// Adds a lease that the session relies on already.
    pub(super) fn add(&mut self, session: SessionId, inode: InodeId, parts: Parts) {
        let Some(holder) = self.holders.get_mut(&session) else { return };
        holder.inodes.insert(inode);
        let lease = self.leases.entry((inode, session)).or_default();
        lease.parts = lease.parts | (parts & Parts::ALL);
    }

    /// Extends the session's leases and returns the number of its newest recall. `None` before it has reasserted.
    pub(super) fn renew(&mut self, session: SessionId, horizon: u64) -> Option<u64> {
        let holder = self.holders.get_mut(&session).filter(|_| !self.unknown.contains(&session))?;
        holder.horizon = holder.horizon.max(horizon);
        Some(holder.recalled)
    }

    /// A session other than `asking` that may rely on leases which are not in the table.
    pub(super) fn unknown(&self, now: u64, asking: Option<SessionId>) -> Option<SessionId> {
        let may_rely = |session: &SessionId| self.holders.get(session).is_some_and(|h| now < h.horizon);
        self.unknown.iter().copied().find(|session| Some(*session) != asking && may_rely(session))
    }

    /// The number for the session's next grants. `None` if it cannot be granted any.
    pub(super) fn next_number(&mut self, session: SessionId) -> Option<u64> {
        let holder = self.holders.get_mut(&session).filter(|_| !self.unknown.contains(&session))?;
        holder.number += 1;
        Some(holder.number)
    }

    /// Each session's share of `total` leases.
    pub(super) fn share(&self, total: usize) -> usize {
        (total / self.holders.len().max(1)).min(SESSION_LEASES_MAX)
    }

    pub(super) fn count(&self, session: SessionId) -> usize {
        self.holders.get(&session).map_or(0, |holder| holder.inodes.len())
    }

    /// Grants what it can of `parts` under the session's newest number. Leases on pages may exceed `total`.
    pub(super) fn grant(&mut self, session: SessionId, inode: InodeId, parts: Parts, total: usize) -> Parts {
        let (share, is_full) = (self.share(total), self.leases.len() >= total);
        let recalled = self.recalled(inode, session);
        let Some(holder) = self.holders.get_mut(&session) else { return Parts::NONE };
        let allowed = match holder.inodes.len() {
            _ if holder.inodes.contains(&inode) => Parts::ALL,
            count if count < share && !is_full => Parts::ALL,
            count => Parts::PAGES.only_if(count < SESSION_LEASES_MAX),
        };
        let parts = (parts & allowed) - recalled;
        if parts != Parts::NONE {
            holder.inodes.insert(inode);
            let lease = self.leases.entry((inode, session)).or_default();
            *lease = Lease { parts: lease.parts | parts, number: holder.number };
        }
        parts
    }

    pub(super) fn held(&self, inode: InodeId, session: SessionId) -> Parts {
        self.leases.get(&(inode, session)).map_or(Parts::NONE, |lease| lease.parts)
    }

    /// The parts of the session's lease whose recall it has not acknowledged.
    pub(super) fn recalled(&self, inode: InodeId, session: SessionId) -> Parts {
        let pending = GROUPS.into_iter().filter(|group| self.recalls.contains_key(&(inode, session, *group)));
        pending.fold(Parts::NONE, |all, group| all | group)
    }

    /// Sessions other than `asking` that hold any of `parts`.
    pub(super) fn holders(&self, inode: InodeId, parts: Parts, asking: Option<SessionId>) -> Vec<SessionId> {
        let leases = self.leases.range((inode, SessionId(0))..=(inode, SessionId(u64::MAX)));
        let leases =
            leases.filter(|((_, session), lease)| Some(*session) != asking && lease.parts.has(parts));
        leases.map(|((_, session), _)| *session).collect()
    }

    /// Begins to recall `parts`. Returns the message to send, unless that was done before.
    pub(super) fn recall(&mut self, inode: InodeId, session: SessionId, parts: Parts) -> Option<Recall> {
        let held = self.held(inode, session) & parts;
        let holder = self.holders.get_mut(&session)?;
        let mut recalled = Parts::NONE;
        for group in GROUPS.into_iter().filter(|group| held.has(*group)) {
            self.recalls.entry((inode, session, group)).or_insert_with(|| {
                // A holder without pages would drop them for nothing.
                recalled = recalled | (group - Parts::PAGES.only_if(!held.has(Parts::PAGES)));
                Pending { number: holder.number + 1, horizon: holder.horizon }
            });
        }
        (recalled != Parts::NONE).then(|| {
            self.deadlines.insert((holder.horizon, inode));
            holder.number += 1;
            holder.recalled = holder.number;
            Recall { inode, parts: recalled, number: holder.number }
        })
    }

    /// A session other than `asking` that may still rely on any of `parts` although they are recalled.
    pub(super) fn awaited(
        &self,
        now: u64,
        inode: InodeId,
        parts: Parts,
        asking: Option<SessionId>,
    ) -> Option<SessionId> {
        let range = (inode, SessionId(0), Parts::NONE)..=(inode, SessionId(u64::MAX), Parts::ALL);
        let recalls = self
            .recalls
            .range(range)
            .filter(|((.., group), recall)| now < recall.horizon && group.has(parts));
        recalls.map(|((_, session, _), _)| *session).find(|session| Some(*session) != asking)
    }

    /// The session gave up parts of a lease. Returns the groups of parts whose recall that completes.
    pub(super) fn release(&mut self, session: SessionId, released: Recall) -> Parts {
        let Recall { inode, parts, number, .. } = released;
        let Some(lease) = self.leases.get_mut(&(inode, session)) else { return Parts::NONE };
        for group in GROUPS {
            // Otherwise a newer grant is on its way to the session. None includes a group that is being recalled.
            let recall = self.recalls.get(&(inode, session, group));
            if lease.number <= number || recall.is_some_and(|recall| recall.number <= number) {
                lease.parts = lease.parts - (parts & group);
            }
        }
        let left = lease.parts;
        if left == Parts::NONE {
            self.leases.remove(&(inode, session));
            if let Some(holder) = self.holders.get_mut(&session) {
                holder.inodes.remove(&inode);
            }
        }
        let completed = GROUPS
            .into_iter()
            .filter(|group| !left.has(*group) && self.recalls.remove(&(inode, session, *group)).is_some());
        completed.fold(Parts::NONE, |all, group| all | group)
    }

    pub(super) fn next_deadline(&self) -> Option<u64> {
        self.deadlines.first().map(|(at, _)| *at)
    }

    /// An inode on which a recall may have timed out by `now`, or [`HOLD_BACK`].
    pub(super) fn poll_lapsed(&mut self, now: u64) -> Option<InodeId> {
        self.next_deadline().filter(|at| *at <= now)?;
        self.deadlines.pop_first().map(|(_, inode)| inode)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: SessionId = SessionId(1);
    const OTHER: SessionId = SessionId(2);
    const FILE: InodeId = InodeId(7);
    const BOTH: Parts = Parts::ALL;

    fn table() -> Table {
        let mut table = Table::default();
        table.reassert(ONE, 3000, &[]);
        table
    }

    fn grant(table: &mut Table, inode: InodeId, parts: Parts) -> (Parts, u64) {
        let number = table.next_number(ONE).expect("it has reasserted");
        (table.grant(ONE, inode, parts, 100), number)
    }

    #[test]
    fn a_recall_ends_with_its_release_or_at_the_horizon_that_it_was_sent_under() {
        let mut table = table();
        grant(&mut table, FILE, BOTH);
        let recall = table.recall(FILE, ONE, Parts::CONTENTS).expect("it is new");
        assert_eq!(table.recall(FILE, ONE, Parts::CONTENTS), None, "once");
        assert_eq!(table.renew(ONE, 5000), Some(recall.number));
        assert_eq!(table.awaited(2999, FILE, BOTH, None), Some(ONE));
        assert_eq!(table.awaited(2999, FILE, Parts::NAME, None), None, "the name is left alone");
        assert_eq!((table.awaited(3000, FILE, BOTH, None), table.poll_lapsed(3000)), (None, Some(FILE)));
        assert_eq!(grant(&mut table, FILE, Parts::BODY).0, Parts::NONE, "not before the release");
        assert_eq!(table.release(ONE, recall), Parts::CONTENTS);
        assert_eq!(table.held(FILE, ONE), Parts::NAME);
    }

    #[test]
    fn a_release_that_crosses_a_grant_is_ignored() {
        let mut table = table();
        let (_, first) = grant(&mut table, FILE, Parts::BODY);
        let (_, second) = grant(&mut table, FILE, Parts::BODY);
        table.release(ONE, Recall { inode: FILE, parts: BOTH, number: first });
        assert_eq!(table.holders(FILE, BOTH, None), [ONE]);
        table.release(ONE, Recall { inode: FILE, parts: BOTH, number: second });
        assert_eq!((table.holders(FILE, BOTH, None), table.count(ONE)), (vec![], 0));
    }

    #[test]
    fn a_grant_of_other_parts_does_not_void_the_answer_to_a_recall() {
        let mut table = table();
        let (_, granted) = grant(&mut table, FILE, Parts::BODY);
        grant(&mut table, FILE, Parts::BODY);
        let recall = table.recall(FILE, ONE, Parts::CONTENTS).expect("it is new");
        assert_eq!(grant(&mut table, FILE, BOTH).0, Parts::NAME);
        assert_eq!(
            table.release(ONE, Recall { inode: FILE, parts: BOTH, number: granted }),
            Parts::NONE,
            "it predates a grant"
        );
        assert_eq!(table.release(ONE, recall), Parts::CONTENTS);
        assert_eq!(table.held(FILE, ONE), Parts::NAME);
    }

    #[test]
    fn a_session_is_unknown_from_its_attachment_until_it_reasserts() {
        let mut table = Table::inheriting([(ONE, 3000), (OTHER, 3000)]);
        table.forget(OTHER);
        assert_eq!((table.unknown(0, None), table.unknown(0, Some(ONE))), (Some(ONE), None));
        assert_eq!((table.unknown(3000, None), table.renew(ONE, 9000)), (None, None));
        table.reassert(ONE, 4000, &[(FILE, Parts::BODY)]);
        assert_eq!(table.unknown(0, None), None);
        table.recall(FILE, ONE, BOTH);
        assert_eq!(table.expect(ONE), [FILE], "the recall may be lost with the connection");
        assert_eq!((table.unknown(3999, None), table.next_number(ONE)), (Some(ONE), None));
    }

    #[test]
    fn sessions_share_the_limit_and_pages_exceed_it() {
        let mut table = table();
        table.reassert(OTHER, 3000, &[]);
        let granted =
            (1..200).filter(|inode| grant(&mut table, InodeId(*inode), Parts::BODY).0 == Parts::BODY);
        assert_eq!(granted.count(), 50);
        assert_eq!(grant(&mut table, InodeId(1), Parts::NAME).0, Parts::NAME, "it has a lease on that one");
        assert_eq!(grant(&mut table, InodeId(500), BOTH).0, Parts::PAGES);
    }
}

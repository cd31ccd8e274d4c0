//! Which inodes are open where: leader memory, re-asserted by every session after a leader change.
//!
//! Only needed at one moment: when the last name of a file goes, every session that has it open gets a
//! replicated pin on it. Sessions that have not re-asserted yet are counted as having everything open; their
//! superfluous pins go when they attach. A reply that opened a file and that its session may not have seen counts as
//! a handle too: the retry will find it, and the file must still be there.

use protocol::handle::Purpose;
use protocol::{InodeId, SessionId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Most inodes that all stale sessions together may have opened unannounced.
const GUESSES_MAX: usize = 1 << 20;

/// How many bytes of removed files are still kept for a stale session that probably does not have them open.
#[derive(Debug)]
pub(crate) struct Allowance(AtomicU64);

impl Default for Allowance {
    fn default() -> Self {
        Self(AtomicU64::new(64 << 20))
    }
}

impl Allowance {
    /// Charges a file, if it fits. Small ones count as 64 KiB, which limits their number.
    pub(crate) fn take(&self, size: u64) -> bool {
        self.0.try_update(Relaxed, Relaxed, |left| left.checked_sub(size.max(64 << 10))).is_ok()
    }
}

/// See the module.
#[derive(Debug, Default)]
pub struct OpenTable {
    by_inode: BTreeMap<InodeId, BTreeMap<SessionId, BTreeSet<u64>>>,
    by_session: BTreeMap<SessionId, BTreeSet<InodeId>>,
    unknown: BTreeSet<SessionId>,
    /// Inodes that replies opened, by the sequence of the request. Bounded by the stored replies.
    unseen: BTreeMap<SessionId, BTreeMap<u64, InodeId>>,
    /// What stale sessions may have opened under a name lease, too late to announce it.
    guesses: BTreeMap<SessionId, (BTreeSet<InodeId>, Allowance)>,
    /// Stale sessions whose open files no leader knows, each with the first inode number that it cannot have open.
    unreported: BTreeMap<SessionId, InodeId>,
}

impl OpenTable {
    /// A new leader's: nothing is known of any of `sessions`.
    pub fn new(sessions: impl IntoIterator<Item = SessionId>) -> Self {
        Self { unknown: sessions.into_iter().collect(), ..Self::default() }
    }

    /// Whether all that this session has open is known: it was opened under this leader, or has attached since.
    pub fn is_known(&self, session: SessionId) -> bool {
        !self.unknown.contains(&session)
    }

    /// A handle was opened.
    pub fn open(&mut self, session: SessionId, inode: InodeId, handle: u64) {
        self.by_inode.entry(inode).or_default().entry(session).or_default().insert(handle);
        self.by_session.entry(session).or_default().insert(inode);
    }

    /// A handle was closed. `true` if it was the session's last on that inode.
    pub fn close(&mut self, session: SessionId, inode: InodeId, handle: u64) -> bool {
        let Some(sessions) = self.by_inode.get_mut(&inode) else { return true };
        let Some(handles) = sessions.get_mut(&session) else { return true };
        handles.remove(&handle);
        if !handles.is_empty() {
            return false;
        }
        sessions.remove(&session);
        if sessions.is_empty() {
            self.by_inode.remove(&inode);
        }
        if let Some(inodes) = self.by_session.get_mut(&session) {
            inodes.remove(&inode);
        }
        true
    }

    /// A session said everything that it has open. `unseen`: what replies opened that it may not have seen.
    pub fn assert_all(
        &mut self,
        session: SessionId,
        open: &[(InodeId, u64)],
        unseen: impl IntoIterator<Item = (u64, InodeId)>,
    ) {
        self.forget(session);
        for (inode, handle) in open {
            self.open(session, *inode, *handle);
        }
        let unseen: BTreeMap<u64, InodeId> = unseen.into_iter().collect();
        if !unseen.is_empty() {
            self.unseen.insert(session, unseen);
        }
    }

    /// The inode that nothing but the reply to `sequence` keeps open for the session.
    pub(crate) fn kept_by_reply(&self, session: SessionId, sequence: u64) -> Option<InodeId> {
        let inode = *self.unseen.get(&session)?.get(&sequence)?;
        let has_handle = self.by_session.get(&session).is_some_and(|inodes| inodes.contains(&inode));
        (!has_handle).then_some(inode)
    }

    /// The session has seen the reply to `sequence`.
    pub fn seen(&mut self, session: SessionId, sequence: u64) {
        if let Some(replies) = self.unseen.get_mut(&session) {
            replies.remove(&sequence);
            if replies.is_empty() {
                self.unseen.remove(&session);
            }
        }
    }

    /// A session ended.
    pub fn forget(&mut self, session: SessionId) {
        self.unknown.remove(&session);
        self.guesses.remove(&session);
        self.unreported.remove(&session);
        self.unseen.remove(&session);
        for inode in self.by_session.remove(&session).unwrap_or_default() {
            if let Some(sessions) = self.by_inode.get_mut(&inode) {
                sessions.remove(&session);
                if sessions.is_empty() {
                    self.by_inode.remove(&inode);
                }
            }
        }
    }

    /// Whether this session has the inode open, as far as is known.
    pub fn is_open(&self, session: SessionId, inode: InodeId) -> bool {
        self.by_session.get(&session).is_some_and(|inodes| inodes.contains(&inode))
            || self
                .unseen
                .get(&session)
                .is_some_and(|replies| replies.values().any(|opened| *opened == inode))
    }

    /// The inodes that a session has open under other handles than `except`; `None` if that is not known.
    pub(crate) fn inodes_of(&self, session: SessionId, except: u64) -> Option<BTreeSet<InodeId>> {
        let has_other =
            |inode: &InodeId| self.by_inode[inode][&session].iter().any(|handle| *handle != except);
        let handled = self.by_session.get(&session).into_iter().flatten().copied().filter(has_other);
        let unseen = self.unseen.get(&session).into_iter().flat_map(|replies| replies.values().copied());
        self.is_known(session).then(|| handled.chain(unseen).collect())
    }

    /// The session has become stale while it had leases on the names of `inodes`.
    pub(crate) fn guess(&mut self, session: SessionId, inodes: BTreeSet<InodeId>) {
        let count: usize = self.guesses.values().map(|(inodes, _)| inodes.len()).sum();
        if !inodes.is_empty() && count + inodes.len() <= GUESSES_MAX {
            self.guesses.insert(session, (inodes, Allowance::default()));
        }
    }

    /// Counts a stale session as having every inode below `end` open.
    pub(crate) fn assume_open_below(&mut self, session: SessionId, end: InodeId) {
        self.unreported.insert(session, end);
    }

    /// Whether every removed file is kept for a stale session, because its open files are unknown.
    pub(crate) fn is_unreported(&self, session: SessionId) -> bool {
        self.unreported.contains_key(&session)
    }

    /// An upper bound of the number of inodes that a session is known to have open.
    pub(crate) fn count(&self, session: SessionId) -> usize {
        self.by_session.get(&session).map_or(0, BTreeSet::len)
            + self.unseen.get(&session).map_or(0, BTreeMap::len)
    }

    /// The stale sessions for which a file that loses its last name is kept on a guess. Charges their allowances.
    pub(crate) fn guessers(&self, inode: InodeId, size: u64) -> Vec<SessionId> {
        let keeps = |(inodes, allowance): &(BTreeSet<InodeId>, Allowance)| {
            inodes.contains(&inode) && allowance.take(size)
        };
        let leased = self.guesses.iter().filter(|(_, guess)| keeps(guess)).map(|(session, _)| *session);
        let unreported = self.unreported.iter().filter(|(_, end)| inode < **end).map(|(session, _)| *session);
        leased.chain(unreported).collect()
    }

    /// Whether a session other than this one executes the file.
    pub(crate) fn is_running_elsewhere(&self, session: SessionId, inode: InodeId) -> bool {
        let others = self.by_inode.get(&inode).into_iter().flatten().filter(|(other, _)| **other != session);
        others.flat_map(|(_, handles)| handles).any(|handle| Purpose::of(*handle) == Purpose::Execution)
    }

    /// A session that has the file open for this purpose.
    pub(crate) fn user(&self, inode: InodeId, purpose: Purpose) -> Option<SessionId> {
        let has_it = |handles: &BTreeSet<u64>| handles.iter().any(|handle| Purpose::of(*handle) == purpose);
        self.by_inode.get(&inode)?.iter().find(|(_, handles)| has_it(handles)).map(|(session, _)| *session)
    }

    /// Sessions that must be assumed to have `inode` open.
    pub fn holders(&self, inode: InodeId) -> BTreeSet<SessionId> {
        let known = self.by_inode.get(&inode).into_iter().flat_map(|sessions| sessions.keys().copied());
        let unseen =
            self.unseen.iter().filter(|(_, replies)| replies.values().any(|opened| *opened == inode));
        known.chain(self.unknown.iter().copied()).chain(unseen.map(|(session, _)| *session)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: InodeId = InodeId(5);

    #[test]
    fn a_silent_session_counts_as_having_everything_open() {
        let (a, b) = (SessionId(1), SessionId(2));
        let mut table = OpenTable::new([a, b]);
        assert_eq!(table.holders(FILE), [a, b].into());
        table.assert_all(a, &[], []);
        assert!(table.is_known(a) && !table.is_known(b));
        assert_eq!(table.holders(FILE), [b].into());
        table.assert_all(b, &[(FILE, 1)], []);
        table.forget(b);
        assert!(table.holders(FILE).is_empty());
    }

    #[test]
    fn the_last_handle_counts() {
        let session = SessionId(1);
        let mut table = OpenTable::default();
        table.open(session, FILE, 1);
        table.open(session, FILE, 2);
        assert!(!table.close(session, FILE, 1));
        assert!(table.is_open(session, FILE));
        assert!(table.close(session, FILE, 2));
        assert!(table.holders(FILE).is_empty());
    }

    #[test]
    fn a_reply_that_was_not_seen_keeps_open_what_it_opened() {
        let session = SessionId(1);
        let mut table = OpenTable::new([session]);
        table.assert_all(session, &[], [(7, FILE), (8, InodeId(6))]);
        assert_eq!(table.holders(FILE), [session].into());
        table.open(session, FILE, 1);
        assert_eq!(table.kept_by_reply(session, 7), None, "the retry's handle keeps it");
        assert_eq!(table.kept_by_reply(session, 8), Some(InodeId(6)), "nobody came for it");
        assert!(table.is_open(session, InodeId(6)));
        table.seen(session, 7);
        table.seen(session, 8);
        assert!(!table.is_open(session, InodeId(6)));
        assert!(table.close(session, FILE, 1));
        assert!(table.holders(FILE).is_empty());
    }
}

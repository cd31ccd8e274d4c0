//! The batches that wait to be committed. One is in flight at a time, so the leader has a prefix of the changes.

use bytes::Bytes;
use protocol::InodeId;
use protocol::batch::{BYTES_MAX, Batch, CHANGES_MAX, GRANTS_MAX, RETURNS_MAX};
use protocol::terms::{Amount, Extras};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// A batch leaves this long after its first change at the latest, if none is in flight.
const LINGER: Duration = Duration::from_millis(100);
/// Most full batches that wait; beyond, changes are synchronous.
const WAITING_MAX: usize = 8;

/// What the driver does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Send this until it is answered. Its returns do not name the read leases to keep yet.
    Send(Batch, Extras),
    /// Nothing before this time, unless something happens.
    Wait(Duration),
    /// There is no lease.
    Rest,
}

#[derive(Default)]
pub(super) struct Pending {
    pub(super) batch: Batch,
    /// The inodes that it changes, and the digest that they are predicted to have.
    pub(super) touched: BTreeSet<InodeId>,
    pub(super) digest: u32,
    pub(super) changes: usize,
    pub(super) extras: Extras,
    /// What it adds below each quota.
    pub(super) growth: BTreeMap<InodeId, Amount>,
    /// The files that it stages, their bytes, and how many of them the data servers do not have yet.
    pub(super) staged: Vec<(InodeId, Bytes)>,
    pub(super) staged_bytes: usize,
    pub(super) unwritten: usize,
    /// Those staged files that have to be durable before it leaves.
    pub(super) replacements: Vec<super::Replacement>,
    pub(super) created: Option<super::tails::NewFile>,
    /// It is sent for the terms in its answer, if for nothing else.
    pub(super) wants_terms: bool,
    bytes: usize,
    /// When its oldest change was acknowledged.
    since: Option<Duration>,
}

impl Pending {
    pub(super) fn is_empty(&self) -> bool {
        self.changes == 0
            && self.batch.returns.is_empty()
            && self.batch.wanted.is_empty()
            && !self.batch.reserve
            && !self.wants_terms
    }

    /// Whether it takes any one further item, which may be a change of `bytes` that ends two leases.
    pub(super) fn fits(&self, bytes: usize) -> bool {
        self.changes < CHANGES_MAX
            && self.bytes + bytes <= BYTES_MAX * 3 / 4
            && self.batch.returns.len() + 2 <= RETURNS_MAX
            && self.batch.wanted.len() < GRANTS_MAX / 4
    }

    pub(super) fn count(&mut self, since: Duration, bytes: usize) {
        self.changes += 1;
        self.bytes += bytes;
        self.since = Some(self.since.map_or(since, |older| older.min(since)));
    }
}

/// Batches are numbered from 1, across sessions.
#[derive(Default)]
pub(super) struct Stream {
    /// The first may be in flight.
    pub(super) sealed: VecDeque<Pending>,
    pub(super) open: Pending,
    pub(super) is_in_flight: bool,
    pub(super) committed: u64,
    /// The batch with the newest change.
    pub(super) changed_in: u64,
    pub(super) changes_committed: u64,
    hurried: u64,
}

impl Stream {
    /// A stream for the next session.
    pub(super) fn successor(&self) -> Self {
        Self { committed: self.open_number(), changes_committed: self.changes_committed, ..Self::default() }
    }

    pub(super) fn open_number(&self) -> u64 {
        self.committed + self.sealed.len() as u64 + 1
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &Pending> {
        self.sealed.iter().chain([&self.open])
    }

    pub(super) fn pending_mut(&mut self, batch: u64) -> Option<&mut Pending> {
        let index = batch.checked_sub(self.committed + 1)?;
        self.sealed.iter_mut().chain([&mut self.open]).nth(index as usize)
    }

    pub(super) fn staged_bytes(&self) -> usize {
        self.all().map(|pending| pending.staged_bytes).sum()
    }

    /// Whether the next batch waits for data servers.
    pub(super) fn is_held_up(&self) -> bool {
        self.sealed.front().is_some_and(|first| first.unwritten > 0)
    }

    pub(super) fn changes(&self) -> usize {
        self.all().map(|pending| pending.changes).sum()
    }

    pub(super) fn oldest(&self) -> Option<Duration> {
        self.all().filter_map(|pending| pending.since).min()
    }

    pub(super) fn has_room(&self) -> bool {
        self.sealed.len() < WAITING_MAX
    }

    pub(super) fn is_reserving(&self) -> bool {
        self.all().any(|pending| pending.batch.reserve)
    }

    pub(super) fn hurry(&mut self, batch: u64) {
        self.hurried = self.hurried.max(batch);
    }

    /// When the open batch has to leave. Returns that nobody waits for go with the next sweep.
    pub(super) fn due(&self) -> Option<Duration> {
        let is_hurried = self.hurried >= self.open_number() && !self.open.is_empty();
        if is_hurried { Some(Duration::ZERO) } else { self.open.since.map(|since| since + LINGER) }
    }
}

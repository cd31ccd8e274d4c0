//! The rows of snapshots and schedules.

use super::{Result, rows_below};
use crate::state::key::{self, Key};
use crate::state::{View, load};
use protocol::snapshot::{Period, Retention, State};
use protocol::{EntryName, InodeId, Timestamp};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A slot counts as missed when it has had no snapshot for so many seconds.
const OVERDUE_S: i64 = 300;

/// What holds for all snapshots. While `count` is 0, no other row of theirs exists but schedules.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Ledger {
    /// In any state.
    pub(crate) count: u32,
    pub(crate) pending: u32,
    pub(crate) deleting: u32,
    pub(crate) schedules: u32,
    /// No snapshot has a higher id.
    pub(crate) newest: u64,
    /// Those up to this id may lack bytes.
    pub(crate) suspect_through: u64,
}

impl Ledger {
    pub(crate) fn key() -> Key {
        key::system("snapshots")
    }

    pub(crate) fn load(state: &dyn View) -> Result<Self> {
        Ok(load(state, &Self::key())?.unwrap_or_default())
    }
}

/// The value of [`key::SNAPSHOT`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) root: InodeId,
    pub(crate) name: EntryName,
    pub(crate) time: Timestamp,
    pub(crate) state: State,
    pub(crate) period: Option<Period>,
    pub(crate) is_held: bool,
    /// Of the request that made it.
    pub(crate) nonce: u128,
    /// Of the root at that time.
    pub(crate) path: Vec<u8>,
    /// The silent mounts whose deferred work it lacks, for people.
    pub(crate) silent: Vec<String>,
}

impl Record {
    pub(crate) fn key(id: u64) -> Key {
        key::prefix1(key::SNAPSHOT, id)
    }

    pub(crate) fn load(state: &dyn View, id: u64) -> Result<Option<Self>> {
        load(state, &Self::key(id))
    }

    pub(crate) fn ready(state: &dyn View, id: u64) -> Result<Option<Self>> {
        Ok(Self::load(state, id)?.filter(|record| record.state == State::Ready))
    }
}

pub(super) fn of_key(root: InodeId) -> Key {
    key::prefix1(key::SNAPSHOTS_OF, root.0)
}

/// The key of the id of the first snapshot since format 12.
pub(super) fn first_whole_key() -> Key {
    key::system("first_whole_snapshot")
}

/// A directory's pending and ready snapshots, oldest first.
pub(super) fn of(state: &dyn View, root: InodeId) -> Result<Vec<u64>> {
    Ok(load(state, &of_key(root))?.unwrap_or_default())
}

pub(super) fn name_key(root: InodeId, name: &[u8]) -> Key {
    [&key::prefix1(key::SNAPSHOT_NAME, root.0), name].concat()
}

pub(super) fn named(state: &dyn View, root: InodeId, name: &[u8]) -> Result<Option<u64>> {
    load(state, &name_key(root, name))
}

/// What the keys of the pending snapshots begin with, or of the deleted ones.
pub(super) fn work_prefix(state: State) -> Key {
    vec![key::SNAPSHOT_WORK, u8::from(state == State::Deleting)]
}

pub(super) fn work_key(state: State, root: InodeId, id: u64) -> Key {
    [&work_prefix(state)[..], &root.0.to_be_bytes(), &id.to_be_bytes()].concat()
}

/// The root and the id in such a key.
pub(super) fn parse_work(row: &[u8]) -> Option<(InodeId, u64)> {
    Some((InodeId(key::number_at(row, 2)?), key::number_at(row, 10)?))
}

/// The ids of the first pending snapshots.
pub(super) fn pending(state: &dyn View, limit: usize) -> Result<Vec<u64>> {
    let rows = rows_below(state, &work_prefix(State::Pending), limit)?;
    Ok(rows.iter().filter_map(|(row, _)| parse_work(row)).map(|(_, id)| id).collect())
}

pub(super) fn changed_key(id: u64, inode: InodeId) -> Key {
    [&key::prefix1(key::CHANGED, id)[..], &inode.0.to_be_bytes()].concat()
}

/// The first inodes after this one that changed while the snapshot was their newest of its root.
pub(super) fn changed(state: &dyn View, id: u64, after: InodeId, limit: usize) -> Result<Vec<InodeId>> {
    let end = key::prefix_end(&key::prefix1(key::CHANGED, id));
    let rows = state.scan(&changed_key(id, InodeId(after.0.saturating_add(1))), &end, limit)?;
    Ok(rows.iter().filter_map(|(row, _)| key::number_at(row, 9)).map(InodeId).collect())
}

/// The value of [`key::SCHEDULE`]. Times are seconds since 1970.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Scheduled {
    pub(crate) keep: Retention,
    /// When it was set.
    pub(crate) since: i64,
    /// The newest slot that has had its snapshot, and whether the one before it had none.
    pub(crate) last: BTreeMap<Period, (i64, bool)>,
}

impl Scheduled {
    pub(crate) fn key(root: InodeId) -> Key {
        key::prefix1(key::SCHEDULE, root.0)
    }

    /// The first schedules of directories after this one.
    pub(crate) fn list(state: &dyn View, after: InodeId, limit: usize) -> Result<Vec<(InodeId, Self)>> {
        let mut found = Vec::new();
        for (row, _) in
            state.scan(&Self::key(InodeId(after.0.saturating_add(1))), &[key::SCHEDULE + 1], limit)?
        {
            found.extend(key::number_at(&row, 1).map(InodeId).zip(load(state, &row)?));
        }
        Ok(found)
    }

    /// Drops the slots that a clock which was ahead has filled.
    pub(crate) fn forget_future(&mut self, now: i64) {
        self.last.retain(|_, (slot, _)| *slot <= now + OVERDUE_S);
        self.since = self.since.min(now);
    }

    /// The periods whose present slot has no snapshot yet.
    pub(crate) fn due(&self, now: i64) -> impl Iterator<Item = Period> {
        let is_due = move |period: &Period| {
            self.last.get(period).is_none_or(|(last, _)| !(period.slot(now)..=now + OVERDUE_S).contains(last))
        };
        self.keep.0.keys().copied().filter(is_due)
    }

    pub(crate) fn missed(&self, now: i64) -> Vec<Period> {
        let is_missed = |period: &Period| match self.last.get(period) {
            Some((last, has_skipped)) => {
                *has_skipped || *last < period.slot(now - OVERDUE_S) && self.since < now - OVERDUE_S
            }
            None => self.since < now - OVERDUE_S,
        };
        self.keep.0.keys().copied().filter(is_missed).collect()
    }

    /// A slot has its snapshot.
    pub(crate) fn note(&mut self, period: Period, slot: i64) {
        let last = self.last.get(&period).map(|(last, _)| *last);
        if last.is_none_or(|last| last < slot) {
            self.last.insert(period, (slot, last.is_some_and(|last| last < period.slot(slot - 1))));
        }
    }
}

//! The records of mirrors, and which of them are late.

use super::{Result, read};
use crate::state::key::{self, Key};
use crate::state::{View, load};
use protocol::InodeId;
use protocol::snapshot::{LATE_AFTER_DEFAULT_S, Mirror, MirrorChange, Page};
use serde::{Deserialize, Serialize};

/// Most mirrors in one answer.
const LISTED_MAX: usize = 64;

/// The value of [`key::MIRROR`]. Times are seconds since 1970.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Mirrored {
    directory: InodeId,
    /// The beginning of its first run.
    since: i64,
    succeeded: Option<i64>,
    late_after: u64,
}

impl Mirrored {
    pub(crate) fn key(place: &[u8]) -> Key {
        [&[key::MIRROR], place].concat()
    }

    /// The first mirrors in places after this one.
    pub(crate) fn list(state: &dyn View, after: &[u8], limit: usize) -> Result<Vec<(Vec<u8>, Self)>> {
        let mut found = Vec::new();
        for (row, _) in state.scan(&[&Self::key(after)[..], &[0]].concat(), &[key::MIRROR + 1], limit)? {
            found.extend(load(state, &row)?.map(|mirror| (row[1..].to_vec(), mirror)));
        }
        Ok(found)
    }

    /// The record after a change.
    pub(crate) fn changed(old: Option<Self>, change: &MirrorChange, now: i64) -> Option<Self> {
        match *change {
            MirrorChange::Begin { directory, late_after } => {
                let old = old.unwrap_or(Self {
                    directory,
                    since: now,
                    succeeded: None,
                    late_after: LATE_AFTER_DEFAULT_S,
                });
                Some(Self { directory, late_after: late_after.unwrap_or(old.late_after), ..old })
            }
            MirrorChange::Succeed => old.map(|old| Self { succeeded: Some(now), ..old }),
            MirrorChange::Forget => None,
        }
    }

    /// A success far in the future came from a wrong clock, and does not count.
    pub(crate) fn is_late(&self, now: i64) -> bool {
        self.late_after > 0 && now.abs_diff(self.succeeded.unwrap_or(self.since)) > self.late_after
    }
}

pub(super) fn page(state: &dyn View, after: &[u8], now: i64) -> Result<Page<Mirror, Vec<u8>>> {
    let mut items = Vec::new();
    for (place, record) in Mirrored::list(state, after, LISTED_MAX)? {
        let shown = Mirror {
            place,
            path: read::path(state, record.directory)?.unwrap_or_default(),
            succeeded: record.succeeded,
            late_after: record.late_after,
            is_late: record.is_late(now),
        };
        items.push(shown);
    }
    let next = items.get(LISTED_MAX - 1).map(|last| last.place.clone());
    Ok(Page::new(items, next))
}

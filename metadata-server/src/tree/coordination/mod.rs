//! Coordination in the replicated state (`docs/use/COORDINATION.md`).
//!
//! | module | job |
//! |---|---|
//! | `rows` | keys and values |
//! | `named` | what a named lock has beyond its lock table |
//! | `znodes` | named locks as ZooKeeper's clients read them |
//! | `changes` | the change log of the tree |
//! | `leftovers` | the private names of removed directories |
//! | `read` | all other reads |
//!
//! `prep` has the changes, and `leader` serves the requests.

mod changes;
mod leader;
mod leftovers;
mod named;
mod prep;
pub(super) mod read;
pub(super) mod rows;
pub(super) mod znodes;

pub(crate) use leader::{Coordinate, Watchers, tend_change_log};
pub(crate) use leftovers::Leftovers;
pub(crate) use prep::changes::{Noted, as_step, has_followed_steps, has_watcher};
pub(crate) use prep::claims::release_claims;
pub(crate) use prep::finish_coordination;
pub(crate) use prep::named::{Arrival, follow_table, is_draining, roster_of};
pub(crate) use prep::watch::restart_log;
pub(crate) use prep::znodes::change_lock_znode;

use crate::state::txn::Row;
use crate::state::{Writes, key};
use protocol::SessionId;
use rows::Claim;
use std::ops::Bound;

/// What the leader has to announce of a transaction.
#[derive(Debug, Default)]
pub(crate) struct Announcements {
    /// Claims that were granted or revoked.
    pub(crate) claims: Vec<(SessionId, u64)>,
    pub(crate) permissions: bool,
    pub(crate) changes: bool,
}

impl Announcements {
    pub(crate) fn of(rows: &[Row<'_>]) -> Self {
        let mut found = Self::default();
        for &(row, value) in rows {
            match (row.first().copied().unwrap_or_default(), value) {
                (key::PERMISSION, _) => found.permissions = true,
                (key::CHANGE, Some(_)) => found.changes = true,
                (key::CLAIM, Some(value))
                    if postcard::from_bytes(value).is_ok_and(|claim: Claim| claim.is_news()) =>
                {
                    found.claims.extend(key::number_at(row, 1).map(SessionId).zip(key::number_at(row, 9)));
                }
                _ => {}
            }
        }
        found
    }
}

/// The changes of the tables that format 6 added for coordination.
fn coordination_rows(writes: &Writes) -> impl Iterator<Item = (&key::Key, &Option<bytes::Bytes>)> {
    writes.range::<[u8], _>((Bound::Included(&[key::NAMED][..]), Bound::Excluded(&[key::CHANGE + 1][..])))
}

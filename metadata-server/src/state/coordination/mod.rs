//! Coordination in the replicated state (`docs/use/COORDINATION.md`).
//!
//! | module | job |
//! |---|---|
//! | `rows` | keys and values |
//! | `named` | what a named lock has beyond its lock table |
//! | `znodes` | named locks as ZooKeeper's clients read them |
//! | `changes` | the change log of the tree |
//! | `read` | all other reads |
//!
//! Changes are in [`prep::coordination`](super::prep).

pub(crate) mod changes;
pub(crate) mod named;
mod read;
pub(crate) mod rows;
pub(crate) mod znodes;

pub(crate) use read::{NAMES_MAX, read};

use super::key;
use super::layers::Writes;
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
    pub(crate) fn of(rows: &[super::txn::Row<'_>]) -> Self {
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
pub(crate) fn coordination_rows(writes: &Writes) -> impl Iterator<Item = (&key::Key, &Option<bytes::Bytes>)> {
    writes.range::<[u8], _>((Bound::Included(&[key::NAMED][..]), Bound::Excluded(&[key::CHANGE + 1][..])))
}

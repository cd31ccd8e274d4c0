//! Snapshots of directory trees.
//!
//! Live rows stay where they are. Before its first change after a snapshot, a row's old value is saved under that snapshot's id.
//! A read at a snapshot takes the first value saved at or after it, and otherwise the live one.
//!
//! | module | job |
//! |---|---|
//! | `rows` | the snapshots themselves, and their schedules |
//! | `coverage` | which snapshots have an inode |
//! | `history` | saved values |
//! | `at` | the state as a snapshot shows it |
//! | `leases` | who may be changing a tree without the leader |
//! | `holds` | the reasons to keep a snapshot |
//! | `gates` | the permissions that were above a directory |
//! | `pools` | the pools in which a snapshot has data |
//! | `mirrors` | the last success of each mirror |
//! | `read`, `compare` | answers about one snapshot, and about two |
//!
//! `prep` has the changes, and `leader` serves the requests.

mod at;
mod compare;
mod coverage;
mod gates;
mod history;
mod holds;
pub(crate) mod leader;
mod leases;
mod mirrors;
mod pools;
mod prep;
mod read;
mod restore;
mod rows;

pub(crate) use at::At;
pub(crate) use coverage::{Coverage, data_stamp};
pub(crate) use history::exists;
pub(crate) use leader::Snapshots;
pub(crate) use prep::doubt_snapshots;
pub(crate) use prep::reclaim::keep_for_snapshots;
pub(crate) use prep::save::{check_stamp, check_unstamped, save_for_snapshots};
pub(crate) use read::Shown;
pub(crate) use restore::origin::{ORIGIN_XATTR, Origin};
pub(crate) use rows::{Ledger, Scheduled};

use crate::state::key::{self, Key};
use crate::state::{StoreError, View};

type Result<T> = std::result::Result<T, StoreError>;

/// The first rows whose keys begin with `prefix`.
pub(super) fn rows_below(state: &dyn View, prefix: &[u8], limit: usize) -> Result<Vec<(Key, bytes::Bytes)>> {
    state.scan(prefix, &key::prefix_end(prefix), limit)
}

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

mod at;
mod compare;
mod coverage;
mod gates;
mod history;
mod holds;
mod leases;
mod mirrors;
mod pools;
mod prep;
pub(crate) mod read;
mod restore;
pub(crate) mod rows;

pub(crate) use at::At;
pub(crate) use compare::{changed_entries, changes, usage};
pub(crate) use coverage::{Cover, Coverage, data_stamp};
pub(crate) use gates::narrow;
pub(crate) use history::exists;
pub(crate) use leases::{deferring, is_below, writing};
pub(crate) use mirrors::{Mirrored, page};
pub(crate) use pools::PoolSearch;
pub(crate) use prep::floors::take_silent;
pub(crate) use prep::reclaim::{finish_reclaim, keep_for_snapshots, reclaim_inodes, reclaim_pruned};
pub(crate) use prep::restore::Restorer;
pub(crate) use prep::save::{check_stamp, check_unstamped, outdated_writers, save_for_snapshots};
pub(crate) use prep::{
    PENDING_MAX, Wanted, change_mirror, confirm_snapshot, delete_snapshot, doubt_snapshots, fill_slot,
    hold_snapshot, hold_snapshot_for, schedule_snapshots, take_snapshot,
};
pub(crate) use read::Shown;
pub(crate) use restore::origin::{ORIGIN_XATTR, Origin};
pub(crate) use rows::{Ledger, Record, Scheduled};

use crate::state::key::{self, Key};
use crate::state::layers::{StoreError, View};

type Result<T> = std::result::Result<T, StoreError>;

/// The first rows whose keys begin with `prefix`.
pub(crate) fn rows_below(state: &dyn View, prefix: &[u8], limit: usize) -> Result<Vec<(Key, bytes::Bytes)>> {
    state.scan(prefix, &key::prefix_end(prefix), limit)
}

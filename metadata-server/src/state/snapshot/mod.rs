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
pub(crate) mod compare;
pub(crate) mod coverage;
pub(crate) mod gates;
pub(crate) mod history;
pub(crate) mod holds;
pub(crate) mod leases;
pub(crate) mod mirrors;
pub(crate) mod pools;
pub(crate) mod read;
pub(crate) mod rows;

pub(crate) use at::At;
pub(crate) use coverage::{Cover, Coverage};
pub(crate) use rows::{Ledger, Record};

use super::key::{self, Key};
use super::layers::{StoreError, View};

type Result<T> = std::result::Result<T, StoreError>;

/// The first rows whose keys begin with `prefix`.
pub(crate) fn rows_below(state: &dyn View, prefix: &[u8], limit: usize) -> Result<Vec<(Key, bytes::Bytes)>> {
    state.scan(prefix, &key::prefix_end(prefix), limit)
}

//! Znodes in the replicated state: the inodes of the exported directory, and the rows that ZooKeeper's model adds.
//!
//! | module | job |
//! |---|---|
//! | `record` | the rows |
//! | `tree` | from paths to inodes and back; stat, data and rights of one znode |
//! | `read` | reads |
//! | `system` | `/zookeeper` |
//! | `log` | the event log |
//! | `commit` | what one transaction means for clients |
//! | `census` | counts for monitoring |
//!
//! `prep` has the changes, and `leader` serves the requests.

mod census;
mod commit;
mod leader;
mod log;
mod prep;
mod read;
mod record;
mod system;
mod tree;

pub(crate) use commit::CommitRows;
pub(crate) use leader::Znodes;
pub(crate) use leader::calls::{read_znode, serve_change, serve_export};

pub use leader::forwarded::Overrun;
pub(crate) use leader::host::ZnodeHost;
pub(crate) use log::EventLog;
pub(crate) use prep::ephemerals::{end_ephemerals, orphan_ephemerals};
pub(crate) use prep::log::{Events, log_events, note_if_exported, note_lock_event, trim_events};
pub(crate) use prep::mounted::{execute_mounted, inline_limit};
pub(crate) use prep::restored::{put_with_znode, with_arrival, with_departure};
pub(crate) use prep::set::replace_contents;
pub(crate) use prep::{Caller, is_export_served};
pub(crate) use record::{Access, ExportRow, Znode, export};
pub(crate) use tree::Tree;

use crate::state::{PrepError, StoreError};
use protocol::znode::Error;
use protocol::{EntryName, Timestamp};

/// Why a znode operation did not succeed.
#[derive(Debug)]
pub(crate) enum Fault {
    /// The client's answer.
    Znode(Error),
    /// The store failed, or a lease is in the way.
    Prep(PrepError),
}

impl From<Error> for Fault {
    fn from(error: Error) -> Self {
        Self::Znode(error)
    }
}

impl From<PrepError> for Fault {
    fn from(error: PrepError) -> Self {
        Self::Prep(error)
    }
}

impl From<StoreError> for Fault {
    fn from(error: StoreError) -> Self {
        Self::Prep(error.into())
    }
}

/// Milliseconds since 1970.
pub(super) fn milliseconds(time: Timestamp) -> i64 {
    time.seconds.saturating_mul(1000).saturating_add(i64::from(time.nanoseconds / 1_000_000))
}

/// The entry name of a constant.
pub(super) fn constant_name(name: &'static str) -> EntryName {
    EntryName::new(name).expect("a constant name is legal")
}

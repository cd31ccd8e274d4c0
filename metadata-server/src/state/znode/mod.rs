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
//! Changes are in [`prep::znode`](super::prep).

mod census;
mod commit;
mod log;
mod read;
mod record;
pub(crate) mod system;
mod tree;

pub(crate) use census::census;
pub(crate) use commit::CommitRows;
pub(crate) use log::{EVENT_BYTES_MAX, EventLog, PAGE_BYTES_MAX, event_page, page_bytes};
pub(crate) use read::{Reader, is_closed, read};
pub(crate) use record::{Access, ExportRow, Znode, ZnodeSession, export};
pub(crate) use tree::{Node, Tree};

use super::layers::StoreError;
use super::prep::PrepError;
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
pub(crate) fn milliseconds(time: Timestamp) -> i64 {
    time.seconds.saturating_mul(1000).saturating_add(i64::from(time.nanoseconds / 1_000_000))
}

/// The entry name of a constant.
pub(crate) fn constant_name(name: &'static str) -> EntryName {
    EntryName::new(name).expect("a constant name is legal")
}

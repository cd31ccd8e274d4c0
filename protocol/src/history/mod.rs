//! Which history of a cluster a process has seen.
//!
//! A restore begins a new generation, and a rollback of the metadata servers' disks forks the present one. So stores, clients and
//! machines keep the newest [`Mark`] that a leader has given them, and use no leader that lacks it.

mod memory;
pub mod store;

pub use memory::{FILE, Memory};
use serde::{Deserialize, Serialize};

/// One committed state of the metadata. Newer ones compare greater, and the default precedes all.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Mark {
    /// The first revision of its generation, which identifies that; 0 before any restore.
    pub restored_at: u64,
    /// The number of its generation.
    pub generation: u64,
    /// Its revision.
    pub revision: u64,
    /// Identifies the leadership that committed the revision; 0 if the cluster has not recorded it.
    pub term: u64,
}

impl Mark {
    /// Whether a cluster can have had it. No restore could outrank any other.
    pub fn is_plausible(self) -> bool {
        self.restored_at <= self.revision && self.revision < 1 << 62 && self.generation < 1 << 15
    }
}

/// A leader's answer to a mark.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Standing {
    /// The leader's own mark.
    pub mark: Mark,
    /// Why the sender must not use this leader, with the cure.
    pub objection: Option<String>,
    /// Whether any process has shown this leader a mark that it lacks.
    pub is_disputed: bool,
    /// The newest mark of the leader and the servers. A restore has to outrank it.
    pub newest: Mark,
}

//! What a data server tells the leader about itself.

use super::FullRatios;
use crate::id::{DataServerId, PgId, StoreUuid};
use crate::replication::{Holding, ScrubRecord};
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;

/// A data server's start.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataServerRegistration {
    /// Identity of its store.
    pub store: StoreUuid,
    /// Start number of that store.
    pub incarnation: u64,
    /// The last stop was clean: everything that was ever written is still there.
    pub clean: bool,
    /// Marks of the store's last starts, this one last. One that lacks the start which registered before is an older copy
    /// of itself, whatever it says.
    pub starts: Vec<u64>,
    /// Where it listens.
    pub address: SocketAddr,
    /// Failure domain.
    pub host: String,
    /// Bytes it can hold.
    pub capacity: u64,
    /// Session timeout in milliseconds.
    pub timeout_ms: u32,
    /// For every group that the store holds. When all members of a group are uncertain, these decide who becomes primary.
    pub positions: Vec<(PgId, Holding)>,
}

/// A data server's heartbeat.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataServerReport {
    /// Bytes it can hold.
    pub capacity: u64,
    /// Bytes in use; see [`is_full`](Self::is_full).
    pub used: u64,
    /// Corrupt blocks found since the start.
    pub corrupt_blocks: u64,
    /// State of the groups that it is primary of.
    pub groups: Vec<(PgId, PgReport)>,
    /// What it holds of groups in whose in-sync lists it is not.
    pub outside: Vec<(PgId, Holding)>,
    /// Objects that it copied to members of its groups since its start.
    pub copied_objects: u64,
    /// Bytes that it copied to members of its groups since its start.
    pub copied_bytes: u64,
    /// Requests that it refused since its start: wrong tickets, and what certificates do not allow.
    pub refused: u64,
    /// Requests that it refused since its start because it is not the primary that their senders' maps name.
    pub outdated: u64,
    /// What its file system has room for.
    pub disk: Option<DiskRoom>,
}

impl DataServerReport {
    /// Whether the server refuses writes that need space. It says so by reporting at least its limit as used, also if its file
    /// system is exhausted before, or a write does not fit into the rest.
    pub fn is_full(&self, ratios: FullRatios) -> bool {
        self.capacity > 0 && self.used >= ratios.full_at(self.capacity)
    }

    /// Makes [`is_full`](Self::is_full) true.
    pub fn mark_full(&mut self, ratios: FullRatios) {
        self.used = self.used.max(ratios.full_at(self.capacity));
    }
}

/// What a data server's file system has room for, whatever its capacity is said to be.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskRoom {
    /// Equal for servers that share one.
    pub file_system: u64,
    /// Bytes that are free in the server's own files.
    pub spare: u64,
    /// Bytes by which the files of all servers there can grow, together.
    pub growth: u64,
}

/// What a primary knows about its group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PgReport {
    /// Objects.
    pub objects: u64,
    /// Their bytes.
    pub bytes: u64,
    /// Objects still to copy to learners.
    pub recovering: u64,
    /// About as many bytes as these have, by the mean of the group.
    pub recovering_bytes: u64,
    /// What scrubs did and found.
    pub scrub: ScrubRecord,
    /// A member that writes wait for, and that has been silent for longer than a dead one's session lasts.
    pub waits_for: Option<DataServerId>,
}

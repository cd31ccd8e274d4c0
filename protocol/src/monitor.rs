//! Monitoring and maintenance: what mounts report of their activity, and what operators ask the leader.
//!
//! Only reports need a session. No request here recalls a lease, so watching disturbs no workload.

use crate::coordination::LockReport;
use crate::map::ClusterMap;
use crate::meta::LockResource;
use crate::metrics::{OperationStats, Operations};
use crate::{InodeId, MapEpoch, PgId, SessionId, Timestamp};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// How often a busy mount reports.
pub const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Most files of an [`Activity`] and of an [`Overview`].
pub const FILES_MAX: usize = 32;
/// Most kinds of operation of an [`Activity`] and of an [`Overview`].
pub const OPERATIONS_MAX: usize = 64;
/// Longest name of an operation, in bytes.
pub(crate) const OPERATION_NAME_MAX: usize = 32;

/// The name of reads in an [`Activity`].
pub const READ: &str = "READ";
/// The name of writes.
pub const WRITE: &str = "WRITE";
/// The name of blocking lock requests, whose latency is the time that others hold the lock.
pub const LOCK_WAIT: &str = "SETLKW";

/// The hosts in maintenance, and since when.
pub type Maintenance = BTreeMap<String, Timestamp>;

/// The warning that the status has for a host in maintenance.
pub fn maintenance_warning(host: &str) -> String {
    format!("host {} is in maintenance; end that with 'zabfs maintenance off'", crate::text::escape(host))
}

/// A request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// What the session's mount has done lately → [`Reply::Done`]
    Report(Activity),
    /// → [`Reply::Overview`]
    Overview(Query),
    /// The wall clock of any metadata server, leader or not → [`Reply::Clock`]
    Clock,
    /// Starts or ends the maintenance of a host; for administrators. It may be repeated → [`Reply::Done`]
    Maintain {
        /// As its data servers name it.
        host: String,
        /// Whether its data servers stay in however long they are down.
        on: bool,
    },
    /// → [`Reply::Versions`]
    Versions,
    /// Raises the cluster's protocol version to the leader's, unless the answer lists obstacles; for administrators. It may
    /// be repeated → [`Reply::Versions`]
    FinishUpgrade,
    /// The [stale](crate::presence) sessions, which the status leaves out → [`Reply::StaleSessions`]
    StaleSessions,
    /// → [`Reply::ZooKeeper`]
    ZooKeeper,
    /// → [`Reply::Snapshots`]
    Snapshots,
    /// → [`Reply::Cold`]
    Cold(crate::cold::Request),
    /// `write_through=always` would have saved many requests of the session's last report → [`Reply::Done`]
    SuggestWriteThrough,
    /// The sessions that have said so lately →
    /// [`Reply::WriteThroughSuggestions`]
    WriteThroughSuggestions,
    /// The size of the state on any metadata server, leader or not →
    /// [`Reply::StateSize`]
    StateSize,
    /// The status of any metadata server, with the codes of its warnings →
    /// [`Reply::Status`]
    Status,
    /// Whether all of a group's replicas are declared lost. Since [`LOST_GROUPS`](crate::version::LOST_GROUPS) → [`Reply::IsLost`]
    IsLost(PgId),
}

/// A successful answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "see the requests")]
pub enum Reply {
    Done,
    Overview(Box<Overview>),
    Clock(Timestamp),
    Versions(crate::version::Versions),
    StaleSessions(Vec<crate::meta::SessionStatus>),
    /// `None` if no directory is exported.
    ZooKeeper(Option<ZooKeeper>),
    Snapshots(Snapshots),
    Cold(crate::cold::Reply),
    WriteThroughSuggestions(Vec<SessionId>),
    /// `None` before the server has measured it.
    StateSize(Option<StateSize>),
    Status(Box<crate::meta::ClusterStatus>, crate::diagnosis::Codes),
    IsLost(bool),
}

/// The space of one metadata server's state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateSize {
    /// What its file takes on the disk.
    pub bytes: u64,
    /// What its rows take of that; `None` while they are not counted.
    pub used_bytes: Option<u64>,
    /// By how much the rows can grow, in the file and on the disk, before the server's reserve is reached.
    pub room_bytes: u64,
}

/// The snapshots of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshots {
    /// All but those that are being deleted.
    pub count: u32,
    /// Those whose space is being given back.
    pub deleting: u32,
    /// The first directories that have a schedule or snapshots: each with its schedule, which may keep nothing, the number of its
    /// snapshots, and the newest that is ready.
    pub directories: Vec<(crate::snapshot::Schedule, u32, Option<crate::snapshot::Snapshot>)>,
}

/// The ZooKeeper clients of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ZooKeeper {
    /// Their sessions, with or without a connection.
    pub sessions: u64,
    /// The servers that have clients.
    pub servers: BTreeMap<crate::MetadataServerId, crate::znode::forward::Figures>,
}

/// The requests that one mount has answered, per second.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Activity {
    /// By the names of FUSE.
    pub operations: Operations,
    /// Its busiest files and directories.
    pub files: Vec<(InodeId, Load)>,
}

impl Activity {
    /// Whether it keeps to the limits of this module.
    pub fn is_valid(&self) -> bool {
        self.files.len() <= FILES_MAX
            && self.operations.iter().count() <= OPERATIONS_MAX
            && self.operations.iter().all(|(name, _)| name.len() <= OPERATION_NAME_MAX)
    }
}

/// Requests and the bytes that they moved.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names say it")]
pub struct Load {
    pub requests: u64,
    pub read_bytes: u64,
    pub written_bytes: u64,
}

impl Load {
    /// That of all these operations.
    pub fn of(operations: &Operations) -> Self {
        Self {
            requests: operations.sum(|_| true).count(),
            read_bytes: operations.sum(|name| name == READ).bytes(),
            written_bytes: operations.sum(|name| name == WRITE).bytes(),
        }
    }

    /// Adds `other`.
    pub fn merge(&mut self, other: Self) {
        self.requests = self.requests.saturating_add(other.requests);
        self.read_bytes = self.read_bytes.saturating_add(other.read_bytes);
        self.written_bytes = self.written_bytes.saturating_add(other.written_bytes);
    }

    /// As rates, if it was counted over `interval`.
    #[must_use]
    pub fn per_second(self, interval: Duration) -> Self {
        Self {
            requests: per_second(self.requests, interval),
            read_bytes: per_second(self.read_bytes, interval),
            written_bytes: per_second(self.written_bytes, interval),
        }
    }

    /// What ranks it: its requests, and one more for each 64 KiB, so that streams rank beside small requests.
    pub fn weight(self) -> u64 {
        self.requests.saturating_add(self.read_bytes.saturating_add(self.written_bytes) >> 16)
    }
}

/// The [`FILES_MAX`] heaviest of `files`, heaviest first.
pub fn busiest(files: impl IntoIterator<Item = (InodeId, Load)>) -> Vec<(InodeId, Load)> {
    let mut files: Vec<_> = files.into_iter().filter(|(_, load)| load.weight() > 0).collect();
    files.sort_by_key(|(inode, load)| (std::cmp::Reverse(load.weight()), *inode));
    files.truncate(FILES_MAX);
    files
}

pub(crate) fn per_second(count: u64, interval: Duration) -> u64 {
    (count as f64 / interval.as_secs_f64().max(0.001)).round() as u64
}

/// Which optional parts of an [`Overview`] are wanted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Query {
    /// The map, unless it has this epoch.
    pub map_unless: Option<MapEpoch>,
    /// The busiest files. Only administrators get them.
    pub files: bool,
    /// The locks.
    pub locks: bool,
}

/// What the leader knows beyond the [status](crate::meta::ClusterStatus).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Overview {
    /// The leader's wall clock.
    pub now: Timestamp,
    /// Of all mounts together, per second.
    pub operations: Operations,
    /// The mounts that are not idle: their load per second, and their requests other than waits for locks.
    pub clients: BTreeMap<SessionId, (Load, OperationStats)>,
    /// Heaviest first.
    pub files: Option<Vec<BusyFile>>,
    /// Those with waiters first.
    pub locks: Vec<Lock>,
    /// Whether further locks are in use.
    pub has_more_locks: bool,
    /// The hosts in maintenance.
    pub maintenance: Maintenance,
    /// The cluster map.
    pub map: Option<ClusterMap>,
}

/// A file or directory that mounts are using.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BusyFile {
    /// Its inode.
    pub inode: InodeId,
    /// `None` if it is unlinked, or its creation is deferred. A very long path is cut at its start.
    pub path: Option<Vec<u8>>,
    /// Per second.
    pub load: Load,
    /// How many mounts report it.
    pub clients: u32,
}

/// A lock that is held or waited for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lock {
    /// What is locked.
    pub resource: LockResource,
    /// As in [`BusyFile`], if that is a file.
    pub path: Option<Vec<u8>>,
    /// Its first holders and waiters.
    pub report: LockReport,
    /// How many holders and waiters it has in all.
    pub totals: (u32, u32),
}

impl Lock {
    /// A lock with all its holders and waiters, and no path.
    pub fn new(resource: LockResource, report: LockReport) -> Self {
        let totals = (report.holders.len() as u32, report.waiters.len() as u32);
        Self { resource, path: None, report, totals }
    }
}

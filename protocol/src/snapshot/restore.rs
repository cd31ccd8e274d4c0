//! Restoring from a snapshot.
//!
//! The leader compares a directory with the snapshot and changes it in one transaction. It keeps no state between requests:
//! the caller holds the list of directories that are left, and may repeat any request or start over.

use crate::attr::FileKind;
use crate::id::{InodeId, PoolId};
use crate::name::EntryName;
use crate::quota::Limits;
use crate::terms::Amount;
use serde::{Deserialize, Serialize};

/// What the names of safety snapshots begin with.
pub const SAFETY_PREFIX: &str = "before-restore-";
/// So many of them may exceed the limits on snapshots.
pub const SAFETY_RESERVE: u32 = 8;
/// Most names in a path of a [`Job`].
pub const DEPTH_MAX: usize = 2048;
/// Stands for the live file in [`Question::Differences`](crate::data_call::Question::Differences).
pub const LIVE: u64 = u64::MAX;

/// What is restored, and how.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    /// The snapshot.
    pub snapshot: u64,
    /// The path in it.
    pub source: Vec<EntryName>,
    /// Where that goes, from the root of the file system.
    pub place: Vec<EntryName>,
    /// The place is new, and gets copies of everything.
    pub is_copy: bool,
    /// Locks and writers are no obstacles.
    pub force: bool,
    /// Contents are replaced or removed only if this snapshot has them.
    pub safety: Option<u64>,
    /// A file with several names needs a copy, so each missing name of such files takes an [`Op::PlaceFile`].
    pub has_linked_copies: bool,
}

/// The walks over the tree, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Pass {
    /// Finds the differences and the obstacles, and changes nothing.
    Check,
    /// Gives each name of the snapshot its inode.
    Place,
    /// Removes the names that the snapshot lacks.
    Prune,
    /// Sets flags, counters and the times of directories.
    Finish,
}

/// A position in a directory. The default stands for the job's place, as the only entry of its parent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cursor {
    /// The inode in the snapshot, unless the directory is to be removed.
    pub source: Option<InodeId>,
    /// The live directory, unless it is missing.
    pub live: Option<InodeId>,
    /// The last name that is done.
    pub after: Option<EntryName>,
}

impl Cursor {
    /// The beginning of a directory.
    pub fn new(source: Option<InodeId>, live: Option<InodeId>) -> Self {
        Self { source, live, after: None }
    }
}

/// One step of a restore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named as in each description")]
pub enum Op {
    /// Has mounts commit what they defer at the place → [`Outcome::Started`]
    Start,
    /// Works on as many of these directories as one transaction holds → [`Outcome::Visited`]
    Visit(Pass, Vec<Cursor>),
    /// Places one name, with the copy that the file's other names have → [`Outcome::Visited`]
    PlaceFile { directory: Cursor, name: Option<EntryName>, copy: Option<InodeId> },
    /// The caller has the target's exclusive write lease, and is about to write → [`Outcome::Filling`]
    BeginFill { source: InodeId, target: InodeId },
    /// The target's chunks are durable, and take so many bytes. This ends the lease, and places the name → [`Outcome::Visited`]
    EndFill { directory: Cursor, name: Option<EntryName>, target: InodeId, allocated: u64 },
    /// Marks a copy as complete → [`Outcome::Done`]
    End,
}

/// The answer to an [`Op`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "each step names its answer")]
pub enum Outcome {
    Done,
    /// `can_revert`: data servers know [`Versioning::Revert`](crate::data_call::Versioning::Revert). `metadata_room` is in
    /// bytes, if the metadata servers are short of space.
    Started {
        exists: bool,
        can_revert: bool,
        metadata_room: Option<u64>,
    },
    /// One for each of the first cursors.
    Visited(Vec<Visited>),
    Filling(Fill),
}

/// The result for a part of one directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Visited {
    /// Each with the name of its entry; `None` is the cursor's own path.
    pub findings: Vec<(Option<EntryName>, Finding)>,
    /// Where to go on.
    pub next: Option<EntryName>,
    /// In [`Pass::Check`]: what the snapshot's entries count for in a quota.
    pub wanted: Amount,
    /// Likewise for the live entries.
    pub present: Amount,
}

/// What the leader says about one entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named as in each description")]
pub enum Finding {
    /// A directory that the pass has to visit.
    Directory(Cursor),
    /// It has changed, or would change.
    Change(Change, FileKind),
    /// It stays as it is.
    Obstacle(Obstacle),
    /// It needs bytes in chunks, between [`Op::BeginFill`] and [`Op::EndFill`].
    Fill(Fill),
    /// It is one of several names of `source`, and has this copy. Without one it needs an [`Op::PlaceFile`].
    Linked { source: InodeId, copy: Option<InodeId> },
    /// It would be a copy only because a session still has the removed file open.
    Pinned,
    /// A directory in its way is not empty yet.
    Postponed,
    /// This directory lacks its quota.
    Quota(InodeId, Limits),
}

/// How an entry changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// The name comes back.
    Added,
    /// The name goes.
    Removed,
    /// It gets other contents, other attributes or another inode.
    Modified,
    /// An inode comes back here from another path.
    MovedIn,
    /// An inode leaves for another path.
    MovedOut,
}

/// A file whose chunks have to be written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fill {
    /// The file in the snapshot.
    pub source: InodeId,
    /// The same inode or its copy; `None` while there is no copy.
    pub target: Option<InodeId>,
    /// The pool of both.
    pub pool: PoolId,
    /// The space that the source takes, in bytes.
    pub allocated: u64,
    /// Below this offset, data servers know where the two differ.
    pub common: u64,
    /// The target's newest snapshot, or 0.
    pub stamp: u64,
    /// The target has a name, so the next snapshot will have it.
    pub is_named: bool,
}

impl Fill {
    /// A file that needs a whole copy.
    pub fn new(source: InodeId, pool: PoolId, allocated: u64) -> Self {
        Self { source, target: None, pool, allocated, common: 0, stamp: 0, is_named: false }
    }
}

/// Why an entry cannot be restored. Sessions are described for people.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[allow(missing_docs, reason = "each has its message")]
pub enum Obstacle {
    #[error("it is immutable or append-only; 'chattr -i -a' lifts that")]
    Flags,
    #[error("its directory is immutable or append-only; 'chattr -i -a' lifts that")]
    DirectoryFlags,
    #[error("it is locked by {0}")]
    Locked(String),
    #[error("it is being written by {0}")]
    Written(String),
    #[error("it is being executed by {0}")]
    Running(String),
    #[error("it is an ephemeral znode of {0}")]
    Ephemeral(String),
    #[error(
        "the snapshot is from before 'upgrade finish' and may lack this znode's ACL, so it would inherit one"
    )]
    UnknownAcl,
    #[error("it is the exported directory, which cannot be removed")]
    Export,
    #[error("no znode can have this name")]
    IllegalName,
    #[error("it has changed since the restore began, and no snapshot has that version")]
    Unsaved,
}

impl Obstacle {
    /// Whether [`Job::force`] overrides it.
    pub fn yields_to_force(&self) -> bool {
        matches!(
            self,
            Self::Locked(_) | Self::Written(_) | Self::Running(_) | Self::Ephemeral(_) | Self::UnknownAcl
        )
    }
}

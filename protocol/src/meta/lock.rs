//! Locks as requests and replies name them.

use crate::attr::Timestamp;
use crate::id::{InodeId, SessionId};
use crate::name::EntryName;
use serde::{Deserialize, Serialize};

/// Something that can be locked.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum LockResource {
    /// flock of an inode: whole file, owner = open file.
    Flock(InodeId),
    /// POSIX byte ranges of an inode.
    Posix(InodeId),
    /// `.zabfs/locks/NAME`.
    Named(EntryName),
}

/// A wish to lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockRequest {
    /// Owner within the session: the kernel's lock owner, or the handle for named locks.
    pub owner: u64,
    /// Exclusive or shared.
    pub exclusive: bool,
    /// First byte.
    pub start: u64,
    /// Last byte, inclusive; `u64::MAX` for "to the end".
    pub end: u64,
    /// Process, for F_GETLK.
    pub pid: u32,
}

/// Who holds or waits, for people.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockHolderInfo {
    /// Host name.
    pub host: String,
    /// Command name of the process.
    pub command: String,
}

/// One holder or waiter of a lock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockEntry {
    /// Whose.
    pub session: SessionId,
    /// What.
    pub request: LockRequest,
    /// Who.
    pub holder: LockHolderInfo,
    /// Fencing token of a holder (revision of the grant); of a waiter the number in [`MetaReply::Queued`](super::MetaReply::Queued).
    pub token: u64,
    /// Number of the wait that led to this grant; 0 if it was granted at once or still waits.
    pub waiter: u64,
    /// When it was granted, or when it began to wait.
    pub since: Timestamp,
}

//! What clients ask without changing anything.

use super::{LockRequest, LockResource};
#[allow(unused_imports, reason = "the documentation links to them")]
use super::{MetaError, MetaReply, WriteOp};
use crate::id::InodeId;
use crate::name::{EntryName, bytes_form};
use serde::{Deserialize, Serialize};

/// Reads; all of them linearizable.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReadOp {
    /// Entry of a directory → [`MetaReply::Entry`] or ENOENT. `..` and `.` are the mount's business.
    Lookup {
        /// Directory.
        parent: InodeId,
        /// Name in it.
        name: EntryName,
    },
    /// → [`MetaReply::Attr`], or [`MetaError::Busy`] while another session may have times of it to commit, which is
    /// asked to do so; likewise [`ReadOp::Lookup`].
    Getattr(InodeId),
    /// Where the bytes are → [`MetaReply::View`], or [`MetaReply::Unchanged`] if `data_revision` and
    /// attributes' ctime are as given.
    View {
        /// The file.
        inode: InodeId,
        /// `data_revision` of the view at hand, 0 for none.
        known: u64,
    },
    /// → [`MetaReply::Bytes`]
    Readlink(InodeId),
    /// Entries after `cookie` (0 from the start) in stable order → [`MetaReply::Entries`]. Their attributes are committed
    /// ones: times of a file that a session overwrites may be newer, and [`ReadOp::Getattr`] tells.
    Readdir {
        /// Directory.
        inode: InodeId,
        /// Cookie of the last entry seen.
        cookie: u64,
        /// Most entries, at most 1,024.
        limit: u32,
    },
    /// Parent of a directory → [`MetaReply::Entry`]
    Parent(InodeId),
    /// → [`MetaReply::Bytes`] or ENODATA
    Getxattr {
        /// Inode.
        inode: InodeId,
        /// Full name with its namespace prefix.
        #[serde(with = "bytes_form")]
        name: Vec<u8>,
    },
    /// → [`MetaReply::Names`]
    Listxattr(InodeId),
    #[doc(hidden)]
    RetiredStatfs(crate::retired::Retired),
    /// A lock that would keep this one from being granted → [`MetaReply::Conflict`]
    TestLock {
        /// What is locked.
        resource: LockResource,
        /// As in `Lock`.
        request: LockRequest,
    },
    /// Holders and queue of a lock → [`MetaReply::LockState`]
    LockState(LockResource),
    /// Names of the named locks that are held or waited for → [`MetaReply::Names`]
    NamedLocks,
    /// Whether a queued wait of this session was granted → [`MetaReply::Granted`], [`MetaReply::Queued`] or
    /// ENOENT if there is neither.
    WaitState {
        /// What is locked.
        resource: LockResource,
        /// As in [`MetaReply::Queued`].
        waiter: u64,
    },
    /// Path of an inode by its oldest link, for people → [`MetaReply::Bytes`]
    Path(InodeId),
    /// Space of the pool that the inode's files are in → [`MetaReply::Statfs`]
    StatfsAt(InodeId),
    /// As [`ReadOp::View`], for who reads the bytes meanwhile → [`MetaReply::Confirmed`]; [`MetaError::Busy`]
    /// while another session has its [exclusive](crate::lease::WriteMode::Exclusive) lease
    Confirm {
        /// The file.
        inode: InodeId,
        /// As in [`ReadOp::View`].
        known: u64,
    },
}

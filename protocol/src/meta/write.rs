//! Changes of the namespace, its locks and its write leases.

use super::{LockEntry, LockHolderInfo, LockRequest, LockResource};
#[allow(unused_imports, reason = "the documentation links to them")]
use super::{MetaError, MetaReply, Push, ReadOp};
use crate::attr::{FileKind, Timestamp};
use crate::id::InodeId;
use crate::name::{EntryName, bytes_form};
use serde::{Deserialize, Serialize};

/// Changes. Each is one transaction: all of it or nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WriteOp {
    /// mknod, mkdir, symlink, O_CREAT → [`MetaReply::Entry`] (or [`MetaReply::Opened`] with a handle)
    Create {
        /// Directory.
        parent: InodeId,
        /// New name; EEXIST if taken.
        name: EntryName,
        /// What to make.
        node: NewNode,
        /// Open it in the same transaction under this handle (files only).
        handle: Option<u64>,
    },
    /// O_TMPFILE: a file without a name, open under `handle` → [`MetaReply::Opened`]
    Tmpfile {
        /// Directory whose group and pool it takes.
        parent: InodeId,
        /// What to make.
        node: NewNode,
        /// As in `OpenFile`.
        handle: u64,
    },
    /// → [`MetaReply::Entry`]
    Link {
        /// Existing file, not a directory.
        inode: InodeId,
        /// Directory.
        parent: InodeId,
        /// New name.
        name: EntryName,
    },
    /// → [`MetaReply::Done`]
    Unlink {
        /// Directory.
        parent: InodeId,
        /// Name in it; EISDIR if a directory.
        name: EntryName,
    },
    /// → [`MetaReply::Done`]
    Rmdir {
        /// Directory.
        parent: InodeId,
        /// Name in it.
        name: EntryName,
    },
    /// → [`MetaReply::Done`]
    Rename {
        /// Directory of the source.
        parent: InodeId,
        /// Source.
        name: EntryName,
        /// Directory of the target.
        new_parent: InodeId,
        /// Target.
        new_name: EntryName,
        /// What to do about an existing target.
        mode: RenameMode,
    },
    /// → [`MetaReply::Attr`]
    Setattr {
        /// Inode.
        inode: InodeId,
        /// What to change.
        change: SetAttr,
    },
    /// → [`MetaReply::Done`]
    Setxattr {
        /// Inode.
        inode: InodeId,
        /// Full name.
        #[serde(with = "bytes_form")]
        name: Vec<u8>,
        /// New value.
        #[serde(with = "bytes_form")]
        value: Vec<u8>,
        /// Whether it must or must not exist.
        mode: XattrMode,
    },
    /// → [`MetaReply::Done`]
    Removexattr {
        /// Inode.
        inode: InodeId,
        /// Full name.
        #[serde(with = "bytes_form")]
        name: Vec<u8>,
    },
    /// Writes into a file that lives in its znode → [`MetaReply::Written`]. [`MetaError::Respill`] if its
    /// layout is chunks or would exceed the inline limit: take the hold and write chunks.
    WriteInline {
        /// The file.
        inode: InodeId,
        /// Where; `None` appends.
        offset: Option<u64>,
        /// The bytes.
        #[serde(with = "bytes_form")]
        data: Vec<u8>,
        /// Clear setuid and setgid.
        kill_privileges: bool,
    },
    /// Exclusive right to change the file's size and layout, held by the session until it is given back, taken
    /// by expiry, or asked for by [`Push::RecallHold`] → [`MetaReply::Held`]. While it lasts, size changes of
    /// other sessions wait. On an inline file this also commits the truncation that cuts leftovers of earlier
    /// spills. Expiry truncates the file at its committed size.
    Hold(InodeId),
    #[doc(hidden)]
    RetiredReleaseHold(crate::retired::Retired),
    /// Chunk data was written under the view of `truncate_seq`: commits times, space and size →
    /// [`MetaReply::Written`]. [`MetaError::Respill`] if the inode was truncated since, so that the data must be
    /// written again.
    CommitWrite {
        /// The file.
        inode: InodeId,
        /// Newest truncation that the data operations carried.
        truncate_seq: u64,
        /// End of the written range; beyond the size only under the hold.
        end: u64,
        /// Newly allocated bytes.
        allocated: i64,
        /// Clear setuid and setgid.
        kill_privileges: bool,
    },
    /// Takes or queues for a lock → [`MetaReply::Granted`] or, with `wait`, [`MetaReply::Queued`]; EAGAIN
    /// without.
    Lock {
        /// What to lock.
        resource: LockResource,
        /// How.
        request: LockRequest,
        /// Queue if it is not free.
        wait: bool,
        /// Who, for people.
        holder: LockHolderInfo,
    },
    /// Releases what `owner` holds in the range → [`MetaReply::Done`]. Idempotent.
    Unlock {
        /// What.
        resource: LockResource,
        /// Whose.
        owner: u64,
        /// First byte.
        start: u64,
        /// Last byte, inclusive.
        end: u64,
    },
    /// Leaves the queue; a grant that happened meanwhile is given back → [`MetaReply::Done`]. See also
    /// [`WriteOp::StopWaiting`].
    CancelWait {
        /// What.
        resource: LockResource,
        /// As in [`MetaReply::Queued`].
        waiter: u64,
    },
    /// Breaks a named lock, whoever holds it → [`MetaReply::Done`]. The holder gets [`Push::ReturnLocks`]. The lock is granted again
    /// when the holder has unlocked it or its session has ended; until then [`ReadOp::TestLock`] says [`MetaError::Busy`].
    BreakLock {
        /// Name under `.zabfs/locks`.
        name: EntryName,
    },
    #[doc(hidden)]
    RetiredDefer(crate::retired::Retired),
    #[doc(hidden)]
    RetiredSettle(crate::retired::Retired),
    /// From now on this session alone decides who holds these flocks or POSIX locks of a file → [`MetaReply::KeptLocks`].
    /// [`MetaError::Busy`] while another session holds or waits for one, or anybody waits. It lasts until
    /// [`WriteOp::ReturnLocks`], which [`Push::ReturnLocks`] asks for, or the end of the session.
    KeepLocks(LockResource),
    /// Who holds the locks that this session kept → [`MetaReply::Done`]. If it keeps none, it does nothing. EINVAL if the
    /// holders exclude one another.
    ReturnLocks {
        /// Of what.
        resource: LockResource,
        /// Those that are held. The session is the asking one, whatever they say.
        holders: Vec<LockEntry>,
    },
    #[doc(hidden)]
    RetiredSeal(crate::retired::Retired),
    #[doc(hidden)]
    RetiredCommitAppends(crate::retired::Retired),
    /// Leaves the queue → [`MetaReply::Done`]. A grant that happened meanwhile stays → [`MetaReply::Granted`]: it may have replaced
    /// what its owner held before, which giving it back would take away.
    StopWaiting {
        /// What.
        resource: LockResource,
        /// As in [`MetaReply::Queued`].
        waiter: u64,
    },
}

/// What `Create` makes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewNode {
    /// Kind.
    pub kind: FileKind,
    /// Permission bits after the umask.
    pub mode: u32,
    /// Owner.
    pub uid: u32,
    /// Group, unless the directory is setgid.
    pub gid: u32,
    /// Device number.
    pub rdev: u32,
    /// Target of a symbolic link, or the first contents of a file, which must fit into its znode.
    #[serde(with = "bytes_form")]
    pub target: Vec<u8>,
}

/// How `Rename` treats an existing target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RenameMode {
    /// Replaces it (POSIX).
    Replace,
    /// EEXIST (`RENAME_NOREPLACE`).
    NoReplace,
    /// Swaps the two (`RENAME_EXCHANGE`).
    Exchange,
}

/// How `Setxattr` treats an existing value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum XattrMode {
    /// Creates or replaces.
    Either,
    /// EEXIST if it exists.
    Create,
    /// ENODATA if it does not.
    Replace,
}

/// A time to set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SetTime {
    /// The transaction's time.
    Now,
    /// A given time.
    At(Timestamp),
}

/// Attributes to change; `None` leaves one alone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetAttr {
    /// Permission bits.
    pub mode: Option<u32>,
    /// Owner.
    pub uid: Option<u32>,
    /// Group.
    pub gid: Option<u32>,
    /// Length.
    pub size: Option<u64>,
    /// Access time.
    pub atime: Option<SetTime>,
    /// Modification time.
    pub mtime: Option<SetTime>,
    /// Change time (the kernel sends it for its own reasons).
    pub ctime: Option<SetTime>,
    /// Clear setuid and (for group-executable files) setgid.
    pub kill_privileges: bool,
}

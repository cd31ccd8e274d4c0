//! Coordination: named locks, queues, barriers, services, watches and transactions (`docs/use/COORDINATION.md`).
//!
//! Whatever a session holds or waits for, other than a lock, is a *claim*. The session numbers its claims, the leader
//! sends [`Topic::Claim`] when one changes, and all of them end with the session.

pub mod private;
pub mod transaction;
pub mod watch;

use crate::meta::{LockEntry, LockHolderInfo, LockRequest, LockResource};
use crate::{EntryName, InodeId, SessionId, Timestamp};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Most bytes of a queue's record; beyond it EMSGSIZE.
pub const RECORD_BYTES_MAX: usize = 64 << 10;
/// Most bytes of a leader's or a service instance's value; beyond it EMSGSIZE.
pub const VALUE_BYTES_MAX: usize = 4096;
/// Most parties of a barrier.
pub const PARTIES_MAX: u32 = 4096;

/// A namespace. Locks, read-write locks and elections share one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names say it")]
pub enum Kind {
    Lock,
    Queue,
    Barrier,
    Service,
}

/// A name, or with `None` the directory of all names of its kind.
pub type Subject = (Kind, Option<EntryName>);

/// Owner, group and permission bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "as in stat(2)")]
pub struct Permissions {
    pub uid: u32,
    pub gid: u32,
    pub mode: u32,
}

/// One instance of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Instance {
    /// Those of its file.
    pub permissions: Permissions,
    /// What it has published, such as its address.
    pub value: Bytes,
}

/// What a claim is for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Target {
    /// The oldest record of a queue.
    Record(EntryName),
    /// Passing a barrier, which is named [`NAME@PARTIES`](barrier_parties).
    Barrier(EntryName),
    /// An id within a service. It never waits: EBUSY if the id is taken.
    Instance(EntryName, EntryName, Instance),
    /// Changing files under a lock's token. It never waits: ESTALE unless the token holds the lock. The claim is revoked
    /// when the token ends, and the lock is not granted again until the claim is released.
    Token(EntryName, u64),
}

/// A change. Replies are [`MetaReply`](crate::meta::MetaReply)s: `Done` unless something else is said.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Op {
    /// As [`WriteOp::Lock`](crate::meta::WriteOp::Lock) of a named lock, but it may be shared and records its user.
    #[allow(missing_docs, reason = "as there")]
    Lock { name: EntryName, request: LockRequest, wait: bool, holder: LockHolderInfo, uid: u32 },
    /// Sets the value of the exclusive holder with this owner; ESTALE if that is not the holder.
    Publish(EntryName, u64, Bytes),
    #[doc(hidden)]
    RetiredSetPermissions(crate::retired::Retired),
    /// Appends a record to a queue.
    Enqueue(EntryName, Bytes),
    /// → `Granted` or `Queued`
    Claim {
        /// Not in use in this session.
        number: u64,
        /// What it is for.
        target: Target,
        /// Without it, EAGAIN instead of `Queued`.
        wait: bool,
    },
    /// Sets the value of the instance with this claim number.
    Update(u64, Bytes),
    /// Ends a claim, if it exists → `Granted` if it had been granted
    Release {
        /// The claim.
        number: u64,
        /// Its record is deleted instead of returned to the queue.
        consume: bool,
    },
    /// Logs the changes at and below a path for the next [`watch::RETENTION_S`] → `Revision` of this change
    Watch(Vec<u8>),
    /// → `Bytes` of a [`transaction::Failure`] if nothing was changed
    Transact(Vec<transaction::Step>),
    /// Sets permissions by compare-and-set. `None` is the default.
    ReplacePermissions {
        /// Whose they are.
        subject: Subject,
        /// EAGAIN unless it has these.
        old: Option<Permissions>,
        /// `None` restores the default.
        new: Option<Permissions>,
    },
}

/// A linearizable read. Each is answered by the [`Reading`] of the same name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Read {
    /// One of the session's claims.
    Claim(u64),
    /// Holders and waiters.
    Lock(LockResource),
    /// Some of the locks that are in use, in key order, after this one. Empty at the end.
    Locks(Option<LockResource>),
    /// The names that are in use.
    Names(Kind),
    /// The ids of a service → [`Reading::Names`]
    Instances(EntryName),
    /// Service and id.
    Instance(EntryName, EntryName),
    /// The number of records in a queue, including those that consumers have.
    Backlog(EntryName),
    /// All that were set. [`Topic::Permissions`] announces a change.
    Permissions,
    /// A page of the change log.
    Changes(watch::Cursor),
    /// The [private] names of a directory that are in use → [`Reading::Names`]
    PrivateNames(InodeId, Kind),
    /// The permissions that were set on the [private] names of a directory →
    /// [`Reading::Permissions`]
    PrivatePermissions(InodeId),
}

/// The result of a [`Read`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "see the read of the same name")]
pub enum Reading {
    Claim(ClaimState),
    Lock(LockReport),
    Locks(Vec<LockResource>),
    Names(Vec<EntryName>),
    Instance(Option<(Instance, Timestamp)>),
    Backlog(u64),
    Permissions(Vec<(Subject, Permissions)>),
    Changes(watch::Page),
}

/// What has become of a claim.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClaimState {
    /// It is not granted yet.
    Waiting,
    /// With the record, if it is for one.
    Granted(Bytes),
    /// It was revoked, or does not exist.
    Ended,
}

/// The holders and waiters of a lock.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LockReport {
    /// Empty while a named lock is broken.
    pub holders: Vec<Contender>,
    /// First in line first.
    pub waiters: Vec<Contender>,
    /// What the exclusive holder has published.
    pub value: Bytes,
    /// The session that the lock is delegated to, which alone knows its holders.
    pub delegate: Option<SessionId>,
}

/// A holder or waiter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contender {
    /// Its session, process and token.
    pub entry: LockEntry,
    /// Known for named locks that were taken with [`Op::Lock`].
    pub uid: Option<u32>,
}

/// What a [`Notice::Coordination`](crate::call::Notice::Coordination) says has changed. It may overtake any reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Topic {
    /// The claim with this number was granted or revoked.
    Claim(u64),
    /// An owner or a mode.
    Permissions,
    /// The change log has grown since this connection read its last page.
    Changes,
}

/// The N of a barrier named `NAME@N`, if it is 1 to [`PARTIES_MAX`].
pub fn barrier_parties(name: &EntryName) -> Option<u32> {
    let (_, parties) = watch::split_suffix(name.as_bytes())?;
    u32::try_from(parties?).ok().filter(|parties| (1..=PARTIES_MAX).contains(parties))
}

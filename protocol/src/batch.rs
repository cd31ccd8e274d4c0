//! Changes that a mount with `cache=full` has acknowledged and sends later, and the leases that allow that.
//!
//! A *write-behind lease* on an inode keeps every other session from reading or changing it. A session has one [`Batch`]
//! in flight, which is one transaction. `docs/internals/LEASES.md` has the rules.

use crate::attr::{Attr, Timestamp};
use crate::crc32c::crc32c;
use crate::id::InodeId;
use crate::lease::{Parts, Stamp};
use crate::meta::WriteOp;
use crate::name::EntryName;
use crate::precondition::Precondition;
use crate::qualifier::Qualifier;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// Most changes in a batch.
pub const CHANGES_MAX: usize = 256;
/// Most bytes of names and contents in a batch.
pub const BYTES_MAX: usize = 1 << 20;
/// Most leases that a batch returns.
pub const RETURNS_MAX: usize = 1024;
/// Most leases that a batch is granted.
pub const GRANTS_MAX: usize = 512;
/// Most write-behind leases of one session.
pub const SESSION_LEASES_MAX: usize = 32_768;
/// Inode numbers that are reserved at once.
pub const NUMBERS: u64 = 4096;

/// Changes, then returns, then requests for leases.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Batch {
    /// In order. If one fails, the batch has no effect.
    pub changes: Vec<Deferred>,
    /// Leases to end, each with the parts of a read lease that the session keeps in its place.
    pub returns: Vec<(InodeId, Parts)>,
    /// Inodes to lease if nobody else uses them, each with a number of the entries that follow it in its directory.
    pub wanted: Vec<(InodeId, u32)>,
    /// Reserve more inode numbers. The session keeps its previous range, and loses older ones.
    pub reserve: bool,
}

/// A change that has returned to its caller.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deferred {
    /// A change of names or attributes, an inline write, or what [terms](crate::terms) allow.
    pub op: WriteOp,
    /// Its time, which the caller may have seen.
    pub time: Timestamp,
    /// The number of the inode that it creates. The session gets the lease on that.
    pub created: Option<InodeId>,
}

/// A synchronous change of a name that follows a batch in its transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tail {
    /// A change for which [`changes_names`] holds. It must hold for none in the batch.
    pub op: WriteOp,
    /// As in [`Call::qualifier`](crate::call::Call::qualifier).
    pub qualifier: Option<Qualifier>,
    /// As in [`Request::ConditionalWrite`](crate::call::Request::ConditionalWrite).
    pub preconditions: Vec<Precondition>,
    /// A reserved number for the file that it creates. The session asks for the lease on that file.
    pub created: Option<InodeId>,
}

/// Whether a change creates, removes or moves a name.
pub fn changes_names(op: &WriteOp) -> bool {
    matches!(
        op,
        WriteOp::Create { .. }
            | WriteOp::Link { .. }
            | WriteOp::Unlink { .. }
            | WriteOp::Rmdir { .. }
            | WriteOp::Rename { .. }
    )
}

/// The answer to a [`Batch`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Batched {
    /// Its place among the session's grants and updates.
    pub stamp: Stamp,
    /// The leader's time.
    pub now: Timestamp,
    /// The [`digest`] of the inodes that the changes touched.
    pub digest: u32,
    /// Reserved inode numbers.
    pub numbers: Option<Range<u64>>,
    /// New leases.
    pub grants: Vec<Grant>,
    /// New leases on inodes that the session has destroyed since. They have to be returned too.
    pub gone: Vec<InodeId>,
    /// The leader is short of space: return every lease.
    pub must_stop: bool,
}

/// A write-behind lease, with what the holder needs to predict its changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// The inode's attributes.
    pub attr: Attr,
    /// Of a directory: its parent.
    pub parent: InodeId,
    /// No other session has cached a name of it, so its names may be removed too.
    pub covers_names: bool,
    /// It has no extended attributes.
    pub lacks_xattrs: bool,
    /// It has an ACL, whose rules only the leader applies. Inodes with flags are not granted.
    pub has_rules: bool,
    /// The inline limit of its pool.
    pub inline_limit: u32,
    /// One of its names.
    pub name: Option<(InodeId, EntryName)>,
    /// The bytes of an inline file that was asked for.
    pub inline: Option<Bytes>,
    /// All entries of a small directory that was asked for.
    pub entries: Option<Vec<(EntryName, InodeId)>>,
}

impl Grant {
    /// A grant without names and contents.
    pub fn new(attr: Attr, parent: InodeId, inline_limit: u32) -> Self {
        let (name, inline, entries) = (None, None, None);
        Self {
            attr,
            parent,
            covers_names: false,
            lacks_xattrs: false,
            has_rules: false,
            inline_limit,
            name,
            inline,
            entries,
        }
    }
}

/// A checksum by which a mount verifies its predictions. Inodes without a name do not count, nor does the order.
pub fn digest<'a>(attrs: impl IntoIterator<Item = &'a Attr>) -> u32 {
    let sum = |attr: &Attr| crc32c(postcard::to_slice(attr, &mut [0; 192]).expect("attributes are shorter"));
    attrs.into_iter().filter(|attr| attr.nlink > 0).map(sum).fold(0, u32::wrapping_add)
}

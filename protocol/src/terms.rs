//! What a [batch](crate::batch) says and is told beside its changes and leases.
//!
//! Terms let a mount defer more: below a quota, beside extended attributes, and the size of a new file that is in chunks.
//! A batch names everything that the session still relies on. The leader takes back the rest.

use crate::id::{InodeId, PoolId};
use crate::qualifier::Qualifier;
use crate::ticket::Ticket;
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// Most quotas under which one session has an allowance.
pub const ALLOWANCES_MAX: usize = 256;
/// Most unused inode numbers for which a session has tickets.
pub const STAGED_NUMBERS_MAX: usize = 4096;
/// Most bytes of staged files that a session has acknowledged and not committed.
pub const STAGED_BYTES_MAX: usize = 24 << 20;
/// A lease comes with an inode's extended attributes up to this many, and this many bytes of names and values.
pub const XATTRS_MAX: usize = 32;
/// See [`XATTRS_MAX`].
pub const XATTR_BYTES_MAX: usize = 8 << 10;
/// Every change of a file's bytes removes this attribute, so a lease never comes with it.
pub const CAPABILITY_XATTR: &[u8] = b"security.capability";

/// What a session adds to a batch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extras {
    /// Each with the index of its change, in rising order.
    pub qualifiers: Vec<(u32, Qualifier)>,
    /// The quotas below which it has leases after this batch's returns. It keeps their allowances.
    pub quotas: Vec<InodeId>,
    /// It stages files in this pool, and wants tickets for its inode numbers in this range.
    pub staging: Option<(PoolId, Range<u64>)>,
}

/// What the leader adds to its answer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Terms {
    /// One for each grant, in their order.
    pub grants: Vec<GrantTerms>,
    /// By the directory of a quota: how much the session's deferred work may add below it, from this batch on.
    pub allowances: Vec<(InodeId, Amount)>,
    /// `None`: the session must stage no further file.
    pub staging: Option<Staging>,
}

/// What else a holder needs to know of a leased inode.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GrantTerms {
    /// The nearest quota that it counts against; of a directory, that its entries do.
    pub quota: Option<InodeId>,
    /// Its pool, which the new entries of a directory get too.
    pub pool: PoolId,
    /// The names and stored values of all its extended attributes, unless they exceed [`XATTRS_MAX`].
    pub xattrs: Option<Vec<(Vec<u8>, Vec<u8>)>>,
}

/// The right to write the first chunk of a new file before the leader knows of the file.
///
/// Its size follows in a batch, as a [`CommitWrite`](crate::meta::WriteOp::CommitWrite). If the session ends first, the
/// leader has the chunk removed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Staging {
    /// The chunk size that staged files get.
    pub chunk_size: u32,
    /// For reserved inode numbers, in rising order.
    pub tickets: Vec<(InodeId, Ticket)>,
}

/// What counts against a quota.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Amount {
    /// Bytes of files' sizes.
    pub bytes: u64,
    /// Inodes.
    pub inodes: u64,
}

impl Amount {
    /// Nothing.
    pub const ZERO: Self = Self { bytes: 0, inodes: 0 };

    /// Combines the bytes of both, and their inodes.
    #[must_use]
    pub fn zip(self, other: Self, combine: impl Fn(u64, u64) -> u64) -> Self {
        Self { bytes: combine(self.bytes, other.bytes), inodes: combine(self.inodes, other.inodes) }
    }

    /// The sum.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        self.zip(other, u64::saturating_add)
    }

    /// The difference, or zero.
    #[must_use]
    pub fn minus(self, other: Self) -> Self {
        self.zip(other, u64::saturating_sub)
    }

    /// Whether `other` exceeds it in neither.
    pub fn covers(self, other: Self) -> bool {
        self.bytes >= other.bytes && self.inodes >= other.inodes
    }
}

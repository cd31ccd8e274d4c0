//! Calls to data servers on a channel of kind [`FRAGMENTS`](crate::channel_kind::FRAGMENTS).
//!
//! [`Request::Unreadable`] is for administrators, and all others are for data servers.

use crate::replication::GroupObject;
use crate::split::Extent;
use crate::{PgId, PoolId, StoreUuid};
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// The longest fragment.
pub const BYTES_MAX: u32 = 4 << 20;
/// The most fragments that one request names.
pub const NAMED_MAX: usize = 4096;

/// Random, and never used for other bytes.
pub type FragmentId = [u8; 12];
/// The ranges of a fragment that are missing or corrupt, in order.
pub type Damage = Vec<Range<u32>>;

/// How full a holder may be that takes a fragment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Allowance {
    /// Up to the full ratio.
    Ordinary,
    /// A little beyond it, since the stripe frees space on other servers.
    FreesElsewhere,
    /// Further beyond it, since the stripe frees the holder's own replica.
    FreesHere,
    /// Only up to the backfill limit.
    Backfill,
}

/// A request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields' names say it")]
pub enum Request {
    /// Stores the payload, if the holder has this store → [`Reply::Done`], once it is durable
    Put { pool: PoolId, id: FragmentId, store: StoreUuid, chunk: GroupObject, crc: u32, allowance: Allowance },
    /// → [`Reply::Data`]
    Read { pool: PoolId, id: FragmentId, bytes: Range<u32> },
    /// Reads around corrupt blocks → [`Reply::Data`] if there are none, else [`Reply::Salvaged`]
    Salvage { pool: PoolId, id: FragmentId, bytes: Range<u32> },
    /// Looks for fragments, and reads those that come with a checksum → [`Reply::Verified`]
    Verify { pool: PoolId, fragments: Vec<(FragmentId, Option<u32>)> },
    /// → [`Reply::Done`]
    Delete { pool: PoolId, ids: Vec<FragmentId> },
    /// A holder asks a primary → [`Reply::Fragments`], those that no stripe will ever need
    Orphans { pg: PgId, fragments: Vec<(FragmentId, GroupObject)> },
    /// A page of a group's chunks that have too few fragments → [`Reply::Unreadable`]
    Unreadable { group: Extent, after: Option<GroupObject> },
    /// Reads a fragment whose contents no record describes → [`Reply::Digest`].
    Digest { pool: PoolId, id: FragmentId },
}

/// A successful answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// It is done.
    Done,
    /// The payload has the bytes, and this crc32c.
    Data(u32),
    /// The same, with zeros for the damage.
    Salvaged(u32, Damage),
    /// The damage of each of the request's fragments.
    Verified(Vec<Damage>),
    /// Some of the request's fragments.
    Fragments(Vec<FragmentId>),
    /// Chunks, each with whether a returning holder would make it readable; and the next page's `after`.
    Unreadable(Vec<(GroupObject, bool)>, Option<GroupObject>),
    /// A fragment's length and crc32c.
    Digest(u32, u32),
}

/// Why a request was not served.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// The holder has no valid bytes there.
    #[error("the fragment is missing or damaged")]
    Damaged,
    /// The holder has no space.
    #[error("the data server is full")]
    Full,
    /// It may succeed later.
    #[error("{0}")]
    Unavailable(String),
    /// It exceeds a limit, or is not for the sender's role.
    #[error("{0}")]
    Invalid(String),
}

/// What travels back.
pub type Response = Result<Reply, Refusal>;

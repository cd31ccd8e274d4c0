//! A cluster's records of its mirrors. Each is known by its *place*: the host and the path of its target.

use crate::id::InodeId;
use serde::{Deserialize, Serialize};

/// Most mirrors of a cluster.
pub const MIRRORS_MAX: usize = 1024;
/// Longest place, in bytes.
pub const PLACE_BYTES_MAX: usize = 4352;
/// A mirror is late after so many seconds without a success, unless it has a limit of its own.
pub const LATE_AFTER_DEFAULT_S: u64 = 2 * 86_400;

/// A mirror as lists show it. Times are seconds since 1970.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mirror {
    /// `HOST:PATH`.
    pub place: Vec<u8>,
    /// The path of the mirrored directory. It is empty if that was removed.
    pub path: Vec<u8>,
    /// The end of its last successful run.
    pub succeeded: Option<i64>,
    /// The seconds without a success after which it is late; 0 for never.
    pub late_after: u64,
    /// Whether it is late now.
    pub is_late: bool,
}

/// A change of one mirror's record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named as in each description")]
pub enum MirrorChange {
    /// A run for a directory begins, perhaps with a new [`Mirror::late_after`].
    Begin { directory: InodeId, late_after: Option<u64> },
    /// The target holds a whole new snapshot.
    Succeed,
    /// The record is deleted.
    Forget,
}

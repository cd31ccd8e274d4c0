//! The extensible protocol to data servers, since [`SNAPSHOTS`](crate::version::SNAPSHOTS).
//!
//! [`data`](crate::data)'s types are closed, so whatever is new travels beside one of its requests, on a channel of kind
//! [`DATA_CALLS`](crate::channel_kind::DATA_CALLS). The answer is a [`DataResponse`](crate::data::DataResponse).

use crate::channel_kind;
use crate::data::DataRequest;
use crate::id::{InodeId, MapEpoch};
use crate::ranges::{FileRange, Stored};
use serde::{Deserialize, Serialize};

/// A request with what refines it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DataCall {
    /// The request.
    pub request: DataRequest,
    /// The kind of channel that would carry the request alone, which says what its payload means.
    pub form: u8,
    /// What it has to do with snapshots.
    pub versioning: Option<Versioning>,
}

impl DataCall {
    /// A call with these fields.
    pub fn new(request: DataRequest, form: u8, versioning: Option<Versioning>) -> Self {
        Self { request, form, versioning }
    }
}

impl From<DataRequest> for DataCall {
    fn from(request: DataRequest) -> Self {
        Self::new(request, channel_kind::DATA, None)
    }
}

/// What a request has to do with snapshots. A snapshot is known by its revision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Versioning {
    /// A write, a zeroing or a trim saves what it changes under this stamp, which is not 0.
    Stamp(u64),
    /// A read shows this snapshot, whose truncations it carries. Its sender must confirm afterwards that the snapshot still
    /// exists.
    At(u64),
    /// A sync first waits for the map of this epoch. Then no fenced session changes what a snapshot shows.
    Barrier(MapEpoch),
    /// A sync first frees what no snapshot reads.
    Prune(Pruning),
    /// A list, of which only the group counts, is answered with [`Findings`]. They must be confirmed like a read.
    Survey(Box<Survey>),
}

/// The snapshots that a file has.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Pruning {
    /// The file.
    pub inode: InodeId,
    /// Their revisions, pending ones too.
    pub snapshots: Vec<u64>,
    /// The list is complete up to here. Later versions stay.
    pub revision: u64,
    /// As in a barrier: a fenced session would save anew what is freed.
    pub fence: MapEpoch,
}

impl Pruning {
    /// A pruning with these fields.
    pub fn new(inode: InodeId, snapshots: Vec<u64>, revision: u64, fence: MapEpoch) -> Self {
        Self { inode, snapshots, revision, fence }
    }
}

/// A question about a range of a file in a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Survey {
    /// The range, with the snapshot's truncations and ticket.
    pub range: FileRange,
    /// The snapshot.
    pub snapshot: u64,
    /// The question.
    pub question: Question,
}

impl Survey {
    /// A survey with these fields.
    pub fn new(range: FileRange, snapshot: u64, question: Question) -> Self {
        Self { range, snapshot, question }
    }
}

/// What a [`Survey`] asks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Question {
    /// Where it has data.
    Data,
    /// Where it may differ from this other snapshot, leaving aside truncations that objects have not seen.
    Differences(u64),
    /// How many saved bytes would be freed if the file had only these snapshots.
    Freed(Vec<u64>),
}

/// The answer to a [`Survey`], of one placement group or of all.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Findings {
    /// The bytes that were asked for, and how far the answer goes.
    pub stored: Stored,
    /// For [`Question::Freed`]: the offset of each chunk in the file, and the bytes.
    pub freed: Vec<(u64, u64)>,
}

impl Findings {
    /// Findings with these fields.
    pub fn new(stored: Stored, freed: Vec<(u64, u64)>) -> Self {
        Self { stored, freed }
    }

    /// Combines the answers of several groups for a range that ends at `end`.
    pub fn merge(groups: Vec<Self>, end: u64) -> Self {
        let (stored, freed): (Vec<_>, Vec<_>) =
            groups.into_iter().map(|group| (group.stored, group.freed)).unzip();
        let stored = Stored::merge(stored, end);
        let freed = freed.into_iter().flatten().filter(|(offset, _)| *offset < stored.until).collect();
        Self { stored, freed }
    }
}

//! The extensible protocol to data servers.
//!
//! [`data`](crate::data)'s types are closed, so whatever is new travels beside one of its requests, on a channel of kind
//! [`DATA_CALLS`](crate::channel_kind::DATA_CALLS). The answer is a [`DataResponse`](crate::data::DataResponse).

use crate::attr::{FileView, Truncation};
use crate::channel_kind;
use crate::cold::fragment::FragmentId;
use crate::data::DataRequest;
use crate::id::{InodeId, MapEpoch, SessionId};
use crate::ranges::{FileRange, Stored};
use crate::ticket::Ticket;
use serde::{Deserialize, Serialize};

/// A request with what refines it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataCall {
    /// The request.
    pub request: DataRequest,
    /// The kind of channel that would carry the request alone, which says what its payload means.
    pub form: u8,
    /// What it has to do with snapshots, stripes or syncs.
    pub versioning: Option<Versioning>,
}

impl From<DataRequest> for DataCall {
    fn from(request: DataRequest) -> Self {
        Self { request, form: channel_kind::DATA, versioning: None }
    }
}

/// What a request has to do with snapshots, stripes or syncs. A snapshot is known by its revision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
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
    /// A zeroing writes the chunk's own bytes of a snapshot instead. It
    /// must be confirmed like a read.
    Revert(Box<Revert>),
    /// A read may be answered with a [referral](crate::cold::referral).
    Referable,
    /// A read follows a referral: its range is of this fragment of its object.
    Fragment(FragmentId),
    /// A write is answered only when it is durable. It may have a
    /// [stamp](Self::Stamp). The reply names no position as `written`, because no sync has to cover it.
    Synced(Option<u64>),
}

/// The source of a [`Versioning::Revert`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revert {
    /// The snapshot.
    pub snapshot: u64,
    /// The file's truncations in it.
    pub truncations: Vec<Truncation>,
    /// Admits reads of the file in it.
    pub ticket: Ticket,
    /// As in [`Versioning::Stamp`].
    pub stamp: u64,
}

impl Revert {
    /// A return to this view of a snapshot.
    pub fn new(snapshot: u64, view: &FileView, stamp: u64) -> Self {
        Self { snapshot, truncations: view.truncations.clone(), ticket: view.ticket, stamp }
    }
}

/// Keys of [`ClusterMap::blocked`](crate::map::ClusterMap::blocked) from here on are no sessions, but files with a *stamp floor*:
/// data servers raise the stamp of every write to the entry's value. That keeps a silent writer's bytes out of a snapshot.
pub const STAMP_FLOORS: SessionId = SessionId(1 << 63);

/// The key of a file's [stamp floor](STAMP_FLOORS).
pub fn stamp_floor_key(file: InodeId) -> SessionId {
    SessionId(STAMP_FLOORS.0 | file.0)
}

/// The snapshots that a file has.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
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

/// A question about a range of a file in a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Survey {
    /// The range, with the snapshot's truncations and ticket.
    pub range: FileRange,
    /// The snapshot.
    pub snapshot: u64,
    /// The question.
    pub question: Question,
}

/// What a [`Survey`] asks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Question {
    /// Where it has data.
    Data,
    /// Where it may differ from this other snapshot, leaving aside truncations that objects have not seen.
    Differences(u64),
    /// How many saved bytes would be freed if the file had only these snapshots.
    Freed(Vec<u64>),
    /// Where the [live](crate::snapshot::restore::LIVE) file has bytes in stripes that are lost.
    Lost,
}

/// The answer to a [`Survey`], of one placement group or of all.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Findings {
    /// The bytes that were asked for, and how far the answer goes.
    pub stored: Stored,
    /// For [`Question::Freed`]: the offset of each chunk in the file, and the bytes.
    pub freed: Vec<(u64, u64)>,
}

impl Findings {
    /// Combines the answers of several groups for a range that ends at `end`.
    pub fn merge(groups: Vec<Self>, end: u64) -> Self {
        let (stored, freed): (Vec<_>, Vec<_>) =
            groups.into_iter().map(|group| (group.stored, group.freed)).unzip();
        let stored = Stored::merge(stored, end);
        let freed = freed.into_iter().flatten().filter(|(offset, _)| *offset < stored.until).collect();
        Self { stored, freed }
    }
}

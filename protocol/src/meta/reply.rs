//! Replies of a metadata server, and what the leader pushes.

use super::{
    BackupHead, BalanceReport, ClusterStatus, CrushChange, FsckAnswer, FullRatios, LockEntry, LockResource,
    LossReport, MetaError, MetadataServers, PgReport, ReadAnswer, SalvageReport,
};
#[allow(unused_imports, reason = "the documentation links to them")]
use super::{MetaRequest, ReadOp, WriteOp};
use crate::attr::{Attr, FileView, Timestamp};
use crate::id::{DataServerId, InodeId, MapEpoch, PgId, Revision, SessionId};
use crate::map::{ClusterMap, MapDelta};
use crate::name::{EntryName, bytes_form};
use crate::ticket::TicketSecret;
use serde::{Deserialize, Serialize};

/// A directory entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirEntry {
    /// Name.
    pub name: EntryName,
    /// Position: pass it back to continue behind this entry. Stable while the entry exists, below 2⁶³.
    pub cookie: u64,
    /// Attributes.
    pub attr: Attr,
}

/// Cluster-wide space.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Space {
    /// Bytes that files can have in all (replicas counted once).
    pub total: u64,
    /// Bytes still free.
    pub free: u64,
    /// Inodes in use.
    pub inodes: u64,
}

/// A successful answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(clippy::large_enum_variant, reason = "short-lived, and boxing the common answers would cost more")]
pub enum MetaReply {
    /// Nothing to say.
    Done,
    /// A session.
    Session {
        /// Its id.
        session: SessionId,
        /// Granted timeout in milliseconds, counted by the client from when it *sent* the request.
        timeout_ms: u32,
        /// The newest map epoch that fenced a session.
        fence: MapEpoch,
        /// Cluster time.
        now: Timestamp,
    },
    /// A directory entry's inode.
    Entry(Attr),
    /// Attributes.
    Attr(Attr),
    /// Created and opened.
    Opened(FileView),
    /// Where the bytes are.
    View(FileView),
    /// The view at hand is current.
    Unchanged,
    /// Written: attributes and position (for appends).
    Written {
        /// Attributes afterwards.
        attr: Attr,
        /// Offset that the bytes went to.
        offset: u64,
        /// The view's number afterwards.
        data_revision: u64,
    },
    /// Raw bytes.
    Bytes(#[serde(with = "bytes_form")] Vec<u8>),
    /// Names.
    Names(Vec<Vec<u8>>),
    /// Directory entries; `end` when nothing follows.
    Entries {
        /// Entries in order.
        entries: Vec<DirEntry>,
        /// Nothing follows.
        end: bool,
    },
    /// Space.
    Statfs(Space),
    /// The lock is held.
    Granted {
        /// Fencing token: the revision of the grant, or for a named lock that of the request.
        token: u64,
        /// The newest map epoch that fenced a session: carry it in data operations.
        fence: MapEpoch,
    },
    /// The lock is not free; [`Push::LockGranted`] follows.
    Queued {
        /// Number of this wait.
        waiter: u64,
    },
    /// The lock that is in the way, if any.
    Conflict(Option<LockEntry>),
    /// Holders and queue.
    LockState {
        /// Holders.
        holders: Vec<LockEntry>,
        /// Waiters, first in line first.
        waiters: Vec<LockEntry>,
    },
    /// The whole map.
    Map(ClusterMap),
    /// State of the cluster.
    Status(ClusterStatus),
    /// Answer to [`MetaRequest::MetadataServers`] and [`MetaRequest::ChangeMetadataServers`].
    MetadataServers(MetadataServers),
    /// Answer to [`MetaRequest::RegisterDataServer`] and [`MetaRequest::DataHeartbeat`].
    DataSession {
        /// The server's session.
        session: SessionId,
        /// Granted timeout in milliseconds, counted by the server from when it *sent* the request.
        timeout_ms: u32,
        /// Committed map epoch when this was answered: the lease counts only once the server's map is at
        /// least here, so that a primary that does not know of its replacement cannot serve for longer than one timeout.
        map_epoch: MapEpoch,
        /// When the server counts as full.
        full_ratios: FullRatios,
        /// By which it knows the tickets of clients.
        tickets: TicketSecret,
    },
    /// Groups whose primaries have reported, each with the primary.
    Scrubs(Vec<(PgId, DataServerId, PgReport)>),
    /// The pool is as asked for; sentences about what the administrator may not have expected.
    PoolChanged(Vec<String>),
    /// What the backup is of; its rows follow.
    Backup(BackupHead),
    /// The payload is rows in the order of their keys, as in a snapshot stream; empty at the end.
    BackupRows {
        /// crc32c of the payload.
        crc: u32,
    },
    /// A revision that contains everything answered before.
    Revision(Revision),
    /// Answer to [`MetaRequest::ReadAt`].
    ReadAt {
        /// Of the state that was read.
        revision: Revision,
        /// What the read is answered with. Never itself a `ReadAt`.
        answer: ReadAnswer,
    },
    /// Answer to [`MetaRequest::Fsck`].
    Fsck(Box<FsckAnswer>),
    /// The locks are the session's own to decide about.
    KeptLocks {
        /// Those that it holds.
        holders: Vec<LockEntry>,
        /// As in [`MetaReply::Granted`].
        fence: MapEpoch,
    },
    /// Answer to [`ReadOp::Confirm`], and to [`MetaRequest::OpenFile`], which always has the view.
    Confirmed {
        /// The view; `None` if the one at hand is current.
        view: Option<FileView>,
        /// Always false.
        is_leased: bool,
        /// Committed map epoch of the state that was read: every write that was acknowledged before the question was
        /// acknowledged under a configuration that the map of this epoch has, or an older one.
        map_epoch: MapEpoch,
    },
    /// Answer to [`MetaRequest::DeclareLost`].
    DeclaredLost(LossReport),
    /// Answer to [`MetaRequest::Balance`].
    Balanced(BalanceReport),
    #[doc(hidden)]
    RetiredSeenEntries(crate::retired::Retired),
    #[doc(hidden)]
    RetiredSeen(crate::retired::Retired),
    /// The file is the session's to write.
    Held {
        /// Where the bytes are.
        view: FileView,
        /// Map epoch that data operations have to carry from now on: sessions that had the hold and expired are fenced by it.
        fence: MapEpoch,
    },
    /// Answer to [`MetaRequest::GetCrush`], in crushtool's text format. Servers that are out have their weights in it.
    Crush(String),
    /// Answer to [`MetaRequest::SetCrush`].
    CrushSet(CrushChange),
    /// Answer to [`MetaRequest::Salvage`].
    Salvaged(SalvageReport),
}

impl MetaReply {
    /// The view that it shows.
    pub fn view_mut(&mut self) -> Option<&mut FileView> {
        match self {
            Self::Opened(view) | Self::View(view) | Self::Held { view, .. } => Some(view),
            Self::Confirmed { view, .. } => view.as_mut(),
            _ => None,
        }
    }
}

/// What travels back.
pub type MetaResponse = Result<MetaReply, MetaError>;

/// What the leader sends without being asked, on a channel that it opens.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Push {
    /// A queued lock is held now.
    LockGranted {
        /// What.
        resource: LockResource,
        /// As in [`MetaReply::Queued`].
        waiter: u64,
        /// Fencing token.
        token: u64,
        /// As in [`MetaReply::Granted`].
        fence: MapEpoch,
    },
    /// Somebody wants to change the size of this file: finish what is in flight and release the hold.
    RecallHold(InodeId),
    /// The map changed.
    Map(MapDelta),
    /// The session has expired.
    SessionExpired,
    /// Somebody wants to know the times of this file: commit what is deferred, and defer nothing more. This waits for
    /// nothing else.
    Settle(InodeId),
    /// Somebody else wants one of the locks that this session keeps: say who holds them. This waits for nothing else.
    /// Also sent when a named lock of this session is broken, and to a mount before another session is refused one of its locks:
    /// it answers [`WriteOp::ReturnLocks`] once it has released the locks of descriptors that are closed.
    ReturnLocks(LockResource),
}

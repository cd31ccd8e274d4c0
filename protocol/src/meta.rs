//! Client, data server or administrator → metadata cluster, and what the leader pushes back.
//!
//! A connection to the leader is *attached* to one session by [`MetaRequest::Attach`]; a later attachment of
//! the same session (a reconnect) ends the earlier one, so that nothing sent over the old one can take effect
//! behind the new one's back. Requests of one connection are taken in the order they were sent.

use crate::id::{DataServerId, InodeId, MapEpoch, PgId, Revision, SessionId, StoreUuid};
use crate::map::PgChange;
use serde::{Deserialize, Serialize};

mod answer;
mod backup;
mod balance;
mod error;
mod fsck;
mod lock;
mod lost;
mod members;
mod pool;
mod read;
mod reply;
mod report;
mod status;
mod write;

pub use answer::ReadAnswer;
pub use backup::BackupHead;
pub use balance::{
    BALANCE_MOVES_MAX, BalanceOrder, BalanceReport, BalanceStatus, PoolBalance, ReplicaMove, Shares,
};
pub use error::MetaError;
pub use fsck::{FSCK_NAMES_MAX, FSCK_ROWS_MAX, FsckAnswer, FsckFile, FsckMend, FsckProblem, FsckRequest};
pub use lock::{LockEntry, LockHolderInfo, LockRequest, LockResource};
pub use lost::{LossReport, SalvageReport};
pub use members::{MetadataChange, MetadataChangeRefused, MetadataMember, MetadataServers};
pub use pool::{
    CRUSH_BYTES_MAX, CrushChange, POOL_XATTR, PoolChange, PoolSettings, PoolStatus, SERVER_DOMAIN,
};
pub use read::ReadOp;
pub use reply::{DirEntry, MetaReply, MetaResponse, Push, Space};
pub use report::{DataServerRegistration, DataServerReport, DiskRoom, PgReport};
pub use status::{
    ClusterStatus, DataServerStatus, FullRatios, MetadataServerStatus, RecoveryStatus, Refusals,
    ScrubSummary, SessionStatus,
};
pub use write::{NewNode, RenameMode, SetAttr, SetTime, WriteOp, XattrMode};

/// Default session timeout in milliseconds.
pub const SESSION_TIMEOUT_MS_DEFAULT: u32 = 10_000;
/// Most replies that a session may leave unacknowledged.
pub const REPLIES_MAX: u64 = 4096;
/// Largest value of an extended attribute in bytes, as the kernel allows.
pub const XATTR_VALUE_MAX: usize = 65_536;
/// Longest sentence in which a data server says why it left, in bytes.
pub const FAILURE_BYTES_MAX: usize = 512;
/// Largest target of a symbolic link in bytes.
pub const SYMLINK_MAX: usize = 4095;

/// A request to a metadata server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MetaRequest {
    /// Opens a session and attaches this connection to it. The same nonce gives the same session.
    OpenSession {
        /// Drawn at random by the client, its proof of ownership later.
        nonce: u128,
        /// Wanted timeout in milliseconds (1,000 to 300,000).
        timeout_ms: u32,
        /// Who this is, for people.
        info: ClientInfo,
    },
    /// Attaches this connection to a session that was opened before.
    Attach {
        /// The session.
        session: SessionId,
        /// As given to `OpenSession`.
        nonce: u128,
        /// Every inode that has an open handle: what the leader must keep alive if it is unlinked.
        open: Vec<(InodeId, u64)>,
    },
    /// Keeps the attached session alive.
    Heartbeat {
        /// Every write below this sequence has been answered.
        low_water: u64,
    },
    /// Ends the attached session in peace: locks, pins and handles are released at once.
    CloseSession,
    /// Something that changes nothing.
    Read(ReadOp),
    /// Something that changes the namespace or locks, executed exactly once per (session, sequence).
    Write {
        /// Rises by one per request of the session; a retry carries the same number.
        sequence: u64,
        /// As in `Heartbeat`.
        low_water: u64,
        /// What to do.
        op: WriteOp,
    },
    /// A handle on `inode` is open from now on: its data stays when the last name goes. Answered with the
    /// current view so that opening costs one round trip.
    OpenFile {
        /// The inode.
        inode: InodeId,
        /// A number that the mount never reuses within the session.
        handle: u64,
    },
    /// That handle is closed, and a hold on the inode's size is given back if `release_hold`.
    CloseFile {
        /// The inode.
        inode: InodeId,
        /// As in `OpenFile`.
        handle: u64,
        /// This mount has nothing more to write past the end.
        release_hold: bool,
    },
    /// A data server starts: opens its session → [`MetaReply::DataSession`]. Certificates of role data only.
    RegisterDataServer(DataServerRegistration),
    /// A data server lives → [`MetaReply::DataSession`]
    DataHeartbeat(DataServerReport),
    /// A primary wants its group's configuration changed.
    ProposePg {
        /// The group.
        pg: PgId,
        /// The version that the change is based on.
        version: u64,
        /// The change.
        change: PgChange,
    },
    /// The map, if newer than this epoch. Afterwards this connection receives every [`Push::Map`].
    SubscribeMap {
        /// Epoch at hand.
        known: MapEpoch,
    },
    /// This server and, from the leader, the whole cluster.
    Status,
    /// Who the metadata servers are and where they listen, as far as the one that is asked knows. Whoever may connect
    /// may ask; clients do so now and then, because servers come and go.
    MetadataServers,
    /// Changes who the metadata servers are. Administrators only.
    ChangeMetadataServers(MetadataChange),
    /// Takes a data server out of CRUSH (`false`) or back in (`true`). Administrators only.
    SetIn {
        /// The server.
        server: DataServerId,
        /// In or out.
        in_cluster: bool,
    },
    /// Forgets a data server for good; refused while a placement group needs it. Its store is then refused.
    /// Administrators only.
    RemoveDataServer {
        /// The server.
        server: DataServerId,
    },
    /// What scrubs did and found in each group, as the primaries say → [`MetaReply::Scrubs`]
    ScrubStatus,
    /// The data server that this connection speaks for ends, and serves and acknowledges nothing any more:
    /// its session ends at once, so that others take its groups over without waiting for it. Without a session: why a
    /// server that is down stays so. Certificates of role data only.
    LeaveDataServer {
        /// Why it cannot go on, in a sentence for people; what exceeds [`FAILURE_BYTES_MAX`] is cut. `None`: it was stopped in
        /// good order.
        why: Option<String>,
    },
    /// Makes, changes or removes a pool → [`MetaReply::PoolChanged`]. Administrators only.
    ChangePool {
        /// Drawn at random: a repetition with the same nonce takes effect once.
        nonce: u128,
        /// The change.
        change: PoolChange,
    },
    /// Says of which kind a data server's device is, or (`None`) that it is of none. Administrators only.
    SetClass {
        /// The server.
        server: DataServerId,
        /// As in CRUSH maps: `ssd`, `hdd`, …
        class: Option<String>,
    },
    /// Begins a backup of the whole metadata, of everything that was answered before → [`MetaReply::Backup`]. A
    /// connection has one at a time. Administrators only.
    Backup,
    /// The next rows of the backup that this connection began → [`MetaReply::BackupRows`]. Administrators only.
    BackupNext,
    /// What had been answered anywhere before this was asked → [`MetaReply::Revision`]. A quorum is asked, whatever
    /// leases there are.
    Sync,
    /// A read that any metadata server may answer, from a state that contains at least this revision →
    /// [`MetaReply::ReadAt`]. Who passes on the largest revision seen so far never goes back.
    ReadAt {
        /// The largest revision seen, 0 for any state.
        at_least: Revision,
        /// What to read: anything but space, waits of a session and confirmations, which only the leader knows.
        op: ReadOp,
    },
    /// When data servers count as full from now on. Administrators only.
    SetFullRatios(FullRatios),
    /// A question of a check of the whole filesystem → [`MetaReply::Fsck`]. Administrators only.
    Fsck(FsckRequest),
    /// A data server's store will never come back: groups that wait for it go on without → [`MetaReply::DeclaredLost`].
    /// One way. Refused while it is up, and if no group waits for it. Administrators only.
    DeclareLost {
        /// Drawn at random: a repetition with the same nonce takes effect once.
        nonce: u128,
        /// The server.
        server: DataServerId,
    },
    /// Moves replicas from fuller data servers to emptier ones → [`MetaReply::Balanced`]. Administrators only.
    Balance {
        /// Drawn at random: a repetition with the same nonce takes effect once.
        nonce: u128,
        /// What to do.
        order: BalanceOrder,
    },
    /// The CRUSH map to make another one from → [`MetaReply::Crush`]. Administrators only.
    GetCrush,
    /// Groups are placed by this map from now on → [`MetaReply::CrushSet`]. Refused if it lacks a data server or the rule of a
    /// pool, or has fewer places for a group than there are now. Administrators only.
    SetCrush {
        /// In crushtool's text format, [`CRUSH_BYTES_MAX`] at most.
        text: String,
        /// Nothing is changed.
        dry_run: bool,
    },
    /// Groups whose members were all declared lost go on with the newest complete copy that another data server has, however
    /// old → [`MetaReply::Salvaged`]. Refused if there is no such group. Administrators only.
    Salvage {
        /// Drawn at random: a repetition with the same nonce takes effect once.
        nonce: u128,
        /// Those of which there is no copy begin anew, empty.
        or_empty: bool,
    },
}

/// Who a client is, for people.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientInfo {
    /// Host name.
    pub host: String,
    /// Process.
    pub pid: u32,
    /// Where it is mounted.
    pub mountpoint: String,
}

/// Identity of a store for messages that a person reads.
impl std::fmt::LowerHex for StoreUuid {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::LowerHex::fmt(&self.0, f)
    }
}

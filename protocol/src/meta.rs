//! Client, data server or administrator → metadata cluster, and what the leader pushes back.
//!
//! A connection to the leader is *attached* to one session by [`MetaRequest::Attach`]; a later attachment of
//! the same session (a reconnect) ends the earlier one, so that nothing sent over the old one can take effect
//! behind the new one's back. Requests of one connection are taken in the order they were sent.

use crate::attr::{Attr, FileKind, FileView, Timestamp};
use crate::id::{DataServerId, InodeId, MapEpoch, PgId, Revision, SessionId, StoreUuid};
use crate::map::{ClusterMap, MapDelta, PgChange};
use crate::name::{EntryName, bytes_form};
use crate::replication::{Holding, ScrubRecord};
use crate::ticket::TicketSecret;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;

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
mod status;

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
pub use status::{
    ClusterStatus, DataServerStatus, FullRatios, MetadataServerStatus, RecoveryStatus, Refusals,
    ScrubSummary, SessionStatus,
};

/// Default session timeout in milliseconds.
pub const SESSION_TIMEOUT_MS_DEFAULT: u32 = 10_000;
/// Milliseconds that a lease in [`MetaReply::Seen`] would last. No server grants one: see [`lease`](crate::lease).
pub const LEASE_MS: u64 = 50;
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
    /// Gives the hold back → [`MetaReply::Done`]. Idempotent.
    ReleaseHold {
        /// The file.
        inode: InodeId,
        /// An extension failed half-way: bytes past the committed size may be in objects and must be cut.
        dirty: bool,
    },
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
    /// The right to overwrite a file in chunks and commit its times later, by [`WriteOp::Settle`], together with the hold
    /// → [`MetaReply::Held`]. [`MetaError::Busy`] if another session has the hold, which is not asked for it, or
    /// [`MetaError::Respill`] if the file is in its znode. The right lasts as long as the hold, until it is given back,
    /// or until [`Push::Settle`] asks for it. Expiry sets the times, as nobody knows what the session had written.
    Defer(InodeId),
    /// Commits times that were deferred → [`MetaReply::Done`]. Without the right it does nothing.
    Settle {
        /// The file.
        inode: InodeId,
        /// Something was overwritten since the last time: mtime and ctime become that of this transaction.
        changed: bool,
        /// The right is given back.
        done: bool,
    },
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
    /// The hold, and until this session's next commit of a write nobody else reads the file: [`ReadOp::Confirm`] says
    /// [`MetaError::Busy`] → [`MetaReply::Held`]. For a write whose parts others must see all of or nothing: over what is
    /// there already, in several objects or beyond the end as well. The end of the hold ends it too.
    Seal(InodeId),
    /// As [`WriteOp::CommitWrite`] under the hold, and with the right to go on appending without commits up to `reach` →
    /// [`MetaReply::Written`]. It comes with the right to [defer](WriteOp::Defer) times and ends with it. Until the next of
    /// these nobody else is told the size, or reads the file. If the session ends, the data servers are asked where its
    /// bytes end: so each append is one data operation, at the end of what is there.
    CommitAppends {
        /// The file.
        inode: InodeId,
        /// Newest truncation that the data operations carried.
        truncate_seq: u64,
        /// End of what is written.
        end: u64,
        /// Newly allocated bytes.
        allocated: i64,
        /// At most [`REACH_MAX`] beyond `end`. 0: both rights are given back.
        reach: u64,
        /// As in [`WriteOp::CommitWrite`].
        kill_privileges: bool,
    },
    /// Leaves the queue → [`MetaReply::Done`]. A grant that happened meanwhile stays → [`MetaReply::Granted`]: it may have replaced
    /// what its owner held before, which giving it back would take away.
    StopWaiting {
        /// What.
        resource: LockResource,
        /// As in [`MetaReply::Queued`].
        waiter: u64,
    },
}

/// Bytes that a session may append to a file without committing the size.
pub const REACH_MAX: u64 = 64 << 20;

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
        /// As in [`MetaReply::Seen`]; attributes are current, too.
        is_leased: bool,
        /// Committed map epoch of the state that was read: every write that was acknowledged before the question was
        /// acknowledged under a configuration that the map of this epoch has, or an older one.
        map_epoch: MapEpoch,
    },
    /// Answer to [`MetaRequest::DeclareLost`].
    DeclaredLost(LossReport),
    /// Answer to [`MetaRequest::Balance`].
    Balanced(BalanceReport),
    /// Directory entries.
    SeenEntries {
        /// Entries in order.
        entries: Vec<DirEntry>,
        /// Nothing follows.
        end: bool,
        /// For each entry whether name and attributes are leased as in [`MetaReply::Seen`]; empty: none is.
        are_leased: Vec<bool>,
    },
    /// What an inode or a name is.
    Seen {
        /// `None`: the directory has no such name.
        attr: Option<Attr>,
        /// Nobody else changes the inode, nor the directory that was looked in, for [`LEASE_MS`] from when this was asked.
        is_leased: bool,
    },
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

/// A data server's start.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataServerRegistration {
    /// Identity of its store.
    pub store: StoreUuid,
    /// Start number of that store.
    pub incarnation: u64,
    /// The last stop was clean: everything that was ever written is still there.
    pub clean: bool,
    /// Marks of the store's last starts, this one last. One that lacks the start which registered before is an older copy
    /// of itself, whatever it says.
    pub starts: Vec<u64>,
    /// Where it listens.
    pub address: SocketAddr,
    /// Failure domain.
    pub host: String,
    /// Bytes it can hold.
    pub capacity: u64,
    /// Session timeout in milliseconds.
    pub timeout_ms: u32,
    /// For every group that the store holds. When all members of a group are uncertain, these decide who becomes primary.
    pub positions: Vec<(PgId, Holding)>,
}

/// A data server's heartbeat.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataServerReport {
    /// Bytes it can hold.
    pub capacity: u64,
    /// Bytes in use; see [`is_full`](Self::is_full).
    pub used: u64,
    /// Corrupt blocks found since the start.
    pub corrupt_blocks: u64,
    /// State of the groups that it is primary of.
    pub groups: Vec<(PgId, PgReport)>,
    /// What it holds of groups in whose in-sync lists it is not.
    pub outside: Vec<(PgId, Holding)>,
    /// Objects that it copied to members of its groups since its start.
    pub copied_objects: u64,
    /// Bytes that it copied to members of its groups since its start.
    pub copied_bytes: u64,
    /// Requests that it refused since its start: wrong tickets, and what certificates do not allow.
    pub refused: u64,
    /// Requests that it refused since its start because it is not the primary that their senders' maps name.
    pub outdated: u64,
    /// What its file system has room for.
    pub disk: Option<DiskRoom>,
}

impl DataServerReport {
    /// Whether the server refuses writes that need space. It says so by reporting at least its limit as used, also if its file
    /// system is exhausted before, or a write does not fit into the rest.
    pub fn is_full(&self, ratios: FullRatios) -> bool {
        self.capacity > 0 && self.used >= ratios.full_at(self.capacity)
    }

    /// Makes [`is_full`](Self::is_full) true.
    pub fn mark_full(&mut self, ratios: FullRatios) {
        self.used = self.used.max(ratios.full_at(self.capacity));
    }
}

/// What a data server's file system has room for, whatever its capacity is said to be.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskRoom {
    /// Equal for servers that share one.
    pub file_system: u64,
    /// Bytes that are free in the server's own files.
    pub spare: u64,
    /// Bytes by which the files of all servers there can grow, together.
    pub growth: u64,
}

/// What a primary knows about its group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PgReport {
    /// Objects.
    pub objects: u64,
    /// Their bytes.
    pub bytes: u64,
    /// Objects still to copy to learners.
    pub recovering: u64,
    /// About as many bytes as these have, by the mean of the group.
    pub recovering_bytes: u64,
    /// What scrubs did and found.
    pub scrub: ScrubRecord,
    /// A member that writes wait for, and that has been silent for longer than a dead one's session lasts.
    pub waits_for: Option<DataServerId>,
}

/// Identity of a store for messages that a person reads.
impl std::fmt::LowerHex for StoreUuid {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::LowerHex::fmt(&self.0, f)
    }
}

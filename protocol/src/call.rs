//! The extensible protocol between a client session and the metadata leader.
//!
//! [`meta`](crate::meta)'s enums are closed, so new requests, replies and pushes are added here. A client that
//! makes [`Call`]s (on a channel of kind [`CALLS`](crate::channel_kind::CALLS)) gets every push as a [`Notice`].

use crate::batch::{Batch, Batched, Tail};
use crate::coordination;
use crate::id::{InodeId, SessionId};
use crate::lease::{Fetch, Fetched, LeaseChange, Parts, Recall, Release, Renewed, Update, WriteGrant};
use crate::meta::{ClientInfo, MetaError, MetaReply, MetaRequest, Push, WriteOp};
use crate::object;
use crate::precondition::Precondition;
use crate::qualifier::Qualifier;
use crate::znode::{self, export};
use serde::{Deserialize, Serialize};

/// A request, and its place in a queue if it has waited before.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Call {
    /// The request.
    pub request: Request,
    /// From [`Reply::Queued`].
    pub ticket: Option<QueueTicket>,
    /// Refines the operation of a [`MetaRequest::Write`], a [`Request::ConditionalWrite`] or a [`Request::ChangeLease`].
    pub qualifier: Option<Qualifier>,
}

impl Call {
    /// A call with these fields.
    pub fn new(request: Request, ticket: Option<QueueTicket>) -> Self {
        Self { request, ticket, qualifier: None }
    }

    /// The same call with a qualifier.
    #[must_use]
    pub fn qualified(self, qualifier: Option<Qualifier>) -> Self {
        Self { qualifier, ..self }
    }
}

impl From<Request> for Call {
    fn from(request: Request) -> Self {
        Self::new(request, None)
    }
}

impl From<MetaRequest> for Call {
    fn from(request: MetaRequest) -> Self {
        Request::Meta(request).into()
    }
}

/// What a session asks for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Any but backups and reads at a revision → [`Reply::Meta`]; a write → [`Reply::Changed`] or [`Reply::Queued`].
    Meta(MetaRequest),
    /// The read leases that the session still relies on → [`Reply::Renewed`]. It must follow every attachment: the
    /// leader holds changes back until it arrives, and grants no lease before.
    Reassert(Vec<(InodeId, Parts)>),
    /// A heartbeat that also extends the session's read leases → [`Reply::Renewed`]
    Renew {
        /// As in [`MetaRequest::Heartbeat`].
        low_water: u64,
    },
    /// A read whose result may be leased → [`Reply::Fetched`] or [`Reply::Queued`]
    Fetch(Fetch),
    /// Gives up read leases → [`MetaReply::Done`]
    Release(Release),
    /// Acquires, changes or returns a write lease, exactly once → [`Reply::Leased`] or [`Reply::Queued`]
    ChangeLease {
        /// As in [`MetaRequest::Write`], and from the same series.
        sequence: u64,
        /// As there.
        low_water: u64,
        /// The change.
        change: LeaseChange,
    },
    /// Changes znodes as a whole, exactly once, as the superuser. Ephemeral ones end with this session →
    /// [`Reply::ZnodesChanged`] or [`Reply::Queued`]
    ChangeZnodes {
        /// As in [`MetaRequest::Write`], and from the same series.
        sequence: u64,
        /// As there.
        low_water: u64,
        /// The changes.
        ops: Vec<znode::Op>,
    },
    /// A linearizable read as the superuser → [`Reply::ZnodeRead`]
    ReadZnode(znode::Read),
    /// The events after a revision; `None` for an empty page at the present one → [`Reply::ZnodeEvents`]
    ZnodeEvents(Option<u64>),
    /// → [`Reply::Export`] or [`Reply::Queued`]
    Export(export::Step),
    #[doc(hidden)]
    RetiredBatch(crate::retired::Retired),
    /// A linearizable read of the cluster settings → [`Reply::Settings`]
    Settings,
    /// Changes a cluster setting; for administrators. It may be repeated → [`MetaReply::Done`]
    Configure {
        /// One of [`SETTINGS`](crate::settings::SETTINGS).
        name: String,
        /// `None` restores the default.
        value: Option<String>,
    },
    /// A change of coordination, exactly once → [`Reply::Meta`] or [`Reply::Queued`]
    Coordinate {
        /// As in [`MetaRequest::Write`], and from the same series.
        sequence: u64,
        /// As there.
        low_water: u64,
        /// The change.
        op: coordination::Op,
    },
    /// → [`Reply::Coordination`]
    ReadCoordination(coordination::Read),
    /// → [`Reply::Monitor`]
    Monitor(crate::monitor::Request),
    /// → [`Reply::Quota`]
    Quota(crate::quota::Request),
    /// → [`Reply::Trash`] or [`Reply::Queued`]
    Trash(crate::trash::Request),
    /// A data server's heartbeat without a report →
    /// [`Reply::PrimaryLease`]
    RenewPrimaryLease,
    /// The session is a mount's. It may be repeated →
    /// [`Reply::Announced`]
    Announce(crate::presence::Presence),
    /// Deferred changes and write-behind leases, exactly once → [`Reply::BatchedWithTerms`] or [`Reply::Queued`]
    ExtendedBatch {
        /// As there.
        sequence: u64,
        /// As there.
        low_water: u64,
        /// The batch.
        batch: Batch,
        /// The extras.
        extras: crate::terms::Extras,
    },
    /// → [`MetaReply::Done`]
    Report(crate::health::Report),
    /// From now on this connection gets [`Notice::MapChange`] instead of [`Push::Map`] → [`MetaReply::Done`]
    PreferMapChanges,
    /// → [`Reply::Snapshot`]
    Snapshot(crate::snapshot::Request),
    /// A change of objects, exactly once → [`Reply::ObjectsChanged`] or
    /// [`Reply::Queued`]
    ChangeObjects {
        /// As in [`MetaRequest::Write`], and from the same series.
        sequence: u64,
        /// As there.
        low_water: u64,
        /// Where, and for whom.
        context: object::Context,
        /// The change.
        op: object::Op,
    },
    /// → [`Reply::ObjectsRead`] or [`Reply::Queued`]
    ReadObjects(object::Context, object::Read),
    /// → [`Reply::AccessKeys`]
    AccessKeys(object::KeyRequest),
    /// → [`MetaReply::Done`] or [`Reply::NotReinstated`]. After an
    /// error it may succeed later.
    Reinstate(crate::failover::Reinstatement),
    /// A [`MetaRequest::Write`] that fails with `EAGAIN` if it would succeed, but a precondition is not met. Since
    /// [`PRECONDITIONS`] → as there
    ConditionalWrite {
        /// As there, and from the same series.
        sequence: u64,
        /// As there.
        low_water: u64,
        /// The change.
        op: WriteOp,
        /// At most [`PRECONDITIONS_MAX`](crate::precondition::PRECONDITIONS_MAX).
        preconditions: Vec<Precondition>,
    },
    /// The newest metadata that the sender has seen. It needs no session →
    /// [`Reply::History`]
    History(crate::history::Mark),
    /// It needs no session → [`MetaReply::Done`]
    Testify(crate::history::store::Testimony),
    /// [`Self::ExtendedBatch`] and a tail in one transaction. It is never queued, and after an error neither has taken effect.
    /// Since [`TAILS`] → [`Reply::BatchedWithTail`]. Before the cluster's upgrade is finished, the tail is ignored.
    BatchWithTail {
        /// As there.
        sequence: u64,
        /// As there.
        low_water: u64,
        /// The batch.
        batch: Batch,
        /// The extras.
        extras: crate::terms::Extras,
        /// The tail.
        tail: Box<Tail>,
    },
}

/// A successful answer to a [`Call`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(clippy::large_enum_variant, reason = "short-lived, and boxing the common answers would cost more")]
pub enum Reply {
    /// The answer to a [`MetaRequest`].
    Meta(MetaReply),
    /// The answer to a write, and what it did to the session's own read leases. The update is missing if the write was
    /// executed by an earlier attempt: then it may have changed anything.
    Changed(MetaReply, Option<Update>),
    /// The write lease after a [`Request::ChangeLease`], and an update as in [`Self::Changed`].
    Leased(WriteGrant, Option<Update>),
    /// The session and its read leases go on.
    Renewed(Renewed),
    /// What was fetched.
    Fetched(Fetched),
    /// Nothing was done, because a lease is in the way. Repeat the call with the ticket after [`Notice::Retry`].
    Queued(Queued),
    /// What changes of znodes did.
    ZnodesChanged(znode::Outcomes),
    /// What was read of a znode, and at which revision.
    ZnodeRead(Result<znode::Reading, znode::Error>, u64),
    /// A part of the event log.
    ZnodeEvents(Result<znode::EventPage, znode::Error>),
    /// The exported directory, if there is one.
    Export(Option<export::Export>),
    /// The batch is committed.
    Batched(Batched),
    /// The cluster settings.
    Settings(crate::settings::Values),
    /// What was read of coordination.
    Coordination(coordination::Reading),
    /// The answer to an [`access::Request`](crate::access::Request).
    Access(crate::access::Reply),
    /// The answer to a request of monitoring or maintenance.
    Monitor(crate::monitor::Reply),
    /// The answer to a request about totals or quotas.
    Quota(crate::quota::Reply),
    /// The answer to a request about the trash.
    Trash(crate::trash::Reply),
    /// A data server's session and primary lease go on.
    PrimaryLease(crate::failover::PrimaryLease),
    /// Whether the session may become stale. It may not before the cluster's upgrade is finished.
    Announced(bool),
    /// The batch is committed, and these terms hold from now on.
    BatchedWithTerms(Batched, crate::terms::Terms),
    /// The answer to a request about snapshots.
    Snapshot(crate::snapshot::Reply),
    /// [`Self::Leased`] for a file with snapshots. Every change of its chunks under the lease must carry this
    /// [stamp](crate::data_call::Versioning::Stamp).
    LeasedWithStamp(WriteGrant, Option<Update>, u64),
    /// What a change of objects did.
    ObjectsChanged(Result<object::Outcome, object::Refusal>),
    /// What was read of objects.
    ObjectsRead(Result<object::Reading, object::Refusal>),
    /// The access keys that were asked for.
    AccessKeys(Vec<object::AccessKey>),
    /// The member may lack acknowledged writes, so it stays uncertain.
    NotReinstated(crate::failover::Reinstatement),
    /// Whether the leader has that metadata.
    History(crate::history::Standing),
    /// An access key, if it exists.
    AccessKeyWithTerms(Option<Box<(object::AccessKey, Option<object::KeyTerms>)>>),
    /// [`Self::BatchedWithTerms`], and for the tail what [`Self::Changed`] has. The update also names the batch's inodes.
    BatchedWithTail(Batched, crate::terms::Terms, Box<(MetaReply, Option<Update>)>),
}

/// What travels back.
pub type Response = Result<Reply, MetaError>;

/// What a metadata server sends without being asked.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Notice {
    /// A push. [`Push::Settle`] asks for an exclusive lease to be downgraded, [`Push::RecallHold`] for any write lease
    /// to be returned.
    Meta(Push),
    /// Stop using a read lease, and confirm that with a [`Request::Release`].
    Recall(Recall),
    /// It is this call's turn. The notice may overtake the [`Reply::Queued`] that names the ticket.
    Retry(QueueTicket),
    /// This server has become the leader and waits for sessions to attach.
    Leading,
    /// The event log has grown since this connection read its last page. The notice may overtake that page.
    ZnodeEvents,
    /// Commit what is deferred of this inode, or of all, and return the write-behind lease. It may overtake the grant.
    ReturnWriteBehind(Option<InodeId>),
    /// Something of coordination has changed.
    Coordination(coordination::Topic),
    /// The map has changed; see [`Request::PreferMapChanges`].
    MapChange(crate::map_change::Encoded),
}

/// A place in the queue of an inode. It is void on any other attachment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct QueueTicket {
    /// The inode; 0 while the leader waits for a session to reassert its leases.
    pub inode: InodeId,
    /// Rises in order of arrival.
    pub number: u64,
}

/// Why a call has to wait.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Queued {
    /// Its place.
    pub ticket: QueueTicket,
    /// The session that it waits for.
    pub session: SessionId,
    /// That session's client; empty if the session has ended.
    pub client: ClientInfo,
}

//! The rights that each request to a metadata server needs.
//!
//! The tables are in this crate because only here can a match on a `#[non_exhaustive]` enum do without a wildcard. So a
//! new request does not compile until it has a row. The server checks the row before it dispatches the request.

#![deny(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]

use crate::call::Request;
use crate::coordination::private::PrivateNames;
use crate::coordination::{Op, Read, Target};
use crate::health::Report;
use crate::identity::Role;
use crate::lease::WriteMode;
use crate::meta::{LockResource, MetaRequest, WriteOp};
use crate::object::KeyRequest;
use crate::znode::export;
use crate::{cold, monitor, quota, snapshot, trash};
use Effect::{Reads, Writes};
use Reach::{Cluster, Guarded, Superuser, Unrestricted};
use Senders::{Administrators, Anyone, Clients, DataServers};

/// The conditions that a certificate must meet for one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rights {
    /// The condition on its role.
    pub senders: Senders,
    /// The condition on its read-only limit.
    pub effect: Effect,
    /// The condition on its [scope](super::Scope).
    pub reach: Reach,
}

/// The roles that may send a request. A text is the refusal for the other roles.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Senders {
    /// Every role.
    Anyone,
    /// Clients and administrators.
    Clients,
    /// Data servers.
    DataServers(&'static str),
    /// Administrators.
    Administrators(&'static str),
}

impl Senders {
    /// The reason to refuse `role`, or `None` if it may send the request.
    pub fn refusal(self, role: Role) -> Option<&'static str> {
        match self {
            Anyone => None,
            Clients => (!matches!(role, Role::Client | Role::Admin))
                .then_some("only clients open sessions and change files"),
            DataServers(why) => (role != Role::Data).then_some(why),
            Administrators(why) => (role != Role::Admin).then_some(why),
        }
    }
}

/// Whether a read-only certificate may send a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// It may. The request reads, protects reading, or gives up something that the session holds.
    Reads,
    /// It gets `EROFS`.
    Writes,
}

/// The part of the cluster that a request reaches, which a certificate's scope must cover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reach {
    /// Only the sender's session, or facts that every client may know.
    Unrestricted,
    /// Inodes, paths or names. The handler checks them, or filters its reply, against the state that it uses.
    Guarded,
    /// The whole cluster, so the certificate must have no subtree.
    Cluster,
    /// The whole cluster as root, so the certificate must have neither a subtree nor root squashing.
    Superuser,
}

const fn row(senders: Senders, effect: Effect, reach: Reach) -> Rights {
    Rights { senders, effect, reach }
}

const fn administrators(refusal: &'static str) -> Rights {
    row(Administrators(refusal), Writes, Superuser)
}

const fn data_servers(refusal: &'static str) -> Rights {
    row(DataServers(refusal), Writes, Superuser)
}

const fn writes_if(is_write: bool) -> Effect {
    if is_write { Writes } else { Reads }
}

impl Rights {
    /// The row of a call.
    pub fn of_call(request: &Request) -> Self {
        match request {
            Request::Meta(request) => Self::of_request(request),
            Request::PreferMapChanges | Request::History(_) => row(Anyone, Reads, Unrestricted),
            Request::Renew { .. } | Request::Release(_) | Request::Announce(_) | Request::Settings => {
                row(Clients, Reads, Unrestricted)
            }
            Request::Reassert(_) | Request::Fetch(_) => row(Clients, Reads, Guarded),
            Request::ChangeLease { change, .. } => match change.mode {
                // A reader takes the extending lease to keep the size from changing.
                WriteMode::None | WriteMode::Extending => row(Clients, Reads, Guarded),
                WriteMode::Shared | WriteMode::Exclusive => row(Clients, Writes, Guarded),
            },
            Request::ConditionalWrite { op, .. } => row(Clients, effect_of(op), Guarded),
            Request::ExtendedBatch { .. } | Request::BatchWithTail { .. } => row(Clients, Writes, Guarded),
            Request::ChangeZnodes { .. } => row(Clients, Writes, Superuser),
            Request::ReadZnode(_) | Request::ZnodeEvents(_) | Request::Export(export::Step::Show) => {
                row(Clients, Reads, Superuser)
            }
            Request::Export(
                export::Step::Begin(_)
                | export::Step::Adopt(_)
                | export::Step::Finish(_)
                | export::Step::Abort(_),
            ) => administrators("only administrators export a directory"),
            Request::Configure { .. } => administrators("only administrators change settings"),
            Request::Coordinate { op, .. } => Self::of_coordination(op),
            Request::ReadCoordination(read) => Self::of_coordination_read(read),
            Request::Monitor(request) => Self::of_monitoring(request),
            Request::Quota(
                quota::Request::Report(_) | quota::Request::Capacity(_) | quota::Request::List { .. },
            ) => row(Clients, Reads, Guarded),
            Request::Quota(quota::Request::Set(..)) => administrators("only administrators change quotas"),
            Request::Trash(request) => match request.action {
                trash::Action::List { .. } | trash::Action::Survey { .. } => row(Clients, Reads, Guarded),
                trash::Action::Restore { .. } | trash::Action::Purge(_) => row(Clients, Writes, Guarded),
            },
            Request::Snapshot(request) => Self::of_snapshots(request),
            Request::ReadObjects(..) => row(Clients, Reads, Superuser),
            // Whoever knows a secret can write through a gateway.
            Request::ChangeObjects { .. }
            | Request::AccessKeys(KeyRequest::Find(_) | KeyRequest::FindWithTerms(_)) => {
                row(Clients, Writes, Superuser)
            }
            Request::AccessKeys(
                KeyRequest::Add(_)
                | KeyRequest::AddWithTerms(..)
                | KeyRequest::Delete(_)
                | KeyRequest::List(_),
            ) => administrators("only administrators create, list and delete access keys"),
            Request::RenewPrimaryLease => {
                data_servers("only data servers have primary leases on placement groups")
            }
            Request::Testify(_) => data_servers("only data servers have stores"),
            Request::Reinstate(_) => data_servers("only data servers change their placement groups"),
            Request::Report(Report::SlowSyncs(_) | Report::OverdueScrubs(_)) => {
                data_servers("this report is not for this certificate's role")
            }
            Request::Report(Report::Writing(_) | Report::Unreachable(_)) => row(Clients, Reads, Unrestricted),
            Request::RetiredBatch(never) => match *never {},
        }
    }

    /// The row of a call from a certificate that [manages](super::Scope::manages) its subtree. Holds stay with administrators.
    pub fn of_managers_call(request: &Request) -> Self {
        let is_delegated = matches!(
            request,
            Request::Quota(quota::Request::Set(..))
                | Request::Snapshot(
                    snapshot::Request::Create { is_held: false, .. }
                        | snapshot::Request::Delete { force: false, .. }
                        | snapshot::Request::Schedule { .. }
                )
        );
        if is_delegated { row(Clients, Writes, Guarded) } else { Self::of_call(request) }
    }

    fn of_snapshots(request: &snapshot::Request) -> Self {
        use snapshot::Request;
        match request {
            // Reading a whole snapshot includes keeping it meanwhile.
            Request::HoldFor { holder: snapshot::Holder::Session, .. } | Request::Mirrors { .. } => {
                row(Clients, Reads, Superuser)
            }
            Request::Create { .. }
            | Request::Delete { .. }
            | Request::HoldFor { .. }
            | Request::ChangeMirror { .. }
            | Request::Hold { .. }
            | Request::Locate { .. }
            | Request::Schedule { .. } => {
                administrators("only administrators take, schedule and delete snapshots")
            }
            Request::Restore(_) | Request::SetProperties { .. } => {
                administrators("only administrators restore in the servers")
            }
            Request::Confirm(_) => row(Clients, Reads, Unrestricted),
            Request::List { .. }
            | Request::Schedules { .. }
            | Request::Covering { .. }
            | Request::Find { .. }
            | Request::Enter { .. }
            | Request::Read { .. }
            | Request::Entries { .. } => row(Clients, Reads, Guarded),
            Request::Changes { .. }
            | Request::ChangedEntries { .. }
            | Request::Describe { .. }
            | Request::Properties { .. }
            | Request::Usage { .. } => row(Clients, Reads, Superuser),
        }
    }

    /// The row of a plain request.
    pub fn of_request(request: &MetaRequest) -> Self {
        match request {
            MetaRequest::Heartbeat { .. }
            | MetaRequest::CloseSession
            | MetaRequest::CloseFile { .. }
            | MetaRequest::SubscribeMap { .. }
            | MetaRequest::MetadataServers
            | MetaRequest::ScrubStatus
            | MetaRequest::Sync => row(Anyone, Reads, Unrestricted),
            MetaRequest::Status | MetaRequest::Read(_) | MetaRequest::OpenFile { .. } => {
                row(Anyone, Reads, Guarded)
            }
            MetaRequest::ReadAt { .. } => row(Anyone, Reads, Superuser),
            MetaRequest::OpenSession { .. } => row(Clients, Reads, Unrestricted),
            MetaRequest::Attach { .. } => row(Clients, Reads, Guarded),
            MetaRequest::Write { op, .. } => row(Clients, effect_of(op), Guarded),
            MetaRequest::RegisterDataServer(_)
            | MetaRequest::DataHeartbeat(_)
            | MetaRequest::LeaveDataServer { .. }
            | MetaRequest::ProposePg { .. } => {
                data_servers("only data servers register, leave, and change placement groups")
            }
            MetaRequest::SetFullRatios(_) => {
                administrators("only administrators say when data servers are full")
            }
            MetaRequest::SetIn { .. }
            | MetaRequest::RemoveDataServer { .. }
            | MetaRequest::DeclareLost { .. }
            | MetaRequest::Salvage { .. } => {
                administrators("only administrators take servers in and out and give them up")
            }
            MetaRequest::SetClass { .. } | MetaRequest::ChangePool { .. } => {
                administrators("only administrators change pools and device classes")
            }
            MetaRequest::ChangeMetadataServers(_) => {
                administrators("only administrators change who the metadata servers are")
            }
            MetaRequest::Balance { .. } | MetaRequest::GetCrush | MetaRequest::SetCrush { .. } => {
                administrators("only administrators move placement groups")
            }
            MetaRequest::Fsck(_) => administrators("only administrators check the filesystem"),
            MetaRequest::Backup | MetaRequest::BackupNext => {
                administrators("only administrators make backups")
            }
        }
    }

    fn of_coordination(op: &Op) -> Self {
        match op {
            Op::Release { .. } => row(Clients, Reads, Unrestricted),
            Op::Lock { request, .. } => row(Clients, writes_if(request.exclusive), Guarded),
            Op::Watch(_) | Op::Claim { target: Target::Barrier(_), .. } => row(Clients, Reads, Guarded),
            Op::Transact(_)
            | Op::Enqueue(..)
            | Op::Publish(..)
            | Op::Update(..)
            | Op::Claim { target: Target::Record(_) | Target::Instance(..) | Target::Token(..), .. } => {
                row(Clients, Writes, Guarded)
            }
            Op::ReplacePermissions { subject: (_, name), .. } => {
                let is_private = name.as_ref().and_then(PrivateNames::split).is_some();
                row(Clients, Writes, if is_private { Guarded } else { Superuser })
            }
            Op::RetiredSetPermissions(never) => match *never {},
        }
    }

    fn of_coordination_read(read: &Read) -> Self {
        match read {
            Read::Claim(_) => row(Clients, Reads, Unrestricted),
            Read::Lock(_)
            | Read::Changes(_)
            | Read::Locks(_)
            | Read::Names(_)
            | Read::Instances(_)
            | Read::Instance(..)
            | Read::Backlog(_)
            | Read::Permissions
            | Read::PrivateNames(..)
            | Read::PrivatePermissions(_) => row(Clients, Reads, Guarded),
        }
    }

    fn of_monitoring(request: &monitor::Request) -> Self {
        match request {
            monitor::Request::Clock => row(Anyone, Reads, Unrestricted),
            monitor::Request::Report(_)
            | monitor::Request::SuggestWriteThrough
            | monitor::Request::IsLost(_)
            | monitor::Request::StateSize => row(Clients, Reads, Unrestricted),
            monitor::Request::Status => row(Anyone, Reads, Guarded),
            monitor::Request::Versions => row(Clients, Reads, Guarded),
            monitor::Request::Overview(_)
            | monitor::Request::StaleSessions
            | monitor::Request::WriteThroughSuggestions
            | monitor::Request::ZooKeeper
            | monitor::Request::Snapshots => row(Clients, Reads, Cluster),
            monitor::Request::Cold(cold::Request::Status) => row(Anyone, Reads, Unrestricted),
            monitor::Request::Cold(cold::Request::Report(_)) => {
                data_servers("only data servers have stripes")
            }
            monitor::Request::Cold(cold::Request::Change { .. }) => {
                administrators("only administrators change pools and device classes")
            }
            monitor::Request::Maintain { .. } => {
                administrators("only administrators start and end maintenance")
            }
            monitor::Request::FinishUpgrade => administrators("only administrators finish an upgrade"),
        }
    }
}

/// Shared locks and the hold count as reads, because they protect reading too.
fn effect_of(op: &WriteOp) -> Effect {
    match op {
        WriteOp::Lock { resource, request, .. } => match resource {
            LockResource::Named(_) => Writes,
            LockResource::Flock(_) => writes_if(request.exclusive),
            // A mount claims a shared-memory file with a byte that no program can name, also for readers.
            LockResource::Posix(_) => writes_if(request.exclusive && request.start != u64::MAX),
        },
        WriteOp::Unlock { .. }
        | WriteOp::CancelWait { .. }
        | WriteOp::StopWaiting { .. }
        | WriteOp::KeepLocks(_)
        | WriteOp::ReturnLocks { .. }
        | WriteOp::Hold(_) => Reads,
        WriteOp::Create { .. }
        | WriteOp::Tmpfile { .. }
        | WriteOp::Link { .. }
        | WriteOp::Unlink { .. }
        | WriteOp::Rmdir { .. }
        | WriteOp::Rename { .. }
        | WriteOp::Setattr { .. }
        | WriteOp::Setxattr { .. }
        | WriteOp::Removexattr { .. }
        | WriteOp::WriteInline { .. }
        | WriteOp::CommitWrite { .. }
        | WriteOp::BreakLock { .. } => Writes,
        crate::retired_write!(never) => match *never {},
    }
}

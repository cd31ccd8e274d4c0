//! The values of the label `operation`.

use protocol::call::Request;
use protocol::lease::Fetch;
use protocol::meta::{MetaRequest, ReadOp, WriteOp};

pub(crate) fn of_call(request: &Request) -> &'static str {
    match request {
        Request::Meta(request) => of_request(request),
        Request::ConditionalWrite { op, .. } => of_write(op),
        Request::Fetch(Fetch::Attributes(_)) => "getattr",
        Request::Fetch(Fetch::Entry { .. }) => "lookup",
        Request::Fetch(Fetch::Entries { .. }) => "readdir",
        Request::Fetch(Fetch::View { .. }) => "layout",
        Request::Fetch(Fetch::Open { .. }) => "open",
        Request::Renew { .. }
        | Request::RenewPrimaryLease
        | Request::Report(_)
        | Request::History(_)
        | Request::Testify(_) => "heartbeat",
        Request::Reassert(_) | Request::Release(_) | Request::ChangeLease { .. } => "lease",
        Request::Batch { .. } | Request::ExtendedBatch { .. } => "batch",
        Request::Announce(_) => "session",
        Request::ChangeZnodes { .. } | Request::ReadZnode(_) | Request::ZnodeEvents(_) => "znode",
        Request::Coordinate { .. } | Request::ReadCoordination(_) => "coordination",
        Request::Snapshot(_) => "snapshot",
        Request::ChangeObjects { .. } | Request::ReadObjects(..) | Request::AccessKeys(_) => "object",
        Request::Reinstate(_) => "group_change",
        Request::Monitor(_) => "monitor",
        _ => "other",
    }
}

pub(crate) fn of_request(request: &MetaRequest) -> &'static str {
    match request {
        MetaRequest::Read(op) | MetaRequest::ReadAt { op, .. } => of_read(op),
        MetaRequest::Write { op, .. } => of_write(op),
        MetaRequest::OpenFile { .. } => "open",
        MetaRequest::CloseFile { .. } => "close",
        MetaRequest::OpenSession { .. } | MetaRequest::Attach { .. } | MetaRequest::CloseSession => "session",
        MetaRequest::Heartbeat { .. } | MetaRequest::DataHeartbeat(_) => "heartbeat",
        MetaRequest::ProposePg { .. } => "group_change",
        MetaRequest::Status => "monitor",
        _ => "other",
    }
}

fn of_read(op: &ReadOp) -> &'static str {
    match op {
        ReadOp::Lookup { .. } | ReadOp::SeeEntry { .. } | ReadOp::Parent(_) => "lookup",
        ReadOp::Getattr(_) | ReadOp::SeeInode(_) => "getattr",
        ReadOp::View { .. } | ReadOp::Confirm { .. } => "layout",
        ReadOp::Readdir { .. } | ReadOp::SeeEntries { .. } => "readdir",
        ReadOp::Readlink(_) => "readlink",
        ReadOp::Getxattr { .. } | ReadOp::Listxattr(_) => "getxattr",
        ReadOp::Statfs | ReadOp::StatfsAt(_) => "statfs",
        ReadOp::TestLock { .. } | ReadOp::LockState(_) | ReadOp::NamedLocks | ReadOp::WaitState { .. } => {
            "lock"
        }
        ReadOp::Path(_) => "other",
    }
}

fn of_write(op: &WriteOp) -> &'static str {
    match op {
        WriteOp::Create { .. } | WriteOp::Tmpfile { .. } => "create",
        WriteOp::Link { .. } => "link",
        WriteOp::Unlink { .. } => "unlink",
        WriteOp::Rmdir { .. } => "rmdir",
        WriteOp::Rename { .. } => "rename",
        WriteOp::Setattr { .. } => "setattr",
        WriteOp::Setxattr { .. } | WriteOp::Removexattr { .. } => "setxattr",
        WriteOp::WriteInline { .. } => "write_inline",
        WriteOp::CommitWrite { .. } | WriteOp::CommitAppends { .. } | WriteOp::Settle { .. } => {
            "commit_write"
        }
        WriteOp::Hold(_) | WriteOp::ReleaseHold { .. } | WriteOp::Defer(_) | WriteOp::Seal(_) => "lease",
        WriteOp::Lock { .. }
        | WriteOp::Unlock { .. }
        | WriteOp::CancelWait { .. }
        | WriteOp::StopWaiting { .. }
        | WriteOp::BreakLock { .. }
        | WriteOp::KeepLocks(_)
        | WriteOp::ReturnLocks { .. } => "lock",
    }
}

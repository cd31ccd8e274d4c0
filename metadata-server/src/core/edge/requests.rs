//! Plain requests, whose list is closed.

use crate::cluster::space::ClassSpace;
use crate::cluster::{machines, map, placement, pools, status};
use crate::core::Turn;
use crate::core::flow::{Flow, Resume};
use crate::replica::{ClientId, Handover, Next, confirm, done, settle};
use crate::state::Disk;
use crate::tree::files::{self, OpenFile};
use crate::tree::pipeline::{self};
use crate::tree::sessions::{self, Attaching, Opening};
use crate::tree::{check, leases};
use protocol::access::rights::Rights;
use protocol::meta::{MetaReply, MetaRequest, ReadOp, WriteOp};

impl<D: Disk, T> Turn<'_, D, T> {
    /// A request that has just arrived.
    pub(in crate::core) fn begin(&mut self, client: ClientId, request: MetaRequest) -> Flow {
        self.authorize(client, Rights::of_request(&request))?;
        match request {
            MetaRequest::Status
            | MetaRequest::MetadataServers
            | MetaRequest::ReadAt { .. }
            | MetaRequest::BackupNext => {}
            _ if !self.core.is_leader() => return Err(self.not_leader()),
            MetaRequest::ChangeMetadataServers(_) => {}
            _ => {
                if let Some(proposed) = self.in_tree(|_, cx| files::form_cluster(cx)) {
                    return proposed.and_then(|()| settle(Resume::Formed(Box::new(request)).into()));
                }
            }
        }
        self.route(client, request)
    }

    pub(in crate::core) fn route(&mut self, client: ClientId, request: MetaRequest) -> Flow {
        match request {
            MetaRequest::OpenSession { nonce, timeout_ms, info } => {
                self.tree(|_, _| sessions::begin_open(client, Opening { nonce, timeout_ms, info }))
            }
            MetaRequest::Attach { session, nonce, open } => {
                self.tree(|_, _| sessions::begin_attach(client, Attaching { session, nonce, open }))
            }
            MetaRequest::Heartbeat { low_water } => {
                self.tree(|_, cx| sessions::begin_heartbeat(cx, client, low_water))
            }
            MetaRequest::CloseSession => self.tree(|_, cx| sessions::close(cx, client)),
            MetaRequest::Read(op) => self.tree(|_, cx| pipeline::read(cx, client, op)),
            MetaRequest::ReadAt { at_least, op } => self.read_at(at_least, op),
            MetaRequest::Write { .. } => unreachable!("a write is routed as a call"),
            MetaRequest::OpenFile { inode, handle } => {
                let session = self.core.replica.session(client)?;
                self.tree(|_, cx| pipeline::read(cx, client, OpenFile { session, inode, handle }))
            }
            MetaRequest::CloseFile { inode, handle, release_hold } => {
                self.tree(|_, cx| files::close_file(cx, client, inode, handle, release_hold))
            }
            MetaRequest::Fsck(request) => self.tree(|_, cx| check::fsck(cx, request)),
            MetaRequest::Sync => confirm(Resume::Sync.into()),
            MetaRequest::Backup => self.tree(|_, cx| leases::begin_backup(cx)),
            MetaRequest::BackupNext => Ok(Next::HandOver(Handover::BackupNext)),
            MetaRequest::Status => {
                let shows_mounts = self.sees_cluster(client)?;
                let (status, _) =
                    self.in_cluster(|all, cx| status::cluster_status(cx, all.sources(), shows_mounts));
                Ok(Next::Reply(MetaReply::Status(status)))
            }
            MetaRequest::MetadataServers => self
                .cluster(|_, cx| Ok(Next::Reply(MetaReply::MetadataServers(machines::metadata_members(cx))))),
            MetaRequest::ChangeMetadataServers(change) => {
                self.cluster(|_, cx| machines::change_metadata_servers(cx, change))
            }
            MetaRequest::RegisterDataServer(said) => {
                self.cluster(|_, cx| map::begin_registration(cx, client, said))
            }
            MetaRequest::DataHeartbeat(report) => {
                self.cluster(|_, cx| map::begin_data_heartbeat(cx, client, report))
            }
            MetaRequest::LeaveDataServer { why } => {
                self.cluster(|_, cx| map::take_leave(cx, client, why.as_deref()))
            }
            MetaRequest::ProposePg { pg, version, change } => {
                self.cluster(|all, cx| map::propose_group(cx, &all.failovers, client, (pg, version), &change))
            }
            MetaRequest::SubscribeMap { known } => {
                self.cluster(|_, cx| cx.confirm_read(move |cx| map::subscribe(cx, client, known)))
            }
            MetaRequest::SetIn { server, in_cluster } => {
                self.cluster(|_, cx| cx.change(|txn| map::set_in(txn, server, in_cluster, false), done))
            }
            MetaRequest::RemoveDataServer { server } => self.cluster(|_, cx| map::order_removal(cx, server)),
            MetaRequest::SetClass { server, class } => self.cluster(|_, cx| {
                let space = ClassSpace::new(cx);
                cx.change(
                    |txn| space.judge(txn, |txn| placement::set_class(txn, server, class.as_deref())),
                    done,
                )
            }),
            MetaRequest::SetFullRatios(ratios) => self.cluster(|_, cx| map::order_full_ratios(cx, ratios)),
            MetaRequest::ChangePool { nonce, change } => {
                self.cluster(|_, cx| pools::order_pool(cx, nonce, change))
            }
            MetaRequest::ScrubStatus => self.cluster(|_, cx| map::scrub_status(cx)),
            MetaRequest::DeclareLost { nonce, server } => {
                self.cluster(|_, cx| map::order_loss(cx, nonce, server))
            }
            MetaRequest::Salvage { nonce, or_empty } => {
                self.cluster(|_, cx| map::order_salvage(cx, nonce, or_empty))
            }
            MetaRequest::Balance { nonce, order } => {
                self.cluster(|_, cx| placement::order_balance(cx, nonce, order))
            }
            MetaRequest::GetCrush => self.cluster(|_, cx| placement::show_crush(cx)),
            MetaRequest::SetCrush { text, dry_run } => {
                self.cluster(|_, cx| placement::order_crush(cx, text, dry_run))
            }
        }
    }
}

/// The value of the metrics label `operation`.
pub(super) fn request_label(request: &MetaRequest) -> &'static str {
    match request {
        MetaRequest::Read(op) | MetaRequest::ReadAt { op, .. } => read_label(op),
        MetaRequest::Write { op, .. } => write_label(op),
        MetaRequest::OpenFile { .. } => "open",
        MetaRequest::CloseFile { .. } => "close",
        MetaRequest::OpenSession { .. } | MetaRequest::Attach { .. } | MetaRequest::CloseSession => "session",
        MetaRequest::Heartbeat { .. } | MetaRequest::DataHeartbeat(_) => "heartbeat",
        MetaRequest::ProposePg { .. } => "group_change",
        MetaRequest::Status => "monitor",
        _ => "other",
    }
}

fn read_label(op: &ReadOp) -> &'static str {
    match op {
        ReadOp::Lookup { .. } | ReadOp::Parent(_) => "lookup",
        ReadOp::Getattr(_) => "getattr",
        ReadOp::View { .. } | ReadOp::Confirm { .. } => "layout",
        ReadOp::Readdir { .. } => "readdir",
        ReadOp::Readlink(_) => "readlink",
        ReadOp::Getxattr { .. } | ReadOp::Listxattr(_) => "getxattr",
        ReadOp::StatfsAt(_) => "statfs",
        ReadOp::TestLock { .. } | ReadOp::LockState(_) | ReadOp::NamedLocks | ReadOp::WaitState { .. } => {
            "lock"
        }
        ReadOp::Path(_) => "other",
        ReadOp::RetiredStatfs(never) => match *never {},
    }
}

pub(super) fn write_label(op: &WriteOp) -> &'static str {
    match op {
        WriteOp::Create { .. } | WriteOp::Tmpfile { .. } => "create",
        WriteOp::Link { .. } => "link",
        WriteOp::Unlink { .. } => "unlink",
        WriteOp::Rmdir { .. } => "rmdir",
        WriteOp::Rename { .. } => "rename",
        WriteOp::Setattr { .. } => "setattr",
        WriteOp::Setxattr { .. } | WriteOp::Removexattr { .. } => "setxattr",
        WriteOp::WriteInline { .. } => "write_inline",
        WriteOp::CommitWrite { .. } => "commit_write",
        WriteOp::Hold(_) => "lease",
        WriteOp::Lock { .. }
        | WriteOp::Unlock { .. }
        | WriteOp::CancelWait { .. }
        | WriteOp::StopWaiting { .. }
        | WriteOp::BreakLock { .. }
        | WriteOp::KeepLocks(_)
        | WriteOp::ReturnLocks { .. } => "lock",
        protocol::retired_write!(never) => match *never {},
    }
}

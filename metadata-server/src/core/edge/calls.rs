//! Calls. A new one needs an arm in `route_call` and in `call_label`.

use super::requests::{request_label, write_label};
use crate::cluster::{self, failover, history, machines, settings};
use crate::core::Turn;
use crate::core::flow::Flow;
use crate::replica::{ClientId, Next};
use crate::state::Disk;
use crate::tree::coordination::Coordinate;
use crate::tree::files::FileChange;
use crate::tree::leases::{self, ChangeLease, CommitBatch};
use crate::tree::object::{self, ChangeObjects};
use crate::tree::pipeline::{Numbered, Waiting, run_once};
use crate::tree::snapshot::leader::read;
use crate::tree::{quota, sessions, trash, znode};
use protocol::call::{self, Call, QueueTicket, Request};
use protocol::health::Report;
use protocol::lease::{Fetch, LeaseChange};
use protocol::meta::{MetaError, MetaReply, MetaRequest, WriteOp};
use protocol::precondition::Precondition;
use protocol::qualifier::Qualifier;
use protocol::{InodeId, monitor};

/// A change's qualifier, and the file if the change only appends to it.
type Manner = (Option<Qualifier>, Option<InodeId>);

/// Takes the mark of an append out of a call's qualifier.
fn manner_of(request: &Request, qualifier: Option<Qualifier>) -> Manner {
    if let Some(appended @ Qualifier::Appended(_)) = qualifier
        && let Request::Meta(MetaRequest::Write { op: WriteOp::CommitWrite { inode, .. }, .. })
        | Request::ChangeLease { change: LeaseChange { inode, .. }, .. } = request
    {
        return (appended.plain(), Some(*inode));
    }
    (qualifier, None)
}

impl<D: Disk, T> Turn<'_, D, T> {
    /// A call that has just arrived.
    pub(in crate::core) fn begin_call(&mut self, client: ClientId, call: Call) -> Flow {
        let request = match call.request {
            Request::Meta(request) if !matches!(request, MetaRequest::Write { .. }) => {
                return self.begin(client, request);
            }
            request => request,
        };
        self.authorize_call(client, &request)?;
        let is_for_any_server = matches!(
            request,
            Request::Monitor(
                monitor::Request::Clock | monitor::Request::StateSize | monitor::Request::Status
            ) | Request::PreferMapChanges
        );
        if !is_for_any_server && !self.core.is_leader() {
            return Err(self.not_leader());
        }
        let manner = manner_of(&request, call.qualifier);
        self.route_call(client, request, call.ticket, manner)
    }

    fn route_call(
        &mut self,
        client: ClientId,
        request: Request,
        ticket: Option<QueueTicket>,
        manner: Manner,
    ) -> Flow {
        let waiting = Waiting::Queued(ticket);
        let numbered = |sequence, low_water| Numbered { client, sequence, low_water, waiting };
        match request {
            Request::Meta(MetaRequest::Write { sequence, low_water, op }) => {
                let is_plain =
                    self.core.replica.clients.get(&client).is_some_and(|client| !client.makes_calls);
                let waiting = if is_plain { Waiting::Refused } else { waiting };
                self.change_file(Numbered { waiting, ..numbered(sequence, low_water) }, &op, manner, &[])
            }
            Request::Meta(request) => self.route(client, request),
            Request::ConditionalWrite { sequence, low_water, op, preconditions } => {
                self.change_file(numbered(sequence, low_water), &op, manner, &preconditions)
            }
            Request::ChangeLease { sequence, low_water, change } => self.tree(|all, cx| {
                let change = ChangeLease::new(&change, manner.0, ticket, &all.snapshots);
                all.downloads.append(cx, manner.1, |cx| run_once(cx, numbered(sequence, low_water), change))
            }),
            Request::RetiredBatch(never) => match never {},
            Request::ExtendedBatch { sequence, low_water, batch, extras } => self.tree(|_, cx| {
                run_once(cx, numbered(sequence, low_water), CommitBatch::new(&batch, &extras, None))
            }),
            Request::BatchWithTail { sequence, low_water, batch, extras, tail } => self.tree(|_, cx| {
                // Others may be waiting for the batch, so it must not wait for them.
                let numbered = Numbered { waiting: Waiting::Refused, ..numbered(sequence, low_water) };
                let commit = CommitBatch::new(&batch, &extras, Some(&tail));
                run_once(cx, numbered, commit)
            }),
            Request::Reassert(leases) => self.tree(|_, cx| leases::reassert(cx, client, leases)),
            Request::Renew { low_water } => self.tree(|_, cx| leases::begin_renewal(cx, client, low_water)),
            Request::Fetch(fetch) => self.tree(|_, cx| leases::begin_fetch(cx, client, fetch, ticket)),
            Request::Release(release) => self.tree(|_, cx| leases::release_leases(cx, client, &release)),
            Request::Report(Report::Writing(silent_ms)) => {
                self.tree(|_, cx| leases::report_writing(cx, client, silent_ms))
            }
            Request::Announce(presence) => self.tree(|_, cx| sessions::announce(cx, client, presence)),
            Request::ChangeZnodes { sequence, low_water, ops } => {
                self.tree(|_, cx| znode::serve_change(cx, numbered(sequence, low_water), ops))
            }
            Request::ReadZnode(read) => {
                self.tree(|_, cx| cx.confirm_read(move |cx| znode::read_znode(cx, client, &read)))
            }
            Request::ZnodeEvents(after) => self.tree(|all, cx| {
                cx.confirm_read_with(&mut all.znodes, move |znodes, cx| znodes.read_events(cx, client, after))
            }),
            Request::Export(step) => self.tree(|_, cx| znode::serve_export(cx, client, step, ticket)),
            Request::Quota(request) => self.tree(|_, cx| quota::serve(cx, client, request)),
            Request::Trash(request) => self.tree(|_, cx| trash::serve(cx, client, request, ticket)),
            Request::Snapshot(request) => {
                self.tree(|all, cx| all.snapshots.serve(cx, &all.purger, client, request))
            }
            Request::ChangeObjects { sequence, low_water, context, op } => self.tree(|_, cx| {
                run_once(cx, numbered(sequence, low_water), ChangeObjects { context: &context, op: &op })
            }),
            Request::ReadObjects(context, read) => self.tree(|all, cx| {
                cx.confirm_read_with(&mut all.downloads, move |downloads, cx| {
                    downloads.read_objects(cx, client, &context, &read, ticket)
                })
            }),
            Request::AccessKeys(request) => self.tree(|_, cx| object::access_keys(cx, client, request)),
            Request::Coordinate { sequence, low_water, op } => {
                let scope = self.core.replica.scope(client);
                self.tree(|all, cx| {
                    let (scope, inquiries) = (scope.as_deref(), &mut all.inquiries);
                    run_once(cx, numbered(sequence, low_water), Coordinate { op: &op, scope, inquiries })
                })
            }
            Request::ReadCoordination(read) => self.tree(|all, cx| all.watchers.serve_read(cx, client, read)),
            Request::Monitor(request) => self.route_monitoring(client, request),
            Request::RenewPrimaryLease => self.cluster(|_, cx| failover::begin_primary_lease(cx, client)),
            Request::Reinstate(asked) => {
                self.cluster(|all, cx| all.failovers.answer_reinstate(cx, client, asked))
            }
            Request::Report(report) => self.cluster(|all, cx| all.disks.take_report(cx, client, report)),
            Request::History(seen) => self.cluster(|all, cx| all.lineage.begin_history(cx, client, seen)),
            Request::Testify(testimony) => {
                self.cluster(|_, cx| history::take_testimony(cx, client, &testimony))
            }
            Request::Settings => self.cluster(|_, cx| settings::read_settings(cx, client)),
            Request::Configure { name, value } => {
                self.cluster(|_, cx| settings::change_setting(cx, client, &name, value.as_deref()))
            }
            Request::PreferMapChanges => {
                self.core
                    .replica
                    .clients
                    .entry(client)
                    .and_modify(|client| client.prefers_map_changes = true);
                Ok(Next::Reply(MetaReply::Done))
            }
        }
    }

    /// A plain, called, qualified or conditional write. Only a caller that can be queued has read leases to update.
    pub(super) fn change_file(
        &mut self,
        numbered: Numbered,
        op: &WriteOp,
        (qualifier, appended): Manner,
        preconditions: &[Precondition],
    ) -> Flow {
        let wants_update = matches!(numbered.waiting, Waiting::Queued(_));
        let may_write = self.core.replica.may_write(numbered.client);
        self.tree(|all, cx| {
            let (inquiries, stuck) = (&mut all.inquiries, &all.purger.stuck);
            let change =
                FileChange { op, qualifier, preconditions, wants_update, may_write, inquiries, stuck };
            all.downloads.append(cx, appended, |cx| run_once(cx, numbered, change))
        })
    }

    fn route_monitoring(&mut self, client: ClientId, request: monitor::Request) -> Flow {
        use monitor::{Reply, Request};
        let reply = match request {
            Request::Clock => Reply::Clock(self.now.wall),
            Request::StateSize => Reply::StateSize(self.core.replica.state_size),
            Request::Status => {
                let shows_mounts = self.sees_cluster(client)?;
                let (status, codes) = self
                    .in_cluster(|all, cx| cluster::status::cluster_status(cx, all.sources(), shows_mounts));
                Reply::Status(Box::new(status), codes)
            }
            Request::Report(activity) => {
                self.in_tree(|all, cx| all.activities.take_activity(cx, client, activity))?
            }
            Request::Overview(query) => {
                self.in_tree(|all, cx| all.activities.show_overview(cx, client, query))?
            }
            Request::SuggestWriteThrough => {
                self.in_tree(|all, cx| all.activities.take_suggestion(cx, client))?
            }
            Request::WriteThroughSuggestions => {
                self.in_tree(|all, cx| Ok::<_, MetaError>(all.activities.show_suggestions(cx)))?
            }
            Request::StaleSessions => {
                Reply::StaleSessions(self.in_tree(|_, cx| sessions::stale_sessions(cx))?)
            }
            Request::ZooKeeper => {
                Reply::ZooKeeper(self.in_tree(|all, cx| all.znodes.zookeeper_overview(cx))?)
            }
            Request::IsLost(pg) => Reply::IsLost(self.in_cluster(|_, cx| cluster::map::is_lost(cx, pg))),
            Request::Snapshots => Reply::Snapshots(self.in_tree(|_, cx| read::snapshot_overview(cx))?),
            Request::Maintain { host, on } => {
                let done = |()| cluster::Step::Answer(call::Reply::Monitor(Reply::Done));
                return self.cluster(|_, cx| cx.change(|txn| machines::maintain(txn, &host, on), done));
            }
            Request::Versions => {
                let with_sessions = self.sees_cluster(client)?;
                return self.cluster(|_, cx| settings::show_versions(cx, with_sessions));
            }
            Request::Cold(request) => return self.cluster(|_, cx| cluster::cold::serve(cx, client, request)),
            Request::FinishUpgrade => return self.cluster(|_, _| settings::begin_upgrade()),
        };
        Ok(Next::Answer(call::Reply::Monitor(reply)))
    }
}

/// The value of the metrics label `operation`.
pub(crate) fn call_label(request: &Request) -> &'static str {
    match request {
        Request::Meta(request) => request_label(request),
        Request::ConditionalWrite { op, .. } => write_label(op),
        Request::BatchWithTail { tail, .. } => write_label(&tail.op),
        Request::Fetch(Fetch::Attributes(_)) => "getattr",
        Request::Fetch(Fetch::Entry { .. }) => "lookup",
        Request::Fetch(Fetch::Entries { .. }) => "readdir",
        Request::Fetch(Fetch::View { .. }) => "layout",
        Request::Fetch(Fetch::Open { .. }) => "open",
        Request::Renew { .. }
        | Request::RenewPrimaryLease
        | Request::Report(_)
        | Request::History(_)
        | Request::Monitor(monitor::Request::Cold(protocol::cold::Request::Report(_)))
        | Request::Testify(_) => "heartbeat",
        Request::Reassert(_) | Request::Release(_) | Request::ChangeLease { .. } => "lease",
        Request::ExtendedBatch { .. } => "batch",
        Request::Announce(_) => "session",
        Request::ChangeZnodes { .. } | Request::ReadZnode(_) | Request::ZnodeEvents(_) => "znode",
        Request::Coordinate { .. } | Request::ReadCoordination(_) => "coordination",
        Request::Snapshot(_) => "snapshot",
        Request::ChangeObjects { .. } | Request::ReadObjects(..) | Request::AccessKeys(_) => "object",
        Request::Reinstate(_) => "group_change",
        Request::Monitor(_) => "monitor",
        Request::Export(_)
        | Request::Settings
        | Request::Configure { .. }
        | Request::Quota(_)
        | Request::Trash(_)
        | Request::PreferMapChanges => "other",
        Request::RetiredBatch(never) => match *never {},
    }
}

//! The first step of a [`Call`], and the last of a change.

use super::change::Change;
use super::flow::{Flow, Next, Step};
use super::lease::effects::Effects;
use super::lease::grant::Fetching;
use super::object::ObjectRead;
use super::{ClientId, Turn};
use crate::state::key;
use crate::state::layers::{Disk, StoreError};
use crate::state::prep::load;
use crate::state::record::Inode;
use crate::tree::files;
use crate::tree::guard::{READ, is_allowed};
use crate::tree::leases::write_mode;
use crate::tree::snapshot::data_stamp;
use crate::tree::znode::inline_limit;
use protocol::call::{Call, Reply, Request};
use protocol::lease::{LeaseChange, SESSION_LEASES_MAX, WriteGrant, WriteMode};
use protocol::meta::{MetaError, MetaReply, MetaRequest, WriteOp};
use protocol::qualifier::Qualifier;
use protocol::{InodeId, SessionId};

/// A change that came as a call and was carried out.
#[derive(Debug)]
pub(super) struct Changed {
    pub(super) session: SessionId,
    pub(super) reply: MetaReply,
    /// `None` if an earlier attempt executed it.
    pub(super) effects: Option<Effects>,
    /// The file whose write lease it changed.
    pub(super) leased: Option<InodeId>,
    /// The inode that it created.
    pub(super) created: Option<InodeId>,
}

impl<D: Disk, T> Turn<'_, D, T> {
    pub(super) fn begin_call(&mut self, client: ClientId, call: Call) -> Flow {
        let Call { request, ticket, qualifier, .. } = call;
        if let Some(appended @ Qualifier::Appended(_)) = qualifier
            && let Request::Meta(MetaRequest::Write { op: WriteOp::CommitWrite { inode, .. }, .. })
            | Request::ChangeLease { change: LeaseChange { inode, .. }, .. } = request
        {
            let call = Call::new(request, ticket).qualified(appended.plain());
            return self.append(inode, |turn| turn.begin_call(client, call));
        }
        let request = match request {
            Request::Meta(MetaRequest::ReadAt { .. } | MetaRequest::Backup | MetaRequest::BackupNext) => {
                return Err(MetaError::Refused("backups and reads at a revision are not calls".into()));
            }
            Request::Meta(request) if !matches!(request, MetaRequest::Write { .. }) => {
                return self.begin(client, request);
            }
            request => request,
        };
        self.authorize_call(client, &request)?;
        let request = match request {
            Request::Monitor(protocol::monitor::Request::Clock) => return self.tell_time(),
            Request::RenewPrimaryLease => return self.begin_primary_lease(client),
            Request::Report(report) => return self.take_report(client, report),
            Request::PreferMapChanges => {
                self.core.clients.entry(client).and_modify(|client| client.prefers_map_changes = true);
                return Ok(Next::Reply(MetaReply::Done));
            }
            request => request,
        };
        if !self.core.is_leader() {
            return Err(self.not_leader());
        }
        match request {
            Request::Meta(MetaRequest::Write { sequence, low_water, op }) => {
                self.write(client, (sequence, low_water), Change::Called(&op, ticket, qualifier, &[]))
            }
            Request::ConditionalWrite { sequence, low_water, op, preconditions } => self.write(
                client,
                (sequence, low_water),
                Change::Called(&op, ticket, qualifier, &preconditions),
            ),
            Request::ChangeLease { sequence, low_water, change } => {
                self.write(client, (sequence, low_water), Change::Lease(&change, ticket, qualifier))
            }
            Request::Reassert(mut leases) => {
                if leases.len() <= SESSION_LEASES_MAX {
                    self.retain_in_scope(client, &mut leases, |guard, (id, _)| {
                        Ok(is_allowed(guard.check(*id, 0))?)
                    })?;
                }
                self.reassert(client, &leases)
            }
            Request::Renew { low_water } => {
                self.session(client)?;
                self.confirm(Step::Renew { low_water, is_first: false })
            }
            Request::Fetch(fetch) => self
                .confirm_read(client, Step::Fetch(Box::new(Fetching { fetch, ticket, is_settled: false }))),
            Request::Release(release) => self.release_leases(client, &release),
            Request::ChangeZnodes { sequence, low_water, ops } => {
                let next = self.write(client, (sequence, low_water), Change::Znodes(&ops, ticket));
                if self.core.turns.paused.is_none() {
                    return next;
                }
                let again = Call::new(Request::ChangeZnodes { sequence, low_water, ops }, ticket);
                Ok(Next::Unfinished(Step::BeginCall(Box::new(again))))
            }
            Request::Batch { sequence, low_water, batch } => {
                self.write(client, (sequence, low_water), Change::Batch(&batch, ticket, None))
            }
            Request::ExtendedBatch { sequence, low_water, batch, extras } => {
                self.write(client, (sequence, low_water), Change::Batch(&batch, ticket, Some(&extras)))
            }
            Request::Announce(presence) => self.announce(client, presence),
            Request::ReadZnode(read) => self.confirm_read(client, Step::ReadZnode(read)),
            Request::ZnodeEvents(after) => self.confirm_read(client, Step::ZnodeEvents(after)),
            Request::Export(step) => self.export(client, &step, ticket),
            Request::Monitor(request) => self.monitor(client, request),
            Request::Quota(request) => self.quota(client, request),
            Request::Trash(request) => self.trash(client, request, ticket),
            Request::Snapshot(request) => self.snapshot(client, request),
            Request::ChangeObjects { sequence, low_water, context, op } => {
                self.write(client, (sequence, low_water), Change::Objects(&context, &op, ticket))
            }
            Request::ReadObjects(context, read) => {
                self.confirm_read(client, Step::ReadObjects(Box::new(ObjectRead { context, read, ticket })))
            }
            Request::AccessKeys(request) => self.access_keys(client, request),
            Request::Reinstate(asked) => self.reinstate(client, asked),
            Request::History(seen) => self.begin_history(client, seen),
            Request::Testify(testimony) => self.take_testimony(client, &testimony),
            Request::Settings => self.read_settings(client),
            Request::Configure { name, value } => self.configure(client, &name, value.as_deref()),
            Request::Coordinate { sequence, low_water, op } => {
                self.write(client, (sequence, low_water), Change::Coordination(&op, ticket))
            }
            Request::ReadCoordination(read) => self.confirm_read(client, Step::ReadCoordination(read)),
            _ => Err(MetaError::Refused("this server does not know the request".into())),
        }
    }

    /// The answer, with the leases that go with it.
    pub(super) fn changed(&mut self, client: ClientId, changed: Changed) -> Flow {
        let Changed { session, reply, effects, leased, created } = changed;
        // A connection that no longer speaks for the session is granted nothing.
        let update = match effects.filter(|_| self.session(client) == Ok(session)) {
            Some(effects) => self.update(session, effects, created),
            None => Ok(None),
        };
        let update = self.core.stored(update)?;
        let Some(inode) = leased else { return Ok(Next::Answer(Reply::Changed(reply, update))) };
        let grant = self.write_grant(session, inode);
        let mut grant = self.core.stored(grant)?;
        // Returning a lease is not checked, nor is the inode that a repeated request names.
        if !self.is_in_scope(client, |guard| guard.check(inode, READ))? {
            (grant.view, grant.inline_limit) = (None, None);
        }
        let stamp = data_stamp(&self.core.machine.committed(), inode);
        Ok(Next::Answer(match self.core.stored(stamp)? {
            stamp @ 1.. if grant.mode != WriteMode::None && self.core.knows_stamps(client) => {
                Reply::LeasedWithStamp(grant, update, stamp)
            }
            _ => Reply::Leased(grant, update),
        }))
    }

    fn write_grant(&self, session: SessionId, id: InodeId) -> Result<WriteGrant, StoreError> {
        let state = self.core.machine.committed();
        let mut grant = WriteGrant::default();
        grant.fence = load(&state, &key::system("fence"))?.unwrap_or_default();
        if let Some(inode) = load::<Inode>(&state, &key::inode(id))? {
            grant.mode = write_mode(&state, &inode, session)?;
            grant.reach = if grant.mode == WriteMode::Exclusive { inode.reach } else { 0 };
            grant.inline_limit = inline_limit(&state, &inode)?;
            grant.view = Some(files::view(&state, &inode)?);
        }
        Ok(grant)
    }
}

//! The first step of every request.

use super::change::Change;
use super::flow::{Attaching, Chore, Flow, Next, Opening, Step};
use super::journal::Kind;
use super::lease::behind::Subjects;
use super::scope::Basis;
use super::{ClientId, Turn};
use crate::cluster::{map, placement, pools};
use crate::state::layers::Disk;
use crate::state::prep::DEFAULT_POOL;
use crate::tree::files::ReadError;
use crate::tree::files::read::read;
use crate::tree::sessions;
use protocol::access::rights::Rights;
use protocol::map::PgChange;
use protocol::meta::{MetaError, MetaReply, MetaRequest, Push, ReadOp, Space};
use protocol::{DataServerId, Errno, MapEpoch, SessionId};
use zab::mutant;

/// Longest text that a client may say about itself, in bytes.
const INFO_BYTES_MAX: usize = 4096;
/// Device ids index a table of weights, so they are small.
const DATA_SERVER_ID_MAX: u32 = 100_000;

impl<D: Disk, T> Turn<'_, D, T> {
    /// A request that has just arrived.
    pub(super) fn begin(&mut self, client: ClientId, request: MetaRequest) -> Flow {
        self.authorize(client, Rights::of_request(&request))?;
        if let MetaRequest::Status = request {
            let mut status = self.status();
            if !self.is_in_scope(client, |guard| guard.global())? {
                status.sessions.clear();
                let stops = [self.stop_warnings(), self.recall_warnings()].concat();
                status.warnings.retain(|warning| !stops.contains(warning));
            }
            return Ok(Next::Reply(MetaReply::Status(status)));
        }
        if let MetaRequest::MetadataServers = request {
            return Ok(Next::Reply(MetaReply::MetadataServers(self.metadata_members())));
        }
        if let MetaRequest::ReadAt { at_least, op } = request {
            return self.read_at(at_least, op);
        }
        if let MetaRequest::BackupNext = request {
            return Ok(Next::Driver(Chore::BackupNext));
        }
        if !self.core.is_leader() {
            return Err(self.not_leader());
        }
        if let MetaRequest::ChangeMetadataServers(change) = request {
            return self.change_metadata_servers(change);
        }
        match self.form_cluster() {
            Some(formed) => Ok(Next::Applied(formed?, Step::Dispatch(Box::new(request)))),
            None => self.dispatch(client, request),
        }
    }

    pub(super) fn dispatch(&mut self, client: ClientId, request: MetaRequest) -> Flow {
        match request {
            MetaRequest::OpenSession { nonce, timeout_ms, info } => {
                if info.host.len() + info.mountpoint.len() > INFO_BYTES_MAX {
                    return Err(MetaError::Refused("host and mountpoint are too long".into()));
                }
                // A first attempt with the same nonce may be on its way.
                self.settle(Step::OpenSession(Box::new(Opening { nonce, timeout_ms, info })))
            }
            MetaRequest::Attach { session, nonce, open } => {
                self.confirm(Step::Attach(Box::new(Attaching { session, nonce, open })))
            }
            MetaRequest::Heartbeat { low_water } => {
                let session = self.session(client)?;
                if mutant!("heartbeat-without-a-round") {
                    return self.heartbeat(session, low_water);
                }
                self.confirm(Step::Heartbeat { session, low_water })
            }
            MetaRequest::CloseSession => {
                let session = self.session(client)?;
                let (zxid, ended) =
                    self.propose_for(Some(session), |prep| sessions::end_session(prep, session, false));
                Ok(Next::Applied(zxid, ended.map_or_else(|error| Step::Say(Err(error)), |_| Step::Closed)))
            }
            MetaRequest::Read(op) => self.confirm_read(client, Step::Read(op)),
            MetaRequest::Write { sequence, low_water, op } => {
                self.write(client, (sequence, low_water), Change::Plain(&op))
            }
            MetaRequest::OpenFile { inode, handle } => {
                let session = self.session(client)?;
                self.confirm_read(client, Step::OpenFile { session, inode, handle })
            }
            MetaRequest::CloseFile { inode, handle, release_hold } => {
                self.close_file(client, inode, handle, release_hold)
            }
            MetaRequest::RegisterDataServer(said) => {
                if self.data_server(client).0 > DATA_SERVER_ID_MAX {
                    return Err(MetaError::Refused(format!("data server ids end at {DATA_SERVER_ID_MAX}")));
                }
                self.settle(Step::Register(Box::new(said)))
            }
            MetaRequest::DataHeartbeat(report) => {
                let session = self.session(client)?;
                self.confirm(Step::DataHeartbeat { session, report })
            }
            MetaRequest::LeaveDataServer { why: Some(why) } if self.session(client).is_err() => {
                let server = self.data_server(client);
                tracing::warn!("data server {server} stays away: {why}");
                self.change(|prep| map::note_failure(prep, server, &why, |info| !info.up), done)
            }
            MetaRequest::LeaveDataServer { why } => {
                let (session, server) = (self.session(client)?, self.data_server(client));
                match &why {
                    None => tracing::info!("data server {server} was stopped"),
                    Some(why) => tracing::warn!("data server {server} leaves: {why}"),
                }
                self.change(|prep| map::leave(prep, server, session, why.as_deref()), |()| Step::Closed)
            }
            MetaRequest::ProposePg { pg, version, change } => {
                let server = self.data_server(client);
                self.session(client)?;
                if change == PgChange::Resign {
                    self.check_successor(server, pg)?;
                }
                self.change(|prep| map::change_group(prep, server, pg, version, &change), done)
            }
            MetaRequest::SubscribeMap { known } => self.confirm_read(client, Step::Subscribe(known)),
            MetaRequest::SetIn { server, in_cluster } => {
                self.change(|prep| map::set_in(prep, server, in_cluster, false), done)
            }
            MetaRequest::RemoveDataServer { server } => {
                self.change(|prep| map::remove_server(prep, server), done)
            }
            MetaRequest::SetClass { server, class } => {
                self.change(|prep| placement::set_class(prep, server, class.as_deref()), done)
            }
            MetaRequest::SetFullRatios(ratios) => {
                tracing::info!("an administrator changes when data servers are full: {ratios:?}");
                self.change(|prep| map::set_full_ratios(prep, ratios), done)
            }
            MetaRequest::ChangePool { nonce, change } => {
                tracing::info!("an administrator changes the pools: {change:?}");
                let changed = |warnings| Step::Say(Ok(MetaReply::PoolChanged(warnings)));
                self.change(|prep| pools::change_pool(prep, nonce, &change), changed)
            }
            MetaRequest::ScrubStatus => {
                let groups = self.core.leader.led_groups(self.core.machine.map());
                let scrubs = groups.map(|(server, pg, report)| (pg, server, report)).collect();
                Ok(Next::Reply(MetaReply::Scrubs(scrubs)))
            }
            MetaRequest::Fsck(request) => self.fsck(request),
            MetaRequest::DeclareLost { nonce, server } => {
                tracing::warn!("an administrator says that data server {server} will not come back");
                let declared = |report| Step::Say(Ok(MetaReply::DeclaredLost(report)));
                let event =
                    |_: &_| (Kind::Repair, format!("the store of data server {server} is declared lost"));
                self.change_and_note(|prep| map::declare_lost(prep, nonce, server), event, declared)
            }
            MetaRequest::Salvage { nonce, or_empty } => {
                tracing::warn!("an administrator has groups go on that lost all their members");
                let reports = self.core.leader.reports.clone();
                let salvaged = |report| Step::Say(Ok(MetaReply::Salvaged(report)));
                let event =
                    |_: &_| (Kind::Repair, "placement groups without members are salvaged".to_owned());
                self.change_and_note(|prep| map::salvage(prep, nonce, or_empty, &reports), event, salvaged)
            }
            MetaRequest::Balance { nonce, order } => self.balance(nonce, order),
            MetaRequest::GetCrush => {
                self.change(|prep| placement::crush_text(prep), |text| Step::Say(Ok(MetaReply::Crush(text))))
            }
            MetaRequest::SetCrush { text, dry_run } => {
                if !dry_run {
                    tracing::info!("an administrator sets a CRUSH map of {} bytes", text.len());
                }
                let set = |change| Step::Say(Ok(MetaReply::CrushSet(change)));
                self.change(|prep| placement::set_crush(prep, &text, dry_run), set)
            }
            MetaRequest::Sync => self.confirm(Step::Synced),
            // Scheduled backups of an outdated state would push the newer ones out.
            MetaRequest::Backup => self.core.leader.lineage.check().and_then(|()| self.confirm(Step::Backup)),
            MetaRequest::Status
            | MetaRequest::MetadataServers
            | MetaRequest::ChangeMetadataServers(_)
            | MetaRequest::ReadAt { .. }
            | MetaRequest::BackupNext => {
                unreachable!("answered when it arrived")
            }
        }
    }

    /// The session that this connection speaks for; a later connection of the same session ends that.
    pub(super) fn session(&self, client: ClientId) -> Result<SessionId, MetaError> {
        let session = self.core.clients.get(&client).and_then(|c| c.session).ok_or(MetaError::NotAttached)?;
        if !self.core.leader.clocks.contains_key(&session) {
            return Err(MetaError::SessionExpired);
        }
        if self.core.attached.get(&session) != Some(&client) {
            return Err(MetaError::NotAttached);
        }
        Ok(session)
    }

    /// The number in a data server's certificate.
    pub(super) fn data_server(&self, client: ClientId) -> DataServerId {
        DataServerId(self.core.clients.get(&client).map_or(u32::MAX, |c| c.peer.id))
    }

    pub(super) fn read(&mut self, client: ClientId, op: &ReadOp) -> Flow {
        let session = self.core.clients.get(&client).and_then(|c| c.session);
        // What it had open may be gone with it: that would look like a file that was never there.
        if session.is_some_and(|session| !self.core.leader.clocks.contains_key(&session)) {
            return Err(MetaError::SessionExpired);
        }
        let session = session.unwrap_or_default();
        self.guard(client, Basis::Committed, |guard| guard.read(op))?;
        self.check_read(session, Subjects::of_read(op))?;
        if let ReadOp::TestLock { resource, request } = op {
            self.clear_stale_locks(resource, request, (false, false))?;
        }
        let space = match op {
            ReadOp::Statfs => self.space_of(DEFAULT_POOL),
            ReadOp::StatfsAt(inode) => self.space_at(*inode),
            _ => Space::default(),
        };
        let core = &mut *self.core;
        let result = if mutant!("reads-see-speculation") {
            read(&core.machine.proposed(), session, op, space)
        } else {
            read(&core.machine.committed(), session, op, space)
        };
        if let (ReadOp::Path(_), Ok(MetaReply::Bytes(path)), Some(scope)) =
            (op, &result, self.core.scope(client))
            && !scope.covers(path)
        {
            // The oldest of its names is outside.
            return Err(Errno::ENOENT.into());
        }
        result.map(Next::Reply).map_err(|error| self.refuse_read(error))
    }

    /// Recalls what is in the way of a read. Nothing waits in service: the client asks again.
    pub(super) fn refuse_read(&mut self, error: ReadError) -> MetaError {
        let recall = match error {
            ReadError::Errno(errno) => return errno.into(),
            ReadError::Store(error) => return self.core.store_failed(&error),
            ReadError::Sealed { writer, inode } => (writer, Push::RecallHold(inode)),
            ReadError::Deferred { holder, inode, .. } => (holder, Push::Settle(inode)),
            ReadError::Kept { keeper, resource } => (keeper, Push::ReturnLocks(resource)),
        };
        self.recall_writers([recall]);
        MetaError::Busy
    }

    pub(super) fn subscribe(&mut self, client: ClientId, known: MapEpoch) -> Flow {
        if let Some(client) = self.core.clients.get_mut(&client) {
            client.is_subscribed = true;
        }
        let map = self.core.machine.map();
        let is_newer = map.epoch > known;
        Ok(Next::Reply(if is_newer { MetaReply::Map(map.clone()) } else { MetaReply::Unchanged }))
    }
}

/// The answer to a change of which nothing else is to be said.
pub(super) fn done((): ()) -> Step {
    Step::Say(Ok(MetaReply::Done))
}

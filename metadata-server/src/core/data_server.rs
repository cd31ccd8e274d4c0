//! Sessions of data servers.

use super::flow::{Flow, Next, Step};
use super::{ClientId, Turn};
use crate::cluster::map::{self, Registration};
use crate::state::key;
use crate::state::layers::{Disk, View};
use crate::state::prep::{NewSession, load};
use crate::state::record::SessionKind;
use crate::tree::sessions;
use protocol::history::store::has_passed;
use protocol::meta::{
    ClientInfo, DataServerRegistration, DataServerReport, MetaError, MetaReply, MetaResponse,
};
use protocol::{DataServerId, SessionId};

/// Bounds of a data server's session timeout in milliseconds.
const TIMEOUT_MS: std::ops::RangeInclusive<u32> = 1_000..=60_000;
/// What is said of a server that has lost all it had.
pub(super) const EMPTIED: &str = "is back with another store: what it held is copied to it anew. If its disk is only not mounted, stop it, \
                                  mount the disk and start it";

impl<D: Disk, T> Turn<'_, D, T> {
    pub(super) fn register(&mut self, said: Box<DataServerRegistration>) -> Flow {
        self.confirm(Step::Registering(said))
    }

    pub(super) fn registering(&mut self, client: ClientId, said: Box<DataServerRegistration>) -> Flow {
        self.admit_data_server(client)?;
        let Some(asking) = self.core.clients.get(&client) else { return Err(MetaError::NotAttached) };
        let (server, name) = (DataServerId(asking.peer.id), asking.peer.name.clone());
        // A refusal would stop it.
        self.core.leader.lineage.check().map_err(|_| MetaError::Overloaded)?;
        self.check_no_clone(server, &said)?;
        // Before the registration: nobody may judge this start by what an earlier one held.
        self.note_positions(server, &said);
        if let Some(session) = self.known_start(server, &said) {
            return self.registered(client, &said, session);
        }
        tracing::info!(
            "data server {server} at {} starts: store {:x}, start {}, {}",
            said.address,
            said.store,
            said.incarnation,
            if said.clean { "nothing lost" } else { "after an unclean stop" }
        );
        if self.core.machine.map().data_servers.get(&server).is_some_and(|info| info.store != said.store) {
            tracing::warn!("data server {server} {EMPTIED}");
            self.core.leader.emptied.insert(server, self.now.ms);
        }
        if let Some(report) = self.core.leader.reports.get_mut(&server) {
            // A salvage waits until this start has said what it holds.
            (report.disk, report.outside) = (None, Vec::new());
        }
        let new = NewSession {
            nonce: said.store.0
                ^ u128::from(said.incarnation)
                ^ u128::from(said.starts.last().copied().unwrap_or(0)) << 64,
            timeout_ms: said.timeout_ms.clamp(*TIMEOUT_MS.start(), *TIMEOUT_MS.end()),
            certificate: name,
            info: ClientInfo { host: said.host.clone(), ..ClientInfo::default() },
            kind: SessionKind::Data(server),
        };
        let tickets = self.core.config.tickets;
        let (zxid, result) = self.propose(|prep| {
            map::begin_tickets(prep, tickets)?;
            let session = sessions::open_session(prep, new)?;
            map::register(prep, &Registration { server, session, said: &said })?;
            Ok(session)
        });
        // It asks again and again.
        if matches!(result, Err(MetaError::Behind { .. })) && self.core.leader.strangers.insert(server) {
            tracing::error!(
                "Data server {server} holds data of which these metadata servers know nothing: they were started with empty \
                 directories, or it is another cluster's. Restore a backup with 'zabfs metadata restore'; or, to give up the \
                 data, start the data server with an empty directory."
            );
        }
        Ok(match result {
            Ok(session) => Next::Applied(zxid, Step::Registered(said, session)),
            Err(error) => Next::Applied(zxid, Step::Say(Err(error))),
        })
    }

    pub(super) fn registered(
        &mut self,
        client: ClientId,
        said: &DataServerRegistration,
        session: SessionId,
    ) -> Flow {
        let server = self.data_server(client);
        self.bind(client, session);
        // Again, as groups may have been made meanwhile.
        self.note_positions(server, said);
        self.core.leader.reports.entry(server).or_default().capacity = said.capacity;
        self.core.planner.wake();
        self.after_failover(server, Step::GrantDataSession(session))
    }

    fn note_positions(&mut self, server: DataServerId, said: &DataServerRegistration) {
        self.core.charge(self.core.machine.map().pgs.len() / 8);
        let positions = self.core.positions_in_this_history(said);
        self.core.leader.note_positions(server, &positions, self.core.machine.map());
    }

    /// The session and the map epoch that its lease presupposes: a server counts the lease only once its map is
    /// as new, so that a primary that does not know of its replacement serves for one timeout at most.
    pub(super) fn data_session_reply(&mut self, session: SessionId) -> MetaResponse {
        let clock = self.core.leader.clocks.get(&session).ok_or(MetaError::SessionExpired)?;
        let (timeout_ms, map_epoch) = (clock.session.timeout_ms, self.core.machine.map().epoch);
        let full_ratios = self.full_ratios();
        let tickets = self.core.ticket_key()?.ok_or(MetaError::SessionExpired)?.secret();
        Ok(MetaReply::DataSession { session, timeout_ms, map_epoch, full_ratios, tickets })
    }

    /// The live session of this very start, which only changed its connection (a new leader, a lost link).
    fn known_start(&self, server: DataServerId, said: &DataServerRegistration) -> Option<SessionId> {
        let machine = &self.core.machine;
        let info = machine.map().data_servers.get(&server)?;
        let same = info.up
            && (info.store, info.incarnation, info.address) == (said.store, said.incarnation, said.address);
        // An older copy of the store counts its starts anew.
        let mark: Option<u64> = load(&machine.committed(), &key::map_start(server)).ok()?;
        let same = same
            && match (mark, said.starts.last()) {
                (Some(mark), Some(own)) => has_passed(&[*own], mark),
                (mark, own) => mark == own.copied(),
            };
        let goes_on = || machine.proposed().get(&key::session(info.session)).is_ok_and(|r| r.is_some());
        (same && self.core.leader.clocks.contains_key(&info.session) && goes_on()).then_some(info.session)
    }

    pub(super) fn data_heartbeat(
        &mut self,
        client: ClientId,
        session: SessionId,
        report: DataServerReport,
    ) -> Flow {
        if !self.renew(session)? {
            return self.settle(Step::Say(Err(MetaError::SessionExpired)));
        }
        let server = self.data_server(client);
        self.core.leader.note_report(self.now.ms, server, report);
        self.after_failover(server, Step::GrantDataSession(session))
    }
}

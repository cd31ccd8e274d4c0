//! Data servers that fall silent: their groups go on without them once their [primary lease](protocol::failover) has ended.
//!
//! Being unresponsive is the leader's opinion only. The session goes on, and the next heartbeat ends that opinion.

use super::flow::{Flow, Next, Step};
use super::{ClientId, Core, Turn};
use crate::cluster::map;
use crate::state::layers::Disk;
use protocol::call::Reply;
use protocol::failover::{PrimaryLease, Reinstatement, UNRESPONSIVE_MS};
use protocol::meta::{MetaError, MetaReply};
use protocol::{DataServerId, PgId, SessionId, version};
use std::collections::{BTreeMap, BTreeSet};
use zab::{Zxid, mutant};

/// What a leader remembers of unresponsive data servers.
#[derive(Debug, Default)]
pub(super) struct Failovers {
    /// Those of the last tick, and since when their leases have ended.
    noticed: BTreeMap<DataServerId, u64>,
    /// The last plan's transaction, and the servers that it may have replaced.
    planned: (Zxid, BTreeSet<DataServerId>),
}

impl<D: Disk, T> Core<D, T> {
    /// Data servers whose sessions live and whose primary leases have ended, and since when.
    pub(super) fn unresponsive(&self, now: u64) -> BTreeMap<DataServerId, u64> {
        // An older data server serves for its whole session.
        if self.machine.cluster_version() < version::PRIMARY_LEASES && !mutant!("failover-before-the-upgrade")
        {
            return BTreeMap::new();
        }
        let timeout =
            if mutant!("failover-within-the-primary-lease") { UNRESPONSIVE_MS / 4 } else { UNRESPONSIVE_MS };
        let up = self.machine.map().data_servers.iter().filter(|(_, info)| info.up);
        let ends =
            up.filter_map(|(id, info)| Some((*id, self.leader.clocks.get(&info.session)?.heard + timeout)));
        ends.filter(|(_, end)| *end < now).collect()
    }

    /// The unresponsive servers that the planner replaces.
    pub(super) fn replaceable(&self, now: u64) -> BTreeMap<DataServerId, u64> {
        let mut silent = self.unresponsive(now);
        if self.is_mass_silence(&silent) {
            silent.retain(|id, _| self.leader.failovers.planned.1.contains(id));
        }
        silent
    }

    /// Whether more than a third of the servers are silent, on several hosts. Overload or the leader's own network is then the
    /// likely cause, and replacing them would add to it.
    fn is_mass_silence(&self, silent: &BTreeMap<DataServerId, u64>) -> bool {
        let servers = &self.machine.map().data_servers;
        let hosts: BTreeSet<&str> = silent.keys().filter_map(|id| Some(&*servers.get(id)?.host)).collect();
        hosts.len() > 1 && silent.len() * 3 > servers.values().filter(|info| info.up).count()
    }
}

impl<D: Disk, T> Turn<'_, D, T> {
    /// Wakes the planner when a server falls silent or is heard again.
    pub(super) fn watch_data_servers(&mut self) {
        let silent = self.core.unresponsive(self.now.ms);
        let before = std::mem::replace(&mut self.core.leader.failovers.noticed, silent);
        let (silent, map) = (&self.core.leader.failovers.noticed, self.core.machine.map());
        if silent.keys().eq(before.keys()) {
            return;
        }
        let consequence = if self.core.is_mass_silence(silent) {
            "so are too many others, and its groups wait until its session ends"
        } else {
            "its groups go on without it where they can"
        };
        for id in silent.keys().filter(|id| !before.contains_key(id)) {
            tracing::warn!("data server {id} is unresponsive: {consequence}");
        }
        for id in before.keys().filter(|id| !silent.contains_key(id)) {
            if map.data_servers.get(id).is_some_and(|info| info.up) {
                tracing::info!("data server {id} responds again");
            }
        }
        self.core.planner.wake();
    }

    /// A plan that counted on the silence of these servers was proposed.
    pub(super) fn note_failover(&mut self, unresponsive: BTreeSet<DataServerId>) {
        self.core.leader.failovers.planned = (self.core.last_proposed, unresponsive);
    }

    /// Goes on to grant a lease to a server that was just heard. A plan that replaces it may be in flight: the lease has to
    /// name the map after that.
    pub(super) fn after_failover(&self, server: DataServerId, grant: Step) -> Flow {
        let (zxid, replaced) = &self.core.leader.failovers.planned;
        let is_in_flight = *zxid > self.core.applied_zxid() && replaced.contains(&server);
        if is_in_flight && !mutant!("primary-lease-overtakes-a-failover") {
            return self.settle(grant);
        }
        Ok(Next::Applied(Zxid::ZERO, grant))
    }

    pub(super) fn begin_primary_lease(&mut self, client: ClientId) -> Flow {
        if !self.core.is_leader() {
            return Err(self.not_leader());
        }
        let session = self.session(client)?;
        self.confirm(Step::RenewPrimaryLease(self.data_server(client), session))
    }

    /// A quorum has confirmed that this server leads.
    pub(super) fn renew_primary_lease(&mut self, server: DataServerId, session: SessionId) -> Flow {
        if !self.renew(session)? {
            return self.settle(Step::Say(Err(MetaError::SessionExpired)));
        }
        self.after_failover(server, Step::GrantPrimaryLease)
    }

    pub(super) fn grant_primary_lease(&self) -> Flow {
        let machine = &self.core.machine;
        Ok(Next::Answer(Reply::PrimaryLease(PrimaryLease::new(
            machine.map().epoch,
            machine.cluster_version(),
        ))))
    }

    /// A primary that reaches no member may be the only one alive.
    pub(super) fn check_successor(&self, primary: DataServerId, pg: PgId) -> Result<(), MetaError> {
        let (map, silent) = (self.core.machine.map(), &self.core.leader.failovers.noticed);
        let deputies = map.pgs.get(&pg).into_iter().flat_map(|config| config.deputies(primary));
        let mut up =
            deputies.filter(|member| map.data_servers.get(&member.server).is_some_and(|info| info.up));
        match up.next().filter(|next| silent.contains_key(&next.server)) {
            Some(next) if up.all(|member| silent.contains_key(&member.server)) => Err(MetaError::Refused(
                format!("data server {} is unresponsive and cannot take over", next.server),
            )),
            _ => Ok(()),
        }
    }

    /// Not while the member is silent: the planner would make it uncertain again.
    pub(super) fn reinstate(&mut self, client: ClientId, asked: Reinstatement) -> Flow {
        self.session(client)?;
        let (from, server) = (self.data_server(client), asked.server);
        let is_up = self.core.machine.map().data_servers.get(&server).is_some_and(|info| info.up);
        if !is_up || self.core.leader.failovers.noticed.contains_key(&server) {
            return Err(MetaError::Refused(format!("data server {server} is not back yet")));
        }
        let answer = |is_done| match is_done {
            true => Step::Say(Ok(MetaReply::Done)),
            false => Step::Answer(Reply::NotReinstated(asked)),
        };
        self.change(|prep| map::reinstate(prep, from, asked), answer)
    }

    pub(super) fn failover_warnings(&self) -> Vec<String> {
        let silent = self.core.leader.failovers.noticed.keys();
        silent
            .map(|id| format!("data server {id} is unresponsive; it counts as down when its session ends"))
            .collect()
    }
}

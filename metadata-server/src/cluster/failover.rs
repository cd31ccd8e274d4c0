//! Data servers that fall silent: their groups go on without them once their [primary lease](protocol::failover) has ended.
//!
//! Being unresponsive is the leader's opinion only. The session goes on, and the next heartbeat ends that opinion.

use crate::cluster::{Context, Flow, Step, map};
use crate::replica::{AnyReplica, ClientId, Next, Pace, confirm, settle};
use protocol::call::Reply;
use protocol::failover::{PrimaryLease, Reinstatement, UNRESPONSIVE_MS};
use protocol::meta::{MetaError, MetaReply};
use protocol::{DataServerId, PgId, SessionId};
use std::collections::{BTreeMap, BTreeSet};
use zab::Zxid;

/// What a leader remembers of unresponsive data servers.
#[derive(Debug, Default)]
pub(crate) struct Failovers {
    /// Those of the last tick, and since when their leases have ended.
    noticed: BTreeMap<DataServerId, u64>,
    /// The last plan's transaction, and the servers that it may have replaced.
    planned: (Zxid, BTreeSet<DataServerId>),
}

impl Failovers {
    /// The unresponsive servers that the planner replaces.
    pub(super) fn replaceable(&self, cx: &Context<'_>, now: u64) -> BTreeMap<DataServerId, u64> {
        let mut silent = unresponsive(cx.replica, now);
        if is_mass_silence(cx, &silent) {
            silent.retain(|id, _| self.planned.1.contains(id));
        }
        silent
    }

    /// Wakes the planner when a server falls silent or is heard again.
    pub(crate) fn watch_data_servers(&mut self, cx: &mut Context<'_>) {
        let silent = unresponsive(cx.replica, cx.now.ms);
        let before = std::mem::replace(&mut self.noticed, silent);
        let (silent, map) = (&self.noticed, cx.replica.machine.map());
        if silent.keys().eq(before.keys()) {
            return;
        }
        let consequence = if is_mass_silence(cx, silent) {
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
        cx.replan();
    }

    /// A plan that counted on the silence of these servers was proposed.
    pub(super) fn note_failover(&mut self, cx: &mut Context<'_>, unresponsive: BTreeSet<DataServerId>) {
        self.planned = (cx.replica.last_proposed, unresponsive);
    }

    /// Goes on to grant a lease to a server that was just heard. A plan that replaces it may be in flight: the lease has to
    /// name the map after that.
    pub(super) fn after_failover(
        &self,
        cx: &mut Context<'_>,
        server: DataServerId,
        grant: impl FnOnce(&mut Context<'_>) -> Flow + Send + 'static,
    ) -> Flow {
        let (zxid, replaced) = &self.planned;
        let is_in_flight = *zxid > cx.replica.applied_zxid() && replaced.contains(&server);
        if is_in_flight {
            return settle(Step::then(grant).at(Pace::Urgent));
        }
        grant(cx)
    }

    /// A quorum has confirmed that this server leads.
    fn renew_primary_lease(
        &mut self,
        cx: &mut Context<'_>,
        server: DataServerId,
        session: SessionId,
    ) -> Flow {
        if !map::renew_server(cx, session)? {
            return settle(Step::Say(Err(MetaError::SessionExpired)));
        }
        self.after_failover(cx, server, |cx| grant_primary_lease(cx))
    }

    /// A primary that reaches no member may be the only one alive.
    pub(super) fn check_successor(
        &self,
        cx: &Context<'_>,
        primary: DataServerId,
        pg: PgId,
    ) -> Result<(), MetaError> {
        let (map, silent) = (cx.replica.machine.map(), &self.noticed);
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
    pub(crate) fn answer_reinstate(
        &mut self,
        cx: &mut Context<'_>,
        client: ClientId,
        asked: Reinstatement,
    ) -> Flow {
        cx.replica.session(client)?;
        let (from, server) = (cx.replica.data_server(client), asked.server);
        let is_up = cx.replica.machine.map().data_servers.get(&server).is_some_and(|info| info.up);
        if !is_up || self.noticed.contains_key(&server) {
            return Err(MetaError::Refused(format!("data server {server} is not back yet")));
        }
        let answer = |is_done| match is_done {
            true => Step::Say(Ok(MetaReply::Done)),
            false => Step::Answer(Reply::NotReinstated(asked)),
        };
        cx.change(|txn| map::reinstate(txn, from, asked), answer)
    }

    pub(super) fn failover_warnings(&self) -> Vec<String> {
        let silent = self.noticed.keys();
        silent
            .map(|id| format!("data server {id} is unresponsive; it counts as down when its session ends"))
            .collect()
    }
}

/// Data servers whose sessions live and whose primary leases have ended, and since when.
pub(super) fn unresponsive(replica: &AnyReplica<'_>, now: u64) -> BTreeMap<DataServerId, u64> {
    let up = replica.machine.map().data_servers.iter().filter(|(_, info)| info.up);
    let ends =
        up.filter_map(|(id, info)| Some((*id, replica.clocks.get(&info.session)?.heard + UNRESPONSIVE_MS)));
    ends.filter(|(_, end)| *end < now).collect()
}

/// Whether more than a third of the servers are silent, on several hosts. Overload or the leader's own network is then the
/// likely cause, and replacing them would add to it.
fn is_mass_silence(cx: &Context<'_>, silent: &BTreeMap<DataServerId, u64>) -> bool {
    let servers = &cx.replica.machine.map().data_servers;
    let hosts: BTreeSet<&str> = silent.keys().filter_map(|id| Some(&*servers.get(id)?.host)).collect();
    hosts.len() > 1 && silent.len() * 3 > servers.values().filter(|info| info.up).count()
}

pub(crate) fn begin_primary_lease(cx: &mut Context<'_>, client: ClientId) -> Flow {
    let session = cx.replica.session(client)?;
    let server = cx.replica.data_server(client);
    let renew =
        Step::with(move |failovers: &mut Failovers, cx| failovers.renew_primary_lease(cx, server, session));
    confirm(renew.at(Pace::Heartbeat))
}

fn grant_primary_lease(cx: &Context<'_>) -> Flow {
    let machine = &cx.replica.machine;
    Ok(Next::Answer(Reply::PrimaryLease(PrimaryLease {
        map_epoch: machine.map().epoch,
        cluster_version: machine.cluster_version(),
    })))
}

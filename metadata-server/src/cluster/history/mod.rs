//! The leader's part in [histories](protocol::history): it records its term, judges marks, and completes a restore.
//!
//! Invariant: once a known store has shown metadata that the leader lacks, or an administrator a newer generation,
//! the leader is *outdated*. It then has no sessions, and records nothing but acceptances.
//! A client's mark keeps only that client away, so that no client can stop a cluster.

mod generation;
mod prep;

pub(crate) use generation::{enter_generation, forget_retired};
pub(crate) use prep::{begin_aftermath, set_reprieve};

use crate::cluster::health::{self, Subject};
use crate::cluster::{Context, Flow, Step, settings};
use crate::replica::{AnyReplica, ClientId, Next, confirm};
use crate::state::StoreError;
use crate::state::history::{Aftermath, History, Reprieve, Witness};
use prep::{advance_start, await_later_servers, begin_term, end_awaiting, record_acceptance, record_witness};
use protocol::history::store::Testimony;
use protocol::history::{Mark, Standing};
use protocol::identity::Role;
use protocol::meta::{DataServerRegistration, MetaError, MetaReply};
use protocol::replication::Holding;
use protocol::{DataServerId, PgId, access, call};
use std::collections::BTreeSet;

/// Leader memory.
#[derive(Debug, Default)]
pub(crate) struct Lineage {
    has_term: bool,
    /// The data servers whose acceptance of this leader is recorded.
    accepted_by: BTreeSet<DataServerId>,

    /// The newest mark of a server or an administrator.
    newest: Mark,
}

impl Lineage {
    pub(super) fn load_lineage(&mut self, replica: &mut AnyReplica<'_>) -> Result<(), StoreError> {
        let (history, own) = own_history(replica)?;
        if let Some(witness) = history.witness {
            tracing::error!("{}", witness.describe(own));
            (replica.outdated, self.newest) = (Some(witness.describe(own)), witness.mark);
        }
        Ok(())
    }

    pub(crate) fn record_term(&mut self, cx: &mut Context<'_>) {
        if !self.has_term && cx.replica.machine.is_formed() {
            let term = cx.now.wall.seconds.cast_unsigned() << 30 | u64::from(cx.now.wall.nanoseconds);
            let proposed = cx.propose(|txn| begin_term(txn, term));
            self.has_term = proposed.is_ok();
        }
    }

    /// A deposed leader lacks newer metadata too, so only a mark that it has is answered without a quorum round.
    pub(crate) fn begin_history(&mut self, cx: &mut Context<'_>, client: ClientId, seen: Mark) -> Flow {
        let found = own_history(cx.replica);
        let (history, own) = cx.replica.stored(found)?;
        if history.covers(own, seen) {
            self.answer_history(cx, client, seen)
        } else {
            confirm(Step::with(move |lineage: &mut Self, cx| lineage.answer_history(cx, client, seen)))
        }
    }

    fn answer_history(&mut self, cx: &mut Context<'_>, client: ClientId, seen: Mark) -> Flow {
        self.judge_mark(cx, client, seen, false).map(|standing| Next::Answer(call::Reply::History(standing)))
    }

    /// `is_machine`: the sender speaks for a joined machine, and not for one session.
    pub(super) fn judge_mark(
        &mut self,
        cx: &mut Context<'_>,
        client: ClientId,
        seen: Mark,
        is_machine: bool,
    ) -> Result<Standing, MetaError> {
        if !seen.is_plausible() {
            return Err(MetaError::Refused("no cluster can have had that history".into()));
        }
        let found = own_history(cx.replica);
        let ((history, own), mut standing) = (cx.replica.stored(found)?, Standing::default());
        let peer = cx.replica.clients.get(&client).ok_or(MetaError::NotAttached)?.peer.clone();
        let server = (peer.role == Role::Data).then_some(DataServerId(peer.id));
        let witness = Witness { certificate: peer.name.clone(), server, mark: seen };
        let is_member = cx.replica.machine.map().data_servers.contains_key(&DataServerId(peer.id));
        if is_member {
            self.record_term(cx);
        }
        match peer.role {
            Role::Data if history.covers(own, seen) => self.record_acceptance(cx, DataServerId(peer.id)),
            _ if history.covers(own, seen) => {}
            // Its registration is refused if it has data: these servers may have started with empty directories.
            Role::Data if !is_member && own.generation == 0 => {}
            Role::Data if is_member => become_outdated(cx, witness, own)?,
            Role::Admin
                if is_machine
                    && !cx.replica.machine.map().data_servers.is_empty()
                    && seen.restored_at > own.restored_at =>
            {
                become_outdated(cx, witness, own)?
            }
            _ => {
                standing.objection = Some(witness.describe(own));
                health::complain(cx, Subject::NewerHistory(peer.name.clone()), witness.describe(own));
            }
        }
        let mut subjects = cx.complaints.subjects();
        if peer.role != Role::Client {
            self.newest = self.newest.max(seen);
        }
        standing.objection = cx.replica.outdated.clone().or(standing.objection);
        standing.is_disputed = standing.objection.is_some()
            || subjects.any(|subject| matches!(subject, Subject::NewerHistory(_)));
        (standing.mark, standing.newest) = (own, own.max(self.newest));
        Ok(standing)
    }

    /// A store has nothing that this leader lacks. It asks every second, so a failure is tried again.
    fn record_acceptance(&mut self, cx: &mut Context<'_>, server: DataServerId) {
        if (self.has_term || cx.replica.outdated.is_some()) && !self.accepted_by.contains(&server) {
            let outdated = cx.replica.outdated.take();
            let recorded = cx.propose(|txn| record_acceptance(txn, server));
            cx.replica.outdated = outdated;
            self.accepted_by.extend(recorded.map(|()| server));
        }
    }
}

/// Servers with these revoked certificates have tried to connect.
pub(crate) fn handle_revoked_servers(cx: &mut Context<'_>, names: &BTreeSet<String>) {
    let lost = Aftermath::load(&cx.replica.machine.committed()).unwrap_or_default().revoked;
    if !cx.replica.is_leader() {
        return;
    }
    for machine in names.intersection(&lost).filter_map(|name| access::machine_of(name)) {
        let warning = format!(
            "the machine {machine} was given up at a restore, and runs again: run 'zabfs leave --force' there, and join it anew"
        );
        health::complain(cx, Subject::LostMachine(machine.to_owned()), warning);
    }
}

/// What a store holds, without its copies of groups that have gone on after a rollback.
pub(super) fn positions_in_this_history(
    cx: &mut Context<'_>,
    said: &DataServerRegistration,
) -> Vec<(PgId, Holding)> {
    let found = Aftermath::load(&cx.replica.machine.committed());
    let (aftermath, groups) = (cx.replica.stored(found).unwrap_or_default(), &cx.replica.machine.map().pgs);
    let counts = |pg: &PgId| {
        aftermath.rolled_back.contains(&said.store)
            || !groups.get(pg).is_some_and(|group| aftermath.has_gone_on(group))
    };
    said.positions.iter().filter(|(pg, _)| counts(pg)).copied().collect()
}

fn own_history(replica: &AnyReplica<'_>) -> Result<(History, Mark), StoreError> {
    let history = History::load(&replica.machine.committed())?;
    let own = history.mark(replica.machine.map().generation, replica.machine.progress().revision);
    Ok((history, own))
}

pub(crate) fn take_testimony(cx: &mut Context<'_>, client: ClientId, testimony: &Testimony) -> Flow {
    settings::admit_data_server(cx, client)?;
    let (server, done) = (cx.replica.data_server(client), |()| Step::Say(Ok(MetaReply::Done)));
    let map = cx.replica.machine.map();
    match testimony {
        Testimony::Advanced(mark) => cx.change(|txn| advance_start(txn, server, *mark), done),
        // Once every group has gone on, it is too late to wait.
        Testimony::Roster(servers)
            if map.generation.number > 0 && map.pgs.values().any(|group| group.certain().count() == 0) =>
        {
            cx.change(|txn| await_later_servers(txn, servers), done)
        }
        _ => Ok(Next::Reply(MetaReply::Done)),
    }
}

fn become_outdated(cx: &mut Context<'_>, witness: Witness, own: Mark) -> Result<(), MetaError> {
    if cx.replica.outdated.is_none() {
        let why = witness.describe(own);
        cx.propose(|txn| record_witness(txn, witness))?;
        tracing::error!("{why}");
        cx.replica.outdated = Some(why);
        cx.replica.attached.clear();
    }
    Ok(())
}

/// Ends the maintenance of a host that a restore has awaited, and its reprieve.
pub(crate) fn tend_aftermath(cx: &mut Context<'_>) {
    let map = cx.replica.machine.map();
    if map.generation.number == 0 {
        return;
    }
    let down = map.data_servers.values().filter(|info| !info.up && info.reweight > 0);
    let absent: BTreeSet<_> = down.map(|info| info.host.clone()).collect();
    let found = Aftermath::load(&cx.replica.machine.proposed());
    if let Some(host) = cx.replica.stored(found).unwrap_or_default().awaited.difference(&absent).next() {
        _ = cx.propose(|txn| end_awaiting(txn, host));
    }
    let found = Reprieve::load(&cx.replica.machine.proposed());
    let led = cx.now.ms.saturating_sub(cx.replica.since) / 1000;
    if let Ok(Some(Reprieve { until, seconds, .. })) = cx.replica.stored(found)
        && (cx.now.wall.seconds >= until || led >= seconds.into())
    {
        _ = cx.propose(|txn| set_reprieve(txn, 0));
    }
}

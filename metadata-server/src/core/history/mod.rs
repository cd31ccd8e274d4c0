//! The leader's part in [histories](protocol::history): it records its term, judges marks, and completes a restore.
//!
//! Invariant: once a known store has shown metadata that the leader lacks, or an administrator a newer generation,
//! the leader is *outdated*. It then has no sessions, and records nothing but acceptances.
//! A client's mark keeps only that client away, so that no client can stop a cluster.

mod clones;

use super::broadcast::Broadcast;
use super::flow::{Flow, Next, Step};
use super::health::complaints::Subject;
use super::{ClientId, Core, Now, Turn};
use crate::cluster::history;
use crate::state::history::{Aftermath, History, Reprieve, Witness};
use crate::state::layers::{Disk, StoreError};
use clones::{Claim, Claims};
use protocol::history::store::Testimony;
use protocol::history::{Mark, Standing};
use protocol::identity::Role;
use protocol::meta::{DataServerRegistration, MetaError, MetaReply};
use protocol::replication::Holding;
use protocol::text::escape;
use protocol::version::ACCIDENTS;
use protocol::{DataServerId, PgId, access, call};
use std::collections::BTreeSet;

/// Leader memory.
#[derive(Debug, Default)]
pub(super) struct Lineage {
    has_term: bool,
    /// The data servers whose acceptance of this leader is recorded.
    accepted_by: BTreeSet<DataServerId>,
    /// Why this leader is outdated.
    outdated: Option<String>,
    /// The newest mark of a server or an administrator.
    newest: Mark,
    claims: Claims,
}

impl Lineage {
    pub(super) fn outdated(&self) -> Option<&String> {
        self.outdated.as_ref()
    }

    pub(super) fn check(&self) -> Result<(), MetaError> {
        self.outdated.clone().map_or(Ok(()), |why| Err(MetaError::Refused(why)))
    }
}

impl<D: Disk, T> Core<D, T> {
    /// Has each leadership of this server recorded, and each store's acceptance of it. Without that, a rollback shows only while the
    /// revision is lower.
    pub fn record_terms(&mut self) {
        self.records_terms = true;
    }

    /// Servers with these revoked certificates have tried to connect.
    pub(crate) fn handle_revoked_servers(
        &mut self,
        names: &BTreeSet<String>,
        quorum: &mut impl Broadcast,
        now: Now,
    ) {
        let lost = Aftermath::load(&self.machine.committed()).unwrap_or_default().revoked;
        if !self.is_leader() {
            return;
        }
        for machine in names.intersection(&lost).filter_map(|name| access::machine_of(name)) {
            let warning = format!(
                "the machine {machine} was given up at a restore, and runs again: run 'zabfs leave --force' there, and join it anew"
            );
            self.turn(quorum, now).complain(Subject::LostMachine(machine.to_owned()), warning);
        }
    }

    /// What a store holds, without its copies of groups that have gone on after a rollback.
    pub(super) fn positions_in_this_history(
        &mut self,
        said: &DataServerRegistration,
    ) -> Vec<(PgId, Holding)> {
        let found = Aftermath::load(&self.machine.committed());
        let (aftermath, groups) = (self.stored(found).unwrap_or_default(), &self.machine.map().pgs);
        let counts = |pg: &PgId| {
            aftermath.rolled_back.contains(&said.store)
                || !groups.get(pg).is_some_and(|group| aftermath.has_gone_on(group))
        };
        said.positions.iter().filter(|(pg, _)| counts(pg)).copied().collect()
    }

    fn history(&self) -> Result<(History, Mark), StoreError> {
        let history = History::load(&self.machine.committed())?;
        let own = history.mark(self.machine.map().generation, self.machine.progress().revision);
        Ok((history, own))
    }

    pub(super) fn load_lineage(&mut self) -> Result<(), StoreError> {
        let (history, own) = self.history()?;
        if let Some(witness) = history.witness {
            tracing::error!("{}", witness.describe(own));
            (self.leader.lineage.outdated, self.leader.lineage.newest) =
                (Some(witness.describe(own)), witness.mark);
        }
        Ok(())
    }
}

impl<D: Disk, T> Turn<'_, D, T> {
    pub(super) fn record_term(&mut self) {
        if self.core.records_terms
            && !self.core.leader.lineage.has_term
            && self.core.machine.cluster_version() >= ACCIDENTS
        {
            let term = self.now.wall.seconds.cast_unsigned() << 30 | u64::from(self.now.wall.nanoseconds);
            let (_, proposed) = self.propose(|prep| history::begin_term(prep, term));
            self.core.leader.lineage.has_term = proposed.is_ok();
        }
    }

    /// A deposed leader lacks newer metadata too, so only a mark that it has is answered without a quorum round.
    pub(super) fn begin_history(&mut self, client: ClientId, seen: Mark) -> Flow {
        let found = self.core.history();
        let (history, own) = self.core.stored(found)?;
        if history.covers(own, seen) {
            self.answer_history(client, seen)
        } else {
            self.confirm(Step::History(seen))
        }
    }

    pub(super) fn answer_history(&mut self, client: ClientId, seen: Mark) -> Flow {
        self.judge_mark(client, seen, false).map(|standing| Next::Answer(call::Reply::History(standing)))
    }

    /// `is_machine`: the sender speaks for a joined machine, and not for one session.
    pub(super) fn judge_mark(
        &mut self,
        client: ClientId,
        seen: Mark,
        is_machine: bool,
    ) -> Result<Standing, MetaError> {
        if !seen.is_plausible() {
            return Err(MetaError::Refused("no cluster can have had that history".into()));
        }
        let found = self.core.history();
        let ((history, own), mut standing) = (self.core.stored(found)?, Standing::default());
        let peer = self.core.clients.get(&client).ok_or(MetaError::NotAttached)?.peer.clone();
        let server = (peer.role == Role::Data).then_some(DataServerId(peer.id));
        let witness = Witness { certificate: peer.name.clone(), server, mark: seen };
        let is_member = self.core.machine.map().data_servers.contains_key(&DataServerId(peer.id));
        if is_member {
            self.record_term();
        }
        match peer.role {
            Role::Data if history.covers(own, seen) => self.record_acceptance(DataServerId(peer.id)),
            _ if history.covers(own, seen) => {}
            // Its registration is refused if it has data: these servers may have started with empty directories.
            Role::Data if !is_member && own.generation == 0 => {}
            Role::Data if is_member => self.become_outdated(witness, own)?,
            Role::Admin
                if is_machine
                    && !self.core.machine.map().data_servers.is_empty()
                    && seen.restored_at > own.restored_at =>
            {
                self.become_outdated(witness, own)?
            }
            _ => {
                standing.objection = Some(witness.describe(own));
                self.complain(Subject::NewerHistory(peer.name.clone()), witness.describe(own));
            }
        }
        let (lineage, mut subjects) = (&mut self.core.leader.lineage, self.core.leader.complaints.subjects());
        if peer.role != Role::Client {
            lineage.newest = lineage.newest.max(seen);
        }
        standing.objection = lineage.outdated.clone().or(standing.objection);
        standing.is_disputed = standing.objection.is_some()
            || subjects.any(|subject| matches!(subject, Subject::NewerHistory(_)));
        (standing.mark, standing.newest) = (own, own.max(lineage.newest));
        Ok(standing)
    }

    pub(super) fn take_testimony(&mut self, client: ClientId, testimony: &Testimony) -> Flow {
        self.admit_data_server(client)?;
        let (server, done) = (self.data_server(client), |()| Step::Say(Ok(MetaReply::Done)));
        let map = self.core.machine.map();
        match testimony {
            Testimony::Advanced(mark) => {
                self.change(|prep| history::advance_start(prep, server, *mark), done)
            }
            // Once every group has gone on, it is too late to wait.
            Testimony::Roster(servers)
                if map.generation.number > 0
                    && map.pgs.values().any(|group| group.certain().count() == 0) =>
            {
                self.change(|prep| history::await_later_servers(prep, servers), done)
            }
            _ => Ok(Next::Reply(MetaReply::Done)),
        }
    }

    /// A store has nothing that this leader lacks. It asks every second, so a failure is tried again.
    fn record_acceptance(&mut self, server: DataServerId) {
        let lineage = &mut self.core.leader.lineage;
        if (lineage.has_term || lineage.outdated.is_some()) && !lineage.accepted_by.contains(&server) {
            let outdated = lineage.outdated.take();
            let (_, recorded) = self.propose(|prep| history::record_acceptance(prep, server));
            self.core.leader.lineage.outdated = outdated;
            self.core.leader.lineage.accepted_by.extend(recorded.map(|()| server));
        }
    }

    fn become_outdated(&mut self, witness: Witness, own: Mark) -> Result<(), MetaError> {
        if self.core.leader.lineage.outdated.is_none() {
            let why = witness.describe(own);
            self.propose(|prep| history::record_witness(prep, witness)).1?;
            tracing::error!("{why}");
            self.core.leader.lineage.outdated = Some(why);
            self.core.attached.clear();
        }
        Ok(())
    }

    /// Refuses a data server that runs at another address already.
    pub(super) fn check_no_clone(
        &mut self,
        server: DataServerId,
        said: &DataServerRegistration,
    ) -> Result<(), MetaError> {
        let first = self
            .core
            .machine
            .map()
            .data_servers
            .get(&server)
            .filter(|info| info.up && info.address != said.address);
        let Some((first, clock)) =
            first.and_then(|info| Some((info, self.core.leader.clocks.get(&info.session)?)))
        else {
            return Ok(());
        };
        let start = said.starts.last().copied().unwrap_or(said.incarnation);
        match self.core.leader.lineage.claims.judge(self.now.ms, (server, start), clock.heard) {
            Claim::Granted => Ok(()),
            Claim::Undecided => Err(MetaError::Overloaded),
            Claim::Refused => {
                let why = format!(
                    "data server {server} runs at {} on host {}, and at {} too: one machine is a clone, and needs 'zabfs leave --force'",
                    first.address,
                    escape(&first.host),
                    said.address
                );
                self.complain(Subject::Clone(server), why.clone());
                Err(MetaError::Refused(why))
            }
        }
    }

    /// Ends the maintenance of a host that a restore has awaited, and its reprieve.
    pub(super) fn tend_aftermath(&mut self) {
        let map = self.core.machine.map();
        if map.generation.number == 0 {
            return;
        }
        let down = map.data_servers.values().filter(|info| !info.up && info.reweight > 0);
        let absent: BTreeSet<_> = down.map(|info| info.host.clone()).collect();
        let found = Aftermath::load(&self.core.machine.proposed());
        if let Some(host) = self.core.stored(found).unwrap_or_default().awaited.difference(&absent).next() {
            _ = self.propose(|prep| history::end_awaiting(prep, host));
        }
        let found = Reprieve::load(&self.core.machine.proposed());
        let led = self.now.ms.saturating_sub(self.core.leader.since) / 1000;
        if let Ok(Some(Reprieve { until, seconds, .. })) = self.core.stored(found)
            && (self.now.wall.seconds >= until || led >= seconds.into())
        {
            _ = self.propose(|prep| history::set_reprieve(prep, 0));
        }
    }
}

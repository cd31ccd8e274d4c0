//! What every feature of the cluster is given.

use crate::cluster::Transaction;
use crate::cluster::half::Features;
use crate::cluster::health::Complaints;
use crate::cluster::interface::{Namespace, Visit};
use crate::cluster::map::DataServers;
use crate::replica::{self, AnyReplica, Broadcast, Kind, Loan, Now, Then, confirm, may_read, settle_result};
use crate::state::PrepError;
use protocol::meta::MetaError;
use zab::Zxid;

pub(crate) type Flow = replica::Flow<Then<Features>>;
pub(crate) type Step = replica::Step<Then<Features>>;

/// One event in the cluster. Of leader memory it has only the data servers' reports and the complaints.
pub(crate) struct Context<'a> {
    pub(super) replica: &'a mut AnyReplica<'a>,
    pub(super) quorum: &'a mut dyn Broadcast,
    pub(super) now: Now,
    pub(super) servers: &'a mut DataServers,
    pub(super) complaints: &'a mut Complaints,
    pub(super) namespace: &'a mut dyn Namespace,
    /// Steps of jobs, each with the proposal that it waits for.
    pub(super) waits: &'a mut Vec<(Zxid, Step)>,
    pub(super) needs_plan: bool,
    pub(super) has_held_requests: bool,
}

impl Context<'_> {
    /// Calls the namespace.
    pub(super) fn ask<V>(&mut self, call: impl FnOnce(&mut dyn Namespace, Visit<'_>) -> V) -> V {
        let (now, has_held_requests) = (self.now, self.has_held_requests);
        call(
            self.namespace,
            (Loan { replica: self.replica, quorum: self.quorum, now, has_held_requests }, self.servers),
        )
    }

    /// Makes and proposes a transaction. Its result may be told once all proposals so far are applied.
    pub(super) fn propose<V>(
        &mut self,
        decide: impl FnOnce(&mut dyn Transaction) -> Result<V, PrepError>,
    ) -> Result<V, MetaError> {
        let mut value = None;
        let decide = Box::new(|txn: &mut dyn Transaction| decide(txn).map(|decided| value = Some(decided)));
        self.ask(|namespace, visit| namespace.propose(visit, decide))?;
        Ok(value.expect("a proposed transaction was decided"))
    }

    /// Serves a request with one transaction. `then` follows when that is applied.
    pub(crate) fn change<V>(
        &mut self,
        decide: impl FnOnce(&mut dyn Transaction) -> Result<V, PrepError>,
        then: impl FnOnce(V) -> Step,
    ) -> Flow {
        self.replica.check_current()?;
        settle_result(self.propose(decide).map(then))
    }

    /// Serves a request with one transaction, and gives the journal an event unless it is refused.
    pub(super) fn change_and_note<V>(
        &mut self,
        decide: impl FnOnce(&mut dyn Transaction) -> Result<V, PrepError>,
        event: impl FnOnce(&V) -> (Kind, String),
        then: impl FnOnce(V) -> Step,
    ) -> Flow {
        let result = self.propose(decide);
        if let Ok((kind, text)) = result.as_ref().map(event) {
            self.note(kind, text);
        }
        settle_result(result.map(then))
    }

    /// Reads committed state once that is linearizable: at once under the leader's lease.
    pub(crate) fn confirm_read(
        &mut self,
        read: impl FnOnce(&mut Context<'_>) -> Flow + Send + 'static,
    ) -> Flow {
        if may_read(self.quorum) { read(self) } else { confirm(Step::then(read)) }
    }

    pub(super) fn note(&mut self, kind: Kind, text: impl AsRef<str>) {
        self.replica.notes.add(self.now.wall.seconds, kind, text.as_ref());
    }

    /// Something has changed that a plan depends on.
    pub(super) fn replan(&mut self) {
        self.needs_plan = true;
    }
}

//! What every feature of the namespace is given, and the one way from a draft into the log.

use crate::cluster::interface::DataServers;
use crate::replica::{self, AnyReplica, Broadcast, Now, Part, Then, confirm, may_read};
use crate::state::PrepError;
use crate::state::machine::Refusal;
use crate::state::txn::Txn;
use crate::tree::Prep;
use crate::tree::files::Paused;
use crate::tree::half::Features;
use crate::tree::leases::{self, Blocked, Effects, Leases};
use crate::tree::sessions::Mounts;
use protocol::SessionId;
use protocol::meta::MetaError;
use zab::Zxid;

pub(crate) type Flow = replica::Flow<Then<Features>>;
pub(crate) type Step = replica::Step<Then<Features>>;

/// One event in the namespace. Of leader memory it has only the leases and the stale sessions, which every proposal may meet.
pub(crate) struct Context<'a> {
    pub(super) replica: &'a mut AnyReplica<'a>,
    pub(super) quorum: &'a mut dyn Broadcast,
    pub(super) now: Now,
    pub(super) servers: &'a DataServers,
    pub(super) leases: &'a mut Leases,
    pub(super) leases_max: usize,
    pub(super) mounts: &'a mut Mounts,
    pub(super) slices: &'a mut Slices,
    /// Steps of jobs, each with the proposal that it waits for.
    pub(super) waits: &'a mut Vec<(Zxid, Step)>,
    /// The lease that the request at hand was refused for.
    pub(super) blocked: Option<Blocked>,
    pub(super) has_held_requests: bool,
}

/// A preparation that takes more than a budget. Until it is done, nothing else is proposed, and nothing changes which files are
/// open. It belongs to the unfinished lane of znodes, or else to the first held request.
#[derive(Default)]
pub(crate) struct Slices {
    paused: Option<Box<Paused>>,
    /// The next proposal goes on with it.
    resumed: Option<Box<Paused>>,
}

impl Slices {
    pub(crate) fn is_paused(&self) -> bool {
        self.paused.is_some()
    }

    /// Offers the paused preparation to the next proposal.
    pub(crate) fn resume(&mut self) {
        self.resumed = self.paused.take();
    }

    /// Drops a preparation whose owner has not gone on with it.
    pub(crate) fn end_resumption(&mut self) {
        self.resumed = None;
    }

    /// Whether anything may begin that could propose.
    pub(crate) fn may_work(&self, replica: &AnyReplica<'_>) -> bool {
        !self.is_paused() && !replica.is_turn_over() && !replica.is_congested()
    }
}

impl Context<'_> {
    /// Reads committed state once that is linearizable: at once under the leader's lease.
    pub(crate) fn confirm_read(
        &mut self,
        read: impl FnOnce(&mut Context<'_>) -> Flow + Send + 'static,
    ) -> Flow {
        if may_read(self.quorum) { read(self) } else { confirm(Step::then(read)) }
    }

    /// Does as [`Self::confirm_read`], with a feature's memory.
    pub(crate) fn confirm_read_with<P: Part<Features>>(
        &mut self,
        own: &mut P,
        read: impl FnOnce(&mut P, &mut Context<'_>) -> Flow + Send + 'static,
    ) -> Flow {
        if may_read(self.quorum) { read(own, self) } else { confirm(Step::with(read)) }
    }

    /// Makes and proposes a transaction of the leader's own. Requests use the [pipeline](super::pipeline).
    pub(super) fn propose<V>(
        &mut self,
        decide: impl FnOnce(&mut Prep<'_>) -> Result<V, PrepError>,
    ) -> Result<V, MetaError> {
        self.propose_for(None, decide).map(|(value, _)| value)
    }

    /// Proposes for a session whose own read leases are not in the way. Other sessions' are recalled, and the result is then *busy*.
    pub(super) fn propose_for<V>(
        &mut self,
        asking: Option<SessionId>,
        decide: impl FnOnce(&mut Prep<'_>) -> Result<V, PrepError>,
    ) -> Result<(V, Effects), MetaError> {
        assert!(
            self.slices.resumed.is_none(),
            "a paused preparation goes on before anything else is proposed"
        );
        self.propose_within(u64::MAX, asking, decide)
    }

    /// Proposes within the work budget. If the preparation pauses, the result is *overloaded*, and the caller has to see to it
    /// that it is called again first.
    pub(super) fn propose_in_slices<V>(
        &mut self,
        asking: Option<SessionId>,
        decide: impl FnOnce(&mut Prep<'_>) -> Result<V, PrepError>,
    ) -> Result<(V, Effects), MetaError> {
        self.propose_within(self.replica.options.turn_rows, asking, decide)
    }

    fn propose_within<V>(
        &mut self,
        rows: u64,
        asking: Option<SessionId>,
        decide: impl FnOnce(&mut Prep<'_>) -> Result<V, PrepError>,
    ) -> Result<(V, Effects), MetaError> {
        self.blocked = None;
        if self.slices.is_paused() {
            return Err(MetaError::Overloaded);
        }
        let decide = |prep: &mut Prep<'_>| {
            prep.origin = asking;
            decide(prep)
        };
        let bytes_before = self.slices.resumed.as_ref().map_or(0, |paused| paused.bytes);
        let (machine, resumed) = (&self.replica.machine, self.slices.resumed.take());
        let prepared = machine.work().hurry(|| machine.prepare_slice(self.now.wall, resumed, rows, decide));
        match prepared.ok_or(MetaError::Overloaded)? {
            Ok(prepared) => {
                let (txn, value) = prepared.map_err(|refusal| self.refuse(refusal))?;
                Ok((value, self.submit_unless_leased(asking, txn)?))
            }
            Err(paused) => {
                self.replica.herald(self.quorum, bytes_before, paused.bytes);
                self.slices.paused = Some(paused);
                Err(MetaError::Overloaded)
            }
        }
    }

    /// Sends the recalls of a refused preparation.
    fn refuse(&mut self, (error, pushes): Refusal) -> MetaError {
        match error {
            PrepError::Refused(error) => {
                let recalls = leases::recall_allowances(self, pushes);
                leases::recall_writers(self, recalls.into_iter().filter(|(_, push)| leases::is_recall(push)));
                error
            }
            PrepError::Store(error) => self.replica.store_failed(&error),
        }
    }

    fn submit_unless_leased(&mut self, asking: Option<SessionId>, txn: Txn) -> Result<Effects, MetaError> {
        let effects = leases::clear_leases(self, asking, &txn.writes)?;
        let unblocked = leases::unblocked_by(self, &txn.writes, &effects)?;
        let zxid = self.replica.submit(self.quorum, self.now.ms, txn)?;
        leases::note_proposal(self, zxid, asking, &effects, unblocked);
        Ok(effects)
    }
}

//! Transactions made and proposed.

use super::Turn;
use super::flow::{Flow, Next, Step};
use super::lease::effects::Effects;
use crate::cluster::settings::{self, cluster_version};
use crate::state::layers::{Disk, growth};
use crate::state::parts::{self, WHOLE_BYTES_MAX};
use crate::state::prep::PrepError;
use crate::state::txn::Txn;
use crate::tree::files::Prep;
use protocol::meta::{MetaError, Push};
use protocol::settings::PG_AUTOSCALE;
use protocol::version::{AUTOSCALING, LARGE_TRANSACTIONS};
use protocol::{Errno, SessionId};
use zab::{ProposeError, Zxid};

/// A draft has a further herald for so many bytes.
const HERALD_BYTES: usize = 4 << 20;

fn is_recall(push: &Push) -> bool {
    matches!(push, Push::RecallHold(_) | Push::Settle(_) | Push::ReturnLocks(_))
}

impl<D: Disk, T> Turn<'_, D, T> {
    /// Makes and proposes a transaction; `then` comes when it is applied. A refusal is answered when everything that
    /// it rests on is applied.
    pub(super) fn change<V>(
        &mut self,
        decide: impl FnOnce(&mut Prep<'_>) -> Result<V, PrepError>,
        then: impl FnOnce(V) -> Step,
    ) -> Flow {
        self.core.leader.lineage.check()?;
        let (zxid, result) = self.propose(decide);
        Ok(Next::Applied(zxid, result.map_or_else(|error| Step::Say(Err(error)), then)))
    }

    /// Makes and proposes a transaction. The result may be told once the returned zxid is applied, whether it is
    /// a success or a refusal.
    pub(super) fn propose<V>(
        &mut self,
        decide: impl FnOnce(&mut Prep<'_>) -> Result<V, PrepError>,
    ) -> (Zxid, Result<V, MetaError>) {
        let (zxid, result) = self.propose_for(None, decide);
        (zxid, result.map(|(value, _)| value))
    }

    /// As [`propose`](Self::propose), for a session whose own read leases are not in the way. Other sessions' are
    /// recalled, and the result is then *busy*.
    pub(super) fn propose_for<V>(
        &mut self,
        asking: Option<SessionId>,
        decide: impl FnOnce(&mut Prep<'_>) -> Result<V, PrepError>,
    ) -> (Zxid, Result<(V, Effects), MetaError>) {
        assert!(self.resumed.is_none(), "a paused preparation goes on before anything else is proposed");
        self.propose_within(u64::MAX, asking, decide)
    }

    /// As [`propose_for`](Self::propose_for). If the preparation [pauses](crate::core::turns), the result is *overloaded*, and the
    /// caller has to see to it that it is called again first.
    pub(super) fn propose_in_slices<V>(
        &mut self,
        asking: Option<SessionId>,
        decide: impl FnOnce(&mut Prep<'_>) -> Result<V, PrepError>,
    ) -> (Zxid, Result<(V, Effects), MetaError>) {
        self.propose_within(self.core.turns.budget, asking, decide)
    }

    fn propose_within<V>(
        &mut self,
        rows: u64,
        asking: Option<SessionId>,
        decide: impl FnOnce(&mut Prep<'_>) -> Result<V, PrepError>,
    ) -> (Zxid, Result<(V, Effects), MetaError>) {
        let before = self.core.last_proposed;
        self.blocked = None;
        if self.core.turns.paused.is_some() {
            return (before, Err(MetaError::Overloaded));
        }
        let decide = |prep: &mut Prep<'_>| {
            prep.origin = asking;
            decide(prep)
        };
        let bytes_before = self.resumed.as_ref().map_or(0, |paused| paused.bytes);
        let prepared = match self.core.machine.prepare_slice(self.now.wall, self.resumed.take(), rows, decide)
        {
            Ok(prepared) => prepared,
            Err(paused) => {
                self.herald(bytes_before, paused.bytes);
                self.core.turns.paused = Some(paused);
                return (before, Err(MetaError::Overloaded));
            }
        };
        match prepared {
            Ok((txn, value)) => match self.submit_unless_leased(asking, txn) {
                Ok((zxid, effects)) => (zxid, Ok((value, effects))),
                Err(error) => (before, Err(error)),
            },
            Err((PrepError::Refused(error), pushes)) => {
                let recalls = self.recall_allowances(pushes);
                self.recall_writers(recalls.into_iter().filter(|(_, p)| is_recall(p)));
                (before, Err(error))
            }
            Err((PrepError::Store(error), _)) => (before, Err(self.core.store_failed(&error))),
        }
    }

    fn submit_unless_leased(
        &mut self,
        asking: Option<SessionId>,
        txn: Txn,
    ) -> Result<(Zxid, Effects), MetaError> {
        let effects = self.clear_leases(asking, &txn.writes)?;
        let unblocked = self.unblocked_by(&txn.writes, &effects)?;
        let zxid = self.submit(txn)?;
        self.note_proposal(zxid, asking, &effects, unblocked);
        Ok((zxid, effects))
    }

    fn submit(&mut self, txn: Txn) -> Result<Zxid, MetaError> {
        if !self.core.turns.precedence.admits(self.now.ms) || self.core.leader.lineage.outdated().is_some() {
            return Err(MetaError::Overloaded);
        }
        let wire = txn.encode();
        // A look at each row that changes: only where it matters.
        let growth = match self.core.room.is_short() {
            true => {
                let growth = growth(&self.core.machine.proposed(), &txn.writes);
                self.core.stored(growth)?
            }
            false => 0,
        };
        match self.broadcast(&wire) {
            Ok(zxid) => {
                self.core.room.note_growth(growth);
                self.core.turns.precedence.note_proposal();
                self.core.machine.speculate(txn, wire);
                self.core.last_proposed = zxid;
                Ok(zxid)
            }
            Err(ProposeError::NotLeading) => Err(MetaError::NotLeader { leader: None }),
            Err(ProposeError::Overloaded) => {
                self.core.turns.precedence.note_refusal(self.now.ms);
                Err(MetaError::Overloaded)
            }
            Err(error @ ProposeError::TooLarge { .. }) => {
                tracing::error!("a change is refused: {error}");
                Err(Errno::E2BIG.into())
            }
        }
    }

    /// Proposing a large transaction is one long turn, and so is applying it. Peers are more patient after a large entry, so
    /// one without meaning goes ahead once a draft has outgrown an entry, and more as it grows.
    fn herald(&mut self, bytes_before: usize, bytes: usize) {
        let entry_bytes = self.core.turns.entry_bytes;
        let step = HERALD_BYTES.max(entry_bytes);
        if ((bytes_before..bytes).contains(&entry_bytes) || bytes_before / step < bytes / step)
            && self.allows_parts()
        {
            // A quorum that refuses it is loaded, and patient already.
            _ = self.quorum.propose(parts::herald(entry_bytes));
        }
    }

    fn allows_parts(&self) -> bool {
        cluster_version(&self.core.machine.proposed()).is_ok_and(|version| version >= LARGE_TRANSACTIONS)
    }

    /// Returns the zxid of the transaction's last entry.
    fn broadcast(&mut self, wire: &bytes::Bytes) -> Result<Zxid, ProposeError> {
        let (bytes, entry_bytes) = (wire.len(), self.core.turns.entry_bytes);
        if bytes <= entry_bytes || !self.allows_parts() {
            return self.quorum.propose(wire.clone());
        }
        if bytes > WHOLE_BYTES_MAX {
            return Err(ProposeError::TooLarge { bytes, bytes_max: WHOLE_BYTES_MAX });
        }
        let parts = parts::split(wire, entry_bytes);
        if !self.quorum.has_room(&parts) {
            return Err(ProposeError::Overloaded);
        }
        parts.into_iter().try_fold(Zxid::ZERO, |_, part| self.quorum.propose(part))
    }

    /// A new cluster gets its root directory and first pool before anything else happens. `None` if it has them.
    pub(super) fn form_cluster(&mut self) -> Option<Result<Zxid, MetaError>> {
        if self.core.machine.is_formed() {
            return None;
        }
        if self.core.machine.has_proposals() {
            return Some(Ok(self.core.last_proposed));
        }
        let (size, version) = (self.core.config.pool_size, self.core.version.newest);
        let (zxid, result) = self.propose(|prep| {
            prep.bootstrap(size)?;
            settings::raise_version(prep, version)?;
            if version >= AUTOSCALING { settings::configure(prep, PG_AUTOSCALE, Some("on")) } else { Ok(()) }
        });
        Some(result.map(|()| zxid))
    }

    /// Sends pushes to the connections of their sessions. Who is away asks again on return.
    pub(super) fn send_pushes(&mut self, pushes: impl IntoIterator<Item = (SessionId, Push)>) {
        for (session, push) in pushes {
            if is_recall(&push) {
                self.need(session);
            }
            let (now, recalls) = (self.now.ms, &mut self.core.leader.recalls);
            match push {
                Push::RecallHold(inode) | Push::Settle(inode) => recalls.ask(now, session, Some(inode)),
                Push::ReturnLocks(_) => recalls.ask_for_locks(now, session),
                _ => {}
            }
            if let Some(client) = self.core.attached.get(&session) {
                self.core.push(*client, push);
            }
        }
    }
}

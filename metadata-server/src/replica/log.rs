//! Hands finished transactions to the quorum.

use super::Replica;
use super::broadcast::Broadcast;
use crate::state::Disk;
use crate::state::layers::growth;
use crate::state::parts::{self, WHOLE_BYTES_MAX};
use crate::state::txn::Txn;
use protocol::Errno;
use protocol::meta::MetaError;
use zab::{ProposeError, Zxid};

/// A draft has a further herald for so many bytes.
const HERALD_BYTES: usize = 4 << 20;

impl<D: Disk + ?Sized> Replica<D> {
    /// The newest proposal, if a job has to wait for it before its next step. The jobs of an outdated leader propose nothing.
    pub(crate) fn awaited_proposal(&self) -> Option<Zxid> {
        Some(self.last_proposed).filter(|zxid| *zxid > self.applied_zxid() && self.outdated.is_none())
    }

    pub(crate) fn submit(
        &mut self,
        quorum: &mut dyn Broadcast,
        now: u64,
        txn: Txn,
    ) -> Result<Zxid, MetaError> {
        if !self.precedence.admits(now) || self.outdated.is_some() {
            return Err(MetaError::Overloaded);
        }
        let wire = txn.encode();
        // A look at each row that changes: only where it matters.
        let growth = match self.room.is_short() {
            true => {
                let growth = growth(&self.machine.proposed(), &txn.writes);
                self.stored(growth)?
            }
            false => 0,
        };
        match self.broadcast(quorum, &wire) {
            Ok(zxid) => {
                self.room.note_growth(growth);
                self.precedence.note_proposal();
                self.machine.speculate(txn, wire);
                self.last_proposed = zxid;
                Ok(zxid)
            }
            Err(ProposeError::NotLeading) => Err(MetaError::NotLeader { leader: None }),
            Err(ProposeError::Overloaded) => {
                self.precedence.note_refusal(now);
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
    pub(crate) fn herald(&mut self, quorum: &mut dyn Broadcast, bytes_before: usize, bytes: usize) {
        let entry_bytes = self.options.entry_bytes;
        let step = HERALD_BYTES.max(entry_bytes);
        if (bytes_before..bytes).contains(&entry_bytes) || bytes_before / step < bytes / step {
            // A quorum that refuses it is loaded, and patient already.
            _ = quorum.propose(parts::herald(entry_bytes));
        }
    }

    /// Returns the zxid of the transaction's last entry.
    fn broadcast(&mut self, quorum: &mut dyn Broadcast, wire: &bytes::Bytes) -> Result<Zxid, ProposeError> {
        let (bytes, entry_bytes) = (wire.len(), self.options.entry_bytes);
        if bytes <= entry_bytes {
            return quorum.propose(wire.clone());
        }
        if bytes > WHOLE_BYTES_MAX {
            return Err(ProposeError::TooLarge { bytes, bytes_max: WHOLE_BYTES_MAX });
        }
        let parts = parts::split(wire, entry_bytes);
        if !quorum.has_room(&parts) {
            return Err(ProposeError::Overloaded);
        }
        parts.into_iter().try_fold(Zxid::ZERO, |_, part| quorum.propose(part))
    }
}

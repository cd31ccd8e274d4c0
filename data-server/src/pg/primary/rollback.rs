//! Operations that may never have been acknowledged, and whose blocks are corrupt here.
//!
//! An in-sync member that lacks such a *doubtful* operation has the last acknowledged bytes, and rolls it back when it leads.
//! So its blocks are not given up as [lost](super::lost) until that member is ruled out. Only the metadata leader knows
//! whether an uncertain member has everything that was acknowledged: if so it *reinstates* it as certain.

use protocol::DataServerId;
use protocol::failover::Reinstatement;
use protocol::replication::{GroupObject, LogOp, Unit};

use super::peer::{Peer, PeerRole, Stage};
use super::{Phase, Primary};
use crate::pg::group::{Group, touches};
use crate::pg::lost::may_change;
use crate::pg::types::Tick;

/// A doubtful operation that has stopped a backfill.
#[derive(Clone, Copy, Debug)]
pub(super) struct Doubt {
    sequence: u64,
    /// The end of the log at that time. A later operation may replace the corrupt block.
    head: u64,
}

impl Doubt {
    /// The last operation after the sequence `after` that may have changed one of these blocks.
    pub(super) fn find(g: &Group, after: u64, object: GroupObject, blocks: &[u32]) -> Option<Self> {
        let changes = |op: &LogOp| {
            touches(op.unit(), Unit::Object(object)) && blocks.iter().any(|block| may_change(op, *block))
        };
        let last = g.copy.log.after(after).filter(|entry| changes(&entry.op)).last()?;
        Some(Self { sequence: last.position.sequence, head: g.copy.head().sequence })
    }
}

impl Peer {
    /// Whether it has answered with a complete copy, and the metadata leader has not ruled it out.
    pub(super) fn may_be_reinstated(&self) -> bool {
        (self.role, self.stage, self.is_ruled_out) == (PeerRole::Uncertain, Stage::Parked, false)
            && self.status.as_ref().is_some_and(|status| status.fill.is_none())
    }
}

impl Primary {
    /// The members that could roll back operations, each with the sequence after which it could.
    fn undoers(&self, g: &Group) -> impl Iterator<Item = (&Peer, u64)> {
        let is_silent = |peer: &Peer| matches!(peer.stage, Stage::Idle | Stage::Probing(_));
        let could = move |peer: &&Peer| match peer.role {
            PeerRole::Certain => is_silent(peer),
            PeerRole::Uncertain => !self.has_quorum(g) && (is_silent(peer) || peer.may_be_reinstated()),
            PeerRole::Learner => false,
        };
        let window_start = g.copy.head().sequence.saturating_sub(g.settings.window_ops as u64);
        let committed = self.committed.max(g.copy.committed).max(window_start);
        self.peers.values().filter(could).map(move |peer| (peer, peer.written.max(committed)))
    }

    /// The sequence after which operations are doubtful.
    pub(super) fn doubtful_after(&self, g: &Group) -> u64 {
        self.undoers(g).map(|(_, after)| after).fold(g.copy.head().sequence, u64::min)
    }

    /// The members that backfills wait for.
    pub(super) fn awaited_undoers(&self, g: &Group) -> impl Iterator<Item = &Peer> {
        let doubt = self.doubt.filter(|doubt| doubt.head == g.copy.head().sequence);
        self.undoers(g).filter_map(move |(peer, after)| (after < doubt?.sequence).then_some(peer))
    }

    pub(super) fn await_rollback(&mut self, g: &Group, object: GroupObject, doubt: Doubt) {
        self.doubt = Some(doubt);
        for server in self.awaited_undoers(g).map(|peer| peer.member.server) {
            tracing::error!(
                "the last write to {} is corrupt, and data server {server} may have the bytes from before it; the group \
                 takes no writes until that server is back, or declared lost with 'zabfs data lost {server}'",
                g.copy.key(object)
            );
        }
    }

    pub(in crate::pg) fn wanted_reinstatement(&self, g: &Group) -> Option<Reinstatement> {
        let may_be = |peer: &&Peer| peer.may_be_reinstated();
        let peer = match self.phase {
            // An active primary parks a member only if it cannot read what that lacks.
            Phase::Active | Phase::Broken => self.peers.values().find(may_be),
            Phase::TakingOver | Phase::Ready => self.awaited_undoers(g).find(may_be),
        };
        Some(Reinstatement { pg: g.copy.pg, version: g.version(), server: peer?.member.server })
    }

    /// The member may lack acknowledged writes: it is backfilled from its next answer on.
    pub(in crate::pg) fn rule_out(&mut self, g: &mut Group, server: DataServerId, now: Tick) {
        if let Some(peer) = self.peers.get_mut(&server).filter(|peer| peer.may_be_reinstated()) {
            peer.is_ruled_out = true;
            self.last_link += 1;
            peer.restart(g, self.last_link, now);
        }
    }
}

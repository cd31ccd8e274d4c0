//! Which backfills go on without the blocks that no reachable replica can read.
//!
//! Only those do that the group needs for `min_size`. The others wait, so the group stays below `size`, and a server that
//! returns with the bytes does not delete its copy as a stray.

use std::collections::BTreeSet;
use std::ops::Range;

use protocol::DataServerId;
use protocol::replication::GroupObject;

use super::Primary;
use super::peer::{FillProgress, Peer, PeerRole, Stage};
use super::rollback::Doubt;
use crate::pg::group::Group;
use crate::pg::types::Tick;

/// A repair waits for a silent member for so many times `grace_ms`, which outlasts a restart.
const ABSENT_AFTER_GRACES: u64 = 10;

impl Peer {
    /// Whether repairs have stopped waiting for it. They never do where a group can only write at its full size.
    pub(super) fn is_absent(&self, g: &Group, now: Tick) -> bool {
        let timeout_ms = ABSENT_AFTER_GRACES * g.settings.grace_ms;
        g.view.min_size < g.view.size
            && matches!(self.stage, Stage::Probing(_))
            && self.unanswered_since.is_some_and(|since| now.since(since) >= timeout_ms)
    }

    /// The objects with lost blocks that it must be sent before it may become certain. That asks it for those blocks.
    pub(super) fn objects_to_recheck(&self, g: &Group) -> Vec<GroupObject> {
        let may_be_promoted = self.role != PeerRole::Certain && !g.is_undivided();
        g.copy.lost.objects.iter().copied().filter(|_| may_be_promoted).collect()
    }
}

impl Primary {
    /// The members that are being filled, and without which the group takes no writes. None while a
    /// [rollback](super::rollback) is awaited.
    pub(super) fn indispensable(&self, g: &Group, now: Tick) -> BTreeSet<DataServerId> {
        if self.awaited_undoers(g).next().is_some() {
            return BTreeSet::new();
        }
        let is_filled = |peer: &&Peer| peer.stage == Stage::Streaming && peer.fill.is_some();
        let is_complete = |peer: &&Peer| match peer.role {
            PeerRole::Certain => peer.fill.is_none() && !peer.is_absent(g, now),
            PeerRole::Uncertain | PeerRole::Learner => peer.is_whole(),
        };
        let lacking = g.view.min_size.saturating_sub(1 + self.peers.values().filter(is_complete).count());
        let mut filled: Vec<&Peer> = self.peers.values().filter(is_filled).collect();
        filled.sort_by_key(|peer| (!peer.needed(), peer.waits_for_room(), peer.role == PeerRole::Learner));
        filled.iter().take(lacking).map(|peer| peer.member.server).collect()
    }
}

/// What one member's backfill does about corrupt blocks that repairs have just sought in vain.
pub(super) enum Unrepaired {
    /// It leaves these objects for later.
    Awaited(BTreeSet<GroupObject>),
    /// It sends the corrupt blocks in these ranges as lost. The member itself was asked for them too.
    Lost {
        ranges: Vec<(GroupObject, Range<u32>)>,
        /// The blocks of later operations are excepted.
        doubtful_after: u64,
        /// No operation from this sequence on has been acknowledged.
        pending_from: u64,
    },
}

impl Unrepaired {
    pub(super) fn postpones(&self, object: GroupObject) -> bool {
        matches!(self, Self::Awaited(objects) if objects.contains(&object))
    }

    pub(super) fn pending_from(&self) -> u64 {
        let Self::Lost { pending_from, .. } = self else { return u64::MAX };
        *pending_from
    }

    /// Why these corrupt blocks must not be sent as lost after all.
    pub(super) fn doubt(&self, g: &Group, object: GroupObject, blocks: &[u32]) -> Option<Doubt> {
        let Self::Lost { doubtful_after, .. } = self else { return None };
        Doubt::find(g, *doubtful_after, object, blocks)
    }

    /// The offset up to which the object need not be checked again.
    pub(super) fn sought_to(&self, fill: &FillProgress, object: GroupObject) -> u32 {
        match (self, fill.sought) {
            (Self::Lost { .. }, Some((sought, end))) if sought == object => end,
            _ => 0,
        }
    }

    /// Whether the corrupt block at `offset` counts as lost. To be asked in the order of the blocks.
    pub(super) fn gives_up(&self, fill: &mut FillProgress, object: GroupObject, offset: u32) -> bool {
        let Self::Lost { ranges, .. } = self else { return false };
        if let Some((_, range)) = ranges.iter().find(|(of, range)| *of == object && range.contains(&offset)) {
            fill.sought = Some((object, range.end.max(self.sought_to(fill, object))));
        }
        offset < self.sought_to(fill, object)
    }
}

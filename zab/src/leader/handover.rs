//! Handing leadership over to a follower.

use super::{Leader, is_log_full, is_silent};
use crate::core::Core;
use crate::health::HUNG_MS;
use crate::session::Session;
use crate::{PeerId, Tick};

impl Leader {
    /// A removed leader commits its removal and leaves when a quorum of the others has that on disk, or had the time.
    pub(super) fn has_handed_over(&self, core: &Core) -> bool {
        let waited = |at: Tick| core.now.saturating_sub(at) >= core.config.election_timeout_ms;
        self.removed_at.is_some_and(|at| self.is_membership_settled(core) || waited(at))
    }

    /// Whether a quorum that is in sync goes on if `without` loses everything.
    pub(super) fn can_do_without(&self, core: &Core, without: PeerId) -> bool {
        // Nobody waits long for it, whatever happens next.
        let has_all = |session: &Session| {
            session.lag(core).is_some_and(|entries| entries <= core.config.inflight_entries_max)
        };
        let is_whole = |session: &Session| has_all(session) && !is_silent(session, core);
        self.established().is_some()
            && core.is_quorum(|peer, uuid| {
                let is_there = || self.session_of(peer, uuid).is_some_and(is_whole);
                peer != without && (Leader::is_me(core, peer, uuid) || is_there())
            })
    }

    /// Whether that is true of this leader.
    pub(crate) fn is_dispensable(&self, core: &Core) -> bool {
        self.can_do_without(core, core.id())
    }

    /// Begins to hand over, if there is somebody who could lead.
    pub(crate) fn hand_over(&mut self, core: &Core) -> bool {
        let is_possible = self.heirs(core).next().is_some();
        if is_possible {
            self.hands_over_until.get_or_insert(core.now.saturating_add(core.config.election_timeout_ms));
        }
        is_possible
    }

    /// Hands over if a checkpoint that does not end has kept the log full. A follower with the same trouble acknowledges
    /// no further than its own limit, so it does not take over.
    pub(super) fn watch_checkpoints(&mut self, core: &Core) {
        self.log_full_since = is_log_full(core).then(|| self.log_full_since.unwrap_or(core.now));
        if self.log_full_since.is_some_and(|since| core.now.saturating_sub(since) >= HUNG_MS) {
            self.hand_over(core);
        }
    }

    /// Who serves and votes as we do.
    fn heirs(&self, core: &Core) -> impl Iterator<Item = &Session> {
        let can_lead = |peer: &PeerId, session: &Session| {
            session.is_serving()
                && session.stalled_since.is_none()
                && !is_silent(session, core)
                && self.counts(core, *peer, session)
        };
        self.sessions
            .iter()
            .filter(move |(peer, session)| can_lead(peer, session))
            .map(|(_, session)| session)
    }

    pub(super) fn can_hand_over(&self, core: &Core) -> bool {
        let is_drained = core.delivered == core.log.last();
        is_drained && self.heirs(core).any(|session| session.acked == core.log.last())
    }
}

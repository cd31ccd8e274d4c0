//! Splitting the group: when the pool wants more groups, half of the objects (or fewer) go to a child.
//!
//! ```text
//!            nothing is in flight, all members          all certain members have it
//!            are certain, whole and reached             on stable storage
//! Active ─────────────────────────────────▶ Undivided ────────────────────────────▶ PgChange::Split ─▶ two groups
//!            orders LogOp::Split                        nothing is ordered or learnt meanwhile
//! ```
//!
//! The operation moves objects in each member's store, so each has the child as it has the group. Between it and the
//! configuration that names the child (*undivided*) nobody may become certain who did not execute it: the child would
//! begin empty there. What lies before it in the log cannot be sent to others any more, hence nothing may be in flight,
//! and all of it is on stable storage first: after a loss of power a member lacks the split at most.

use std::collections::BTreeSet;

use protocol::DataServerId;
use protocol::data::DataRequest;
use protocol::map::PgChange;
use protocol::replication::{LogEntry, LogOp, Position};
use protocol::split;

use super::peer::{Peer, PeerRole, Stage};
use super::{Phase, Primary};
use crate::pg::copy::OpBytes;
use crate::pg::group::Group;
use crate::pg::types::{Context, Tick};
use crate::store::StoreError;

/// A split that the store refused is tried again after this, in milliseconds.
const AGAIN_MS: u64 = 10_000;
/// How long an undivided group waits for uncertain members that are to have the child too. One that has died must not
/// keep it from serving, and from getting other members.
const PATIENCE_MS: u64 = 30_000;

/// What a split needs in one tenure.
#[derive(Debug, Default)]
pub(super) struct Split {
    /// Requests wait until those in flight are done.
    draining: bool,
    /// Not before, since the store refused.
    not_before: Tick,
    /// Since when the division is being seen to.
    since: Option<Tick>,
}

impl Split {
    pub(super) fn is_draining(&self) -> bool {
        self.draining
    }
}

impl Primary {
    /// Whether a request has to wait for a split. Reads go on until the objects move.
    pub(super) fn waits_for_split(&self, g: &Group, body: &DataRequest) -> bool {
        g.is_undivided() || (self.split.draining && !matches!(body, DataRequest::Read { .. }))
    }

    /// Whether a new primary has the group divided before it is activated. The planner gives the lead of an activated
    /// group whose members are all certain to the one that CRUSH names first; if that lacks the child it would hand the
    /// lead back, for ever.
    pub(super) fn divides_first(&self, g: &Group) -> bool {
        let can_divide = g.is_undivided() && !lacks_child(g) && !is_forgotten(g);
        let all_certain = || g.config().in_sync.iter().all(|member| !member.uncertain);
        self.phase == Phase::Ready && can_divide && all_certain()
    }

    /// Begins a split if the pool wants it and nothing stands in the way, and sees to its end.
    pub(super) fn pump_split(&mut self, g: &mut Group, cx: &mut Context<'_>) {
        if (self.phase != Phase::Active && !self.divides_first(g)) || g.stalled {
            return;
        }
        if g.is_undivided() {
            return self.settle_split(g, cx);
        }
        self.split.since = None;
        self.split.draining = self.may_split(g, cx);
        let head = g.copy.head().sequence;
        let is_quiet = self.pending.is_empty() && self.committed >= head && g.copy.reached().written >= head;
        if self.split.draining && is_quiet && self.sync_log(g) {
            self.order_split(g, cx);
        }
    }

    /// Has the whole log put on stable storage, here and by the members that have it. True if it is there.
    fn sync_log(&mut self, g: &mut Group) -> bool {
        let head = g.copy.head().sequence;
        let is_here = g.copy.reached().durable >= head;
        if !is_here {
            g.request_durable();
        }
        let counts = |peer: &&mut Peer| peer.needed() || peer.role == PeerRole::Uncertain;
        self.peers.values_mut().filter(counts).for_each(|peer| peer.sync(g, head));
        is_here && self.peers.values().all(|peer| peer.durable >= head)
    }

    /// Nobody is being filled, caught up or repaired, and everybody is there.
    fn may_split(&mut self, g: &Group, cx: &Context<'_>) -> bool {
        let config = g.config();
        if g.view.pg_num <= config.pg_num || cx.now < self.split.not_before || !self.has_quorum(g) {
            return false;
        }
        // One more may die before all know of the children: nobody can take its place until then.
        let certain = config.certain().count();
        let has_spare = certain > g.view.min_size || certain >= g.view.size;
        let all_certain =
            has_spare && config.learners.is_empty() && config.in_sync.iter().all(|m| !m.uncertain);
        let ready = |peer: &Peer| peer.is_whole() && peer.counting.is_none();
        all_certain && self.peers.values().all(ready) && self.repairs.is_empty() && self.pause_scrub()
    }

    fn order_split(&mut self, g: &mut Group, cx: &mut Context<'_>) {
        self.split.draining = false;
        let pg_num = split::step(g.config().pg_num, g.view.pg_num);
        let position = Position { version: g.version(), sequence: g.copy.head().sequence + 1 };
        let entry = LogEntry { position, request: None, op: LogOp::Split { pg_num }, allocated: 0 };
        let entries = vec![(entry.clone(), Some(OpBytes::default()))];
        if let Err(error) = g.copy.execute(cx, entries, &g.ordered(&BTreeSet::new())) {
            if error != StoreError::Busy {
                self.split.not_before = Tick(cx.now.0 + AGAIN_MS);
            }
            return g.note("splitting", error);
        }
        tracing::info!("placement group {} is split at {position:?} for {pg_num} groups", g.copy.pg);
        g.stats.recount();
        self.cold.start_over();
        for peer in self.peers.values_mut().filter(|peer| peer.stage == Stage::Streaming) {
            peer.split_at = position;
        }
        self.send_to_members(g, &entry, &OpBytes::default());
        self.settle_split(g, cx);
    }

    /// All certain members are to have the split on stable storage; then it is proposed.
    fn settle_split(&mut self, g: &mut Group, cx: &mut Context<'_>) {
        if lacks_child(g) {
            tracing::error!(
                "placement group {}: this copy lacks the group split off and cannot lead",
                g.copy.pg
            );
            self.phase = Phase::Broken;
            self.ask_uncertain(g, cx);
            return self.resign(g);
        }
        self.split.since.get_or_insert(cx.now);
        self.sync_log(g);
        self.propose(g, cx);
    }

    /// The proposal, once all certain members hold the split durably.
    pub(super) fn wanted_split(&self, g: &Group, now: Tick) -> Option<PgChange> {
        let pg_num = split::step(g.config().pg_num, g.copy.pg_num);
        let head = g.copy.head();
        if is_forgotten(g) {
            // Where the child went since, its servers say when they register.
            return Some(PgChange::Split { pg_num, holders: Vec::new() });
        }
        // One whose disk had lost operations before the split was filled across it. It gets the child as an uncertain member.
        let has_child = |peer: &&Peer| peer.split_at == g.copy.split_at;
        let is_through = |peer: &Peer| peer.is_whole() && peer.durable >= head.sequence;
        let certain = self.peers.values().filter(|peer| peer.role == PeerRole::Certain);
        if g.copy.reached().durable < head.sequence || !certain.clone().all(is_through) {
            return None;
        }
        // The child is to be on `min_size` disks like everything that was synced, if there are members that can have it.
        let members = || self.peers.values().filter(|peer| peer.role != PeerRole::Learner);
        let copies = 1 + members().filter(has_child).filter(|peer| is_through(peer)).count();
        let may_follow = |peer: &Peer| match peer.stage {
            Stage::Streaming => has_child(&peer) && peer.is_whole() && !is_through(peer),
            Stage::Idle | Stage::Probing(_) | Stage::Parked => true,
        };
        let is_patient = self.split.since.is_none_or(|since| now.since(since) < PATIENCE_MS);
        let waits = copies < g.view.min_size && members().any(may_follow);
        if waits && is_patient {
            return None;
        }
        let others = certain.filter(has_child).map(|peer| peer.member.server);
        let holders: Vec<DataServerId> = std::iter::once(g.me.server).chain(others).collect();
        Some(PgChange::Split { pg_num, holders })
    }
}

/// This copy was filled across the split that its log ends with, and so has none of the objects that went to the child.
pub(super) fn lacks_child(g: &Group) -> bool {
    g.is_undivided() && g.copy.split_at != g.copy.head() && !is_forgotten(g)
}

/// The metadata was restored from a backup that is older than the split: who has the child now is not known here.
fn is_forgotten(g: &Group) -> bool {
    g.copy.head().version < g.view.restored_at
}

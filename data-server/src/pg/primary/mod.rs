//! The primary of a group: orders operations, sends them to all members in parallel, acknowledges what all
//! certain members have written, and moves the group's configuration on.
//!
//! ```text
//!            every certain member answered, the longest log is ours,     configuration
//!            and all have written all of it                              activated
//! TakingOver ──────────────────────────────────────────────────▶ Ready ──────────────▶ Active
//!     │ this copy is incomplete
//!     ▼
//!   Broken: asks for another primary, who will fill this copy
//! ```
//!
//! Why the longest log is right: only one primary orders under one configuration version, it orders only in
//! an activated configuration, and before that all certain members were equal. So the logs of the certain
//! members are prefixes of one log, and what was acknowledged is in each of them.

pub(super) mod cold;
mod commit;
mod confirm;
mod fill;
mod leases;
mod lost;
mod order;
mod peer;
mod repair;
mod retry;
mod rollback;
mod scrub;
mod split;
mod takeover;
mod verdict;
mod versions;

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use protocol::DataServerId;
use protocol::data::{DataError, DataRequest};
use protocol::map::{Member, PgChange, PgConfig};
use protocol::mask::WriteMask;
use protocol::meta::PgReport;
use protocol::replication::PeerMessage;

use super::comparison;
use super::group::Group;
use super::types::{Context, Output, RequestToken, Tick};
use super::versions::Versioning;
use commit::{HeldRead, HeldSync, Pending};
use confirm::Unconfirmed;
use leases::Leases;
use peer::{Peer, PeerRole, Stage};
use repair::Repair;
use rollback::Doubt;
use scrub::Scrub;
use split::Split;

/// How soon a proposal that had no effect is made again, in milliseconds.
const PROPOSE_AGAIN_MS: u64 = 1000;
/// So long after a member's primary lease has ended, the metadata leader has noticed if it is dead.
const NOTICED_MARGIN_MS: u64 = 300;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    TakingOver,
    Ready,
    Active,
    Broken,
}

/// A client's request on its way.
#[derive(Clone, Debug)]
pub(super) struct Request {
    pub(super) token: RequestToken,
    pub(super) body: DataRequest,
    pub(super) payload: Bytes,
    /// Of a write that changes only some bytes of its range.
    pub(super) mask: Option<WriteMask>,
    pub(super) versioning: Option<Versioning>,
    /// A request about all chunks of a file is done with those before this one.
    pub(super) next_chunk: u64,
    pub(super) carried: cold::Carried,
}

#[derive(Debug)]
pub(super) struct Primary {
    phase: Phase,
    /// When this server learned that it is primary.
    since: Tick,
    peers: BTreeMap<DataServerId, Peer>,
    last_link: u64,
    /// Who was asked for the end of its log, on which link.
    fetching: Option<(DataServerId, u64)>,
    /// Everything up to here is written by all certain members.
    committed: u64,
    /// The end of the log when it began to serve.
    inherited: u64,
    pending: VecDeque<Pending>,
    pending_bytes: usize,
    reads: Vec<HeldRead>,
    syncs: Vec<HeldSync>,
    /// A member that has been silent for longer than a dead one's session lasts.
    waits_for: Option<DataServerId>,
    unconfirmed: Unconfirmed,
    queue: VecDeque<Request>,
    repairs: BTreeMap<u64, Repair>,
    last_repair: u64,
    doubt: Option<Doubt>,
    proposal: Option<(u64, PgChange, Tick)>,
    /// Bytes that may still be pushed.
    credit: i64,
    scrub: Scrub,
    split: Split,
    leases: Leases,
    pub(super) cold: cold::Cold,
}

impl Primary {
    /// Takes over.
    pub(super) fn new(g: &mut Group, cx: &mut Context<'_>) -> Self {
        let mut primary = Primary {
            phase: Phase::TakingOver,
            since: cx.now,
            peers: BTreeMap::new(),
            last_link: 0,
            fetching: None,
            committed: 0,
            inherited: 0,
            pending: VecDeque::new(),
            pending_bytes: 0,
            reads: Vec::new(),
            syncs: Vec::new(),
            waits_for: None,
            unconfirmed: Unconfirmed::default(),
            queue: VecDeque::new(),
            repairs: BTreeMap::new(),
            last_repair: 0,
            doubt: None,
            proposal: None,
            credit: 0,
            scrub: Scrub::default(),
            split: Split::default(),
            leases: Leases::default(),
            cold: cold::Cold::default(),
        };
        g.stats.recount();
        primary.adopt_members(g, cx);
        primary.continue_takeover(g, cx);
        primary
    }

    /// The configuration changed and this server is still primary. False if it has to take over anew.
    pub(super) fn handle_config(&mut self, g: &mut Group, cx: &mut Context<'_>) -> bool {
        let goes_on = match self.phase {
            Phase::Active => g.config().activated,
            Phase::Ready => g.config().activated && self.certain_unchanged(g.config()),
            Phase::TakingOver | Phase::Broken => false,
        };
        if !goes_on {
            return false;
        }
        self.adopt_members(g, cx);
        if self.phase == Phase::Ready {
            self.activate(g, cx);
        }
        self.advance(g, cx);
        true
    }

    /// Everything that clients wait for is refused: somebody else may be primary.
    pub(super) fn resign(&mut self, g: &mut Group) {
        let version = g.version();
        self.refuse_all(g, &DataError::NotPrimary { version });
    }

    pub(super) fn committed(&self) -> u64 {
        self.committed
    }

    /// When it became primary.
    pub(super) fn since(&self) -> Tick {
        self.since
    }

    /// The takeover goes on under a newer configuration; what may be dropped depends on when it began.
    pub(super) fn keep_since(&mut self, since: Tick) {
        self.since = since;
    }

    #[cfg(test)]
    pub(super) fn phase_name(&self) -> &'static str {
        match self.phase {
            Phase::TakingOver => "taking over",
            Phase::Ready => "ready",
            Phase::Broken => "broken",
            Phase::Active if !self.repairs.is_empty() => "repairing",
            Phase::Active if self.wants_credit() => "filling",
            Phase::Active if self.scrub.is_pulling() => "replacing",
            Phase::Active => "active",
        }
    }

    pub(super) fn is_active(&self) -> bool {
        self.phase == Phase::Active
    }

    pub(super) fn handle_tick(&mut self, g: &mut Group, cx: &mut Context<'_>) {
        if self.phase == Phase::Active && !cx.leased() {
            // Who waits may find another primary; what is ordered stays ordered.
            let why = "this server has lost contact with the metadata cluster".to_owned();
            self.refuse_all(g, &DataError::Unavailable(why));
        }
        self.watch_peers(g, cx);
        self.retry_repairs(g, cx.now);
        self.continue_takeover(g, cx);
        self.advance(g, cx);
        self.tell_committed(g, cx);
        self.pump_fills(g, cx);
        self.pump_scrub(g, cx);
        self.prepare_promotions(g);
        self.propose(g, cx);
        if let Err(error) = g.stats.step(&g.copy, cx) {
            g.note("counting objects", error);
        }
    }

    /// A message from a member.
    pub(super) fn handle_message(
        &mut self,
        g: &mut Group,
        cx: &mut Context<'_>,
        from: DataServerId,
        message: PeerMessage,
        payload: Bytes,
    ) {
        let Some(peer) = self.peers.get_mut(&from) else { return };
        let (version, link) = match &message {
            PeerMessage::Refused { version, link } => {
                let (version, link) = (*version, *link);
                return self.handle_refusal(g, from, (version, link), cx.now);
            }
            PeerMessage::Hello { .. } | PeerMessage::Stream { .. } | PeerMessage::Committed { .. } => return,
            PeerMessage::Status { version, link, .. }
            | PeerMessage::Ack { version, link, .. }
            | PeerMessage::Tail { version, link, .. }
            | PeerMessage::Blocks { version, link, .. }
            | PeerMessage::NeedObject { version, link, .. }
            | PeerMessage::Scrubbed { version, link, .. }
            | PeerMessage::Verified { version, link, .. } => (*version, *link),
        };
        if version != g.version() || link != peer.link {
            return;
        }
        match message {
            PeerMessage::Ack { written, durable, processed, room, .. } => {
                peer.room = room;
                if peer.acknowledge(written, durable, processed) {
                    peer.waiting_since = None;
                    peer.quiet_since = None;
                }
                self.continue_takeover(g, cx);
            }
            PeerMessage::Status { common, head, stray, fill, written, durable, room, split_at, .. } => {
                peer.room = room;
                peer.written = written;
                peer.durable = durable;
                let status = peer::PeerStatus { common, head, stray, fill, split_at };
                self.handle_status(g, cx, from, status);
            }
            PeerMessage::Tail { after, entries, .. } => {
                self.handle_tail(g, cx, from, after, entries, payload)
            }
            PeerMessage::Blocks { id, found, stored, .. } => {
                if !self.handle_pulled(g, cx, id, found, &stored, &payload) {
                    self.handle_blocks(g, cx, from, id, found.map(|(_, crc)| crc), payload);
                }
            }
            PeerMessage::NeedObject { object, .. } => self.handle_need(from, object),
            PeerMessage::Scrubbed { id, upto, objects, .. } if id & comparison::MARK != 0 => {
                if let Some(fill) = &mut peer.fill {
                    fill.comparison.take_answer(id, upto, objects);
                }
            }
            PeerMessage::Scrubbed { id, upto, objects, .. } => self.handle_scrubbed(from, id, upto, objects),
            PeerMessage::Verified { id, damaged, .. } => self.handle_verified(from, id, damaged),
            PeerMessage::Refused { .. }
            | PeerMessage::Hello { .. }
            | PeerMessage::Stream { .. }
            | PeerMessage::Committed { .. } => {}
        }
        self.advance(g, cx);
        self.pump_fills(g, cx);
        self.pump_scrub(g, cx);
        self.prepare_promotions(g);
        self.propose(g, cx);
    }

    /// The connection to a server was lost or came back: start over with it.
    pub(super) fn handle_link(
        &mut self,
        g: &mut Group,
        cx: &mut Context<'_>,
        server: DataServerId,
        up: bool,
    ) {
        let link = self.last_link + 1;
        let Some(peer) = self.peers.get_mut(&server) else { return };
        match peer.stage {
            Stage::Idle => {}
            _ if up => {
                self.last_link = link;
                peer.restart(g, link, cx.now);
            }
            _ => peer.stage = Stage::Probing(cx.now),
        }
    }

    /// May push this many bytes more.
    pub(super) fn grant(&mut self, bytes: i64) {
        // What was not used is not saved up beyond one object.
        self.credit = (self.credit + bytes).min(bytes.max(8 << 20));
    }

    pub(super) fn wants_credit(&self) -> bool {
        self.peers.values().any(|peer| peer.fill.is_some() && peer.stage == Stage::Streaming)
    }

    /// Its own and those of certain members that answer: `min_size` keeps dead ones in the list.
    pub(super) fn whole_copies(&self) -> usize {
        1 + self.peers.values().filter(|peer| peer.role == PeerRole::Certain && peer.is_whole()).count()
    }

    /// Whether it wants credit and has used up what it was given.
    pub(super) fn lacks_credit(&self) -> bool {
        self.credit <= 0 && self.wants_credit()
    }

    pub(super) fn report(&self, g: &Group) -> PgReport {
        let recovering = self.peers.values().filter_map(|peer| {
            let fill = peer.fill.as_ref()?;
            let behind_cursor = match fill.cursor {
                protocol::replication::Cursor::End => 0,
                _ => g.stats.objects.saturating_sub(fill.pushed).max(1),
            };
            Some(fill.missing.len() as u64 + behind_cursor + u64::from(fill.current.is_some()))
        });
        let waiting = self.peers.values().filter(|p| p.role != PeerRole::Certain && p.fill.is_none()).count();
        let known = recovering.sum::<u64>();
        let recovering_bytes = known.saturating_mul(g.stats.bytes / g.stats.objects.max(1));
        let recovering = known + waiting as u64;
        let scrub = g.copy.scrub;
        let (objects, bytes, waits_for) = (g.stats.objects, g.stats.bytes, self.waits_for);
        PgReport { objects, bytes, recovering, recovering_bytes, scrub, waits_for }
    }

    fn handle_refusal(&mut self, g: &mut Group, from: DataServerId, (version, link): (u64, u64), now: Tick) {
        if version > g.version() {
            g.outputs.push_back(Output::FetchMap);
        }
        let Some(peer) = self.peers.get_mut(&from).filter(|peer| peer.link == link) else { return };
        if let Stage::Streaming | Stage::Parked = peer.stage {
            // Starts over at the next tick.
            peer.stage = Stage::Probing(Tick(0));
            peer.refused_at = Some(now);
        }
    }

    fn certain_unchanged(&self, config: &PgConfig) -> bool {
        let known = self.peers.values().filter(|peer| peer.role == PeerRole::Certain).map(|peer| peer.member);
        let known: Vec<Member> = known.collect();
        config.certain().filter(|member| Some(member.server) != config.primary).all(|m| known.contains(m))
    }

    /// Takes the members from the configuration, and starts a link with each that is needed now.
    fn adopt_members(&mut self, g: &mut Group, cx: &mut Context<'_>) {
        let me = g.me.server;
        let config = g.config().clone();
        let mut old = std::mem::take(&mut self.peers);
        let in_sync = config.in_sync.iter().map(|member| {
            let role = if member.uncertain { PeerRole::Uncertain } else { PeerRole::Certain };
            (*member, role)
        });
        let learners = config.learners.iter().map(|member| (*member, PeerRole::Learner));
        for (member, role) in in_sync.chain(learners).filter(|(member, _)| member.server != me) {
            let same_start = |peer: &Peer| {
                (peer.member.store, peer.member.incarnation) == (member.store, member.incarnation)
            };
            let mut peer = match old.remove(&member.server).filter(same_start) {
                Some(mut peer) => {
                    peer.member = member;
                    peer.role = role;
                    peer.is_ruled_out = false;
                    peer.counting = peer.counting.filter(|_| role != PeerRole::Certain);
                    peer
                }
                None => Peer::new(member, role),
            };
            if role == PeerRole::Certain || self.phase == Phase::Active {
                self.last_link += 1;
                peer.restart(g, self.last_link, cx.now);
            }
            self.peers.insert(member.server, peer);
        }
        self.proposal = None;
        self.fetching = None;
    }

    /// Starts silent links over, and notes who keeps the group waiting.
    fn watch_peers(&mut self, g: &mut Group, cx: &mut Context<'_>) {
        let head = g.copy.head().sequence;
        let Self { peers, last_link, phase, fetching, .. } = self;
        if g.stalled {
            // What they say is not read before this store has room again.
            peers.values_mut().for_each(|peer| (peer.waiting_since, peer.quiet_since) = (None, None));
            return;
        }
        for peer in peers.values_mut() {
            let is_probed = matches!(peer.stage, Stage::Probing(_));
            peer.unanswered_since = peer.unanswered_since.or(Some(cx.now)).filter(|_| is_probed);
            let asked = *fetching == Some((peer.member.server, peer.link));
            let filled = *phase == Phase::TakingOver && peer.fill.is_some();
            let awaited = peer.is_awaited(head) || asked || filled;
            if !awaited {
                peer.waiting_since = None;
            } else if peer.waiting_since.is_none() {
                peer.waiting_since = Some(cx.now);
            }
            // One that is to become certain has something to say until it has everything.
            let is_behind = peer.written < head || peer.durable < peer.sync_sent;
            let catches_up = !peer.needed() && peer.is_whole() && is_behind;
            if !peer.has_in_flight() && !catches_up {
                peer.quiet_since = None;
            } else if peer.quiet_since.is_none() {
                peer.quiet_since = Some(cx.now);
            }
            let quiet_ms = peer.quiet_since.map_or(0, |since| cx.now.since(since));
            // While it is filled, it has nothing to say before the next piece comes.
            let waiting = peer.waiting_since.filter(|_| peer.fill.is_none());
            let silent_ms = waiting.map_or(0, |since| cx.now.since(since.max(peer.link_since)));
            let lags = !peer.needed() && peer.in_flight_bytes > g.settings.lag_bytes;
            let start_over = match peer.stage {
                Stage::Idle => false,
                Stage::Probing(since) => cx.now.since(since) >= g.settings.retry_ms,
                // A message may have been lost without anybody noticing.
                Stage::Parked | Stage::Streaming => {
                    lags || silent_ms.max(quiet_ms) >= 2 * g.settings.retry_ms
                }
            };
            if start_over {
                *last_link += 1;
                peer.restart(g, *last_link, cx.now);
            }
            peer.ask_for_room(g, cx.now);
        }
    }

    /// Proposes the most urgent change of the configuration.
    fn propose(&mut self, g: &mut Group, cx: &mut Context<'_>) {
        let is_overdue = |peer: &&Peer| {
            peer.needed()
                && peer.waiting_since.is_some_and(|since| cx.now.since(since) >= g.settings.grace_ms)
        };
        self.waits_for = self.peers.values().find(is_overdue).map(|peer| peer.member.server);
        let Some(change) = self.wanted_change(g, cx) else { return };
        let version = g.version();
        let repeats = self.proposal.as_ref().is_some_and(|(v, made, at)| {
            *v == version && *made == change && cx.now.since(*at) < PROPOSE_AGAIN_MS
        });
        if !repeats {
            self.proposal = Some((version, change.clone(), cx.now));
            g.outputs.push_back(Output::Propose { version, change });
        }
    }

    fn wanted_change(&self, g: &Group, cx: &Context<'_>) -> Option<PgChange> {
        match self.phase {
            Phase::Broken => {
                let others = g.config().deputies(g.me.server).next().is_some();
                let recovered = if others { None } else { self.recovered(g) };
                return Some(recovered.map_or(PgChange::Resign, PgChange::MakeCertain));
            }
            Phase::Ready if !g.config().activated && !self.divides_first(g) => {
                return Some(PgChange::Activate);
            }
            Phase::Ready | Phase::TakingOver | Phase::Active => {}
        }
        // An unreachable predecessor may serve reads until its lease has ended for certain.
        let patient = self.phase != Phase::Active && cx.now.since(self.since) < g.predecessor_ms();
        let is_silent = |peer: &&Peer| {
            peer.waiting_since
                .is_some_and(|since| cx.now.since(since) >= g.member_timeout_ms(peer.member.server))
        };
        let silent: Vec<&Peer> = self.peers.values().filter(is_silent).filter(|_| !patient).collect();
        if !silent.is_empty()
            && let Some(others_reach_them) = self.is_cut_off(g, cx)
        {
            return others_reach_them.then_some(PgChange::Resign);
        }
        // One that has to stay keeps nobody from becoming a member, who may be what the group waits for.
        if let Some(peer) = silent.iter().find(|peer| may_be_dropped(g, peer.member.server)) {
            return Some(PgChange::Drop(peer.member.server));
        }
        if self.phase != Phase::Active && !self.divides_first(g) {
            return None;
        }
        if g.is_undivided() {
            // Who is made certain now would not have the child.
            return self.wanted_split(g, cx.now);
        }
        let caught_up = self
            .peers
            .values()
            .find(|peer| peer.is_whole() && peer.counting.is_some_and(|from| peer.durable >= from))?;
        let member = Member { uncertain: false, ..caught_up.member };
        Some(match caught_up.role {
            PeerRole::Uncertain => PgChange::MakeCertain(member),
            PeerRole::Learner | PeerRole::Certain => PgChange::Promote(member),
        })
    }

    /// Whether this server rather than the members is cut off: several are needed and none answers. Dropping one of
    /// them would not help, and it may be the one that could lead. `Some(true)` once the metadata cluster would have
    /// noticed their death: then another shall lead, who reaches those that this one does not.
    fn is_cut_off(&self, g: &Group, cx: &Context<'_>) -> Option<bool> {
        let waits = |peer: &Peer| peer.waiting_since.map_or(0, |since| cx.now.since(since));
        let needed = || self.peers.values().filter(|peer| peer.needed());
        let shortest = needed().map(waits).min()?;
        let timeout = needed().map(|peer| g.member_timeout_ms(peer.member.server)).min()?;
        let are_unreachable = needed().all(|peer| g.is_unreachable(peer.member.server));
        let noticed_ms =
            if are_unreachable { g.predecessor_ms() + NOTICED_MARGIN_MS } else { g.settings.grace_ms };
        (needed().count() >= 2 && shortest >= timeout / 2).then_some(shortest >= noticed_ms)
    }

    /// Members that hold everything: from now on nothing is acknowledged without them, and they make durable
    /// what they have. Both must be true before they are proposed for the in-sync set (DESIGN 7, rule 3).
    fn prepare_promotions(&mut self, g: &mut Group) {
        if self.phase != Phase::Active || g.is_undivided() {
            return;
        }
        let head = g.copy.head().sequence;
        for peer in self.peers.values_mut() {
            if peer.role == PeerRole::Certain || !peer.is_whole() {
                continue;
            }
            if peer.counting.is_none()
                && peer.written >= head.saturating_sub(g.settings.window_ops as u64 / 2)
            {
                peer.counting = Some(head);
            }
            if let Some(from) = peer.counting {
                peer.sync(g, from);
            }
        }
    }
}

/// Whether enough members remain without a server.
fn may_be_dropped(g: &Group, server: DataServerId) -> bool {
    let remaining = g.config().certain().filter(|member| member.server != server).count();
    g.config().in_sync_member(server).is_none() || remaining >= g.view.min_size
}

//! A new primary: finds the longest log, brings every certain member to its end, activates.

use bytes::Bytes;
use protocol::DataServerId;
use protocol::map::{Member, RESTORE_RAISES};
use protocol::replication::{Fill, LogEntry, LogOp, Position, StreamBody, Unit};
use std::collections::BTreeSet;

use super::leases::Leases;
use super::peer::{FillProgress, Peer, PeerRole, PeerStatus, Stage};
use super::split::lacks_child;
use super::{Phase, Primary};
use crate::pg::copy::{Tail, split_tail};
use crate::pg::group::Group;
use crate::pg::types::Context;
use crate::pg::{cold, versions};
use crate::store::StoreError;
use protocol::replication::Cursor;

impl Primary {
    pub(super) fn handle_status(
        &mut self,
        g: &mut Group,
        cx: &mut Context<'_>,
        from: DataServerId,
        status: PeerStatus,
    ) {
        let Some(peer) = self.peers.get_mut(&from) else { return };
        if !matches!(peer.stage, Stage::Probing(_)) {
            return;
        }
        peer.status = Some(status);
        peer.split_at = peer.status.as_ref().map_or(Position::default(), |status| status.split_at);
        peer.stage = Stage::Parked;
        match self.phase {
            Phase::TakingOver => return self.continue_takeover(g, cx),
            // An incomplete or damaged copy is no model for others. One that may lead in its place must have what it has on
            // its disk.
            Phase::Broken => {
                if peer.role == PeerRole::Uncertain {
                    peer.stream(g, StreamBody::Sync, Bytes::new());
                }
                return;
            }
            Phase::Ready | Phase::Active => {}
        }
        let role = peer.role;
        let brought = bring_up(g, cx, peer);
        self.judge_damage(g, cx, from, role, brought);
    }

    /// Operations that a certain member lacks were never acknowledged, and may be nowhere but here. If they cannot be read,
    /// filling it would have it give up acknowledged bytes for some that nobody has. So another member leads: it takes the
    /// operations from whoever can read them, or has them undone. An uncertain member stays parked
    /// while it may be [reinstated](super::rollback).
    fn judge_damage(
        &mut self,
        g: &mut Group,
        cx: &mut Context<'_>,
        of: DataServerId,
        role: PeerRole,
        brought: BroughtUp,
    ) {
        let has_quorum = self.has_quorum(g);
        let stays_whole = role == PeerRole::Certain;
        if brought == BroughtUp::Damaged && stays_whole {
            self.phase = Phase::Broken;
            self.resign(g);
        } else if brought == BroughtUp::Damaged
            && let Some(peer) = self.peers.get_mut(&of)
            && (has_quorum || !peer.may_be_reinstated())
            && let Some(status) = peer.status.clone()
        {
            // The object that cannot be read here is copied once it is repaired.
            start_fill(g, cx, peer, status);
        }
    }

    /// Goes as far as the answers of the members allow.
    pub(in crate::pg) fn continue_takeover(&mut self, g: &mut Group, cx: &mut Context<'_>) {
        if self.phase != Phase::TakingOver || g.stalled {
            return;
        }
        if g.copy.fill.is_some() {
            tracing::error!(
                "placement group {}: this copy is incomplete and cannot lead; another member has to",
                g.copy.pg
            );
            self.phase = Phase::Broken;
            return self.ask_uncertain(g, cx);
        }
        if g.copy.pg_num < g.config().pg_num {
            tracing::error!(
                "placement group {}: this copy was never split and cannot lead; another member has to",
                g.copy.pg
            );
            self.phase = Phase::Broken;
            return;
        }
        let answered = |peer: &Peer| matches!(peer.stage, Stage::Parked | Stage::Streaming);
        if !self.certain().all(answered) {
            return;
        }
        if self.fetch_longer_log(g) {
            return;
        }
        let parked = |p: &&mut Peer| p.role == PeerRole::Certain && p.stage == Stage::Parked;
        let brought = self.peers.values_mut().filter(parked).map(|p| (p.member.server, bring_up(g, cx, p)));
        for (server, brought) in brought.collect::<Vec<_>>() {
            self.judge_damage(g, cx, server, PeerRole::Certain, brought);
        }
        if self.phase == Phase::Broken {
            return;
        }
        let head = g.copy.head().sequence;
        let complete = |peer: &Peer| peer.is_whole() && peer.written >= head;
        let ready = g.copy.reached().written >= head;
        if ready && self.certain().all(complete) {
            self.phase = Phase::Ready;
            if g.config().activated {
                self.activate(g, cx);
            }
        }
    }

    /// Members that may have lost something are asked what they have: see [`Self::recovered`].
    pub(super) fn ask_uncertain(&mut self, g: &mut Group, cx: &Context<'_>) {
        for peer in self.peers.values_mut().filter(|peer| peer.role == PeerRole::Uncertain) {
            self.last_link += 1;
            peer.restart(g, self.last_link, cx.now);
        }
    }

    /// An uncertain member that turns out to have lost nothing that was acknowledged, so that it may lead in the place of
    /// this copy, which lacks objects or the group that was split off. Acknowledged is at most what this copy had when it
    /// became incomplete; and whoever has an operation on its disk has all that come before it, as a store keeps them in
    /// their order.
    pub(super) fn recovered(&self, g: &Group) -> Option<Member> {
        let (had, split) = match &g.copy.fill {
            Some(fill) if fill.cursor == Cursor::End => (fill.base.sequence, None),
            None if lacks_child(g) => (g.copy.head().sequence, Some(g.copy.head())),
            // A backfill says nothing of what the copy had.
            _ => return None,
        };
        let has_all = |peer: &&Peer| {
            let common = peer.status.as_ref().filter(|status| status.fill.is_none()).and_then(|s| s.common);
            let is_there = common.is_some_and(|common| common.sequence >= had) && peer.durable >= had;
            let has_child = split.is_none_or(|split| peer.split_at == split);
            has_child && is_there
        };
        let uncertain = |peer: &&Peer| peer.role == PeerRole::Uncertain && peer.stage == Stage::Parked;
        let found = self.peers.values().filter(uncertain).filter(has_all).max_by_key(|peer| peer.durable)?;
        Some(Member { uncertain: false, ..found.member })
    }

    fn certain(&self) -> impl Iterator<Item = &Peer> {
        self.peers.values().filter(|peer| peer.role == PeerRole::Certain)
    }

    /// Asks the most advanced member for what is missing here, if one is ahead. True while that is going on.
    fn fetch_longer_log(&mut self, g: &mut Group) -> bool {
        let head = g.copy.head();
        let parked = |p: &&mut Peer| p.role == PeerRole::Certain && p.stage == Stage::Parked && !p.unreadable;
        let ahead = self.peers.values_mut().filter(parked);
        let longest = ahead.max_by_key(|p| p.status.as_ref().map_or(0, |s| s.whole_to().sequence));
        let Some(peer) = longest else { return false };
        let Some(status) = peer.status.as_ref().filter(|s| s.whole_to().sequence > head.sequence) else {
            return false;
        };
        // Its log must contain all of this one as it was when the member was asked.
        if status.common.is_none_or(|common| common.sequence < peer.greeted_head) {
            tracing::error!(
                "placement group {}: server {} is ahead, but its log and this one part before {head:?}",
                g.copy.pg,
                peer.member.server
            );
            self.phase = Phase::Broken;
            return true;
        }
        let asked = (peer.member.server, peer.link);
        if self.fetching != Some(asked) {
            self.fetching = Some(asked);
            peer.stream(g, StreamBody::FetchTail { after: head }, Bytes::new());
        }
        true
    }

    /// Operations that this server lacked.
    pub(super) fn handle_tail(
        &mut self,
        g: &mut Group,
        cx: &mut Context<'_>,
        from: DataServerId,
        after: Position,
        entries: Vec<(LogEntry, u32)>,
        payload: Bytes,
    ) {
        let asked = self.peers.get(&from).map(|peer| (from, peer.link));
        if self.phase != Phase::TakingOver || self.fetching != asked || after != g.copy.head() {
            return;
        }
        self.fetching = None;
        if entries.is_empty() {
            // Bit rot took operations that were never acknowledged, as this member lacks them: they are undone.
            if let Some(peer) = self.peers.get_mut(&from) {
                tracing::warn!(
                    "placement group {}: server {from} cannot read what it alone has; that is undone",
                    g.copy.pg
                );
                peer.unreadable = true;
            }
            return self.continue_takeover(g, cx);
        }
        let refused = match split_tail(after, entries, payload) {
            Ok(split) => match g.copy.execute_tail(cx, split, &g.ordered(&BTreeSet::new())) {
                Ok(()) => None,
                Err(error @ StoreError::Corrupt { .. }) => {
                    g.note("taking over operations", error);
                    self.phase = Phase::Broken;
                    return;
                }
                Err(error) => {
                    let why = error.to_string();
                    g.note("taking over operations", error);
                    Some(why)
                }
            },
            Err(why) => Some(why.to_owned()),
        };
        match refused {
            None => self.continue_takeover(g, cx),
            Some(why) => {
                tracing::warn!(
                    "placement group {}: what server {from} sent is not usable ({why}); asking again",
                    g.copy.pg
                );
                if let Some(peer) = self.peers.get_mut(&from) {
                    peer.stage = Stage::Probing(cx.now);
                }
            }
        }
    }

    /// The configuration says that the group serves.
    pub(super) fn activate(&mut self, g: &mut Group, cx: &mut Context<'_>) {
        self.phase = Phase::Active;
        self.leases = Leases::after_predecessor(cx.now, &g.settings);
        self.inherited = g.copy.head().sequence;
        // So many operations may never have been acknowledged, and be nowhere but here.
        let doubtful = if self.may_be_overruled(g) { g.settings.window_ops as u64 } else { 0 };
        self.committed = self.inherited.saturating_sub(doubtful);
        // What was taken over from others was not counted.
        g.stats.recount();
        tracing::info!("placement group {} serves under configuration {}", g.copy.pg, g.version());
        // Some of the others may have been asked for blocks.
        for peer in self.peers.values_mut().filter(|peer| peer.stage != Stage::Streaming) {
            self.last_link += 1;
            peer.restart(g, self.last_link, cx.now);
        }
    }
}

/// What came of [`bring_up`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BroughtUp {
    /// The member is on its way.
    OnItsWay,
    /// What it lacks cannot be read here.
    Damaged,
}

/// A learner's copy from before a restore may be of a history that was rolled back, and has used the same positions.
fn may_be_foreign(g: &Group, peer: &Peer, status: &PeerStatus) -> bool {
    let written = status.head.version;
    peer.role == PeerRole::Learner && written > 0 && written.saturating_add(RESTORE_RAISES) <= g.version()
}

/// Brings a member that answered to the end of the log, by operations if few are missing, else by objects.
fn bring_up(g: &mut Group, cx: &mut Context<'_>, peer: &mut Peer) -> BroughtUp {
    let Some(status) = peer.status.clone() else { return BroughtUp::OnItsWay };
    if may_be_foreign(g, peer, &status) {
        start_fill(g, cx, peer, status);
        return BroughtUp::OnItsWay;
    }
    let log = &g.copy.log;
    let whole = status.fill.is_none();
    let prefix = whole && log.contains(status.head);
    if prefix && status.head == log.head() {
        peer.stage = Stage::Streaming;
        recheck(g, cx, peer, status);
        return BroughtUp::OnItsWay;
    }
    if log.contains(status.head) && bring_to_split(g, cx, peer, &status) {
        return BroughtUp::OnItsWay;
    }
    let log = &g.copy.log;
    let missing = log.after(status.head.sequence);
    let splits = missing.clone().any(|entry| matches!(entry.op, LogOp::Split { .. }));
    let overtakes = versions::tail_overtakes(missing.clone().map(|entry| &entry.op))
        || cold::tail_overtakes(missing.clone().take(g.settings.window_ops));
    let (count, bytes) = missing.fold((0, 0), |(n, bytes), entry| (n + 1, bytes + entry.op.payload_len()));
    let fits = count == 1 || (count <= g.settings.window_ops && bytes <= g.settings.window_bytes);
    // Only a fill can wait.
    let lacks_room = bytes > 0 && peer.role == PeerRole::Learner && peer.waits_for_room();
    if !prefix || !fits || splits || lacks_room {
        start_fill(g, cx, peer, status);
        return BroughtUp::OnItsWay;
    }
    match g.copy.tail(cx, status.head.sequence, usize::MAX) {
        Ok(Tail { damage: None, .. }) if overtakes => {
            start_fill(g, cx, peer, status);
            BroughtUp::OnItsWay
        }
        Ok(Tail { entries, payload, damage: None }) => {
            peer.stage = Stage::Streaming;
            peer.stream(g, StreamBody::Tail { after: status.head, entries }, payload);
            recheck(g, cx, peer, status);
            BroughtUp::OnItsWay
        }
        Ok(Tail { damage: Some(error), .. }) | Err(error) => {
            g.note("reading operations for a member", error);
            BroughtUp::Damaged
        }
    }
}

/// Sends the objects with lost blocks to a member that has been sent every operation.
fn recheck(g: &mut Group, cx: &mut Context<'_>, peer: &mut Peer, status: PeerStatus) {
    if !peer.objects_to_recheck(g).is_empty() {
        start_fill(g, cx, peer, status);
    }
}

/// A member that lacks nothing but a split that is not divided yet executes it itself, so that it has the child too; also
/// one whose copy is incomplete, which is filled afterwards. True if that is so.
fn bring_to_split(g: &mut Group, cx: &Context<'_>, peer: &mut Peer, status: &PeerStatus) -> bool {
    let missing: Vec<LogEntry> = g.copy.log.after(status.head.sequence).take(2).cloned().collect();
    let [entry] = &missing[..] else { return false };
    if !matches!(entry.op, LogOp::Split { .. }) || !g.is_undivided() {
        return false;
    }
    peer.split_at = entry.position;
    peer.stage = Stage::Streaming;
    let body = StreamBody::Tail { after: status.head, entries: vec![(entry.clone(), 0)] };
    peer.stream(g, body, Bytes::new());
    if status.fill.is_some() {
        // From its next answer on.
        peer.stage = Stage::Probing(cx.now);
    }
    true
}

fn start_fill(g: &mut Group, cx: &mut Context<'_>, peer: &mut Peer, status: PeerStatus) {
    let log = &g.copy.log;
    let common = if log.contains(status.head) { Some(status.head) } else { status.common };
    let common = common.filter(|common| log.contains(*common));
    // Across a split everything is copied: what moved away says nothing any more.
    let splits = |common: &Position| {
        let stray = status.stray.iter().copied();
        log.units_after(common.sequence).chain(stray).any(|unit| unit == Unit::Group)
    };
    let common = common.filter(|common| !splits(common) && !may_be_foreign(g, peer, &status));
    let had = status.fill.as_ref().map(|fill| fill.base);
    // They may be damaged, which their checksums would not show. So the member keeps them on its list.
    let given_up =
        status.fill.iter().flat_map(|fill| &fill.missing).filter(|unit| matches!(unit, Unit::Object(_)));
    let given_up: BTreeSet<Unit> = given_up.copied().take(g.settings.fill_objects_max).collect();
    let (cursor, missing, base) = match common {
        Some(common) => {
            let cursor = status.fill.as_ref().map_or(Cursor::End, |fill| fill.cursor);
            let ours = common == status.head;
            let stray = if ours { Vec::new() } else { status.stray };
            let mut missing: BTreeSet<Unit> =
                stray.into_iter().chain(log.units_after(common.sequence)).collect();
            let unfinished = status.fill.into_iter().flat_map(|fill| fill.missing);
            missing.extend(unfinished);
            missing.extend(peer.objects_to_recheck(g).into_iter().map(Unit::Object));
            match is_list_short(g, cx, &missing) {
                // What it had beyond the common history was given up after a loss of power.
                true => {
                    (cursor, missing, had.filter(|had| had.sequence <= common.sequence).unwrap_or(common))
                }
                false => (Cursor::Start, BTreeSet::new(), Position::default()),
            }
        }
        None => (Cursor::Start, BTreeSet::new(), Position::default()),
    };
    let inodes: BTreeSet<Unit> = missing.iter().filter(|u| matches!(u, Unit::Inode(_))).copied().collect();
    let missing: BTreeSet<Unit> = missing.into_iter().filter(|unit| wanted(*unit, cursor, &inodes)).collect();
    let is_compared = |unit: &&Unit| matches!(unit, Unit::Object(object) if Cursor::At(*object) > cursor);
    let kept = given_up.iter().filter(is_compared);
    let fill = Fill { base, cursor, missing: missing.iter().chain(kept).copied().collect() };
    tracing::info!(
        "placement group {}: filling server {} ({} objects changed, backfill {})",
        g.copy.pg,
        peer.member.server,
        missing.len(),
        if cursor == Cursor::End { "not needed" } else { "needed" }
    );
    peer.stage = Stage::Streaming;
    let table = g.copy.table.image(g.copy.head());
    // When this member leads one day, another one may lack the operations that are in flight now.
    let (floor, log) = g.copy.log.end(4 * g.settings.window_ops);
    let pg_num = g.copy.pg_num;
    if cursor == Cursor::Start {
        peer.split_at = Position::default();
    }
    peer.stream(g, StreamBody::FillStart { floor, log, table, fill, pg_num }, Bytes::new());
    peer.set_barrier(base.sequence);
    peer.fill = Some(FillProgress::new(cursor, missing));
}

/// Whether so many objects can be listed one by one. Those of a file that was cut may be all that it has.
fn is_list_short(g: &Group, cx: &mut Context<'_>, missing: &BTreeSet<Unit>) -> bool {
    let mut left = g.settings.fill_objects_max;
    missing.iter().all(|unit| {
        let objects = match unit {
            // If it cannot be read now, that is noticed when it is copied.
            Unit::Inode(inode) => g.copy.objects_of(cx, inode.0).map_or(1, |objects| objects.len()),
            Unit::Object(_) | Unit::Group => 1,
        };
        let fits = objects <= left;
        left = left.saturating_sub(objects);
        fits
    })
}

/// Leaves out what the backfill brings anyway, and objects of inodes that are copied whole.
fn wanted(unit: Unit, cursor: Cursor, inodes: &BTreeSet<Unit>) -> bool {
    match unit {
        Unit::Inode(_) | Unit::Group => true,
        Unit::Object(object) => Cursor::At(object) <= cursor && !inodes.contains(&Unit::Inode(object.inode)),
    }
}

//! Leading: the sessions of followers, and broadcast.

mod archive;
mod epoch;
mod handover;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::core::{Core, Next};
use crate::gathering::Gathering;
use crate::health::HUNG_MS;
use crate::rounds::Rounds;
use crate::session::{Session, Stage};
use crate::{
    Body, ChangeError, DataUuid, Entry, Membership, MembershipChange, Output, PeerId, Progress, ProposeError,
    ReadError, SnapshotDescriptor, Tick, Zxid,
};

/// Promises beyond are nonsense: at one election per nanosecond nobody gets there.
const EPOCH_MAX: u64 = 1 << 62;
/// What a peer may lack of the committed history when it becomes a voter: so much is made up for in an instant.
const PROMOTION_LAG_MAX: usize = 256;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// Waiting for a quorum that wants to follow (CEPOCH).
    Discovering,
    /// The leader's own promise is being written; only then is the epoch told to anybody, so that an incarnation
    /// that forgot it cannot choose it again.
    Choosing { epoch: u64, token: u64 },
    /// Waiting for a quorum of promises (ACK-E).
    Collecting { epoch: u64 },
    /// Waiting for a quorum that adopted the history (ACK-LD), the leader's own record among them.
    Synchronizing { epoch: u64, token: u64 },
    /// Broadcast.
    Established { epoch: u64 },
}

/// A candidate, or the established leader.
pub(crate) struct Leader {
    phase: Phase,
    sessions: BTreeMap<PeerId, Session>,
    started_at: Tick,
    /// When the synchronization of the quorum last moved.
    progress_at: Tick,
    heartbeat_at: Tick,
    /// When members that are away are told the membership again.
    hello_at: Tick,
    /// Since when this leader is no voter any more.
    removed_at: Option<Tick>,
    /// Until then nothing is proposed, so that a follower gets all there is and can lead instead.
    hands_over_until: Option<Tick>,
    /// Since when proposals are refused because the driver's checkpoints lag.
    log_full_since: Option<Tick>,
    /// When the next part of the inherited history is delivered.
    inherits_at: Option<Tick>,
    rounds: Rounds,
    gathering: Gathering,
    /// Of its own disk.
    laps: crate::health::Laps,
    /// Counter of the last proposal of this epoch.
    counter: u64,
}

impl Leader {
    pub(crate) fn new(core: &Core) -> Leader {
        Leader {
            phase: Phase::Discovering,
            sessions: BTreeMap::new(),
            started_at: core.now,
            progress_at: core.now,
            heartbeat_at: core.now,
            hello_at: core.now,
            removed_at: None,
            hands_over_until: None,
            log_full_since: None,
            inherits_at: None,
            rounds: Rounds::default(),
            gathering: Gathering::default(),
            laps: Default::default(),
            counter: 0,
        }
    }

    /// The epoch, once chosen and promised.
    pub(crate) fn epoch(&self) -> Option<u64> {
        match self.phase {
            Phase::Discovering | Phase::Choosing { .. } => None,
            Phase::Collecting { epoch }
            | Phase::Synchronizing { epoch, .. }
            | Phase::Established { epoch } => Some(epoch),
        }
    }

    /// Peers that are in sync, each with whether its acks count.
    pub(crate) fn followers(&self, core: &Core) -> Vec<(PeerId, bool)> {
        let synced = self.sessions.iter().filter(|(_, session)| session.synced);
        synced.map(|(id, session)| (*id, self.counts(core, *id, session))).collect()
    }

    pub(crate) fn established(&self) -> Option<u64> {
        match self.phase {
            Phase::Established { epoch } => Some(epoch),
            _ => None,
        }
    }

    /// Established, and a quorum was heard lately.
    pub(crate) fn confirmed(&self, core: &Core) -> Option<u64> {
        self.established().filter(|_| self.has_live_quorum(core))
    }

    pub(crate) fn phase_name(&self) -> &'static str {
        match self.phase {
            Phase::Discovering | Phase::Choosing { .. } | Phase::Collecting { .. } => "DISCOVERY",
            Phase::Synchronizing { .. } => "SYNCHRONIZATION",
            Phase::Established { .. } => "BROADCAST",
        }
    }

    // ---- who counts ---------------------------------------------------------------------------------------------

    /// Whether the promises and acks of this session count: its directory is a voter's, whole, and has promised no
    /// epoch later than ours.
    fn counts(&self, core: &Core, peer: PeerId, session: &Session) -> bool {
        core.is_voter(peer, session.uuid) && self.can_count(session)
    }

    fn can_count(&self, session: &Session) -> bool {
        session.may_vote && self.epoch().is_none_or(|epoch| session.accepted_epoch <= epoch)
    }

    /// The session of a directory, if it can count.
    fn session_of(&self, peer: PeerId, uuid: DataUuid) -> Option<&Session> {
        self.sessions.get(&peer).filter(|session| session.uuid == uuid && self.can_count(session))
    }

    fn is_me(core: &Core, peer: PeerId, uuid: DataUuid) -> bool {
        peer == core.id() && uuid == core.record.data_uuid
    }

    /// Whether we, where we vote, and the sessions for which `agrees` holds are a quorum.
    fn is_quorum(&self, core: &Core, agrees: impl Fn(&Session) -> bool) -> bool {
        core.is_quorum(|peer, uuid| {
            Leader::is_me(core, peer, uuid) || self.session_of(peer, uuid).is_some_and(&agrees)
        })
    }

    // ---- time, disk and quorums ---------------------------------------------------------------------------------

    /// Acts on whatever time, disk and messages made due.
    pub(crate) fn advance(&mut self, core: &mut Core) -> Next {
        self.drop_silent(core);
        self.keep_waiting_for_snapshots(core);
        if self.established().is_some() && !core.is_bound_voter() {
            self.removed_at.get_or_insert(core.now);
        }
        if let Some(why) = self.why_step_down(core) {
            if self.epoch().is_none()
                || !self.has_live_quorum(core)
                || matches!(self.phase, Phase::Collecting { .. })
            {
                core.backoff.give_up(None, core.now);
            }
            return Next::Look(why);
        }
        if self.laps.verdict(core.now).is_some() && self.is_dispensable(core) {
            core.yield_leadership();
            return Next::Look("its disk is much slower than those of a quorum");
        }
        match self.phase {
            Phase::Discovering => self.choose_epoch(core),
            Phase::Choosing { epoch, token } if core.storage.is_durable(token) => {
                self.announce_epoch(core, epoch)
            }
            Phase::Collecting { epoch } => {
                if self.is_behind_quorum(core) {
                    return Next::Look("a follower has a newer history");
                }
                self.fix_history(core, epoch);
            }
            Phase::Synchronizing { epoch, token } if core.storage.is_durable(token) => {
                self.establish(core, epoch);
            }
            _ => {}
        }
        if core.now >= self.heartbeat_at {
            self.begin_round(core);
            self.heartbeat_at = core.now.saturating_add(core.config.heartbeat_ms);
            // What the last checkpoint had to leave for followers. The next one comes with the next changes only.
            if self.pinned().is_none_or(|pin| pin >= core.checkpointed) {
                core.compact(core.checkpointed, None);
            }
            self.watch_checkpoints(core);
        }
        if self.established().is_some() && core.now >= self.hello_at {
            self.tell_absent_members(core);
            self.hello_at = core.now.saturating_add(core.config.election_timeout_ms);
        }
        self.count_acks(core);
        self.hands_over_until.take_if(|until| core.now >= *until);
        if self.hands_over_until.is_some() && self.can_hand_over(core) {
            core.yield_leadership();
            return Next::Look("it hands over to another");
        }
        Next::Stay
    }

    pub(crate) fn next_deadline(&self, core: &Core) -> Tick {
        let timeout = core.timeout();
        let silent_at = self.sessions.values().map(|session| core.silent_at(session.heard_at)).min();
        let phase_at = match self.phase {
            Phase::Established { .. } => Tick::MAX,
            Phase::Synchronizing { .. } => self.progress_at.saturating_add(core.sync_timeout()),
            _ => self.started_at.saturating_add(timeout.saturating_mul(2)),
        };
        let others = [silent_at, self.gathering.ends_at(), self.inherits_at, self.hands_over_until];
        others.into_iter().flatten().fold(self.heartbeat_at.min(phase_at), Tick::min)
    }

    fn why_step_down(&self, core: &Core) -> Option<&'static str> {
        let since = |at: Tick| core.now.saturating_sub(at);
        match self.phase {
            // Joining includes waiting for a guard, which lasts up to one election timeout.
            Phase::Discovering | Phase::Choosing { .. } | Phase::Collecting { .. } => {
                let is_late = since(self.started_at) >= core.timeout().saturating_mul(2);
                is_late.then_some("no quorum followed it in time")
            }
            _ if !self.has_live_quorum(core) => Some("no quorum was heard for too long"),
            Phase::Synchronizing { .. } => {
                let stands_still = since(self.progress_at) >= core.sync_timeout();
                stands_still.then_some("the synchronization of its quorum stood still")
            }
            Phase::Established { .. } if self.is_disk_worse_than_quorums(core) => {
                Some("its disk stalls and a quorum's do not")
            }
            Phase::Established { .. } => self.has_handed_over(core).then_some("it is no voter any more"),
        }
    }

    /// The last change is committed, and a quorum of what it led to has that in its records: then no quorum of the
    /// membership before it is needed ever again, whoever else is lost.
    pub(crate) fn is_membership_settled(&self, core: &Core) -> bool {
        let version = core.record.membership.version;
        let is_recorded = core.is_quorum(|peer, uuid| {
            let by_us = Leader::is_me(core, peer, uuid) && core.recorded >= version;
            by_us || self.session_of(peer, uuid).is_some_and(|session| session.recorded >= version)
        });
        self.established().is_some() && core.pending_membership().is_none() && is_recorded
    }

    /// Who is away may have been so when the membership changed, and look for its leader among those who left.
    fn tell_absent_members(&self, core: &mut Core) {
        for peer in core.others().into_iter().filter(|peer| !self.sessions.contains_key(peer)) {
            core.tell_membership(peer);
        }
    }

    fn has_live_quorum(&self, core: &Core) -> bool {
        self.is_quorum(core, |session| !is_silent(session, core))
    }

    /// A stalled disk gives up leadership, unless its quorum stalls too: a change of leader would help nobody.
    fn is_disk_worse_than_quorums(&self, core: &Core) -> bool {
        let healthy = |session: &Session| session.synced && session.stalled_since.is_none();
        !core.disk_ok() && core.is_quorum(|peer, uuid| self.session_of(peer, uuid).is_some_and(healthy))
    }

    fn drop_silent(&mut self, core: &mut Core) {
        let silent: Vec<PeerId> =
            self.sessions.iter().filter(|(_, session)| is_silent(session, core)).map(|(id, _)| *id).collect();
        for peer in silent {
            self.end_session(core, peer);
        }
    }

    fn keep_waiting_for_snapshots(&mut self, core: &Core) {
        let waits = |(peer, session): (&PeerId, &Session)| {
            session.needs_driver() && self.counts(core, *peer, session)
        };
        if self.sessions.iter().any(waits) {
            self.progress_at = core.now;
        }
    }

    fn end_session(&mut self, core: &mut Core, peer: PeerId) {
        if let Some(session) = self.sessions.remove(&peer) {
            stop_snapshot(core, peer, &session);
            core.send(peer, Body::Leave { session: session.id, resigned: false });
        }
    }

    /// Gives everything back: the sessions, and with them the lease.
    pub(crate) fn resign(self, core: &mut Core) {
        core.counters.depositions += u64::from(self.established().is_some());
        for (peer, session) in self.sessions {
            stop_snapshot(core, peer, &session);
            core.send(peer, Body::Leave { session: session.id, resigned: true });
        }
    }

    // ---- followers ----------------------------------------------------------------------------------------------

    pub(crate) fn handle_follower_info(
        &mut self,
        core: &mut Core,
        from: PeerId,
        uuid: DataUuid,
        session: u64,
        accepted_epoch: u64,
        may_vote: bool,
    ) -> Next {
        if accepted_epoch > EPOCH_MAX {
            core.counters.malformed += 1;
            return Next::Stay;
        }
        if !core.is_member(from, uuid) {
            core.counters.foreign += 1;
            core.tell_membership(from);
            core.send(from, Body::Leave { session, resigned: false });
            return Next::Stay;
        }
        let bound = core.is_voter(from, uuid);
        if bound && self.epoch().is_some_and(|epoch| accepted_epoch > epoch) {
            // It promised a later epoch to a candidate that failed, and can never follow this one. Without a later
            // one it would stay outside for as long as we lead.
            core.epoch_floor = core.epoch_floor.max(accepted_epoch);
            return Next::Look("a follower promised a later epoch");
        }
        let answer = self.epoch().map(|epoch| (epoch, self.established().is_some()));
        if let Some(known) = self.sessions.get_mut(&from) {
            if known.id == session {
                core.hear(&mut known.heard_at);
                if let Some((epoch, established)) = answer {
                    known.ask_for_promise(core, from, epoch, established);
                }
                return Next::Stay;
            }
            if !bound && core.is_voter(from, known.uuid) {
                core.counters.foreign += 1;
                return Next::Stay;
            }
            stop_snapshot(core, from, known);
        }
        let mut joined = Session::new(session, uuid, accepted_epoch, may_vote, core.present);
        if let Some((epoch, established)) = answer {
            joined.ask_for_promise(core, from, epoch, established);
        }
        self.sessions.insert(from, joined);
        Next::Stay
    }

    pub(crate) fn handle_ack_epoch(
        &mut self,
        core: &mut Core,
        from: PeerId,
        session_id: u64,
        epoch: u64,
        promise: Stage,
    ) {
        let Some(session) = self.session(core, from, session_id, epoch) else { return };
        if session.stage != (Stage::Discovering { asked: true }) {
            return;
        }
        session.stage = promise;
        core.hear(&mut session.heard_at);
        if matches!(self.phase, Phase::Synchronizing { .. } | Phase::Established { .. }) {
            self.start_sync(core, from, epoch);
        }
    }

    pub(crate) fn handle_ack(
        &mut self,
        core: &mut Core,
        from: PeerId,
        session_id: u64,
        epoch: u64,
        round: u64,
        progress: Progress,
    ) {
        let rounds = self.rounds.last();
        let Some(session) = self.session(core, from, session_id, epoch) else { return };
        let before = (session.acked, session.synced);
        if round > rounds || session.handle_ack(core, round, progress).is_err() {
            core.counters.malformed += 1;
            return self.end_session(core, from);
        }
        if (session.acked, session.synced) != before {
            self.progress_at = core.now;
        }
    }

    pub(crate) fn handle_leave(&mut self, core: &mut Core, from: PeerId, session_id: u64) {
        if let Some(session) = self.sessions.get(&from).filter(|session| session.id == session_id) {
            stop_snapshot(core, from, session);
            self.sessions.remove(&from);
        }
    }

    /// The session that a message belongs to; answers strangers, so that they join again soon.
    fn session(&mut self, core: &mut Core, from: PeerId, id: u64, epoch: u64) -> Option<&mut Session> {
        let ours = self.epoch();
        let known = self.sessions.get_mut(&from).filter(|session| session.id == id && ours == Some(epoch));
        if known.is_none() {
            core.counters.stale += 1;
            core.send(from, Body::Leave { session: id, resigned: false });
        }
        known
    }

    // ---- snapshots ----------------------------------------------------------------------------------------------

    pub(crate) fn snapshot_started(&mut self, to: PeerId, session: u64, zxid: Zxid) {
        if let Some(session) = self.snapshotting(to, session)
            && let Stage::Snapshotting { pin, .. } = &mut session.stage
        {
            *pin = zxid.max(*pin);
        }
    }

    pub(crate) fn snapshot_sent(
        &mut self,
        core: &mut Core,
        to: PeerId,
        id: u64,
        snapshot: SnapshotDescriptor,
    ) {
        let Some(epoch) = self.epoch() else { return };
        let Some(session) = self.snapshotting(to, id) else { return };
        if core.reaches(snapshot.zxid) && snapshot.zxid <= core.delivered {
            session.send_snapshot(core, to, epoch, snapshot);
        } else {
            self.end_session(core, to);
        }
    }

    pub(crate) fn snapshot_failed(&mut self, core: &mut Core, to: PeerId, session: u64) {
        if self.snapshotting(to, session).is_some() {
            self.end_session(core, to);
        }
    }

    fn snapshotting(&mut self, to: PeerId, id: u64) -> Option<&mut Session> {
        let is_it =
            |session: &&mut Session| session.id == id && matches!(session.stage, Stage::Snapshotting { .. });
        self.sessions.get_mut(&to).filter(is_it)
    }

    /// Ends the sessions that need what the log has no more: their snapshots would go on for nothing, and the state that they
    /// are read from grows meanwhile.
    pub(crate) fn end_outrun_sessions(&mut self, core: &mut Core) {
        let is_outrun =
            |session: &Session| session.needs_driver() && session.pin().is_some_and(|pin| !core.reaches(pin));
        let outrun: Vec<PeerId> =
            self.sessions.iter().filter(|(_, session)| is_outrun(session)).map(|(id, _)| *id).collect();
        for peer in outrun {
            self.end_session(core, peer);
        }
    }

    /// What followers in synchronization need of the log.
    pub(crate) fn pinned(&self) -> Option<Zxid> {
        self.sessions.values().filter_map(Session::pin).min()
    }

    // ---- broadcast ----------------------------------------------------------------------------------------------

    pub(crate) fn propose(&mut self, core: &mut Core, txn: Bytes) -> Result<Zxid, ProposeError> {
        let Some(epoch) = self.established() else { return Err(ProposeError::NotLeading) };
        if txn.len() > core.config.txn_bytes_max {
            return Err(ProposeError::TooLarge { bytes: txn.len(), bytes_max: core.config.txn_bytes_max });
        }
        if self.is_overloaded(core, txn.len()) {
            return Err(ProposeError::Overloaded);
        }
        Ok(self.append(core, |zxid| Entry::txn(zxid, txn), epoch))
    }

    pub(crate) fn has_room(&self, core: &Core, txns: &[Bytes]) -> bool {
        let bytes: u64 = txns.iter().map(|txn| txn.len() as u64 + crate::log::ENTRY_OVERHEAD_BYTES).sum();
        let last = core.log.last();
        !self.is_overloaded(core, bytes as usize)
            && core.log.count_between(core.delivered, last) + txns.len() <= core.config.inflight_entries_max
            && core.log.bytes_between(core.checkpointed, last) + bytes <= core.config.log_bytes_max
    }

    pub(crate) fn slow_followers(&self, core: &Core) -> Vec<(PeerId, Tick)> {
        self.sessions
            .iter()
            .filter_map(|(id, session)| Some((*id, session.laps.verdict(core.now)?)))
            .collect()
    }

    /// Followers whose disks have completed no sync for [`HUNG_MS`]. They report a stall once it has lasted half of
    /// `disk_stall_ms`.
    pub(crate) fn hung_followers(&self, core: &Core) -> impl Iterator<Item = PeerId> {
        let reported_ms = HUNG_MS.saturating_sub(core.config.disk_stall_ms / 2);
        let is_hung = move |since: Tick| core.now.saturating_sub(since) >= reported_ms;
        self.sessions
            .iter()
            .filter(move |(_, session)| session.stalled_since.is_some_and(is_hung))
            .map(|(id, _)| *id)
    }

    /// Whether nothing more is taken now: what waits for the quorum, with `bytes` more, is beyond the bounds, or a follower is
    /// about to lead.
    fn is_overloaded(&self, core: &Core, bytes: usize) -> bool {
        let last = core.log.last();
        let in_flight = core.log.bytes_between(core.delivered, last).saturating_add(bytes as u64);
        self.hands_over_until.is_some()
            || core.log.count_between(core.delivered, last) >= core.config.inflight_entries_max
            || in_flight > core.config.inflight_bytes_max
            || is_log_full(core)
    }

    fn append(&mut self, core: &mut Core, entry: impl FnOnce(Zxid) -> Entry, epoch: u64) -> Zxid {
        let zxid = Zxid::new(epoch, self.counter + 1);
        core.append(entry(zxid)).expect("this epoch's next counter follows the end of the leader's own log");
        self.counter += 1;
        self.laps.start(zxid, core.now);
        let serving = self.sessions.values_mut().filter(|session| session.is_serving());
        serving.for_each(|session| session.laps.start(zxid, core.now));
        zxid
    }

    /// Proposes a change of the membership: one at a time, and none that leaves less than a quorum at work.
    pub(crate) fn change_membership(
        &mut self,
        core: &mut Core,
        change: &MembershipChange,
    ) -> Result<Zxid, ChangeError> {
        let Some(epoch) = self.established() else { return Err(ChangeError::NotLeading) };
        if self.is_overloaded(core, 0) {
            return Err(ChangeError::Overloaded);
        }
        if !self.is_membership_settled(core) {
            return Err(ChangeError::InProgress);
        }
        let directory = self.directory_to_bind(core, change)?;
        let next = core.record.membership.changed(change, directory)?;
        self.check_quorum_of(core, &next)?;
        Ok(self.append(core, |zxid| Entry::membership(zxid, next), epoch))
    }

    /// The directory that a change makes a voter: one that follows, is up to date and can vote.
    fn directory_to_bind(
        &self,
        core: &Core,
        change: &MembershipChange,
    ) -> Result<Option<DataUuid>, ChangeError> {
        let known = &core.record.membership;
        let id = match change {
            MembershipChange::Promote { id } if known.observers.contains(id) => *id,
            MembershipChange::Replace { id, address }
                if known.voters.contains_key(id)
                    && address.as_ref().is_none_or(|address| !known.is_elsewhere(*id, address)) =>
            {
                *id
            }
            _ => return Ok(None),
        };
        if id == core.id() {
            return Ok(Some(core.record.data_uuid));
        }
        let session = self.sessions.get(&id).filter(|session| !is_silent(session, core));
        let session = session.ok_or(ChangeError::Absent(id))?;
        let entries = session.lag(core).unwrap_or(usize::MAX);
        if entries > PROMOTION_LAG_MAX {
            let missing = core.log.count_between(session.acked, core.commit);
            return Err(ChangeError::Behind { id, entries: entries.min(missing) });
        }
        if !self.can_count(session) {
            return Err(ChangeError::CannotVote(id));
        }
        Ok(Some(session.uuid))
    }

    fn check_quorum_of(&self, core: &Core, next: &Membership) -> Result<(), ChangeError> {
        let is_live = |session: &Session| session.synced && !is_silent(session, core);
        let agrees = |peer: PeerId, uuid: DataUuid| {
            Leader::is_me(core, peer, uuid) || self.session_of(peer, uuid).is_some_and(is_live)
        };
        if next.is_quorum(agrees) {
            return Ok(());
        }
        Err(ChangeError::NoQuorum { live: next.count(agrees), voters: next.voters.len() })
    }

    pub(crate) fn read_index(&mut self, core: &Core, request: u64, is_urgent: bool) -> Result<(), ReadError> {
        if self.established().is_none() {
            return Err(ReadError::NotLeading);
        }
        if self.rounds.waiting_reads() >= core.config.reads_max {
            return Err(ReadError::Overloaded);
        }
        self.rounds.read(request, core.commit, is_urgent);
        Ok(())
    }

    pub(crate) fn lease_valid(&self, core: &Core, now: Tick) -> bool {
        let length = core.config.election_timeout_ms - core.config.lease_margin_ms;
        let confirmed_at = self.established().and(self.rounds.confirmed_at());
        core.config.lease_reads && confirmed_at.is_some_and(|at| now < at.saturating_add(length))
    }

    fn begin_round(&mut self, core: &mut Core) {
        let Some(epoch) = self.epoch() else { return };
        // With too many rounds outstanding the last one is repeated: followers still hear us.
        let round = self.rounds.begin(core.now).unwrap_or(self.rounds.last());
        for (peer, session) in &self.sessions {
            let is_dispensable = self.can_do_without(core, *peer);
            session.send_heartbeat(core, *peer, epoch, round, is_dispensable);
        }
    }

    /// Commits and confirms what a quorum acknowledged.
    fn count_acks(&mut self, core: &mut Core) {
        if self.established().is_none() {
            return;
        }
        let synced = |peer, uuid| self.session_of(peer, uuid).filter(|session| session.synced);
        let round = core.reached_by_quorum(|peer, uuid| {
            if Leader::is_me(core, peer, uuid) {
                return Some(self.rounds.last());
            }
            synced(peer, uuid).map(|session| session.round)
        });
        if let Some(round) = round {
            self.rounds.confirm(round);
        }
        // A change that commits ends the say of the membership before it: what follows may now be committed too.
        loop {
            let before = core.commit;
            let commit = core.reached_by_quorum(|peer, uuid| {
                if Leader::is_me(core, peer, uuid) {
                    return Some(core.durable);
                }
                self.session_of(peer, uuid).filter(|session| session.synced).map(|session| session.acked)
            });
            if let Some(commit) = commit {
                core.advance_commit(commit);
            }
            if core.commit == before {
                break;
            }
        }
        self.laps.note(core.commit, core.durable, core.now);
        self.sessions
            .values_mut()
            .for_each(|session| session.laps.note(core.commit, session.acked, core.now));
        while let Some(read) = self.rounds.pop_ready(core.delivered) {
            core.emit(Output::ReadReady { request: read.request, zxid: read.zxid });
        }
    }

    pub(crate) fn expedite(&mut self, core: &Core, follower: PeerId) {
        if let Some(session) = self.sessions.get_mut(&follower) {
            session.awaited = core.log.last();
        }
    }

    /// Chooses the fewest followers that are a quorum with us; the next commits can do without the others. Who was
    /// chosen stays, unless a commit had to do without it.
    fn choose_spares(&mut self, core: &Core) {
        let serving = self
            .sessions
            .iter()
            .filter(|(peer, session)| session.is_serving() && self.counts(core, **peer, session));
        let mut ranked: Vec<_> = serving
            .map(|(peer, session)| {
                (Reverse(session.acked >= core.commit), !session.is_expedited(), session.is_spare, *peer)
            })
            .collect();
        ranked.sort_unstable();
        let mut chosen = BTreeSet::new();
        for (.., peer) in ranked {
            let is_quorum = core.is_quorum(|peer, uuid| {
                Leader::is_me(core, peer, uuid)
                    || (chosen.contains(&peer) && self.session_of(peer, uuid).is_some())
            });
            if is_quorum {
                break;
            }
            chosen.insert(peer);
        }
        for (peer, session) in &mut self.sessions {
            session.is_spare = session.is_serving() && !chosen.contains(peer) && !session.is_expedited();
        }
    }

    /// Sends everything that became sendable since the last time. Gathering here, when the driver has nothing else
    /// to do, turns a burst of proposals into one message per follower and a burst of reads into one round.
    pub(crate) fn flush(&mut self, core: &mut Core) {
        let Some(epoch) = self.epoch() else { return };
        if self.rounds.is_round_wanted() {
            self.begin_round(core);
            self.count_acks(core);
        }
        let is_established = self.established().is_some();
        let gathers = is_established && {
            self.choose_spares(core);
            self.gathering.goes_on(core, &self.sessions)
        };
        let mut lost = Vec::new();
        for (peer, session) in &mut self.sessions {
            if gathers && session.is_spare {
                continue;
            }
            if session.pump(core, *peer, epoch).is_err() {
                lost.push(*peer);
            } else if is_established {
                session.tell_commit(core, *peer, epoch);
            }
        }
        for peer in lost {
            self.end_session(core, peer);
        }
    }
}

fn is_log_full(core: &Core) -> bool {
    core.log.bytes_between(core.checkpointed, core.log.last()) > core.config.log_bytes_max
}

fn is_silent(session: &Session, core: &Core) -> bool {
    core.is_silent(session.heard_at)
}

fn stop_snapshot(core: &mut Core, to: PeerId, session: &Session) {
    if matches!(session.stage, Stage::Snapshotting { .. }) {
        core.emit(Output::StopSnapshot { to, session: session.id });
    }
}

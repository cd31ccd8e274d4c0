//! Joining a leader and following it, as a voter or as a learner.
//!
//! One pass through the phases is a *session*. Whatever does not fit ends the session; the next one starts from
//! what is on disk. There is no repair within a session.

use crate::core::{Core, Next};
use crate::{Body, DataUuid, Entry, Membership, PeerId, Progress, Role, SnapshotDescriptor, Tick, Zxid};

/// Positions in one `AckEpoch`: more epochs than any log keeps, and a bound on the message.
const TAILS_MAX: usize = 4_096;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// FollowerInfo is repeated until the leader answers.
    Joining,
    /// NEWEPOCH arrived, but an earlier leader may still count on our guard.
    Guarded { epoch: u64 },
    /// The promise is being written.
    Promising { epoch: u64, token: u64 },
    /// ACK-E sent (and repeated until synchronization begins).
    Promised { epoch: u64 },
    /// SNAP announced: waiting for its bytes.
    Fetching { epoch: u64, snapshot: SnapshotDescriptor },
    /// SNAP complete: switching to it.
    Installing { epoch: u64, token: u64 },
    /// Receiving history.
    Syncing { epoch: u64 },
    /// NEWLEADER arrived: history, then the epoch, are being written.
    Adopting { epoch: u64, token: u64 },
    /// ACK-LD sent.
    Synced { epoch: u64 },
    /// The leader is established: commits are delivered.
    Broadcast { epoch: u64 },
}

impl Phase {
    fn epoch(self) -> Option<u64> {
        match self {
            Phase::Joining => None,
            Phase::Guarded { epoch }
            | Phase::Promising { epoch, .. }
            | Phase::Promised { epoch }
            | Phase::Fetching { epoch, .. }
            | Phase::Installing { epoch, .. }
            | Phase::Syncing { epoch }
            | Phase::Adopting { epoch, .. }
            | Phase::Synced { epoch }
            | Phase::Broadcast { epoch } => Some(epoch),
        }
    }

    /// Whether entries may come.
    fn is_streaming(self) -> bool {
        matches!(
            self,
            Phase::Syncing { .. } | Phase::Adopting { .. } | Phase::Synced { .. } | Phase::Broadcast { .. }
        )
    }

    fn is_synced(self) -> bool {
        matches!(self, Phase::Synced { .. } | Phase::Broadcast { .. })
    }
}

/// One session with a leader.
pub(crate) struct Follower {
    leader: PeerId,
    /// Its directory, from its first answer on.
    leader_uuid: Option<DataUuid>,
    session: u64,
    phase: Phase,
    heard_at: Tick,
    /// When the synchronization last moved.
    progress_at: Tick,
    resend_at: Tick,
    /// Ordered messages received.
    seq: u64,
    /// The newest heartbeat round heard.
    round: u64,
    /// What the last heartbeat said: a quorum would go on without us.
    is_dispensable: bool,
    /// The largest commit position heard of; may be ahead of the log, or of UPTODATE.
    leader_commit: Zxid,
    /// Where NEWLEADER stood in the history.
    adopted: Zxid,
    /// What the driver reported complete.
    received: Option<SnapshotDescriptor>,
    /// The membership that came with the announced snapshot.
    snapshot_membership: Membership,
    acked: Option<Progress>,
}

impl Follower {
    pub(crate) fn new(core: &mut Core, leader: PeerId) -> Follower {
        Follower {
            leader,
            leader_uuid: None,
            session: core.random(),
            phase: Phase::Joining,
            heard_at: core.present,
            progress_at: core.now,
            resend_at: core.now,
            seq: 0,
            round: 0,
            is_dispensable: false,
            leader_commit: Zxid::ZERO,
            adopted: Zxid::ZERO,
            received: None,
            snapshot_membership: Membership::default(),
            acked: None,
        }
    }

    pub(crate) fn leader(&self) -> PeerId {
        self.leader
    }

    /// Whether a message with these marks belongs to this session.
    pub(crate) fn is_from_leader(&self, from: PeerId, uuid: DataUuid, session: u64) -> bool {
        let is_it = self.leader_uuid.is_none_or(|known| known == uuid);
        from == self.leader && session == self.session && is_it
    }

    pub(crate) fn epoch(&self) -> Option<u64> {
        self.phase.epoch()
    }

    /// Whether a leader may be named to those who ask (it answered us).
    pub(crate) fn is_joined(&self) -> bool {
        self.phase.is_synced()
    }

    /// Whether the leader has a quorum in sync without us, as of its last heartbeat.
    pub(crate) fn is_dispensable(&self) -> bool {
        self.is_dispensable
    }

    pub(crate) fn leader_commit(&self) -> Zxid {
        self.leader_commit
    }

    pub(crate) fn phase_name(&self) -> &'static str {
        match self.phase {
            Phase::Joining | Phase::Guarded { .. } | Phase::Promising { .. } | Phase::Promised { .. } => {
                "DISCOVERY"
            }
            Phase::Fetching { .. }
            | Phase::Installing { .. }
            | Phase::Syncing { .. }
            | Phase::Adopting { .. }
            | Phase::Synced { .. } => "SYNCHRONIZATION",
            Phase::Broadcast { .. } => "BROADCAST",
        }
    }

    // ---- time and disk ------------------------------------------------------------------------------------------

    /// Acts on whatever time and disk made due.
    pub(crate) fn advance(&mut self, core: &mut Core) -> Next {
        if let Some(why) = self.why_end(core) {
            if core.is_silent(self.heard_at) {
                core.backoff.give_up(Some(self.leader), core.now);
            }
            return self.abandon(core, why);
        }
        match self.phase {
            Phase::Joining if core.now >= self.resend_at => self.send_follower_info(core),
            Phase::Guarded { epoch } if core.now >= core.guard_until => self.promise(core, epoch),
            Phase::Promising { epoch, token } if core.storage.is_durable(token) => {
                self.phase = Phase::Promised { epoch };
                self.progress_at = core.now;
                self.send_ack_epoch(core, epoch);
            }
            Phase::Promised { epoch } if core.now >= self.resend_at => self.send_ack_epoch(core, epoch),
            Phase::Fetching { epoch, snapshot } if self.received == Some(snapshot) => {
                self.progress_at = core.now;
                self.phase = Phase::Installing {
                    epoch,
                    token: core.install(snapshot, std::mem::take(&mut self.snapshot_membership)),
                };
            }
            Phase::Installing { epoch, token } if core.storage.is_durable(token) => {
                self.progress_at = core.now;
                self.phase = Phase::Syncing { epoch };
            }
            // Everything before the record in the storage stream is durable with it: history, then the epoch, and
            // only now the acknowledgement. (An epoch on disk before its history made a short log look newest.)
            Phase::Adopting { epoch, token } if core.storage.is_durable(token) => {
                self.progress_at = core.now;
                self.phase = Phase::Synced { epoch };
            }
            _ => {}
        }
        self.deliver(core);
        self.ack_progress(core);
        self.report_role(core);
        Next::Stay
    }

    pub(crate) fn next_deadline(&self, core: &Core) -> Tick {
        let due = match self.phase {
            Phase::Joining | Phase::Promised { .. } => self.resend_at,
            Phase::Guarded { .. } => core.guard_until,
            // Not at once, so that others have a turn.
            _ if self.has_more(core) => core.now.saturating_add(1),
            Phase::Broadcast { .. } => Tick::MAX,
            _ => self.progress_at.saturating_add(core.sync_timeout()),
        };
        // At least every heartbeat, or an absence of its own would look like the leader's silence.
        due.min(core.silent_at(self.heard_at)).min(core.now.saturating_add(core.config.heartbeat_ms))
    }

    fn why_end(&self, core: &Core) -> Option<&'static str> {
        let stands_still = core.now.saturating_sub(self.progress_at) >= core.sync_timeout();
        if core.is_silent(self.heard_at) {
            Some("its leader was silent for too long")
        } else if stands_still && !matches!(self.phase, Phase::Broadcast { .. }) {
            Some("its synchronization with the leader stood still")
        } else if !core.belongs() {
            Some("it is no member any more")
        } else {
            None
        }
    }

    /// Ends the session.
    fn abandon(&self, core: &mut Core, why: &'static str) -> Next {
        core.send(self.leader, Body::Leave { session: self.session, resigned: false });
        Next::Look(why)
    }

    fn lost_something(&self, core: &mut Core) -> Next {
        core.counters.gaps += 1;
        self.abandon(core, "a message of its leader was lost")
    }

    fn malformed(&self, core: &mut Core) -> Next {
        core.counters.malformed += 1;
        self.abandon(core, "its leader sent what made no sense")
    }

    // ---- discovery ----------------------------------------------------------------------------------------------

    fn send_follower_info(&mut self, core: &mut Core) {
        let body = Body::FollowerInfo {
            session: self.session,
            accepted_epoch: core.record.accepted_epoch,
            may_vote: !core.record.needs_sync,
        };
        core.send(self.leader, body);
        // The candidate may decide a moment after us; four tries per heartbeat keep elections short.
        self.resend_at = core.now.saturating_add(core.config.heartbeat_ms.div_ceil(4));
    }

    pub(crate) fn handle_new_epoch(
        &mut self,
        core: &mut Core,
        uuid: DataUuid,
        epoch: u64,
        established: bool,
        counts: bool,
    ) -> Next {
        if self.phase != Phase::Joining {
            core.counters.duplicates += 1;
            return Next::Stay;
        }
        core.hear(&mut self.heard_at);
        self.progress_at = core.now;
        self.leader_uuid = Some(uuid);
        let promised = core.record.accepted_epoch;
        if !counts {
            // A learner's promise is worth nothing and is not made; it only refuses to go back. Whether we are one
            // is the leader's to say: it may have a membership in its log that we have not.
            if epoch < core.record.current_epoch {
                return self.abandon(core, "its history is newer than its leader's");
            }
            self.phase = Phase::Promised { epoch };
            self.send_ack_epoch(core, epoch);
        } else if epoch == promised && core.record.accepted_leader == Some(self.leader) {
            self.phase = Phase::Promised { epoch };
            self.send_ack_epoch(core, epoch);
        } else if epoch > promised || (epoch == promised && established) {
            // An established leader's quorum has outwaited every lease before it, so that we need not; and whoever
            // else we promised the same epoch to cannot gather a quorum in it any more.
            self.phase = Phase::Guarded { epoch };
            if established || core.now >= core.guard_until {
                self.promise(core, epoch);
            }
        } else {
            // Zab, phase 1: we promised a later epoch, or this one to another candidate.
            core.counters.stale += 1;
            return self.abandon(core, "it promised a later epoch, or this one to another");
        }
        Next::Stay
    }

    fn promise(&mut self, core: &mut Core, epoch: u64) {
        core.record.accepted_epoch = epoch;
        core.record.accepted_leader = Some(self.leader);
        core.epoch_floor = core.epoch_floor.max(epoch);
        self.phase = Phase::Promising { epoch, token: core.save_record() };
    }

    fn send_ack_epoch(&mut self, core: &mut Core, epoch: u64) {
        // Rounds that we acknowledged while waiting to promise count for the lease once we are in sync.
        self.extend_guard(core);
        let body = Body::AckEpoch {
            session: self.session,
            epoch,
            current_epoch: core.record.current_epoch,
            last: core.log.last(),
            tails: core.log.tails(TAILS_MAX),
        };
        core.send(self.leader, body);
        self.resend_at = core.now.saturating_add(core.config.heartbeat_ms);
    }

    // ---- the leader's stream ------------------------------------------------------------------------------------

    /// Checks that `seq` is the next of the leader's ordered messages. `Err` says what to do instead.
    fn take_seq(&mut self, core: &mut Core, epoch: u64, seq: u64) -> Result<(), Next> {
        if self.phase.epoch() != Some(epoch) {
            core.counters.stale += 1;
            return Err(Next::Stay);
        }
        if seq <= self.seq {
            core.counters.duplicates += 1;
            return Err(Next::Stay);
        }
        if seq != self.seq + 1 {
            return Err(self.lost_something(core));
        }
        self.seq = seq;
        core.hear(&mut self.heard_at);
        self.progress_at = core.now;
        Ok(())
    }

    pub(crate) fn handle_sync_from(&mut self, core: &mut Core, epoch: u64, seq: u64, common: Zxid) -> Next {
        if let Err(next) = self.take_seq(core, epoch, seq) {
            return next;
        }
        if !matches!(self.phase, Phase::Promised { .. }) || !core.log.contains(common) {
            return self.malformed(core);
        }
        if common < core.commit {
            core.counters.refused_truncations += 1;
            return self.abandon(core, "its leader would take back what is committed");
        }
        if common < core.log.last() {
            core.truncate(common);
        }
        self.phase = Phase::Syncing { epoch };
        Next::Stay
    }

    pub(crate) fn handle_snapshot(
        &mut self,
        core: &mut Core,
        epoch: u64,
        seq: u64,
        snapshot: SnapshotDescriptor,
        membership: Membership,
    ) -> Next {
        if let Err(next) = self.take_seq(core, epoch, seq) {
            return next;
        }
        if !matches!(self.phase, Phase::Promised { .. }) {
            return self.malformed(core);
        }
        if snapshot.zxid < core.commit {
            core.counters.refused_truncations += 1;
            return self.abandon(core, "its leader would take back what is committed");
        }
        self.snapshot_membership = membership;
        self.phase = Phase::Fetching { epoch, snapshot };
        Next::Stay
    }

    pub(crate) fn handle_snapshot_received(&mut self, core: &Core, snapshot: SnapshotDescriptor) {
        self.received = Some(snapshot);
        self.progress_at = core.now;
    }

    pub(crate) fn handle_snapshot_progress(&mut self, core: &Core) {
        self.progress_at = core.now;
    }

    pub(crate) fn handle_entries(
        &mut self,
        core: &mut Core,
        epoch: u64,
        seq: u64,
        prev: Zxid,
        entries: Vec<Entry>,
        commit: Zxid,
    ) -> Next {
        if let Err(next) = self.take_seq(core, epoch, seq) {
            return next;
        }
        if !self.phase.is_streaming() {
            return self.malformed(core);
        }
        // The leader says what stands before the first entry. A history with an epoch missing in between would
        // otherwise look contiguous.
        if prev != core.log.last() {
            return self.lost_something(core);
        }
        for entry in entries {
            if entry.zxid.epoch > epoch || core.append(entry).is_err() {
                return self.malformed(core);
            }
        }
        self.learn_commit(core, commit);
        Next::Stay
    }

    pub(crate) fn handle_new_leader(
        &mut self,
        core: &mut Core,
        epoch: u64,
        seq: u64,
        last: Zxid,
        membership: Membership,
    ) -> Next {
        if let Err(next) = self.take_seq(core, epoch, seq) {
            return next;
        }
        // Zab, phase 2: adopt the leader's history, all of it, for the epoch promised in discovery.
        if !matches!(self.phase, Phase::Syncing { .. }) || core.log.last() != last {
            return self.malformed(core);
        }
        core.record.current_epoch = epoch;
        if core.record.accepted_epoch < epoch {
            core.record.accepted_epoch = epoch;
            core.record.accepted_leader = Some(self.leader);
        }
        core.learn_membership(membership);
        self.adopted = last;
        self.phase = Phase::Adopting { epoch, token: core.save_record() };
        Next::Stay
    }

    pub(crate) fn handle_up_to_date(&mut self, core: &mut Core, epoch: u64, seq: u64, commit: Zxid) -> Next {
        if let Err(next) = self.take_seq(core, epoch, seq) {
            return next;
        }
        if !matches!(self.phase, Phase::Synced { .. }) {
            return self.malformed(core);
        }
        if core.record.needs_sync {
            // Everything that the damage took is back. The next session may count.
            core.record.needs_sync = false;
            core.save_record();
            return self.abandon(core, "its damaged log is whole again, and it joins as a voter");
        }
        self.phase = Phase::Broadcast { epoch };
        core.forget_hint();
        self.learn_commit(core, commit);
        self.report_role(core);
        Next::Stay
    }

    /// A change of the membership makes a voter of a learner.
    fn report_role(&self, core: &mut Core) {
        let leader = self.leader;
        if matches!(self.phase, Phase::Broadcast { .. }) {
            core.report(if core.may_vote() {
                Role::Following { leader }
            } else {
                Role::Observing { leader }
            });
        }
    }

    pub(crate) fn handle_commit(&mut self, core: &mut Core, epoch: u64, commit: Zxid) {
        if self.phase.epoch() == Some(epoch) {
            self.learn_commit(core, commit);
        } else {
            core.counters.stale += 1;
        }
    }

    pub(crate) fn handle_heartbeat(
        &mut self,
        core: &mut Core,
        epoch: u64,
        round: u64,
        commit: Zxid,
        sent: u64,
        is_dispensable: bool,
    ) -> Next {
        if self.phase.epoch() != Some(epoch) {
            core.counters.stale += 1;
            return Next::Stay;
        }
        if sent > self.seq {
            return self.lost_something(core);
        }
        core.hear(&mut self.heard_at);
        // From the promise on we help this leader's lease; before it, an earlier one's.
        if self.has_promised() {
            self.extend_guard(core);
        }
        self.round = self.round.max(round);
        self.is_dispensable = is_dispensable;
        if commit > self.leader_commit && matches!(self.phase, Phase::Synced { .. }) {
            // It delivers what it inherited, which may take long, and is established then.
            self.progress_at = core.now;
        }
        self.learn_commit(core, commit);
        self.send_ack(core);
        Next::Stay
    }

    fn has_promised(&self) -> bool {
        !matches!(self.phase, Phase::Joining | Phase::Guarded { .. })
    }

    fn extend_guard(&self, core: &mut Core) {
        core.guard_until = core.guard_until.max(core.now.saturating_add(core.config.election_timeout_ms));
    }

    /// The leader ended the session. One that resigned does not count on us any more.
    pub(crate) fn handle_leave(&self, core: &mut Core, resigned: bool) -> Next {
        if resigned && self.has_promised() {
            core.guard_until = core.now;
        }
        Next::Look(if resigned { "its leader resigned" } else { "its leader ended the session" })
    }

    pub(crate) fn handle_disconnected(&self) -> Next {
        if self.phase == Phase::Joining {
            Next::Look("the connection to its candidate was lost")
        } else {
            Next::Stay
        }
    }

    /// Commits are remembered in every phase and acted on once that [is allowed](Self::may_deliver).
    fn learn_commit(&mut self, core: &mut Core, commit: Zxid) {
        self.leader_commit = self.leader_commit.max(commit);
        self.deliver(core);
    }

    fn deliver(&mut self, core: &mut Core) {
        if self.may_deliver(core) {
            core.advance_commit_in_turns(self.leader_commit);
        }
    }

    /// A follower that has missed more than fits into its log cannot wait for UPTODATE. From the synchronization point on its
    /// log is a prefix of the leader's, so what the leader knows to be committed is.
    fn may_deliver(&self, core: &Core) -> bool {
        let is_crowded =
            || core.log.bytes_between(core.checkpointed, core.log.last()) > core.config.log_bytes_max / 2;
        matches!(self.phase, Phase::Broadcast { .. }) || (self.phase.is_streaming() && is_crowded())
    }

    /// Whether nothing but time is between this and more to deliver.
    fn has_more(&self, core: &Core) -> bool {
        self.may_deliver(core)
            && core.delivered == core.commit
            && self.leader_commit.min(core.durable) > core.commit
    }

    // ---- acks ---------------------------------------------------------------------------------------------------

    /// What may be claimed now: only what is on disk, and only of the leader's history.
    fn progress(&self, core: &Core) -> Progress {
        let end = core.durable;
        // The leader sends a window more than was claimed and waits. Otherwise the log of a server whose checkpoints lag would
        // grow in its memory without end.
        let limit = core.log.forward_from(core.checkpointed, core.config.log_bytes_max);
        let durable = match self.phase {
            _ if !self.phase.is_streaming() => Zxid::ZERO,
            Phase::Broadcast { .. } => end.min(limit),
            // No checkpoint makes room while the leader needs this follower to commit.
            _ if self.leader_commit < limit => end,
            _ => end.min(limit.max(self.adopted)),
        };
        let membership = core.recorded;
        Progress { durable, synced: self.phase.is_synced(), disk_ok: core.is_disk_quick(), membership }
    }

    fn ack_progress(&mut self, core: &mut Core) {
        if self.phase.is_streaming() && self.acked != Some(self.progress(core)) {
            if self.acked.is_none_or(|acked| acked.durable != core.durable) {
                self.progress_at = core.now;
            }
            self.send_ack(core);
        }
    }

    fn send_ack(&mut self, core: &mut Core) {
        let Some(epoch) = self.phase.epoch() else { return };
        let progress = self.progress(core);
        self.acked = Some(progress);
        core.send(self.leader, Body::Ack { session: self.session, epoch, round: self.round, progress });
    }
}

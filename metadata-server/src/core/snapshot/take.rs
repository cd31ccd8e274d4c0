//! Taking a snapshot. Whoever wants one asks again and again, and each time the leader takes the next step:
//!
//! 1. It pauses and recalls the write-behind leases in the tree.
//! 2. When those are gone, it does so with the write leases. Both at once would deadlock: draining a buffer takes a write lease.
//!    Stale sessions keep theirs, and their files get a stamp floor.
//! 3. It proposes the pending snapshot, and writers go on.
//! 4. Every placement group of its pools learns the newest fence and syncs. Then neither a fenced writer nor a power failure changes
//!    what the snapshot shows, and it is ready.

use super::answer;
use super::barriers::Barriers;
use crate::core::Turn;
use crate::core::flow::{Flow, Next, Step};
use crate::core::purge::TrimFailed;
use crate::state::found::row;
use crate::state::key;
use crate::state::layers::{Disk, StoreError, View};
use crate::state::prep::{PrepError, load};
use crate::state::record::Inode;
use crate::tree::quota::Ancestors;
use crate::tree::snapshot::{self, Ledger, PENDING_MAX, Record, Wanted, read, rows, rows_below, take_silent};
use protocol::call::Notice;
use protocol::data_call::Versioning;
use protocol::meta::{MetaError, Push};
use protocol::snapshot::{Reply, State};
use protocol::text::escape;
use protocol::{InodeId, SessionId};
use std::collections::{BTreeMap, BTreeSet};
use zab::mutant;

/// Writers are paused for at most so many milliseconds, and are then left alone for as long.
const PAUSE_MS: u64 = 2_000;
/// An attempt ends when nobody has asked for so long.
const ATTEMPT_MS: u64 = 1_000;
/// Nobody is paused for the sake of a session that was not heard for so long.
const SILENT_MS: u64 = 3_000;
/// Most directories with attempts at once, and most silent mounts that one names.
const ATTEMPTS_MAX: usize = 64;
const SILENT_MAX: usize = 32;

#[derive(Debug, Default)]
pub(super) struct Taking {
    attempts: BTreeMap<InodeId, Attempt>,
    barriers: Barriers,
}

#[derive(Debug, Default)]
struct Attempt {
    asked_at: u64,
    paused_at: Option<u64>,
    /// Sessions that were in the way and silent, for people.
    silent: BTreeMap<SessionId, String>,
    /// The [sizes](crate::core::snapshot::ends) of the files that they have appended to.
    ends: BTreeMap<InodeId, u64>,
}

impl Attempt {
    fn pauses(&self, now: u64) -> bool {
        now < self.asked_at + ATTEMPT_MS && self.paused_at.is_some_and(|at| now < at + PAUSE_MS)
    }
}

impl Taking {
    /// Returns whether no attempt is left.
    pub(super) fn forget_old(&mut self, now: u64) -> bool {
        self.attempts.retain(|_, attempt| now < attempt.asked_at + 2 * PAUSE_MS);
        self.attempts.is_empty()
    }
}

impl<D: Disk, T> Turn<'_, D, T> {
    pub(super) fn create_snapshot(&mut self, wanted: &Wanted) -> Flow {
        let own = |state: &dyn View| -> Result<_, StoreError> {
            let Some(id) = rows::named(state, wanted.root, wanted.name.as_bytes())? else { return Ok(None) };
            let Some(record) = Record::load(state, id)?.filter(|record| record.nonce == wanted.nonce) else {
                return Ok(None);
            };
            Ok(Some((record.silent.clone(), read::show(state, id, record)?)))
        };
        let found = own(&self.core.machine.proposed());
        let waiting = match self.core.stored(found)? {
            Some((silent, shown)) if shown.state == State::Ready => {
                return self.settle(answer(Reply::Created(shown, silent)));
            }
            Some((_, shown)) => self
                .advance_barriers()
                .map(|()| self.core.leader.snapshots.taking.barriers.obstacle(shown.id)),
            None => self.attempt_snapshot(wanted),
        };
        let step = match waiting {
            Ok(why) => {
                answer(Reply::Waiting(why.unwrap_or_else(|| "data servers have not synced yet".into())))
            }
            Err(error) => Step::Say(Err(error)),
        };
        Ok(Next::Applied(self.core.last_proposed, step))
    }

    /// Takes the next of the first three steps. Returns what is in the way, unless the snapshot is proposed.
    pub(super) fn attempt_snapshot(&mut self, wanted: &Wanted) -> Result<Option<String>, MetaError> {
        let checked = wanted.check(&self.core.machine.proposed());
        checked.map_err(|error| match error {
            PrepError::Refused(error) => error,
            PrepError::Store(error) => self.core.store_failed(&error),
        })?;
        self.check_mounts_stamp()?;
        let (root, now) = (wanted.root, self.now.ms);
        let attempts = &mut self.core.leader.snapshots.taking.attempts;
        if attempts.len() >= ATTEMPTS_MAX && !attempts.contains_key(&root) {
            return Ok(Some(format!("{ATTEMPTS_MAX} other snapshots are being taken")));
        }
        let mut attempt = attempts.remove(&root).unwrap_or_default();
        attempt.asked_at = now;
        self.pause_write_behind(root);
        if let Some(session) =
            self.recall_for_snapshot(root, &mut attempt)?.filter(|_| !mutant!("snapshots-ignore-leases"))
        {
            self.core.leader.snapshots.taking.attempts.insert(root, attempt);
            return Ok(Some(format!("{} has not finished its writes", self.describe_session(session))));
        }
        self.resume_write_behind(root);
        let mounts = &self.core.leader.mounts;
        let is_left_out =
            |session: &SessionId| mounts.is_stale(*session) || !self.core.leader.clocks.contains_key(session);
        let silent = attempt
            .silent
            .into_iter()
            .filter(|(session, _)| is_left_out(session))
            .map(|(_, shown)| shown)
            .collect();
        let most = self.core.room.growth_max();
        self.propose(|prep| {
            snapshot::take_snapshot(prep, wanted, silent, &attempt.ends)
                .and_then(|()| most.map_or(Ok(()), |most| prep.check_room(most)))
        })
        .1?;
        Ok(None)
    }

    /// Returns a session that is in the way.
    fn recall_for_snapshot(
        &mut self,
        root: InodeId,
        attempt: &mut Attempt,
    ) -> Result<Option<SessionId>, MetaError> {
        let found = snapshot::deferring(&self.core.machine.proposed(), root);
        let (deferring, now) = (self.core.stored(found)?, self.now.ms);
        let mut awaited = None;
        for (session, is_stale) in deferring {
            self.note_silence(session, attempt);
            // It is not needed as by other callers: a snapshot takes no deferred work from a silent mount.
            if !is_stale {
                self.notify(session, Notice::ReturnWriteBehind(None));
                awaited = Some(session);
            }
        }
        if awaited.is_some() {
            return Ok(awaited);
        }
        let found = snapshot::writing(&self.core.machine.proposed(), root);
        let mut writing = self.core.stored(found)?;
        let mut silent: BTreeSet<_> =
            writing.iter().filter(|(session, _)| self.note_silence(*session, attempt)).copied().collect();
        let found = take_silent(&self.core.machine.proposed(), &mut writing);
        let outlasting = self.core.stored(found)?;
        let Some(ends) = self.silent_ends(&outlasting)? else {
            return Ok(silent.first().map(|(session, _)| *session));
        };
        attempt.ends = ends;
        silent.retain(|lease| writing.contains(lease));
        if !silent.is_empty() {
            writing = silent;
        } else if attempt.paused_at.is_none_or(|at| now >= at + 2 * PAUSE_MS) {
            attempt.paused_at = Some(now);
        } else if !attempt.pauses(now) {
            return Ok(writing.first().map(|(session, _)| *session));
        }
        self.send_pushes(writing.iter().map(|(session, file)| (*session, Push::RecallHold(*file))));
        Ok(writing.first().map(|(session, _)| *session))
    }

    /// Returns whether the session is silent, or has ended.
    fn note_silence(&self, session: SessionId, attempt: &mut Attempt) -> bool {
        let Some(clock) = self.core.leader.clocks.get(&session) else { return true };
        let is_silent = self.core.leader.mounts.is_stale(session) || self.now.ms > clock.heard + SILENT_MS;
        if is_silent && attempt.silent.len() < SILENT_MAX {
            attempt.silent.insert(session, self.describe_session(session));
        }
        is_silent
    }

    fn describe_session(&self, session: SessionId) -> String {
        match self.core.leader.clocks.get(&session).map(|clock| &clock.session.info) {
            Some(info) => {
                format!("session {session} ({} on {})", escape(&info.mountpoint), escape(&info.host))
            }
            None => format!("the ended session {session}"),
        }
    }

    /// An older mount would get EROFS for its next write.
    fn check_mounts_stamp(&self) -> Result<(), MetaError> {
        let may_write =
            |client| self.core.clients.get(client).is_some_and(|client| !client.peer.limits.read_only);
        let mut attached = self.core.attached.iter().filter(|(session, _)| {
            self.core
                .leader
                .clocks
                .get(session)
                .is_some_and(|clock| clock.session.info.mountpoint.starts_with('/'))
        });
        match attached.find(|(_, client)| may_write(*client) && !self.core.knows_stamps(**client)) {
            Some((session, _)) => Err(MetaError::Refused(format!(
                "{} runs an older release, which cannot write to files with snapshots: upgrade it, and mount again",
                self.describe_session(*session)
            ))),
            None => Ok(()),
        }
    }

    /// *Busy* while a snapshot waits for the write leases around this file to end.
    pub(crate) fn check_writers_go_on(&mut self, file: InodeId) -> Result<(), MetaError> {
        let (attempts, now) = (&self.core.leader.snapshots.taking.attempts, self.now.ms);
        if !attempts.values().any(|attempt| attempt.pauses(now)) {
            return Ok(());
        }
        let is_paused = |state: &dyn View| {
            let mut paused = Ancestors::new(state, |directory| {
                Ok(attempts.get(&directory).is_some_and(|attempt| attempt.pauses(now)))
            });
            row::<Inode>(state, &key::inode(file))?
                .map_or(Ok(false), |file| snapshot::is_below(state, &mut paused, &file))
        };
        let found = is_paused(&self.core.machine.proposed());
        if self.core.stored(found)? { Err(MetaError::Busy) } else { Ok(()) }
    }

    /// Sends the barriers that pending snapshots wait for, and confirms the snapshots that have had theirs.
    pub(super) fn advance_barriers(&mut self) -> Result<(), MetaError> {
        let look = |state: &dyn View| -> Result<_, StoreError> {
            if Ledger::load(state)?.pending == 0 {
                return Ok(None);
            }
            let rows = rows_below(state, &rows::work_prefix(State::Pending), PENDING_MAX)?;
            let pending =
                rows.iter().filter_map(|(row, _)| rows::parse_work(row)).map(|(root, id)| (id, root));
            Ok(Some((pending.collect(), load(state, &key::system("fence"))?.unwrap_or_default())))
        };
        let (found, now) = (look(&self.core.machine.committed()), self.now.ms);
        let Some((pending, fence)) = self.core.stored(found)? else { return Ok(()) };
        let pools = self.core.machine.map().pools.keys().copied().collect();
        self.core.leader.snapshots.taking.barriers.update(now, &pools, &pending);
        while let Some(pool) = self.core.leader.snapshots.taking.barriers.due(now) {
            let groups = self.core.machine.map().extents(pool);
            let groups: Vec<_> = groups.filter(|_| !mutant!("snapshots-need-no-barrier")).collect();
            self.core.charge(groups.len());
            let sent =
                self.syncs(groups, &Versioning::Barrier(fence)).map(|calls| self.ask_data_servers(calls));
            self.core.leader.snapshots.taking.barriers.handle_sent(now, pool, sent);
        }
        while !self.core.is_turn_over() {
            let searched =
                self.core.leader.snapshots.taking.barriers.search(now, &self.core.machine.committed());
            if !self.core.stored(searched)? {
                break;
            }
        }
        for id in self.core.leader.snapshots.taking.barriers.ready() {
            let record = Record::load(&self.core.machine.proposed(), id);
            if self.core.stored(record)?.is_some_and(|record| record.state == State::Pending) {
                _ = self.propose(|prep| snapshot::confirm_snapshot(prep, id));
            }
        }
        Ok(())
    }

    pub(super) fn barrier_ended(&mut self, number: u64, result: &Result<(), TrimFailed>) {
        let failure = result.as_ref().err().map(|failure| &failure.why);
        if self.core.leader.snapshots.taking.barriers.handle_ended(self.now.ms, number, failure) {
            _ = self.advance_barriers();
        }
    }
}

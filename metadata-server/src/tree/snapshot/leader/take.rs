//! Taking a snapshot. Whoever wants one asks again and again, and each time the leader takes the next step:
//!
//! 1. It pauses and recalls the write-behind leases in the tree.
//! 2. When those are gone, it does so with the write leases. Both at once would deadlock: draining a buffer takes a write lease.
//!    Stale sessions keep theirs, and their files get a stamp floor.
//! 3. It proposes the pending snapshot, and writers go on.
//! 4. Every placement group of its pools learns the newest fence and syncs. Then neither a fenced writer nor a power failure changes
//!    what the snapshot shows, and it is ready.

use super::barriers::Barriers;
use super::{Snapshots, answer, syncs};
use crate::replica::{TrimFailed, settle};
use crate::state::{Inode, PrepError, StoreError, View, key, load, row};
use crate::tree::pipeline::Growth;
use crate::tree::purge::Purger;
use crate::tree::quota::Ancestors;
use crate::tree::snapshot::leases::is_below;
use crate::tree::snapshot::prep::floors::take_silent;
use crate::tree::snapshot::prep::{PENDING_MAX, Wanted, confirm_snapshot, take_snapshot};
use crate::tree::snapshot::rows::{self, Ledger, Record};
use crate::tree::snapshot::{read, rows_below};
use crate::tree::{Context, Flow, Step, leases};
use protocol::call::Notice;
use protocol::data_call::Versioning;
use protocol::meta::{MetaError, Push};
use protocol::snapshot::{Reply, State};
use protocol::text::escape;
use protocol::{InodeId, SessionId};
use std::collections::{BTreeMap, BTreeSet};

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
    /// The [sizes](crate::tree::snapshot::leader::ends) of the files that they have appended to.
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

impl Snapshots {
    pub(super) fn create_snapshot(&mut self, cx: &mut Context<'_>, purger: &Purger, wanted: &Wanted) -> Flow {
        let own = |state: &dyn View| -> Result<_, StoreError> {
            let Some(id) = rows::named(state, wanted.root, wanted.name.as_bytes())? else { return Ok(None) };
            let Some(record) = Record::load(state, id)?.filter(|record| record.nonce == wanted.nonce) else {
                return Ok(None);
            };
            Ok(Some((record.silent.clone(), read::show(state, id, record)?)))
        };
        let found = own(&cx.replica.machine.proposed());
        let waiting = match cx.replica.stored(found)? {
            Some((silent, shown)) if shown.state == State::Ready => {
                return settle(answer(Reply::Created(shown, silent)));
            }
            Some((_, shown)) => self.advance_barriers(cx).map(|()| self.taking.barriers.obstacle(shown.id)),
            None => self.attempt_snapshot(cx, purger, wanted),
        };
        let step = match waiting {
            Ok(why) => {
                answer(Reply::Waiting(why.unwrap_or_else(|| "data servers have not synced yet".into())))
            }
            Err(error) => Step::Say(Err(error)),
        };
        settle(step)
    }

    /// Takes the next of the first three steps. Returns what is in the way, unless the snapshot is proposed.
    pub(super) fn attempt_snapshot(
        &mut self,
        cx: &mut Context<'_>,
        purger: &Purger,
        wanted: &Wanted,
    ) -> Result<Option<String>, MetaError> {
        let checked = wanted.check(&cx.replica.machine.proposed());
        checked.map_err(|error| match error {
            PrepError::Refused(error) => error,
            PrepError::Store(error) => cx.replica.store_failed(&error),
        })?;
        let (root, now) = (wanted.root, cx.now.ms);
        let attempts = &mut self.taking.attempts;
        if attempts.len() >= ATTEMPTS_MAX && !attempts.contains_key(&root) {
            return Ok(Some(format!("{ATTEMPTS_MAX} other snapshots are being taken")));
        }
        let mut attempt = attempts.remove(&root).unwrap_or_default();
        attempt.asked_at = now;
        leases::pause_write_behind(cx, root);
        if let Some(session) = self.recall_for_snapshot(cx, purger, root, &mut attempt)? {
            self.taking.attempts.insert(root, attempt);
            return Ok(Some(format!("{} has not finished its writes", describe_session(cx, session))));
        }
        leases::resume_write_behind(cx, root);
        let mounts = &cx.mounts;
        let is_left_out =
            |session: &SessionId| mounts.is_stale(*session) || !cx.replica.clocks.contains_key(session);
        let silent = attempt
            .silent
            .into_iter()
            .filter(|(session, _)| is_left_out(session))
            .map(|(_, shown)| shown)
            .collect();
        let most = cx.replica.room.growth_max();
        cx.propose(|prep| {
            take_snapshot(prep, wanted, silent, &attempt.ends)
                .and_then(|()| Growth::Limited.check(prep, most))
        })?;
        Ok(None)
    }

    /// Returns a session that is in the way.
    fn recall_for_snapshot(
        &mut self,
        cx: &mut Context<'_>,
        purger: &Purger,
        root: InodeId,
        attempt: &mut Attempt,
    ) -> Result<Option<SessionId>, MetaError> {
        let found = crate::tree::snapshot::leases::deferring(&cx.replica.machine.proposed(), root);
        let (deferring, now) = (cx.replica.stored(found)?, cx.now.ms);
        let mut awaited = None;
        for (session, is_stale) in deferring {
            note_silence(cx, session, attempt);
            // It is not needed as by other callers: a snapshot takes no deferred work from a silent mount.
            if !is_stale {
                leases::notify(cx, session, Notice::ReturnWriteBehind(None));
                awaited = Some(session);
            }
        }
        if awaited.is_some() {
            return Ok(awaited);
        }
        let found = crate::tree::snapshot::leases::writing(&cx.replica.machine.proposed(), root);
        let mut writing = cx.replica.stored(found)?;
        let mut silent: BTreeSet<_> =
            writing.iter().filter(|(session, _)| note_silence(cx, *session, attempt)).copied().collect();
        let found = take_silent(&cx.replica.machine.proposed(), &mut writing);
        let outlasting = cx.replica.stored(found)?;
        let Some(ends) = self.silent_ends(cx, purger, &outlasting)? else {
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
        leases::send_pushes(cx, writing.iter().map(|(session, file)| (*session, Push::RecallHold(*file))));
        Ok(writing.first().map(|(session, _)| *session))
    }

    /// *Busy* while a snapshot waits for the write leases around this file to end.
    pub(crate) fn check_writers_go_on(&self, cx: &mut Context<'_>, file: InodeId) -> Result<(), MetaError> {
        let (attempts, now) = (&self.taking.attempts, cx.now.ms);
        if !attempts.values().any(|attempt| attempt.pauses(now)) {
            return Ok(());
        }
        let is_paused = |state: &dyn View| {
            let mut paused = Ancestors::new(state, |directory| {
                Ok(attempts.get(&directory).is_some_and(|attempt| attempt.pauses(now)))
            });
            row::<Inode>(state, &key::inode(file))?
                .map_or(Ok(false), |file| is_below(state, &mut paused, &file))
        };
        let found = is_paused(&cx.replica.machine.proposed());
        if cx.replica.stored(found)? { Err(MetaError::Busy) } else { Ok(()) }
    }

    /// Sends the barriers that pending snapshots wait for, and confirms the snapshots that have had theirs.
    pub(super) fn advance_barriers(&mut self, cx: &mut Context<'_>) -> Result<(), MetaError> {
        let look = |state: &dyn View| -> Result<_, StoreError> {
            if Ledger::load(state)?.pending == 0 {
                return Ok(None);
            }
            let rows = rows_below(state, &rows::work_prefix(State::Pending), PENDING_MAX)?;
            let pending =
                rows.iter().filter_map(|(row, _)| rows::parse_work(row)).map(|(root, id)| (id, root));
            Ok(Some((pending.collect(), load(state, &key::system("fence"))?.unwrap_or_default())))
        };
        let (found, now) = (look(&cx.replica.machine.committed()), cx.now.ms);
        let Some((pending, fence)) = cx.replica.stored(found)? else { return Ok(()) };
        let pools = cx.replica.machine.map().pools.keys().copied().collect();
        self.taking.barriers.update(now, &pools, &pending);
        while let Some(pool) = self.taking.barriers.due(now) {
            let groups: Vec<_> = cx.replica.machine.map().extents(pool).collect();
            cx.replica.charge(groups.len());
            let sent = syncs(cx, groups, &Versioning::Barrier(fence))
                .map(|calls| cx.replica.ask_data_servers(calls));
            self.taking.barriers.handle_sent(now, pool, sent);
        }
        while !cx.replica.is_turn_over() {
            let searched = self.taking.barriers.search(now, &cx.replica.machine.committed());
            if !cx.replica.stored(searched)? {
                break;
            }
        }
        for id in self.taking.barriers.ready() {
            let record = Record::load(&cx.replica.machine.proposed(), id);
            if cx.replica.stored(record)?.is_some_and(|record| record.state == State::Pending) {
                _ = cx.propose(|prep| confirm_snapshot(prep, id));
            }
        }
        Ok(())
    }

    pub(super) fn barrier_ended(
        &mut self,
        cx: &mut Context<'_>,
        number: u64,
        result: &Result<(), TrimFailed>,
    ) {
        let failure = result.as_ref().err().map(ToString::to_string);
        if self.taking.barriers.handle_ended(cx.now.ms, number, failure.as_ref()) {
            _ = self.advance_barriers(cx);
        }
    }
}

/// Returns whether the session is silent, or has ended.
fn note_silence(cx: &Context<'_>, session: SessionId, attempt: &mut Attempt) -> bool {
    let Some(clock) = cx.replica.clocks.get(&session) else { return true };
    let is_silent = cx.mounts.is_stale(session) || cx.now.ms > clock.heard + SILENT_MS;
    if is_silent && attempt.silent.len() < SILENT_MAX {
        attempt.silent.insert(session, describe_session(cx, session));
    }
    is_silent
}

fn describe_session(cx: &Context<'_>, session: SessionId) -> String {
    match cx.replica.clocks.get(&session).map(|clock| &clock.session.info) {
        Some(info) => {
            format!("session {session} ({} on {})", escape(&info.mountpoint), escape(&info.host))
        }
        None => format!("the ended session {session}"),
    }
}

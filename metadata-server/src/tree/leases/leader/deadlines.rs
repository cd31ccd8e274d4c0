//! Deadlines for the recalls of write leases and write-behind leases. A mount that misses one is evicted.
//!
//! A recall counts while somebody keeps asking. Its clock starts anew whenever the holder makes progress, and stands while
//! the data servers are unwell. It also stands while the holder is silent: then its session's timeout decides.
//!
//! A late mount is first *condemned*: its session is not renewed any more. It ends once the mount has stopped trusting its
//! leases, and, if it has a lock, its session. So an eviction breaks no promise that a timeout would keep.

use super::Leases;
use super::recall::repeat_recalls;
use crate::cluster::interface::{REPORT_MS, recall_timeout_ms};
use crate::replica::{ClientId, Next};
use crate::state::{View, key};
use crate::tree::sessions::{self, grace, has_claims, has_lock_waiters};
use crate::tree::{Context, Flow};
use protocol::lease::HORIZON_MS;
use protocol::meta::{ClientInfo, MetaReply};
use protocol::text::escape;
use protocol::{InodeId, SessionId};
use std::collections::{BTreeMap, VecDeque};

/// Queued callers are woken so often, in milliseconds, so that they ask again.
const ASK_EVERY_MS: u64 = 1_000;
/// A recall that nobody has repeated for so long is forgotten.
const UNASKED_MS: u64 = 3_000;
/// From this age on a recall is a warning.
const LATE_MS: u64 = 5_000;
/// Most recalls that are timed. Further ones are once there is room.
const RECALLS_MAX: usize = 16_384;
/// The last evictions are warnings for so long.
const EVICTION_SAID_MS: u64 = 120_000;
const EVICTIONS_SAID_MAX: usize = 16;
/// Beyond a mount's horizon, for clocks that differ in speed.
const MARGIN_MS: u64 = 300;
/// Stands for all inodes of a holder.
const ALL: InodeId = InodeId(0);
/// Stands for its locks. A healthy mount keeps those for as long as it likes, so they count only while it is stuck.
const LOCKS: InodeId = InodeId(u64::MAX);

#[derive(Clone, Copy, Debug)]
struct Recall {
    /// When its clock last started.
    began: u64,
    asked: u64,
}

/// Leader memory. Pure.
#[derive(Debug, Default)]
pub(crate) struct Recalls {
    open: BTreeMap<(SessionId, InodeId), Recall>,
    /// Of mounts that write: when they last said so, and since when a data server has been silent to them.
    writing: BTreeMap<SessionId, (u64, u64)>,
    look_at: u64,
    /// With the warning for when they have ended.
    condemned: BTreeMap<SessionId, String>,
    evicted: VecDeque<(u64, String)>,
}

impl Recalls {
    /// Somebody waits for a lease of `holder`, or for all its write-behind leases.
    pub(crate) fn ask(&mut self, now: u64, holder: SessionId, inode: Option<InodeId>) {
        let key = (holder, inode.unwrap_or(ALL));
        if self.open.len() < RECALLS_MAX || self.open.contains_key(&key) {
            self.open.entry(key).or_insert(Recall { began: now, asked: now }).asked = now;
        }
    }

    /// Somebody waits for a lock of `holder`.
    pub(crate) fn ask_for_locks(&mut self, now: u64, holder: SessionId) {
        if self.is_stuck(now, holder) {
            self.ask(now, holder, Some(LOCKS));
        }
    }

    /// Whether a data server does not answer the mount. A condemned one may have no link to say so again.
    fn is_stuck(&self, now: u64, holder: SessionId) -> bool {
        self.writing.get(&holder).is_some_and(|(at, silent_since)| {
            (now < at + REPORT_MS || self.condemned.contains_key(&holder)) && at - silent_since > ASK_EVERY_MS
        })
    }

    pub(super) fn note_writing(&mut self, now: u64, holder: SessionId, silent_ms: u32) {
        self.writing.insert(holder, (now, now.saturating_sub(silent_ms.into())));
    }

    /// A transaction of `holder` changes these inodes, or its leases on them.
    pub(crate) fn note_change(&mut self, now: u64, holder: SessionId, inodes: impl Iterator<Item = InodeId>) {
        if self.open.is_empty() {
            return;
        }
        // One that is stuck with some files may well go on with others.
        let is_stuck = self.is_stuck(now, holder);
        for inode in inodes.flat_map(|inode| [Some(inode), (!is_stuck).then_some(ALL)]).flatten() {
            self.open.remove(&(holder, inode));
        }
    }

    /// The session has ended. Returns whether that was an eviction.
    pub(crate) fn forget(&mut self, now: u64, holder: SessionId) -> bool {
        self.open.extract_if((holder, ALL)..=(holder, LOCKS), |_, _| true).for_each(drop);
        self.writing.remove(&holder);
        let Some(warning) = self.condemned.remove(&holder) else { return false };
        tracing::warn!("{warning}");
        self.evicted.push_front((now, warning));
        self.evicted.truncate(EVICTIONS_SAID_MAX);
        true
    }

    /// For how many milliseconds each holder has kept others waiting without progress.
    fn delays(&self, now: u64) -> BTreeMap<SessionId, u64> {
        let mut delays = BTreeMap::new();
        for ((holder, _), recall) in &self.open {
            let progress = self.writing.get(holder).map_or(0, |(_, silent_since)| *silent_since);
            let longest: &mut u64 = delays.entry(*holder).or_default();
            *longest = now.saturating_sub(recall.began.max(progress)).max(*longest);
        }
        delays
    }
}

impl Leases {
    /// Whether a session has missed the deadline of a recall, and is not renewed any more.
    pub(crate) fn is_condemned(&self, session: SessionId) -> bool {
        self.recalls.condemned.contains_key(&session)
    }

    /// The session has ended. Returns whether that was an eviction.
    pub(crate) fn forget_recalls(&mut self, now: u64, session: SessionId) -> bool {
        self.recalls.forget(now, session)
    }
}

/// A mount is writing, and a data server has been silent to it for so long.
pub(crate) fn report_writing(cx: &mut Context<'_>, client: ClientId, silent_ms: u32) -> Flow {
    cx.leases.recalls.note_writing(cx.now.ms, cx.replica.session(client)?, silent_ms);
    Ok(Next::Reply(MetaReply::Done))
}

pub(crate) fn watch_recalls(cx: &mut Context<'_>) {
    if cx.now.ms >= cx.leases.recalls.look_at {
        judge_recalls(cx);
    }
    for holder in cx.leases.recalls.condemned.keys().copied().collect::<Vec<_>>() {
        if !cx.replica.is_turn_over() && trusts_nothing(cx, holder) {
            _ = sessions::end_session_and_note(cx, holder, "it was evicted, as it kept others waiting");
        }
    }
}

fn judge_recalls(cx: &mut Context<'_>) {
    let (now, recalls) = (cx.now.ms, &mut cx.leases.recalls);
    let state = cx.replica.machine.proposed();
    let stuck = recalls.writing.keys().copied().filter(|holder| recalls.is_stuck(now, *holder));
    let awaited: Vec<_> = stuck.filter(|holder| has_lock_waiters(&state, *holder).unwrap_or(false)).collect();
    drop(state);
    awaited.into_iter().for_each(|holder| recalls.ask_for_locks(now, holder));
    recalls.look_at = now + ASK_EVERY_MS;
    recalls.evicted.retain(|(at, _)| now < at + EVICTION_SAID_MS);
    recalls.open.retain(|_, recall| now < recall.asked + UNASKED_MS);
    let is_old = |recall: &Recall| now >= recall.began + ASK_EVERY_MS / 2;
    if recalls.condemned.is_empty() && !recalls.open.values().any(is_old) {
        return;
    }
    let are_well = cx.servers.are_well(cx.replica, now);
    for ((holder, _), recall) in &mut cx.leases.recalls.open {
        let is_silent = cx.replica.clocks.get(holder).is_none_or(|clock| now > clock.heard + REPORT_MS);
        if !are_well || (is_silent && !cx.leases.recalls.condemned.contains_key(holder)) {
            recall.began = now;
        }
    }
    repeat_recalls(cx);
    let timeout = recall_timeout_ms(&cx.replica.machine.committed());
    let timeout = cx.replica.stored(timeout).ok().flatten().unwrap_or(u64::MAX);
    let mut late = cx.leases.recalls.delays(now);
    late.retain(|_, delay| *delay >= timeout);
    let state = cx.replica.machine.proposed();
    let has_ended = |holder: SessionId| state.get(&key::session(holder)).is_ok_and(|row| row.is_none());
    cx.leases.recalls.condemned.retain(|holder, _| late.contains_key(holder) || has_ended(*holder));
    drop(state);
    for (holder, delay) in late {
        // One that waits itself may be free once another is evicted.
        let is_excused = delay < 2 * timeout && cx.leases.is_waiting(holder);
        if let Some(who) = describe_holder(cx, holder).filter(|_| !is_excused && is_evictable(cx, holder)) {
            let warning = format!(
                "{who} was evicted, as it kept others waiting for {} s without progress: check its network to the \
                 data servers",
                delay / 1000
            );
            cx.leases.recalls.condemned.insert(holder, warning);
        }
    }
}

/// Whether a condemned mount relies on nothing any more. One with a lock or a claim does until its session's timeout.
fn trusts_nothing(cx: &Context<'_>, holder: SessionId) -> bool {
    let heard = cx.replica.clocks.get(&holder).map_or(u64::MAX, |clock| clock.heard);
    cx.now.ms.saturating_sub(heard) > HORIZON_MS + MARGIN_MS
        && has_claims(&cx.replica.machine.proposed(), holder).is_ok_and(|has| !has)
}

/// Only a mount that has announced itself reports its progress, and saves what it loses.
fn is_evictable(cx: &Context<'_>, holder: SessionId) -> bool {
    grace(&cx.replica.machine.proposed(), holder).is_ok_and(|grace| grace.is_some())
}

pub(super) fn describe_holder(cx: &Context<'_>, holder: SessionId) -> Option<String> {
    let ClientInfo { host, mountpoint, .. } = &cx.replica.clocks.get(&holder)?.session.info;
    Some(format!("the mount {} on host {} (session {holder})", escape(mountpoint), escape(host)))
}

pub(crate) fn recall_warnings(cx: &Context<'_>) -> Vec<String> {
    let recalls = &cx.leases.recalls;
    let timeout = recall_timeout_ms(&cx.replica.machine.committed()).ok().flatten();
    let warning = |(holder, delay): (SessionId, u64)| {
        let end = match timeout.filter(|_| is_evictable(cx, holder)) {
            Some(timeout) => format!("it is evicted after {} s", timeout / 1000),
            None => format!("'zabfs session evict {holder}' ends the wait"),
        };
        Some(format!(
            "{} has kept others waiting for {} s without progress: check its network to the data servers; {end}",
            describe_holder(cx, holder)?,
            delay / 1000
        ))
    };
    let late =
        recalls.delays(cx.now.ms).into_iter().filter(|(_, delay)| *delay >= LATE_MS).filter_map(warning);
    late.chain(recalls.evicted.iter().map(|(_, warning)| warning.clone())).collect()
}

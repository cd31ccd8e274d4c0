//! Deadlines for the recalls of write leases and write-behind leases. A mount that misses one is evicted.
//!
//! A recall counts while somebody keeps asking. Its clock starts anew whenever the holder makes progress, and stands while
//! the data servers are unwell. It also stands while the holder is silent: then its session's timeout decides.
//!
//! A late mount is first *condemned*: its session is not renewed any more. It ends once the mount has stopped trusting its
//! leases, and, if it has a lock, its session. So an eviction breaks no promise that a timeout would keep.

use super::REPORT_MS;
use crate::cluster::settings::recall_timeout_ms;
use crate::core::{Core, Turn};
use crate::state::key;
use crate::state::layers::{Disk, View};
use crate::tree::sessions::{grace, has_claims, has_lock_waiters};
use protocol::lease::HORIZON_MS;
use protocol::meta::ClientInfo;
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

impl<D: Disk, T> Core<D, T> {
    /// Whether every group can take writes, as far as the leader knows.
    fn are_data_servers_well(&self, now: u64) -> bool {
        let (map, silent) = (self.machine.map(), self.unresponsive(now));
        let responds = |server| {
            map.data_servers.get(&server).is_some_and(|info| info.up) && !silent.contains_key(&server)
        };
        self.charge(map.pgs.len());
        let serves = map.pgs.iter().all(|(pg, config)| {
            let min_size = map.pools.get(&pg.pool).map_or(1, |pool| pool.min_size as usize);
            config.activated
                && config.primary.is_some()
                && config.certain().count() >= min_size
                && config.certain().all(|member| responds(member.server))
        });
        serves
            && !map.pgs.is_empty()
            && self.leader.led_groups(map).all(|(.., report)| report.waits_for.is_none())
    }

    /// Whether a session has missed the deadline of a recall, and is not renewed any more.
    pub fn is_condemned(&self, session: SessionId) -> bool {
        self.leader.recalls.condemned.contains_key(&session)
    }

    /// Since the start.
    pub(crate) fn evictions(&self) -> u64 {
        self.evictions
    }
}

impl<D: Disk, T> Turn<'_, D, T> {
    pub(crate) fn watch_recalls(&mut self) {
        if self.now.ms >= self.core.leader.recalls.look_at {
            self.judge_recalls();
        }
        for holder in self.core.leader.recalls.condemned.keys().copied().collect::<Vec<_>>() {
            if !self.core.is_turn_over() && self.trusts_nothing(holder) {
                _ = self.end_session_and_note(holder, "it was evicted, as it kept others waiting");
            }
        }
    }

    fn judge_recalls(&mut self) {
        let (now, recalls) = (self.now.ms, &mut self.core.leader.recalls);
        let state = self.core.machine.proposed();
        let stuck = recalls.writing.keys().copied().filter(|holder| recalls.is_stuck(now, *holder));
        let awaited: Vec<_> =
            stuck.filter(|holder| has_lock_waiters(&state, *holder).unwrap_or(false)).collect();
        drop(state);
        awaited.into_iter().for_each(|holder| recalls.ask_for_locks(now, holder));
        recalls.look_at = now + ASK_EVERY_MS;
        recalls.evicted.retain(|(at, _)| now < at + EVICTION_SAID_MS);
        recalls.open.retain(|_, recall| now < recall.asked + UNASKED_MS);
        let is_old = |recall: &Recall| now >= recall.began + ASK_EVERY_MS / 2;
        if recalls.condemned.is_empty() && !recalls.open.values().any(is_old) {
            return;
        }
        let are_well =
            self.core.are_data_servers_well(now) || protocol::mutant!("evictions-ignore-the-data-servers");
        let leader = &mut self.core.leader;
        for ((holder, _), recall) in &mut leader.recalls.open {
            let is_silent = leader.clocks.get(holder).is_none_or(|clock| now > clock.heard + REPORT_MS);
            if !are_well || (is_silent && !leader.recalls.condemned.contains_key(holder)) {
                recall.began = now;
            }
        }
        self.repeat_recalls();
        let timeout = recall_timeout_ms(&self.core.machine.committed());
        let timeout = self.core.stored(timeout).ok().flatten().unwrap_or(u64::MAX);
        let mut late = self.core.leader.recalls.delays(now);
        late.retain(|_, delay| *delay >= timeout);
        let state = self.core.machine.proposed();
        let has_ended = |holder: SessionId| state.get(&key::session(holder)).is_ok_and(|row| row.is_none());
        self.core
            .leader
            .recalls
            .condemned
            .retain(|holder, _| late.contains_key(holder) || has_ended(*holder));
        drop(state);
        for (holder, delay) in late {
            // One that waits itself may be free once another is evicted.
            let is_excused = delay < 2 * timeout && self.core.leader.leases.is_waiting(holder);
            if let Some(who) =
                self.describe_holder(holder).filter(|_| !is_excused && self.is_evictable(holder))
            {
                let warning = format!(
                    "{who} was evicted, as it kept others waiting for {} s without progress: check its network to the \
                     data servers",
                    delay / 1000
                );
                self.core.leader.recalls.condemned.insert(holder, warning);
            }
        }
    }

    /// Whether a condemned mount relies on nothing any more. One with a lock or a claim does until its session's timeout.
    fn trusts_nothing(&self, holder: SessionId) -> bool {
        let heard = self.core.leader.clocks.get(&holder).map_or(u64::MAX, |clock| clock.heard);
        self.now.ms.saturating_sub(heard) > HORIZON_MS + MARGIN_MS
            && (has_claims(&self.core.machine.proposed(), holder).is_ok_and(|has| !has)
                || protocol::mutant!("evictions-take-locks-early"))
    }

    /// Only a mount that has announced itself reports its progress, and saves what it loses.
    fn is_evictable(&self, holder: SessionId) -> bool {
        grace(&self.core.machine.proposed(), holder).is_ok_and(|grace| grace.is_some())
            && !protocol::mutant!("recalls-have-no-deadline")
    }

    fn describe_holder(&self, holder: SessionId) -> Option<String> {
        let ClientInfo { host, mountpoint, .. } = &self.core.leader.clocks.get(&holder)?.session.info;
        Some(format!("the mount {} on host {} (session {holder})", escape(mountpoint), escape(host)))
    }

    pub(crate) fn recall_warnings(&self) -> Vec<String> {
        let recalls = &self.core.leader.recalls;
        let timeout = recall_timeout_ms(&self.core.machine.committed()).ok().flatten();
        let warning = |(holder, delay): (SessionId, u64)| {
            let end = match timeout.filter(|_| self.is_evictable(holder)) {
                Some(timeout) => format!("it is evicted after {} s", timeout / 1000),
                None => format!("'zabfs session evict {holder}' ends the wait"),
            };
            Some(format!(
                "{} has kept others waiting for {} s without progress: check its network to the data servers; {end}",
                self.describe_holder(holder)?,
                delay / 1000
            ))
        };
        let late = recalls
            .delays(self.now.ms)
            .into_iter()
            .filter(|(_, delay)| *delay >= LATE_MS)
            .filter_map(warning);
        late.chain(recalls.evicted.iter().map(|(_, warning)| warning.clone())).collect()
    }
}

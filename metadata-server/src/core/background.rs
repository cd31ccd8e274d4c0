//! What a leader does without being asked: the first transaction, expiry, placement.

use super::balance::{BALANCE_INTERVAL_MS, SharesOfMap};
use super::flow::Asker;
use super::{Core, Turn};
use crate::state::key;
use crate::state::layers::{Disk, View};
use crate::state::planner::{Plan, PlanInput, UPDATES_MAX, plan_without};
use crush::CrushMap;
use protocol::meta::Shares;
use protocol::{DataServerId, MapEpoch, PoolId, SessionId};
use std::collections::BTreeMap;

/// How often clocks are looked at, in milliseconds.
const TICK_MS: u64 = 100;
/// A planner that nobody wakes looks this often (learners may be added after a wait), in milliseconds.
const PLAN_INTERVAL_MS: u64 = 1_000;
/// A new cluster starts with fewer servers than a pool's size after this many milliseconds of leadership.
pub(super) const START_SMALL_AFTER_MS: u64 = 10_000;

/// When the planner looks at the map, and what it keeps from one look to the next.
#[derive(Default)]
pub(super) struct Planner {
    /// The next look; not before the last plan took effect.
    at: u64,
    is_busy: bool,
    /// The map's CRUSH text that was parsed last.
    parsed: Option<(String, CrushMap)>,
    /// The balancer's next look.
    balance_at: u64,
    shares: SharesOfMap,
    /// Of the last plan.
    pub(super) crowded: BTreeMap<PoolId, u32>,
}

impl Planner {
    /// A new leadership: whatever an earlier one planned is decided.
    pub(super) fn begin(&mut self) {
        (self.at, self.is_busy) = (0, false);
    }

    /// Something changed that a plan depends on. The look comes with the next tick, so that one look serves all
    /// changes of one turn of the driver.
    pub(super) fn wake(&mut self) {
        self.at = 0;
    }

    /// The next look waits for a plan that is on its way.
    pub(super) fn busy(&mut self) {
        self.is_busy = true;
    }

    /// The CRUSH map with this text, if it was parsed.
    pub(super) fn crush(&self, text: &str) -> Option<&CrushMap> {
        self.parsed.as_ref().filter(|(parsed, _)| parsed == text).map(|(_, crush)| crush)
    }

    /// How evenly groups are spread in one map, computed once.
    pub(super) fn shares(&self, epoch: MapEpoch, compute: impl FnOnce() -> Shares) -> Shares {
        match self.shares.get().filter(|(of, _)| *of == epoch) {
            Some((_, known)) => known,
            None => {
                let shares = compute();
                self.shares.set(Some((epoch, shares)));
                shares
            }
        }
    }

    /// The last plan took effect, or cannot.
    pub(super) fn ended(&mut self, now: u64, took_effect: bool) {
        self.is_busy = false;
        // What was refused is not tried again and again at once.
        self.at = if took_effect { self.at.min(now + PLAN_INTERVAL_MS) } else { now + TICK_MS };
    }

    pub(super) fn next_deadline(&self) -> Option<u64> {
        (!self.is_busy).then_some(self.at)
    }
}

impl<D: Disk, T> Turn<'_, D, T> {
    pub(super) fn tick(&mut self) {
        let now = self.now.ms;
        self.expire_leases();
        self.run_due_lanes();
        if now >= self.core.tick_at {
            self.core.tick_at = now + TICK_MS;
            // Not leading any more is no failure: the next leader does it.
            let _ = self.form_cluster();
            self.expire();
            let _ = self.watch_space();
            self.end_stale_sessions();
            self.watch_data_servers();
            self.release();
            self.tend_znodes();
            self.tend_change_log();
            self.tend_totals();
            self.tend_trash();
            self.audit();
            self.grow();
            self.take_out();
        }
        if self.core.planner.next_deadline().is_some_and(|at| now >= at) {
            self.make_plan();
        }
        if self.core.purger.next_deadline().is_some_and(|at| now >= at) {
            self.begin_purge();
        }
    }

    fn expire(&mut self) {
        for session in self.core.leader.expired(self.now.ms) {
            let ended = self.keep_silent(session).and_then(|is_kept| {
                if is_kept {
                    return Ok(());
                }
                tracing::info!("session {session} was silent for its timeout and ends");
                self.propose_for(Some(session), |prep| prep.end_session(session, true)).1.map(drop)
            });
            if let Err(error) = ended {
                tracing::warn!("session {session} cannot be ended now: {error}; trying again");
                self.core.leader.expiry_failed(session);
            }
        }
    }

    /// Goes on with the end of a session that owned more than fits into one transaction.
    fn release(&mut self) {
        let rows = self.core.machine.proposed().scan(&[key::ENDING], &[key::ENDING + 1], 1);
        let Ok(rows) = self.core.stored(rows) else { return };
        if let Some(session) = rows.first().and_then(|(row, _)| key::number_at(row, 1)).map(SessionId)
            && let (_, Err(error)) = self.propose(|prep| prep.go_on_ending(session))
        {
            tracing::debug!("what session {session} owned is released later: {error}");
        }
    }

    fn take_out(&mut self) {
        let core = &mut *self.core;
        let overdue = core.leader.overdue(self.now.ms, core.machine.map(), core.config.down_out_ms);
        let spared = if overdue.is_empty() { Vec::new() } else { core.servers_in_maintenance() };
        for server in overdue.into_iter().filter(|server| !spared.contains(server)) {
            tracing::warn!("data server {server} stays away: its groups are copied to others");
            if let (_, Err(error)) = self.propose(|prep| prep.set_in(server, false, true)) {
                tracing::warn!("data server {server} cannot be taken out now: {error}; trying again");
            }
        }
    }

    /// Moves placement groups towards where CRUSH wants them, one safe step after the other.
    fn make_plan(&mut self) {
        self.core.planner.at = self.now.ms + PLAN_INTERVAL_MS;
        let unresponsive = self.core.replaceable(self.now.ms);
        let plan = self.core.wanted(self.now.ms, &unresponsive);
        self.core.planner.crowded.clone_from(&plan.crowded);
        if plan.is_empty() {
            if self.now.ms >= self.core.planner.balance_at {
                self.core.planner.balance_at = self.now.ms + BALANCE_INTERVAL_MS;
                if !self.autoscale() {
                    self.balance_by_itself();
                }
            }
            return;
        }
        let (groups, overrides) = (plan.groups.len(), plan.overrides.len());
        tracing::debug!("{groups} placement groups get a new configuration, {overrides} overrides go");
        if groups >= UPDATES_MAX {
            self.core.planner.wake();
        }
        // The next plan has to see this one.
        self.core.planner.busy();
        let decide = |prep: &mut crate::state::prep::Prep<'_>| {
            prep.set_overrides(&plan.overrides)?;
            prep.update_groups(&plan.groups)
        };
        let next = self.change(decide, |_| super::dispatch::done(()));
        self.note_failover(unresponsive.into_keys().collect());
        self.go_on(Asker::Planner, next);
    }
}

impl<D: Disk, T> Core<D, T> {
    fn wanted(&mut self, now: u64, unresponsive: &BTreeMap<DataServerId, u64>) -> Plan {
        let map = self.machine.map();
        if map.crush.is_empty() {
            return Plan::default();
        }
        if self.planner.parsed.as_ref().is_none_or(|(text, _)| *text != map.crush) {
            match CrushMap::parse_text(&map.crush) {
                Ok(parsed) => self.planner.parsed = Some((map.crush.clone(), parsed)),
                Err(error) => {
                    tracing::error!("the CRUSH map does not parse, groups stay where they are: {error}");
                    return Plan::default();
                }
            }
        }
        let Some((_, crush)) = &self.planner.parsed else { return Plan::default() };
        let silent_since = unresponsive.values().copied().max().unwrap_or_default();
        let input = PlanInput {
            map,
            crush,
            positions: &self.leader.positions,
            outlived: &self.leader.outlived_since(map, silent_since),
            start_small: now.saturating_sub(self.leader.since) > START_SMALL_AFTER_MS,
        };
        plan_without(&input, &unresponsive.keys().copied().collect())
    }
}

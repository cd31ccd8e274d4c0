//! When the [planner](crate::cluster::placement::planner) looks at the map: in passes over all groups, a turn's worth at a time.

use super::balance::{BALANCE_INTERVAL_MS, SharesOfMap};
use super::flow::Asker;
use super::{Core, Turn, dispatch};
use crate::cluster::map;
use crate::cluster::placement::{self, Placements, PlanInput, Sick, Slice, plan_slice};
use crate::state::layers::Disk;
use crate::tree::files::Prep;
use crush::CrushMap;
use protocol::meta::Shares;
use protocol::{DataServerId, MapEpoch, PgId, PoolId};
use std::collections::BTreeMap;

/// While groups are not settled, a planner that nobody wakes looks this often, in milliseconds.
const PLAN_INTERVAL_MS: u64 = 1_000;
/// After a plan was refused.
const RETRY_MS: u64 = 100;
/// A new cluster starts with fewer servers than a pool's size after this many milliseconds of leadership.
pub(super) const START_SMALL_AFTER_MS: u64 = 10_000;

/// One look at all groups.
#[derive(Default)]
struct Pass {
    /// Where it goes on, once it has begun.
    next: Option<PgId>,
    crowded: BTreeMap<PoolId, u32>,
    has_changes: bool,
    is_unsettled: bool,
    /// Groups that it has seen may need another look.
    is_woken: bool,
}

/// When the planner looks at the map, and what it keeps from one look to the next.
#[derive(Default)]
pub(super) struct Planner {
    /// The next look; not before the last plan took effect.
    at: u64,
    is_busy: bool,
    pass: Pass,
    /// The map's CRUSH text that was parsed last.
    parsed: Option<(String, CrushMap)>,
    pub(super) placements: Placements,
    /// The balancer's next look.
    balance_at: u64,
    /// The last map in which it had nothing to move.
    pub(super) balanced: Option<MapEpoch>,
    shares: SharesOfMap,
    /// Of the last pass.
    pub(super) crowded: BTreeMap<PoolId, u32>,
}

impl Planner {
    /// A new leadership: whatever an earlier one planned is decided.
    pub(super) fn begin(&mut self) {
        (self.at, self.is_busy, self.pass) = (0, false, Pass::default());
    }

    /// Something changed that a plan depends on. The look comes with the next tick, so that one look serves all
    /// changes of one turn of the driver.
    pub(super) fn wake(&mut self) {
        (self.at, self.pass.is_woken) = (0, self.pass.next.is_some());
    }

    /// The next look waits for a plan that is on its way.
    pub(super) fn busy(&mut self) {
        self.is_busy = true;
    }

    /// The CRUSH map with this text, if it was parsed.
    pub(super) fn crush(&self, text: &str) -> Option<&CrushMap> {
        self.parsed.as_ref().filter(|(parsed, _)| parsed == text).map(|(_, crush)| crush)
    }

    /// How evenly groups are spread in one map, computed once. While that cannot be done, it is as in an earlier one.
    pub(super) fn shares(&self, epoch: MapEpoch, compute: impl FnOnce() -> Option<Shares>) -> Option<Shares> {
        if self.shares.get().is_none_or(|(of, _)| of != epoch)
            && let Some(shares) = compute()
        {
            self.shares.set(Some((epoch, shares)));
        }
        self.shares.get().map(|(_, shares)| shares)
    }

    /// The last plan took effect, or cannot.
    pub(super) fn ended(&mut self, now: u64, took_effect: bool) {
        self.is_busy = false;
        self.pass.is_woken |= !took_effect && self.pass.next.is_some();
        // What was refused is not tried again and again at once.
        self.at = if took_effect { self.at.min(now + PLAN_INTERVAL_MS) } else { now + RETRY_MS };
    }

    pub(super) fn next_deadline(&self) -> Option<u64> {
        (!self.is_busy).then_some(self.at)
    }

    /// Returns whether a pass has ended without a change, and it is the balancer's turn.
    fn note(&mut self, now: u64, slice: &Slice) -> bool {
        let pass = &mut self.pass;
        slice
            .plan
            .crowded
            .iter()
            .for_each(|(pool, groups)| *pass.crowded.entry(*pool).or_default() += groups);
        pass.has_changes |= !slice.plan.is_empty();
        pass.is_unsettled |= !slice.is_settled;
        pass.next = slice.next;
        if pass.next.is_some() {
            self.at = 0;
            return false;
        }
        let Pass { crowded, has_changes, is_unsettled, is_woken, .. } = std::mem::take(pass);
        let may_balance = !has_changes && !is_woken && now >= self.balance_at;
        if may_balance {
            self.balance_at = now + BALANCE_INTERVAL_MS;
        }
        self.crowded = crowded;
        self.at = match (is_woken, has_changes || is_unsettled) {
            (true, _) => 0,
            (false, true) => now + PLAN_INTERVAL_MS,
            (false, false) => self.balance_at,
        };
        may_balance
    }
}

impl<D: Disk, T> Turn<'_, D, T> {
    /// Moves placement groups towards where CRUSH wants them, one safe step after the other.
    pub(super) fn make_plan(&mut self) {
        let unresponsive = self.core.replaceable(self.now.ms);
        let Some(slice) = self.core.wanted(self.now.ms, &unresponsive) else {
            self.core.planner.at = self.now.ms + PLAN_INTERVAL_MS;
            return;
        };
        if self.core.planner.note(self.now.ms, &slice) && !self.autoscale() {
            self.balance_by_itself();
        }
        let plan = slice.plan;
        if plan.is_empty() {
            return;
        }
        let (groups, overrides) = (plan.groups.len(), plan.overrides.len());
        tracing::debug!("{groups} placement groups get a new configuration, {overrides} overrides go");
        // The next plan has to see this one.
        self.core.planner.busy();
        let decide = |prep: &mut Prep<'_>| {
            placement::set_overrides(prep, &plan.overrides)?;
            map::update_groups(prep, &plan.groups)
        };
        let next = self.change(decide, |_| dispatch::done(()));
        self.note_failover(unresponsive.into_keys().collect());
        self.go_on(Asker::Planner, next);
    }
}

impl<D: Disk, T> Core<D, T> {
    /// `None` without a CRUSH map.
    fn wanted(&mut self, now: u64, unresponsive: &BTreeMap<DataServerId, u64>) -> Option<Slice> {
        let map = Some(self.machine.map()).filter(|map| !map.crush.is_empty())?;
        if self.planner.crush(&map.crush).is_none() {
            let parsed = CrushMap::parse_text(&map.crush).inspect_err(|error| {
                tracing::error!("the CRUSH map does not parse, groups stay where they are: {error}")
            });
            self.planner.parsed = Some((map.crush.clone(), parsed.ok()?));
        }
        let Planner { parsed, placements, pass, .. } = &mut self.planner;
        let silent_since = unresponsive.values().copied().max().unwrap_or_default();
        let input = PlanInput {
            map,
            crush: &parsed.as_ref()?.1,
            positions: &self.leader.positions,
            outlived: &self.leader.outlived_since(map, silent_since),
            start_small: now.saturating_sub(self.leader.since) > START_SMALL_AFTER_MS,
        };
        let sick = Sick {
            unresponsive: &unresponsive.keys().copied().collect(),
            slow: self.leader.disks.avoided(),
            unreachable: self.leader.complaints.unreachable(),
        };
        let work = self.machine.work();
        let end = work.total().saturating_add(self.turns.budget);
        let is_over = |rows| {
            work.add(rows);
            work.total() >= end
        };
        Some(plan_slice(&input, sick, placements, pass.next, is_over))
    }
}

//! When the [planner](crate::cluster::placement::planner) looks at the map: in passes over all groups, a turn's worth at a time.

use super::balance::Placements;
use super::balancer::{BALANCE_INTERVAL_MS, SharesOfMap};
use super::overrides::set_overrides;
use super::planner::{PlanInput, Sick, Slice, plan_slice};
use crate::cluster::failover::Failovers;
use crate::cluster::health::Disks;
use crate::cluster::pools::autoscale;
use crate::cluster::{Context, Step, Transaction, map};
use crate::state::PrepError;
use crush::CrushMap;
use protocol::meta::Shares;
use protocol::{DataServerId, MapEpoch, PgId, PoolId};
use std::collections::BTreeMap;

/// While groups are not settled, a planner that nobody wakes looks this often, in milliseconds.
const PLAN_INTERVAL_MS: u64 = 1_000;
/// After a plan was refused.
const RETRY_MS: u64 = 100;
/// A new cluster starts with fewer servers than a pool's size after this many milliseconds of leadership.
pub(crate) const START_SMALL_AFTER_MS: u64 = 10_000;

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
pub(crate) struct Planner {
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
    crowded: BTreeMap<PoolId, u32>,
}

impl Planner {
    /// A new leadership: whatever an earlier one planned is decided.
    pub(crate) fn begin(&mut self) {
        (self.at, self.is_busy, self.pass) = (0, false, Pass::default());
    }

    /// Something changed that a plan depends on. The look comes with the next tick, so that one look serves all
    /// changes of one turn of the driver.
    pub(crate) fn wake(&mut self) {
        (self.at, self.pass.is_woken) = (0, self.pass.next.is_some());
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
    fn ended(&mut self, now: u64, took_effect: bool) {
        self.is_busy = false;
        self.pass.is_woken |= !took_effect && self.pass.next.is_some();
        // What was refused is not tried again and again at once.
        self.at = if took_effect { self.at.min(now + PLAN_INTERVAL_MS) } else { now + RETRY_MS };
    }

    pub(crate) fn next_deadline(&self) -> Option<u64> {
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

    /// Moves placement groups towards where CRUSH wants them, one safe step after the other.
    pub(crate) fn make_plan(&mut self, cx: &mut Context<'_>, failovers: &mut Failovers, disks: &Disks) {
        let unresponsive = failovers.replaceable(cx, cx.now.ms);
        let Some(slice) = self.wanted(cx, disks, cx.now.ms, &unresponsive) else {
            self.at = cx.now.ms + PLAN_INTERVAL_MS;
            return;
        };
        if self.note(cx.now.ms, &slice) && !autoscale::autoscale(cx, &self.committed_crush(cx)) {
            self.balance_by_itself(cx);
        }
        let plan = slice.plan;
        if plan.is_empty() {
            return;
        }
        let (groups, overrides) = (plan.groups.len(), plan.overrides.len());
        tracing::debug!("{groups} placement groups get a new configuration, {overrides} overrides go");
        let decide = |txn: &mut dyn Transaction| {
            set_overrides(txn, &plan.overrides)?;
            map::update_groups(txn, &plan.groups)
        };
        self.carry_out(cx, decide);
        failovers.note_failover(cx, unresponsive.into_keys().collect());
    }

    /// Proposes a plan. The next one has to see it, and so waits until it is applied.
    pub(super) fn carry_out(
        &mut self,
        cx: &mut Context<'_>,
        decide: impl FnOnce(&mut dyn Transaction) -> Result<usize, PrepError>,
    ) {
        assert!(!self.is_busy, "one plan is under way at a time");
        let result = cx.replica.check_current().and_then(|()| cx.propose(decide));
        let took_effect =
            result.inspect_err(|error| tracing::debug!("the plan was not carried out: {error}")).is_ok();
        let Some(zxid) = cx.replica.awaited_proposal() else { return self.ended(cx.now.ms, took_effect) };
        self.is_busy = true;
        cx.waits
            .push((zxid, Step::of_job(move |planner: &mut Self, cx| planner.ended(cx.now.ms, took_effect))));
    }

    /// The groups of each pool that had too few places in the last pass.
    pub(crate) fn crowded(&self) -> &BTreeMap<PoolId, u32> {
        &self.crowded
    }

    /// `None` without a CRUSH map.
    fn wanted(
        &mut self,
        cx: &Context<'_>,
        disks: &Disks,
        now: u64,
        unresponsive: &BTreeMap<DataServerId, u64>,
    ) -> Option<Slice> {
        let map = Some(cx.replica.machine.map()).filter(|map| !map.crush.is_empty())?;
        if self.crush(&map.crush).is_none() {
            let parsed = CrushMap::parse_text(&map.crush).inspect_err(|error| {
                tracing::error!("the CRUSH map does not parse, groups stay where they are: {error}")
            });
            self.parsed = Some((map.crush.clone(), parsed.ok()?));
        }
        let Planner { parsed, placements, pass, .. } = self;
        let silent_since = unresponsive.values().copied().max().unwrap_or_default();
        let input = PlanInput {
            map,
            crush: &parsed.as_ref()?.1,
            positions: &cx.servers.positions,
            outlived: &map::outlived_since(
                &cx.replica.clocks,
                &cx.servers.down_since,
                map,
                silent_since.max(cx.replica.since),
            ),
            start_small: now.saturating_sub(cx.replica.since) > START_SMALL_AFTER_MS,
        };
        let sick = Sick {
            unresponsive: &unresponsive.keys().copied().collect(),
            slow: disks.avoided(),
            unreachable: cx.complaints.unreachable(),
        };
        let work = cx.replica.machine.work();
        let end = work.total().saturating_add(cx.replica.options.turn_rows);
        let is_over = |rows| {
            work.add(rows);
            work.total() >= end
        };
        Some(plan_slice(&input, sick, placements, pass.next, is_over))
    }
}

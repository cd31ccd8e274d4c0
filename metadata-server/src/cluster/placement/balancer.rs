//! The balancer: orders of administrators, and what the leader does by itself.

use super::balance::{Proposal, auto_moves, propose, waits_for, worst};
use super::overrides::{AUTO, balance_once, clear_overrides, set_auto_balance, set_overrides};
use super::passes::Planner;
use crate::cluster::pools::PLACED_AT_ONCE;
use crate::cluster::{Context, Flow, Step, Transaction};
use crate::replica::{Next, confirm, settle};
use crate::state::{key, load};
use crush::CrushMap;
use protocol::meta::{
    BALANCE_MOVES_MAX, BalanceOrder, BalanceReport, BalanceStatus, MetaError, MetaReply, Shares,
};
use std::borrow::Cow;

/// How often the leader looks whether it should balance by itself, in milliseconds.
pub(super) const BALANCE_INTERVAL_MS: u64 = 5_000;

impl Planner {
    /// All that was proposed before is applied.
    fn balance_now(&mut self, cx: &mut Context<'_>, nonce: u128, order: BalanceOrder) -> Flow {
        let (BalanceOrder::Plan { moves_max } | BalanceOrder::Apply { moves_max }) = order else {
            return Err(MetaError::Refused("nothing is planned for that".to_owned()));
        };
        let Proposal { pools, updates } =
            self.proposal(cx, moves_max as usize).ok_or(MetaError::Overloaded)?;
        let rows = cx.replica.machine.map().overrides.len();
        let gone = updates.iter().filter(|update| update.to.is_empty()).count();
        let new = updates.iter().filter(|update| update.based_on.is_empty()).count();
        let report = BalanceReport {
            pools,
            overrides: (rows + new - gone) as u32,
            auto: balances_itself(cx),
            waits_for: waits_for(cx.replica.machine.map()),
        };
        if let BalanceOrder::Plan { .. } = order {
            return Ok(Next::Reply(MetaReply::Balanced(report)));
        }
        if let Some(why) = report.waits_for {
            return Err(MetaError::Refused(format!("nothing is moved now: {why}")));
        }
        tracing::info!("an administrator balances: {} placement groups change", updates.len());
        let again = balancing(nonce, BalanceOrder::Plan { moves_max: 0 });
        let done = |is_new| if is_new { Step::Say(Ok(MetaReply::Balanced(report))) } else { again };
        cx.change(|txn| balance_once(txn, nonce, &updates), done)
    }

    /// Moves a few replicas if the administrator wants that done, all copies are there and where they should be, and the
    /// fullest server is too full.
    pub(super) fn balance_by_itself(&mut self, cx: &mut Context<'_>) {
        let map = cx.replica.machine.map();
        if !balances_itself(cx) || self.balanced == Some(map.epoch) || waits_for(map).is_some() {
            return;
        }
        let Some(Proposal { updates, .. }) = self.proposal(cx, auto_moves(map)) else { return };
        if updates.is_empty() {
            self.balanced = Some(map.epoch);
            return;
        }
        tracing::info!("the balancer changes where {} placement groups should be", updates.len());
        self.carry_out(cx, |txn| set_overrides(txn, &updates));
    }

    /// How evenly groups are spread; nothing where nobody decides on it.
    pub(crate) fn balance_status(&self, cx: &Context<'_>) -> Option<BalanceStatus> {
        let map = cx.replica.machine.map();
        let is_known = cx.replica.is_leader() && !map.crush.is_empty();
        let shares = || self.shares(map.epoch, || Some(worst(&self.proposal(cx, 0)?.pools)));
        Some(BalanceStatus {
            shares: is_known.then(shares)??,
            overrides: map.overrides.len() as u32,
            auto: balances_itself(cx),
        })
    }

    /// What moves, as the committed map is. `None` until the planner has placed most groups.
    fn proposal(&self, cx: &Context<'_>, moves_max: usize) -> Option<Proposal> {
        let (map, known) = (cx.replica.machine.map(), &self.placements);
        cx.replica.charge(map.pgs.len());
        (known.missing(map) <= PLACED_AT_ONCE)
            .then(|| propose(map, &self.committed_crush(cx), moves_max, known))
    }

    /// The committed CRUSH map; one without devices before there is any.
    pub(crate) fn committed_crush(&self, cx: &Context<'_>) -> Cow<'_, CrushMap> {
        let text = &cx.replica.machine.map().crush;
        // Before the planner's first look at this map, which is the next tick's.
        let parse = || CrushMap::parse_text(text).ok().filter(|_| !text.is_empty());
        let parsed = || Cow::Owned(parse().unwrap_or_else(|| crush::flat_hosts(&[])));
        self.crush(text).map_or_else(parsed, Cow::Borrowed)
    }
}

/// An order, once it arrived at the leader. It is judged by what everybody before it has changed.
pub(crate) fn order_balance(cx: &mut Context<'_>, nonce: u128, order: BalanceOrder) -> Flow {
    let report = |()| balancing(nonce, BalanceOrder::Plan { moves_max: 0 });
    match order {
        BalanceOrder::Plan { .. } => confirm(balancing(nonce, order)),
        BalanceOrder::Apply { moves_max } if moves_max > BALANCE_MOVES_MAX => {
            let why = format!("one order moves at most {BALANCE_MOVES_MAX} replicas, not {moves_max}");
            Err(MetaError::Refused(why))
        }
        BalanceOrder::Apply { .. } => settle(balancing(nonce, order)),
        BalanceOrder::Clear => {
            tracing::info!("an administrator drops all overrides");
            cx.change(clear_overrides, report)
        }
        BalanceOrder::Auto(auto) => {
            tracing::info!("an administrator switches the balancer {}", if auto { "on" } else { "off" });
            let set = |txn: &mut dyn Transaction| {
                set_auto_balance(txn, auto);
                Ok(())
            };
            cx.change(set, report)
        }
    }
}

fn balances_itself(cx: &Context<'_>) -> bool {
    load(&cx.replica.machine.committed(), &key::system(AUTO)).ok().flatten().unwrap_or_default()
}

/// What was computed for one map, so that whoever looks often costs little.
pub(super) type SharesOfMap = std::cell::Cell<Option<(protocol::MapEpoch, Shares)>>;

fn balancing(nonce: u128, order: BalanceOrder) -> Step {
    Step::with(move |planner: &mut Planner, cx| planner.balance_now(cx, nonce, order))
}

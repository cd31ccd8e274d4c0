//! The balancer: orders of administrators, and what the leader does by itself.

use super::flow::{Asker, Flow, Next, Step};
use super::{Core, Turn, dispatch};
use crate::cluster::placement::{self, AUTO, Proposal, auto_moves, propose_with, waits_for, worst};
use crate::cluster::pools::PLACED_AT_ONCE;
use crate::state::key;
use crate::state::layers::Disk;
use crate::state::prep::load;
use crate::tree::files::Prep;
use crush::CrushMap;
use protocol::meta::{
    BALANCE_MOVES_MAX, BalanceOrder, BalanceReport, BalanceStatus, MetaError, MetaReply, Shares,
};
use std::borrow::Cow;

/// How often the leader looks whether it should balance by itself, in milliseconds.
pub(super) const BALANCE_INTERVAL_MS: u64 = 5_000;

impl<D: Disk, T> Turn<'_, D, T> {
    /// An order, once it arrived at the leader. It is judged by what everybody before it has changed.
    pub(super) fn balance(&mut self, nonce: u128, order: BalanceOrder) -> Flow {
        let report = |()| Step::Balance { nonce, order: BalanceOrder::Plan { moves_max: 0 } };
        match order {
            BalanceOrder::Plan { .. } => self.confirm(Step::Balance { nonce, order }),
            BalanceOrder::Apply { moves_max } if moves_max > BALANCE_MOVES_MAX => {
                let why = format!("one order moves at most {BALANCE_MOVES_MAX} replicas, not {moves_max}");
                Err(MetaError::Refused(why))
            }
            BalanceOrder::Apply { .. } => self.settle(Step::Balance { nonce, order }),
            BalanceOrder::Clear => {
                tracing::info!("an administrator drops all overrides");
                self.change(|prep| placement::clear_overrides(prep), report)
            }
            BalanceOrder::Auto(auto) => {
                tracing::info!("an administrator switches the balancer {}", if auto { "on" } else { "off" });
                let set = |prep: &mut Prep<'_>| {
                    placement::set_auto_balance(prep, auto);
                    Ok(())
                };
                self.change(set, report)
            }
        }
    }

    /// All that was proposed before is applied.
    pub(super) fn balance_now(&mut self, nonce: u128, order: BalanceOrder) -> Flow {
        let (BalanceOrder::Plan { moves_max } | BalanceOrder::Apply { moves_max }) = order else {
            return Err(MetaError::Refused("nothing is planned for that".to_owned()));
        };
        let Proposal { pools, updates } =
            self.core.proposal(moves_max as usize).ok_or(MetaError::Overloaded)?;
        let rows = self.core.machine.map().overrides.len();
        let gone = updates.iter().filter(|update| update.to.is_empty()).count();
        let new = updates.iter().filter(|update| update.based_on.is_empty()).count();
        let report = BalanceReport {
            pools,
            overrides: (rows + new - gone) as u32,
            auto: self.core.balances_itself(),
            waits_for: waits_for(self.core.machine.map()),
        };
        if let BalanceOrder::Plan { .. } = order {
            return Ok(Next::Reply(MetaReply::Balanced(report)));
        }
        if let Some(why) = report.waits_for {
            return Err(MetaError::Refused(format!("nothing is moved now: {why}")));
        }
        tracing::info!("an administrator balances: {} placement groups change", updates.len());
        let again = Step::Balance { nonce, order: BalanceOrder::Plan { moves_max: 0 } };
        let done = |is_new| if is_new { Step::Say(Ok(MetaReply::Balanced(report))) } else { again };
        self.change(|prep| placement::balance_once(prep, nonce, &updates), done)
    }

    /// Moves a few replicas if the administrator wants that done, all copies are there and where they should be, and the
    /// fullest server is too full.
    pub(super) fn balance_by_itself(&mut self) {
        let map = self.core.machine.map();
        if !self.core.balances_itself()
            || self.core.planner.balanced == Some(map.epoch)
            || waits_for(map).is_some()
        {
            return;
        }
        let Some(Proposal { updates, .. }) = self.core.proposal(auto_moves(map)) else { return };
        if updates.is_empty() {
            self.core.planner.balanced = Some(map.epoch);
            return;
        }
        tracing::info!("the balancer changes where {} placement groups should be", updates.len());
        self.core.planner.busy();
        let next =
            self.change(|prep| placement::set_overrides(prep, &updates).map(drop), |()| dispatch::done(()));
        self.go_on(Asker::Planner, next);
    }

    /// How evenly groups are spread; nothing where nobody decides on it.
    pub(super) fn balance_status(&self) -> Option<BalanceStatus> {
        let core = &*self.core;
        let map = core.machine.map();
        let is_known = core.is_leader() && !map.crush.is_empty();
        let shares = || core.planner.shares(map.epoch, || Some(worst(&core.proposal(0)?.pools)));
        Some(BalanceStatus {
            shares: is_known.then(shares)??,
            overrides: map.overrides.len() as u32,
            auto: core.balances_itself(),
        })
    }
}

impl<D: Disk, T> Core<D, T> {
    /// What moves, as the committed map is. `None` until the planner has placed most groups.
    fn proposal(&self, moves_max: usize) -> Option<Proposal> {
        let (map, known) = (self.machine.map(), &self.planner.placements);
        self.charge(map.pgs.len());
        (known.missing(map) <= PLACED_AT_ONCE).then(|| propose_with(map, &self.crush(), moves_max, known))
    }

    /// The committed CRUSH map; one without devices before there is any.
    pub(super) fn crush(&self) -> Cow<'_, CrushMap> {
        let text = &self.machine.map().crush;
        // Before the planner's first look at this map, which is the next tick's.
        let parse = || CrushMap::parse_text(text).ok().filter(|_| !text.is_empty());
        let parsed = || Cow::Owned(parse().unwrap_or_else(|| crush::flat_hosts(&[])));
        self.planner.crush(text).map_or_else(parsed, Cow::Borrowed)
    }

    fn balances_itself(&self) -> bool {
        load(&self.machine.committed(), &key::system(AUTO)).ok().flatten().unwrap_or_default()
    }
}

/// What was computed for one map, so that whoever looks often costs little.
pub(super) type SharesOfMap = std::cell::Cell<Option<(protocol::MapEpoch, Shares)>>;

//! Where placement groups should be, and the steps that take them there.
//!
//! | module | job |
//! |---|---|
//! | `crush_map`, `overrides` | the rows |
//! | `planner`, `balance`, `forecast` | pure functions of a map |
//! | `passes`, `balancer` | the leader's job, which proposes their results |

pub mod balance;
mod balancer;
mod crush_map;
pub mod forecast;
mod overrides;
mod passes;
pub mod planner;

pub(crate) use balance::waits_for;
pub(crate) use balancer::order_balance;
pub use crush_map::{crush_text, set_class, set_crush};
pub(crate) use crush_map::{place_server, places, placing_crush, rebuild_crush};
pub use overrides::{balance_once, clear_overrides, set_overrides};
pub(crate) use passes::{Planner, START_SMALL_AFTER_MS};
pub(crate) use planner::{Positions, states, states_of};

use crate::cluster::{Context, Flow, Step};
use protocol::meta::MetaReply;

pub(crate) fn show_crush(cx: &mut Context<'_>) -> Flow {
    cx.change(|txn| crush_text(txn), |text| Step::Say(Ok(MetaReply::Crush(text))))
}

pub(crate) fn order_crush(cx: &mut Context<'_>, text: String, dry_run: bool) -> Flow {
    if !dry_run {
        tracing::info!("an administrator sets a CRUSH map of {} bytes", text.len());
    }
    let set = |change| Step::Say(Ok(MetaReply::CrushSet(change)));
    cx.change(|txn| set_crush(txn, &text, dry_run), set)
}

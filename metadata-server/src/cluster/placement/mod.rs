//! Where placement groups should be, and the steps that take them there.

pub mod balance;
mod crush_map;
pub mod forecast;
mod overrides;
pub mod planner;

pub(crate) use balance::{OverrideUpdate, Placements, Proposal, auto_moves, propose_with, waits_for, worst};
pub(crate) use crush_map::{
    crush_text, place_server, places, placing_crush, rebuild_crush, set_class, set_crush,
};
pub(crate) use overrides::{AUTO, balance_once, clear_overrides, set_auto_balance, set_overrides};
pub(crate) use planner::{PlanInput, Positions, Sick, Slice, plan_slice, states, states_of};

//! Rollbacks and restores.

mod generation;
mod prep;

pub(crate) use generation::{enter_generation, forget_retired};
pub(crate) use prep::{
    advance_start, await_later_servers, begin_aftermath, begin_term, end_awaiting, record_acceptance,
    record_witness, set_reprieve,
};

//! Leases (`docs/internals/LEASES.md`).
//!
//! `prep` changes the replicated write leases and write-behind leases. `leader` has the read leases, the recalls and the calls that wait.

mod prep;

pub(crate) use prep::batch::{
    Granted, Offer, Outcome, Reserved, creator, end_write_behind, execute_batch, holder, holders, refuse,
};
pub(crate) use prep::staging::{Staging, may_be_staged};
pub(crate) use prep::{Allowed, abandon_writer, change_lease, drop_writers, write_mode, writers};

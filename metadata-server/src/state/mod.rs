//! The replicated state machine: layers of state, transactions, and the two halves of every change.
//!
//! * [`prep`] turns a request into a [`txn::Txn`] on the leader; it may fail with an errno.
//! * [`machine::Machine::apply`] is the one function that changes committed state, on every replica.
//! * [`read`] answers what changes nothing, from committed state.
//!
//! Architecture invariant: nothing here does I/O (beyond reading the [`layers::Disk`] it is given), reads a
//! clock, draws a random number or knows tokio.

pub(crate) mod access;
pub mod balance;
pub(crate) mod claim;
pub(crate) mod coordination;
pub(crate) mod description;
pub mod examine;
pub(crate) mod fleet;
pub mod forecast;
pub(crate) mod guard;
pub(crate) mod history;
pub mod key;
pub mod layers;
pub(crate) mod location;
pub mod machine;
pub(crate) mod object;
pub mod open;
pub(crate) mod parts;
pub mod planner;
pub mod prep;
pub(crate) mod protection;
pub mod read;
pub mod record;
pub(crate) mod restore;
mod row_cache;
pub(crate) mod rows;
pub(crate) mod snapshot;
pub(crate) mod trash;
pub mod txn;
pub(crate) mod usage;
pub(crate) mod znode;

//! The replicated state machine: layers of state, transactions, and the two halves of every change.
//!
//! * [`prep`] turns a request into a [`txn::Txn`] on the leader; it may fail with an errno.
//! * [`machine::Machine::apply`] is the one function that changes committed state, on every replica.
//! * [`read`](crate::tree::files::read) answers what changes nothing, from committed state.
//!
//! Features have their own rows and changes in `cluster` and `tree`.
//!
//! Architecture invariant: nothing here does I/O (beyond reading the [`layers::Disk`] it is given), reads a
//! clock, draws a random number or knows tokio.

pub(crate) mod found;
pub(crate) mod history;
pub mod key;
pub mod layers;
pub mod machine;
pub mod open;
pub(crate) mod parts;
pub mod prep;
pub mod record;
mod row_cache;
pub(crate) mod rows;
#[doc(hidden)]
pub mod transfer;
pub mod txn;
mod work;

pub(crate) use found::{Found, find, row};
pub(crate) use layers::{Disk, Draft, StoreError, View, Writes};
pub(crate) use prep::{DEFAULT_POOL, NewSession, PrepError, RESERVED_NAME, Result, load, refused};
pub(crate) use record::{
    Counters, Dentry, FORMAT_VERSION, Inode, Purge, Session, SessionKind, encode, encode_row, or_default,
};
pub(crate) use work::{Patience, Work};

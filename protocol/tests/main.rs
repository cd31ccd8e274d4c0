//! The crate's integration tests, as one program.

mod access;
mod calls;
mod common;
mod metrics;
mod posix;
mod refusals;
mod rotation;

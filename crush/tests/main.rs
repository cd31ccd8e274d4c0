//! The crate's integration tests, as one program.

mod allocations;
mod balance;
mod common;
mod edit;
mod properties;
mod text;
mod vectors;

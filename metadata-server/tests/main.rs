//! The crate's integration tests, as one program.

mod core;
mod namespace;
mod namespace_model;
mod quorum;
mod recording;
mod service;

//! The data server: chunk store and placement-group replication.
//!
//! | module | what |
//! |---|---|
//! | [`store`] | objects on disk: journal, extents, index |
//! | [`pg`] | the replica of a placement group, pure |
//! | [`driver`] | hands events to replicas and does what they want done |
//! | [`server`] | wires all of it |

pub mod config;
pub mod driver;
mod metrics;
pub mod pg;
pub mod server;
pub mod store;
mod unread;
mod watchdog;
mod watermark;

pub use config::DataServerConfig;

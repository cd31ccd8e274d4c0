//! The server side of ZooKeeper's client protocol, without I/O, clock or randomness.

mod host;

pub use host::{Commit, Host, Mode, ServerStatus};

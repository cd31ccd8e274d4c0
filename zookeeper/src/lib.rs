//! The server side of ZooKeeper's client protocol, without I/O, clock or randomness.
//!
//! A [`Server`] reads from its [`Host`] and forwards everything else to the leader (`protocol::znode::forward`).
//!
//! | module | what |
//! |---|---|
//! | [`jute`], [`codes`] | the encoding and its numbers |
//! | `request`, `reply` | the messages |
//! | `server` | all connections, and what commits and leader changes mean for them |
//! | `connection` | the order of one connection's requests and replies |
//! | `local` | the requests that need no leader |
//! | `forwarder` | requests on their way to the leader |
//! | `renewals` | which reports of active sessions a quorum has confirmed |
//! | `watches` | which connection watches which path |
//! | `auth`, `sasl` | identities |
//! | `words` | the four-letter words |
//! | [`limits`] | every limit |

mod auth;
mod buffer;
pub mod codes;
mod config;
mod connection;
mod context;
mod forwarder;
mod host;
pub mod jute;
pub mod limits;
mod local;
mod renewals;
mod reply;
mod request;
mod sasl;
mod server;
mod watches;
mod words;

pub use config::{Config, CredentialsError, SaslUsers, SuperDigest};
pub use host::{Census, Commit, Host, Mode, ServerStatus, Terms};
pub use server::Server;

/// Names a connection among those of all servers. It is random.
pub type ConnectionId = u64;

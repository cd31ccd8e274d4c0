//! The metadata server: Zab-replicated namespace, sessions, locks and the cluster map.
//!
//! | module | what |
//! |---|---|
//! | [`state`] | the replicated state machine: keys, layers, transactions; pure |
//! | `replica` | one server without its features: connections, log and work budget; pure |
//! | `cluster`, `tree` | the features of the cluster, and those of the namespace; pure |
//! | [`quorum`] | drives Zab: log, record, messages between metadata servers |
//! | `damage` | what a server does about a rotten page; pure |
//! | [`disk_layer`] | the state's bottom layer on redb, checkpoints, snapshots |
//! | [`core`] | takes requests to those features, and schedules their jobs; pure |
//! | [`backup`] | backups of everything, and clusters made from them |
//! | [`fsck`] | compares all rows of one revision and all objects; pure |
//! | `gateway` | the ZooKeeper ports, and the link that forwards their writes to the leader |
//! | `access` | signs certificates, and passes revocations to the endpoint and to data servers |
//! | `metrics` | what the server, and on the leader the cluster, shows to Prometheus |
//! | [`node`] | the core between the quorum and the connections |
//! | `read_ahead` | takes reads of a cold disk off the server's thread |
//! | [`trims`] | asks data servers to cut objects |
//! | [`server`] | wires all of it |

mod access;
pub mod backup;
pub mod cluster;
pub mod config;
pub mod core;
mod damage;
pub mod disk_layer;
pub mod fsck;
mod gateway;
mod lifetimes;
mod metrics;
pub mod node;
mod paced_file;
pub mod quorum;
mod read_ahead;
mod replica;
pub mod server;
pub mod state;
mod superseded;
pub mod tree;
pub mod trims;

pub use config::MetadataServerConfig;

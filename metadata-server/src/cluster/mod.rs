//! The cluster: data servers, pools, placement, machines and access. It knows no file.
//!
//! A feature keeps its leader memory private. Its functions get a [`Context`], and any other feature's memory
//! only as an argument. Its `prep` functions change rows through a [`Transaction`].
//!
//! | module | job |
//! |---|---|
//! | `map` | data servers, their sessions and reports, and the configurations of placement groups |
//! | `pools` | pools, and the number of their groups |
//! | `cold` | policies for erasure coding and compression, and the count of stripes |
//! | `space` | what a pool will hold, and whether a dead disk could be rebuilt |
//! | `placement` | the CRUSH map, the planner and the balancer |
//! | `failover`, `health` | silent data servers; slow and unreachable ones |
//! | `machines`, `access` | joined machines and metadata servers; tokens and certificates |
//! | `settings`, `history` | settings and upgrades; rollbacks and restores |
//! | `status` | the status, its warnings, and the journal of events |
//! | `context`, `half` | what features share; the owner of their memories |
//! | `interface` | all that crosses to and from the namespace |

pub(crate) mod access;
pub(crate) mod cold;
mod context;
pub(crate) mod failover;
pub(crate) mod half;
pub(crate) mod health;
pub(crate) mod history;
pub(crate) mod interface;
pub(crate) mod machines;
pub mod map;
pub mod placement;
pub mod pools;
pub(crate) mod settings;
pub(crate) mod space;
pub(crate) mod status;

pub(crate) use context::{Context, Flow, Step};
pub(crate) use half::Features;

pub(crate) use interface::Transaction;

#[cfg(test)]
mod tests;

//! The namespace: files, and the features that stand on them.
//!
//! A feature's folder has its rows and reads at the top. Its `prep` drafts changes, and its `leader` serves requests and does
//! its background work. Its leader memory is private, and its `mod.rs` exports what others may use. Its functions get a
//! [`Context`], and any other feature's memory only as an argument.
//!
//! | module | job |
//! |---|---|
//! | `pipeline` | the stages of every change and read |
//! | `files` | inodes, names and contents; the draft of a transaction |
//! | `sessions`, `leases`, `locks`, `claim` | what clients hold |
//! | `guard` | the limits of a client's certificate |
//! | `quota`, `trash`, `snapshot` | totals and quotas; removed names; earlier states |
//! | `object`, `znode`, `coordination` | S3; ZooKeeper; queues, barriers and watches |
//! | `description` | all of an inode's state, for copies and restores |
//! | `purge`, `stuck`, `check`, `activity` | garbage collection; sweeps that cannot end; fsck; the mounts' activity reports |
//! | `context`, `half` | what features share; the owner of their memories |
//! | `interface` | what the cluster asks of the namespace |

mod activity;
pub mod check;
mod claim;
pub(crate) mod context;
pub(crate) mod coordination;
mod description;
pub mod files;
pub(crate) mod guard;
pub(crate) mod half;
mod interface;
pub mod leases;
mod locks;
pub(crate) mod object;
pub(crate) mod pipeline;
pub(crate) mod purge;
pub(crate) mod quota;
pub mod sessions;
pub(crate) mod snapshot;
pub(crate) mod stuck;
pub(crate) mod trash;
pub(crate) mod znode;

pub(crate) use context::{Context, Flow};
pub(crate) use half::Features;

pub(crate) use context::Step;
pub(crate) use files::Prep;

#[cfg(test)]
mod pipeline_tests;

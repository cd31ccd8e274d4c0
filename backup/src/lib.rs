//! Copies of snapshots: what differs between two, the steps that turn one into the other, and a directory that takes them.
//!
//! | module | job |
//! |---|---|
//! | `source` | typed questions about snapshots |
//! | `diff` | what differs, at the cost of what has changed |
//! | `changes` | a diff as people read it |
//! | `plan` | the order in which names can be changed (pure) |
//! | `send` | a plan as steps, with the contents of files |
//! | [`step`], [`stream`] | the steps, and their stored form |
//! | `receive` | steps applied to a local directory, which can be interrupted |
//! | [`mirror`] | a local directory brought up to date from any state |
//! | `verify` | steps compared with a local directory |
//! | `properties` | the state that POSIX has no place for, as an extended attribute |
//! | [`restore`] | a tree of the cluster put back as a snapshot has it |
//! | [`import`] | a mirror, or a tree that a backup program has restored, brought into a cluster |

mod changes;
mod diff;
pub mod import;
mod local;
pub mod mirror;
mod plan;
mod properties;
mod receive;
pub mod restore;
mod send;
mod source;
pub mod step;
pub mod stream;
mod verify;

pub use changes::Change;
pub use diff::{Diff, Work};
pub use receive::{Holding, Losses, Mixed, Receiver, Strategy};
pub use verify::Verifier;

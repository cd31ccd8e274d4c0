//! Operator procedures: setting machines up, changing their disks, removing them, restoring a cluster, and replacing its authority.
//!
//! [`run`] carries out a [`Command`]. After any interruption the same command goes on where it was.
//!
//! | module | what |
//! |---|---|
//! | `command` | the commands, and the procedure of each |
//! | `machine`, `cluster`, `authority` | the procedures; pure |
//! | `plan` | what a procedure can observe and order |
//! | `runner`, `journal` | the one loop that observes, acts and waits; its record of unfinished procedures |
//! | `client` | one typed method per request |
//! | `health` | the severity and cure of each problem; pure |
//! | `env` | files, systemd, the network and the clock, behind traits that the simulation also implements |

#![deny(clippy::print_stdout, clippy::print_stderr)]

#[macro_use]
mod error;

mod authority;
mod client;
mod cluster;
mod command;
mod env;
mod event;
mod health;
mod journal;
mod machine;
mod plan;
mod runner;
#[cfg(test)]
mod simulation;

pub use client::Client;
pub use command::{Command, Mode, Site, Source, Target, run};
pub use env::Lock;
pub use env::metadata::salvage;
pub use env::systemd::{has_systemd, install_gateway};
pub use error::{Error, ErrorKind};
pub use event::{Event, Operator};
pub use health::{Cure, Finding, Health, Severity, awaited_servers, describe_recovery};
pub use machine::cluster_file::{ClusterFile, ServerEntry};
pub use machine::local::{Disk, LocalMachine, Unfinished};
pub use machine::state::DEFAULT_DIR;
pub use machine::upkeep::{Backups, Duty, Supervision, Upkeep};

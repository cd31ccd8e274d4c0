//! The commands for a cluster's second day: `zabfs disk`, `zabfs machine` and `zabfs leave`.

mod address;
mod checks;
mod disk;
mod enrollment;
mod leave;
mod list;
mod removal;
mod restore;

pub(crate) use disk::DiskCommand;
pub(super) use disk::{add_disk, check_disk};
pub(super) use enrollment::enroll;
pub(crate) use leave::LeaveCommand;
pub(super) use restore::follow;

use super::{DEFAULT_DIR, Machine};
use crate::access_command::Listing;
use crate::client_arguments::ClientArguments;
use crate::runtime;
use clap::{Args, Subcommand};
use std::path::PathBuf;
use std::process::ExitCode;

/// The machine that a command changes: this one.
#[derive(Debug, Args)]
pub(crate) struct Here {
    /// The directory that 'zabfs bootstrap' or 'zabfs join' wrote
    #[arg(long, env = "ZABFS_DIR", default_value = DEFAULT_DIR)]
    dir: PathBuf,
}

impl Here {
    fn open(&self) -> anyhow::Result<Machine> {
        Machine::open(&self.dir)
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum MachineCommand {
    /// Show the machines that have joined, with their servers and certificates
    List(Listing),
    /// Retire another machine, running or lost: move its data, remove its servers, and revoke its certificates
    ///
    /// It is refused if the other machines cannot hold all replicas, or would have no quorum. It can be run again.
    Remove {
        #[command(flatten)]
        client: ClientArguments,
        /// From 'zabfs machine list'
        name: String,
    },
    /// Move this machine's servers to its new IP address
    SetAddress(address::AddressCommand),
    /// Go on from a backup of the metadata, or from the last surviving metadata server
    ///
    /// One machine restores, and becomes the only voter. Run --follow first on every other machine whose metadata server is left.
    Restore(restore::RestoreCommand),
}

impl MachineCommand {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        match self {
            Self::List(listing) => runtime::block_on_local(list::run(&listing)),
            Self::Remove { client, name } => {
                runtime::block_on_local(removal::remove_machine(&client, name.trim()))
            }
            Self::SetAddress(command) => command.run(),
            Self::Restore(command) => command.run(),
        }?;
        Ok(ExitCode::SUCCESS)
    }
}

/// Starts the servers after a change that they may not have run before. Without systemd somebody else has to.
fn start(machine: &Machine) -> anyhow::Result<()> {
    if !super::serve::ensure_running(machine)? {
        eprintln!(
            "Waiting for the servers: start 'zabfs serve' now, or start it again if it is of an earlier release."
        );
    }
    Ok(())
}

//! The commands for a cluster's second day: `zabfs disk`, `zabfs machine` and `zabfs leave`.

mod address;
mod checks;
mod disk;
mod enrollment;
mod leave;
mod list;
mod new_disk;
mod rebuild;
mod removal;
mod restore;

pub(super) use checks::can_do_without;
pub(crate) use disk::DiskCommand;
pub(super) use enrollment::enroll;
pub(crate) use leave::LeaveCommand;
pub(super) use new_disk::{add_disk, check_disk, free_address};
pub(crate) use removal::forecast;
pub(super) use restore::{Restoring, follow};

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
        open_original(&self.dir)
    }
}

/// No command acts for servers that run elsewhere.
fn open_original(dir: &std::path::Path) -> anyhow::Result<Machine> {
    let machine = Machine::open(dir)?;
    runtime::block_on_local(super::clones::check_original(&machine)).map(|()| machine)
}

#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct DryRun {
    /// Only check whether it can be done, and change nothing
    #[arg(long)]
    dry_run: bool,
}

impl DryRun {
    /// Comes after the checks. Returns whether the command ends here.
    fn ends(self, plan: std::fmt::Arguments<'_>) -> bool {
        if self.dry_run {
            println!("The checks pass: {plan}. Nothing was changed.");
        }
        self.dry_run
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
        #[command(flatten)]
        dry: DryRun,
    },
    /// Move this machine's servers to its new IP address
    SetAddress(address::AddressCommand),
    /// Make this machine's metadata server anew from the others, after its directory was lost or damaged
    Rebuild(rebuild::RebuildCommand),
    /// Go on from a backup of the metadata, or from the last surviving metadata server
    ///
    /// One machine restores, and becomes the only voter. Run --follow first on every other machine whose metadata server is left.
    /// On a new system, give a file and the flags of 'zabfs bootstrap'.
    Restore(restore::RestoreCommand),
}

impl MachineCommand {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        match self {
            Self::List(listing) => runtime::block_on_local(list::run(&listing)),
            Self::Remove { client, name, dry } => {
                runtime::block_on_local(removal::remove_machine(&client, name.trim(), dry))
            }
            Self::SetAddress(command) => command.run(),
            Self::Rebuild(command) => command.run(),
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

//! The flags of the commands for a machine and its disks. The crate `admin` has their procedures.

mod disk;
mod flags;
mod list;
mod restore;
mod setup;

pub(crate) use disk::DiskCommand;
pub(crate) use setup::{BootstrapCommand, JoinCommand, LeaveCommand};

use crate::access_command::Listing;
use crate::client_arguments::ClientArguments;
use crate::{procedure, runtime};
use admin::{Command, Mode};
use clap::{Args, Subcommand};
use flags::{DryRun, Here};
use protocol::transport::Host;
use std::process::ExitCode;
use std::time::Duration;

pub(crate) fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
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
    SetAddress(AddressCommand),
    /// Make this machine's metadata server anew from the others, after its directory was lost or damaged
    Rebuild(RebuildCommand),
    /// Go on from a backup of the metadata, or from the last surviving metadata server
    ///
    /// One machine restores, and becomes the only voter. Run --follow first on every other machine whose metadata server is left.
    /// On a new system, give a file and the flags of 'zabfs bootstrap'.
    Restore(restore::RestoreCommand),
}

#[derive(Debug, Args)]
pub(crate) struct AddressCommand {
    #[command(flatten)]
    here: Here,
    /// The new IP address, or a host name, which the machine follows from now on
    address: Host,
    /// It is the address of this metadata server on another machine. For a machine that reaches none of the others
    #[arg(long, value_name = "ID")]
    server: Option<u32>,
}

#[derive(Debug, Args)]
pub(crate) struct RebuildCommand {
    #[command(flatten)]
    here: Here,
    #[command(flatten)]
    dry: DryRun,
}

impl MachineCommand {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        match self {
            Self::List(listing) => runtime::block_on_local(list::run(&listing)).map(|()| ExitCode::SUCCESS),
            Self::Remove { client, name, dry } => runtime::block_on_local(procedure::on_cluster(
                Command::RemoveMachine { name },
                &client,
                dry.mode(),
            ))
            .map(|()| ExitCode::SUCCESS),
            Self::SetAddress(AddressCommand { here, address, server }) => {
                here.run(&Command::SetAddress { address, server }, Mode::Apply)
            }
            Self::Rebuild(RebuildCommand { here, dry }) => here.run(&Command::Rebuild, dry.mode()),
            Self::Restore(command) => command.run(),
        }
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Prepare a shutdown of all machines: mounts commit their work and defer none, and no data is moved
    ///
    /// Then power the machines off, in any order. The cluster comes back by itself when they boot.
    Stop {
        #[command(flatten)]
        client: ClientArguments,
        /// Go on without a shutdown
        #[arg(long)]
        cancel: bool,
        /// How long to wait for mounts: seconds, or a duration such as 5m
        #[arg(long, default_value_t = 60, value_name = "SECONDS", value_parser = protocol::units::seconds::<u64>)]
        timeout: u64,
    },
}

impl ClusterCommand {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        let Self::Stop { client, cancel, timeout } = self;
        let command = Command::Stop { cancel, timeout: Duration::from_secs(timeout) };
        runtime::block_on_local(procedure::on_cluster(command, &client, Mode::Apply))
            .map(|()| ExitCode::SUCCESS)
    }
}

//! `zabfs metadata`: who the metadata servers are, and changes of that.

use crate::admin_client::{self, Admin, host_cell, with_hosts};
use crate::client_arguments::ClientArguments;
use crate::metadata_backup_command::{BackupCommand, RestoreCommand};
use crate::metadata_stat_command::StatCommand;
use crate::{address, procedure, runtime};
use admin::{Command, Mode};
use clap::{Args, Subcommand};
use protocol::meta::MetadataChange;
use protocol::transport::HostPort;
use protocol::{MetadataServerId, units};
use std::process::ExitCode;
use std::time::Duration;

/// The default of `--timeout`.
const TIMEOUT_S: u64 = 60;

/// Metadata servers: list, add, promote, remove, replace
#[derive(Debug, Subcommand)]
pub(crate) enum MetadataCommand {
    /// Show every metadata server
    List(ListCommand),
    /// Add a server, as an observer; it may be started before or afterwards
    Add(AddCommand),
    /// Make a voter of an observer, as soon as it is up to date
    Promote(ServerCommand),
    /// Remove a server; it may be switched off when this returns
    Remove(ServerCommand),
    /// Let a voter that lost its directory vote with its new one, or move a server to another address
    Replace(ReplaceCommand),
    /// Write a backup of the whole metadata to a file, while the cluster works; or check one
    Backup(BackupCommand),
    /// Make the directories of all metadata servers from a backup; none of them may run
    Restore(RestoreCommand),
    /// Show a path's attributes as any metadata server has them, followers included
    Stat(StatCommand),
}

/// Show every metadata server
#[derive(Debug, Args)]
pub(crate) struct ListCommand {
    #[command(flatten)]
    client: ClientArguments,
    /// As JSON
    #[arg(long)]
    json: bool,
}

/// Add a server, as an observer
#[derive(Debug, Args)]
pub(crate) struct AddCommand {
    #[command(flatten)]
    server: ServerCommand,
    /// Where it listens, HOST:PORT
    #[arg(value_name = "ADDRESS")]
    address: HostPort,
}

/// Let a voter that lost its directory vote with its new one
#[derive(Debug, Args)]
pub(crate) struct ReplaceCommand {
    #[command(flatten)]
    server: ServerCommand,
    /// Where it listens from now on [default: where it did]
    #[arg(long, value_name = "ADDRESS")]
    address: Option<HostPort>,
}

/// One server
#[derive(Debug, Args)]
pub(crate) struct ServerCommand {
    #[command(flatten)]
    client: ClientArguments,
    /// Number of the metadata server
    id: u32,
    /// Seconds to wait at most until the change can be made, and again until it is on enough disks
    #[arg(long, value_name = "SECONDS", default_value_t = TIMEOUT_S, value_parser = units::seconds::<u64>)]
    timeout: u64,
}

impl MetadataCommand {
    /// Runs it.
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        match self {
            Self::Backup(backup) => backup.run().map(|()| ExitCode::SUCCESS),
            Self::Restore(restore) => restore.run().map(|()| ExitCode::SUCCESS),
            other => other.ask(),
        }
    }

    fn ask(self) -> anyhow::Result<ExitCode> {
        runtime::block_on_local(async {
            match self {
                Self::Backup(_) | Self::Restore(_) => {}
                Self::Stat(stat) => stat.run().await?,
                Self::List(list) => list.run().await?,
                Self::Add(add) => {
                    let address = address::resolve(&add.address).await?;
                    add.server.change(|id| MetadataChange::Add { id, address }).await?;
                }
                Self::Promote(server) => server.change(|id| MetadataChange::Promote { id }).await?,
                Self::Remove(server) => server.change(|id| MetadataChange::Remove { id }).await?,
                Self::Replace(replace) => {
                    let address = match &replace.address {
                        Some(address) => Some(address::resolve(address).await?),
                        None => None,
                    };
                    replace.server.change(|id| MetadataChange::Replace { id, address }).await?;
                }
            }
            Ok(ExitCode::SUCCESS)
        })
    }
}

impl ServerCommand {
    async fn change(&self, change: impl FnOnce(MetadataServerId) -> MetadataChange) -> anyhow::Result<()> {
        let command = Command::ChangeMembers {
            change: change(MetadataServerId(self.id)),
            timeout: Duration::from_secs(self.timeout),
        };
        procedure::on_cluster(command, &self.client, Mode::Apply).await
    }
}

impl ListCommand {
    async fn run(self) -> anyhow::Result<()> {
        let admin = Admin::new(&self.client)?;
        let status = admin.status().await?;
        let hosts = admin_client::hosts(&admin, &status).await.metadata;
        if self.json {
            println!("{}", with_hosts(&status.metadata, |server| hosts.get(&server.id))?);
            return Ok(());
        }
        println!("{:>4}  {:<22} {:<11} {:>16}  host", "id", "address", "role", "on its disk");
        for server in &status.metadata {
            let zxid = format!("({},{})", server.zxid.0, server.zxid.1);
            let host = host_cell(hosts.get(&server.id));
            println!(
                "{:>4}  {:<22} {:<11} {zxid:>16}  {host}",
                server.id.0,
                server.address.to_string(),
                server.role
            );
        }
        Ok(())
    }
}

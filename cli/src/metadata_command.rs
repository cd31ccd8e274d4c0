//! `zabfs metadata`: who the metadata servers are, and changes of that.

use crate::admin::{Admin, LOOK_EVERY, WRONG_KIND, host_cell, with_hosts};
use crate::client_arguments::ClientArguments;
use crate::metadata_backup_command::{BackupCommand, RestoreCommand};
use crate::metadata_stat_command::StatCommand;
use crate::{address, runtime};
use anyhow::{bail, ensure};
use clap::{Args, Subcommand};
use protocol::meta::{MetaReply, MetaRequest, MetadataChange, MetadataServers};
use protocol::transport::HostPort;
use protocol::{MetadataServerId, units};
use std::net::SocketAddr;
use std::process::ExitCode;
use std::time::{Duration, Instant};

/// Between two lines about what is waited for.
const TELL_EVERY: Duration = Duration::from_secs(5);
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
    /// The timeout does not run while the server is catching up.
    #[arg(skip)]
    awaits_catch_up: bool,
}

/// The leader's warning that a server is being sent the log or the state.
pub(crate) fn catch_up_of(warnings: Vec<String>, id: u32) -> Option<String> {
    let starts = ["is receiving", "is catching up"].map(|verb| format!("metadata server {id} {verb}"));
    warnings.into_iter().find(|warning| starts.iter().any(|start| warning.starts_with(start)))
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
                    let (id, address) =
                        (MetadataServerId(add.server.id), address::resolve(&add.address).await?);
                    let is_done = move |now: &MetadataServers| address_of(now, id) == Some(address);
                    add.server.change(MetadataChange::Add { id, address }, is_done).await?;
                    println!("metadata server {id} observes; promote it when it is to vote");
                }
                Self::Promote(server) => {
                    let id = MetadataServerId(server.id);
                    server.change(MetadataChange::Promote { id }, move |now| votes(now, id)).await?;
                    println!("metadata server {id} votes");
                }
                Self::Remove(server) => {
                    let id = MetadataServerId(server.id);
                    let is_done = move |now: &MetadataServers| now.members.iter().all(|one| one.id != id);
                    server.change(MetadataChange::Remove { id }, is_done).await?;
                    println!("metadata server {id} is removed; stop it and delete its directory");
                }
                Self::Replace(replace) => replace.run().await?,
            }
            Ok(ExitCode::SUCCESS)
        })
    }
}

impl ReplaceCommand {
    async fn run(self) -> anyhow::Result<()> {
        let id = MetadataServerId(self.server.id);
        let address = match &self.address {
            Some(address) => Some(address::resolve(address).await?),
            None => None,
        };
        let mut admin = Admin::new(&self.server.client)?;
        let before = members(&admin).await?;
        let moves = address.is_some() && address_of(&before, id) != address;
        // A server that has a host name is listed where it is now, while the membership may still store its old address.
        let sets_address = moves || (address.is_some() && votes(&before, id));
        if sets_address {
            let is_done = move |now: &MetadataServers| address_of(now, id) == address;
            self.server.change_through(&mut admin, MetadataChange::Replace { id, address }, is_done).await?;
        }
        if moves {
            println!("metadata server {id} is expected at its new address");
        }
        if votes(&before, id) {
            let change = MetadataChange::Replace { id, address: None };
            match self.server.change_through(&mut admin, change, |_| true).await {
                Err(error) if sets_address && error.to_string().contains("nothing to replace") => {}
                other => other?,
            }
        }
        println!("metadata server {id} is replaced");
        Ok(())
    }
}

impl ServerCommand {
    /// For the commands of machines, which have no `--timeout`.
    fn for_machine(client: &ClientArguments, id: MetadataServerId) -> Self {
        Self { client: client.clone(), id: id.0, timeout: TIMEOUT_S, awaits_catch_up: true }
    }

    /// Asks for a change until it is made, and waits until it is settled. `is_reached`: the members are as they are to
    /// be, for an answer that was lost.
    async fn change(
        &self,
        change: MetadataChange,
        is_reached: impl Fn(&MetadataServers) -> bool,
    ) -> anyhow::Result<()> {
        self.change_through(&mut Admin::new(&self.client)?, change, is_reached).await
    }

    async fn change_through(
        &self,
        admin: &mut Admin,
        change: MetadataChange,
        is_reached: impl Fn(&MetadataServers) -> bool,
    ) -> anyhow::Result<()> {
        let (mut began, patience) = (Instant::now(), Duration::from_secs(self.timeout));
        let mut first = members(admin).await?.version;
        let mut told: Option<(String, Instant)> = None;
        loop {
            let reply = admin.ask(&MetaRequest::ChangeMetadataServers(change.clone())).await?;
            let MetaReply::MetadataServers(answer) = reply else { bail!(WRONG_KIND) };
            admin.learn(&answer);
            let Some(mut refused) = answer.refused.clone() else {
                // As it was when the change was proposed.
                first = answer.version;
                break;
            };
            if !refused.passing && is_reached(&answer) && answer.version > first {
                first = answer.version - 1;
                break;
            }
            ensure!(refused.passing, "{}", refused.why);
            if self.awaits_catch_up
                && let Ok(status) = admin.leader_status().await
                && let Some(progress) = catch_up_of(status.warnings, self.id)
            {
                (began, refused.why) = (Instant::now(), progress);
            }
            ensure!(
                began.elapsed() < patience,
                "{}; gave up after {} s{}",
                refused.why,
                self.timeout,
                if self.awaits_catch_up { "" } else { " (--timeout)" }
            );
            if told.as_ref().is_none_or(|(why, at)| *why != refused.why && at.elapsed() >= TELL_EVERY) {
                eprintln!("waiting: {}", refused.why);
                told = Some((refused.why, Instant::now()));
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
        // A change that is settled never needs a server again that it removed.
        ensure!(
            matches!(tokio::time::timeout(patience, admin.settled_after(first)).await, Ok(Some(_))),
            "the change was made, but after {} s no leader says that it is on the disks of enough servers; keep all of them \
             running and look again with 'zabfs metadata list'",
            self.timeout
        );
        Ok(())
    }
}

impl ListCommand {
    async fn run(self) -> anyhow::Result<()> {
        let admin = Admin::new(&self.client)?;
        let status = admin.status().await?;
        let hosts = admin.hosts(&status).await.metadata;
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

/// Makes `id` a member at `address`, or with `None` removes it, unless that is so already.
pub(crate) async fn ensure_member(
    client: &ClientArguments,
    id: MetadataServerId,
    address: Option<SocketAddr>,
) -> anyhow::Result<()> {
    let mut admin = Admin::new(client)?;
    let is_done =
        move |now: &MetadataServers| now.members.iter().any(|one| one.id == id) == address.is_some();
    let settled = tokio::time::timeout(Duration::from_secs(TIMEOUT_S), admin.settled_after(0)).await;
    let Ok(Some(now)) = settled else { bail!("no metadata leader has answered; see 'zabfs status'") };
    if is_done(&now) {
        return Ok(());
    }
    admin.learn(&now);
    let change = address.map_or(MetadataChange::Remove { id }, |address| MetadataChange::Add { id, address });
    ServerCommand::for_machine(client, id).change_through(&mut admin, change, is_done).await
}

/// Lets the vote of a member count again, which runs with an empty directory.
pub(crate) async fn replace_directory(client: &ClientArguments, id: MetadataServerId) -> anyhow::Result<()> {
    let server = ServerCommand::for_machine(client, id);
    ReplaceCommand { server, address: None }.run().await
}

/// Gives a member its new address, unless it has it.
pub(crate) async fn ensure_address(
    client: &ClientArguments,
    id: MetadataServerId,
    address: SocketAddr,
) -> anyhow::Result<()> {
    let mut admin = Admin::new(client)?;
    let settled = tokio::time::timeout(Duration::from_secs(TIMEOUT_S), admin.settled_after(0)).await;
    let Ok(Some(now)) = settled else { bail!("no metadata leader has answered; see 'zabfs status'") };
    let is_done = move |now: &MetadataServers| address_of(now, id) == Some(address);
    if is_done(&now) {
        return Ok(());
    }
    admin.learn(&now);
    ServerCommand::for_machine(client, id)
        .change_through(&mut admin, MetadataChange::Replace { id, address: Some(address) }, is_done)
        .await
}

async fn members(admin: &Admin) -> anyhow::Result<MetadataServers> {
    match admin.ask(&MetaRequest::MetadataServers).await? {
        MetaReply::MetadataServers(servers) => Ok(servers),
        _ => bail!(WRONG_KIND),
    }
}

fn address_of(servers: &MetadataServers, id: MetadataServerId) -> Option<SocketAddr> {
    servers.members.iter().find(|member| member.id == id)?.address
}

fn votes(servers: &MetadataServers, id: MetadataServerId) -> bool {
    servers.members.iter().any(|member| member.id == id && member.votes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_servers_own_progress_prolongs_the_wait() {
        let warnings = [
            "metadata server 1 is receiving the whole state: 5 % of 900 rows",
            "metadata server 2 is catching up: about 3 MiB of the log are left",
            "metadata server 3 needs the whole state, for which its disk lacks 4 MiB: free space there",
            "metadata server 40 is catching up: about 3 MiB of the log are left",
        ];
        let waits = |id| catch_up_of(warnings.map(str::to_owned).to_vec(), id).is_some();
        assert_eq!([1, 2, 3, 4].map(waits), [true, true, false, false]);
    }
}

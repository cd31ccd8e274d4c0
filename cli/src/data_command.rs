//! `zabfs data`: data servers of a cluster, as an administrator sees and moves them.

use crate::admin_client::{Admin, host_cell, with_hosts};
use crate::balance_command::BalanceCommand;
use crate::client_arguments::ClientArguments;
use crate::lost_command::{LostCommand, SalvageCommand};
use crate::{admin_client, procedure, runtime};
use admin::{Command, Mode};
use clap::{Args, Subcommand};
use fs_client::status_text::bytes;
use protocol::DataServerId;
use protocol::meta::FullRatios;
use std::process::ExitCode;
use std::time::Duration;

/// Data servers: list, take out, empty, remove
#[derive(Debug, Subcommand)]
pub(crate) enum DataCommand {
    /// Show every data server
    List(ListCommand),
    /// Take a server out and wait until no placement group needs it
    Drain(DrainCommand),
    /// Take a server out of placement: its groups are copied to others
    Out(ServerCommand),
    /// Take a server back into placement
    In(ServerCommand),
    /// Forget an empty server for good
    Remove(ServerCommand),
    /// Say that a server's store will never come back, so that groups that wait for it go on without
    Lost(LostCommand),
    /// Accept a store again that was removed or declared lost, in a cluster that was set up by hand
    TakeBack(ServerCommand),
    /// Let groups whose members were all declared lost go on with an older copy, or empty
    Salvage(SalvageCommand),
    /// Move replicas from fuller servers to emptier ones
    Balance(BalanceCommand),
    /// Say of which kind a server's device is, for pools that take only one kind
    Class(ClassCommand),
    /// From which share of its capacity on a server refuses writes that need space [initially: 0.95]
    SetFullRatio(RatioCommand),
    /// From which share of its capacity on the status warns [initially: 0.85]
    SetNearfullRatio(RatioCommand),
}

/// A share of every data server's capacity
#[derive(Debug, Args)]
pub(crate) struct RatioCommand {
    #[command(flatten)]
    client: ClientArguments,
    /// Between 0 and 1, or a percentage such as 90%
    #[arg(value_parser = parse_ratio)]
    ratio: u32,
}

/// In ten-thousandths.
fn parse_ratio(text: &str) -> Result<u32, String> {
    let (number, whole) = text.strip_suffix('%').map_or((text, 1.0), |percent| (percent, 100.0));
    let number: f64 = number.trim().parse().map_err(|_| format!("'{text}' is no number"))?;
    let parts = (number / whole * f64::from(FullRatios::ONE)).round();
    if !(1.0..=f64::from(FullRatios::ONE)).contains(&parts) {
        return Err(format!("{text} is not between 0.0001 and 1"));
    }
    Ok(parts as u32)
}

impl RatioCommand {
    async fn run(self, change: impl FnOnce(&mut FullRatios, u32)) -> anyhow::Result<()> {
        let admin = Admin::new(&self.client)?;
        let mut ratios = admin.status().await?.full_ratios;
        change(&mut ratios, self.ratio);
        admin.set_full_ratios(ratios).await?;
        let share = |part| f64::from(part) / f64::from(FullRatios::ONE);
        println!("nearfull_ratio {}, full_ratio {}", share(ratios.nearfull), share(ratios.full));
        Ok(())
    }
}

/// Say of which kind a server's device is
#[derive(Debug, Args)]
pub(crate) struct ClassCommand {
    #[command(flatten)]
    server: ServerCommand,
    /// For instance 'ssd' or 'hdd' [default: of no kind]
    class: Option<String>,
}

/// Show every data server
#[derive(Debug, Args)]
pub(crate) struct ListCommand {
    #[command(flatten)]
    client: ClientArguments,
    /// As JSON
    #[arg(long)]
    json: bool,
}

/// One server
#[derive(Debug, Args)]
pub(crate) struct ServerCommand {
    #[command(flatten)]
    client: ClientArguments,
    /// Number of the data server
    id: u32,
}

/// Take a server out and wait until no placement group needs it
#[derive(Debug, Args)]
pub(crate) struct DrainCommand {
    #[command(flatten)]
    server: ServerCommand,
    /// How long to wait at most: seconds, or a duration such as 5m; it stays out then [default: without end]
    #[arg(long, value_name = "SECONDS", value_parser = protocol::units::seconds::<u64>)]
    timeout: Option<u64>,
}

impl DataCommand {
    /// Runs it.
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        runtime::block_on_local(async {
            match self {
                Self::List(list) => list.run().await?,
                Self::Drain(drain) => drain.run().await?,
                Self::Out(server) => server.set_in(false).await?,
                Self::In(server) => server.set_in(true).await?,
                Self::Remove(server) => server.remove().await?,
                Self::Lost(lost) => lost.run().await?,
                Self::TakeBack(server) => server.take_back().await?,
                Self::Salvage(salvage) => salvage.run().await?,
                Self::Balance(balance) => balance.run().await?,
                Self::Class(class) => class.run().await?,
                Self::SetFullRatio(ratio) => ratio.run(|ratios, to| ratios.full = to).await?,
                Self::SetNearfullRatio(ratio) => ratio.run(|ratios, to| ratios.nearfull = to).await?,
            }
            Ok(ExitCode::SUCCESS)
        })
    }
}

impl ListCommand {
    async fn run(self) -> anyhow::Result<()> {
        let admin = Admin::new(&self.client)?;
        let status = admin.status().await?;
        let hosts = admin_client::hosts(&admin, &status).await.data;
        if self.json {
            println!("{}", with_hosts(&status.data, |server| hosts.get(&server.id))?);
            return Ok(());
        }
        println!(
            "{:>4}  {:<22} {:<9} {:>10} {:>10} {:>7} {:>10}  class  host",
            "id", "address", "state", "used", "capacity", "groups", "primaries"
        );
        for server in &status.data {
            let state = format!(
                "{}, {}",
                if server.up { "up" } else { "down" },
                if server.in_cluster { "in" } else { "out" }
            );
            println!(
                "{:>4}  {:<22} {state:<9} {:>10} {:>10} {:>7} {:>10}  {:<5}  {}",
                server.id.0,
                server.address.to_string(),
                bytes(server.used),
                bytes(server.capacity),
                server.groups,
                server.primaries,
                server.class.as_deref().unwrap_or("-"),
                host_cell(hosts.get(&server.id))
            );
        }
        Ok(())
    }
}

impl ServerCommand {
    async fn set_in(self, in_cluster: bool) -> anyhow::Result<()> {
        let server = DataServerId(self.id);
        Admin::new(&self.client)?.set_in(server, in_cluster).await?;
        println!("data server {server} is {}", if in_cluster { "in" } else { "out" });
        Ok(())
    }

    async fn remove(self) -> anyhow::Result<()> {
        procedure::on_cluster(
            Command::RemoveDataServer { server: DataServerId(self.id) },
            &self.client,
            Mode::Apply,
        )
        .await
    }

    async fn take_back(self) -> anyhow::Result<()> {
        let server = DataServerId(self.id);
        Admin::new(&self.client)?.take_back(server).await?;
        println!("data server {server} may start with its store again, which overrides nothing newer");
        Ok(())
    }
}

impl ClassCommand {
    async fn run(self) -> anyhow::Result<()> {
        let (server, class) = (DataServerId(self.server.id), self.class);
        let admin = Admin::new(&self.server.client)?;
        admin.set_class(server, class.clone()).await?;
        match class {
            Some(class) => println!("data server {server} has a device of class {class}"),
            None => println!("data server {server} has a device of no class"),
        }
        Ok(())
    }
}

impl DrainCommand {
    async fn run(self) -> anyhow::Result<()> {
        let command = Command::Drain {
            server: DataServerId(self.server.id),
            timeout: self.timeout.map(Duration::from_secs),
        };
        procedure::on_cluster(command, &self.server.client, Mode::Apply).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ratio_is_a_fraction_or_a_percentage() {
        assert_eq!(["0.95", "95%", "0.5%"].map(parse_ratio), [Ok(9500), Ok(9500), Ok(50)]);
        assert!(["95", "101%", "%", "nan"].map(parse_ratio).iter().all(Result::is_err));
    }
}

//! `zabfs maintenance`: hosts whose data servers stay in however long they are down.

use crate::client_arguments::ClientArguments;
use crate::sampler::{Sampler, map_query};
use crate::{procedure, runtime};
use admin::{Command, Mode};
use anyhow::anyhow;
use clap::{Args, Subcommand};
use fs_client::status_text;
use protocol::DataServerId;
use protocol::map::ClusterMap;
use protocol::text::escape_word;
use serde_json::json;
use std::process::ExitCode;
use std::time::Duration;

/// How long the leader has to answer.
const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Subcommand)]
pub(crate) enum MaintenanceCommand {
    /// Keep a host's data servers in, however long they are down. Refused if stopping them would block writes
    On {
        #[command(flatten)]
        target: Target,
        /// Start even if stopping the host would block writes
        #[arg(long)]
        force: bool,
    },
    /// End the maintenance of a host
    Off {
        #[command(flatten)]
        target: Target,
    },
    /// Show the hosts in maintenance
    List {
        #[command(flatten)]
        client: ClientArguments,
        /// As JSON
        #[arg(long)]
        json: bool,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Target {
    #[command(flatten)]
    client: ClientArguments,
    /// The --host of its data servers
    host: String,
}

impl MaintenanceCommand {
    /// Runs it.
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        let change = async |Target { client, host }, on, force| {
            procedure::on_cluster(Command::Maintain { host, on, force }, &client, Mode::Apply).await
        };
        runtime::block_on_local(async {
            match self {
                Self::On { target, force } => change(target, true, force).await?,
                Self::Off { target } => change(target, false, false).await?,
                Self::List { client, json } => list(&client, json).await?,
            }
            Ok(ExitCode::SUCCESS)
        })
    }
}

async fn list(client: &ClientArguments, as_json: bool) -> anyhow::Result<()> {
    let mut sampler = Sampler::new(client, map_query())?;
    let overview =
        sampler.sample(TIMEOUT).await.and_then(|sample| sample.overview).map_err(|why| anyhow!(why))?;
    let hosts = overview
        .maintenance
        .iter()
        .map(|(host, since)| (host, since.seconds, servers_of(host, &sampler.map)));
    if as_json {
        let hosts = hosts
            .map(|(host, since, servers)| json!({"host": host, "since": since, "data_servers": servers}));
        println!("{:#}", hosts.collect::<serde_json::Value>());
        return Ok(());
    }
    for (host, since, servers) in hosts {
        let age = status_text::duration(u64::try_from(overview.now.seconds - since).unwrap_or(0));
        println!("{}  data servers {}  for {age}", escape_word(host), listed(&servers));
    }
    Ok(())
}

fn servers_of(host: &str, map: &ClusterMap) -> Vec<DataServerId> {
    map.data_servers.iter().filter(|(_, info)| info.host == host).map(|(id, _)| *id).collect()
}

fn listed(servers: &[DataServerId]) -> String {
    match servers {
        [] => "none".to_owned(),
        _ => servers.iter().map(DataServerId::to_string).collect::<Vec<_>>().join(", "),
    }
}

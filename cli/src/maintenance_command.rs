//! `zabfs maintenance`: hosts whose data servers stay in however long they are down.

use crate::admin::Admin;
use crate::client_arguments::ClientArguments;
use crate::sampler::{Sample, Sampler, map_query};
use crate::{cold, runtime};
use anyhow::{anyhow, bail, ensure};
use clap::{Args, Subcommand};
use fs_client::status_text;
use protocol::DataServerId;
use protocol::map::{ClusterMap, Member};
use protocol::meta::ClusterStatus;
use protocol::monitor::{Maintenance, Overview};
use protocol::text::{escape, escape_word};
use serde_json::json;
use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Duration;

/// How long the leader has to answer.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Most hosts that an error message names.
const HOSTS_SHOWN_MAX: usize = 20;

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

/// What the leader knows.
struct Cluster {
    sampler: Sampler,
    status: ClusterStatus,
    overview: Overview,
}

impl MaintenanceCommand {
    /// Runs it.
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        runtime::block_on_local(async {
            match self {
                Self::On { target, force } => {
                    let stripes = cold::stripes(&Admin::new(&target.client)?).await?;
                    Cluster::read(&target.client).await?.start(&target.host, force, &stripes).await?
                }
                Self::Off { target } => Cluster::read(&target.client).await?.end(&target.host).await?,
                Self::List { client, json } => Cluster::read(&client).await?.list(json),
            }
            Ok(ExitCode::SUCCESS)
        })
    }
}

impl Cluster {
    async fn read(client: &ClientArguments) -> anyhow::Result<Self> {
        let mut sampler = Sampler::new(client, map_query())?;
        let Sample { status, overview } = sampler.sample(TIMEOUT).await.map_err(|why| anyhow!(why))?;
        Ok(Self { sampler, status, overview: overview.map_err(|why| anyhow!(why))? })
    }

    async fn start(mut self, given: &str, force: bool, stripes: &cold::Stripes) -> anyhow::Result<()> {
        let (map, maintenance) = (&self.sampler.map, &self.overview.maintenance);
        let host = find_host(given, map, maintenance)?;
        let blocked = groups_blocked_without(&host, map, maintenance);
        ensure!(
            blocked == 0 || force || maintenance.contains_key(&host),
            "without host {}, {blocked} placement groups would have fewer than min_size replicas, and writes would wait. \
             End other maintenance and run 'zabfs recovery wait' first, or give --force",
            escape(&host)
        );
        if let Some(pool) =
            stripes.blocked_without(&host, maintenance).filter(|_| !force && !maintenance.contains_key(&host))
        {
            bail!(
                "without host {}, cold data of pool '{pool}' may have too few fragments, and reads would wait. End other \
                 maintenance and run 'zabfs recovery wait' first, or give --force",
                escape(&host)
            );
        }
        self.sampler.monitor.maintain(&host, true, TIMEOUT).await.map_err(|why| anyhow!(why))?;
        for absence in self.status.away(|_| false) {
            eprintln!("zabfs: warning: {absence}; stopping another one may cost the quorum");
        }
        let servers = listed(&servers_of(&host, &self.sampler.map));
        println!(
            "host {} is in maintenance; its data servers ({servers}) stay in while they are down",
            escape(&host)
        );
        Ok(())
    }

    async fn end(mut self, given: &str) -> anyhow::Result<()> {
        let host = find_host(given, &self.sampler.map, &self.overview.maintenance)?;
        self.sampler.monitor.maintain(&host, false, TIMEOUT).await.map_err(|why| anyhow!(why))?;
        let servers = servers_of(&host, &self.sampler.map);
        for server in
            self.status.data.iter().filter(|one| servers.contains(&one.id) && !one.up && one.in_cluster)
        {
            eprintln!(
                "zabfs: warning: data server {} is still down, so its data may now be copied elsewhere",
                server.id
            );
        }
        println!("host {} is not in maintenance", escape(&host));
        Ok(())
    }

    fn list(self, as_json: bool) {
        let hosts = self.overview.maintenance.iter();
        let hosts = hosts.map(|(host, since)| (host, since.seconds, servers_of(host, &self.sampler.map)));
        if as_json {
            let hosts = hosts
                .map(|(host, since, servers)| json!({"host": host, "since": since, "data_servers": servers}));
            return println!("{:#}", hosts.collect::<serde_json::Value>());
        }
        for (host, since, servers) in hosts {
            let age = status_text::duration(u64::try_from(self.overview.now.seconds - since).unwrap_or(0));
            println!("{}  data servers {}  for {age}", escape_word(host), listed(&servers));
        }
    }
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

/// The host of this name, or the only one that differs in case or whitespace, or has that name in the CRUSH map.
fn find_host(given: &str, map: &ClusterMap, maintenance: &Maintenance) -> anyhow::Result<String> {
    let hosts: BTreeSet<&str> = map
        .data_servers
        .values()
        .map(|info| &info.host)
        .chain(maintenance.keys())
        .map(String::as_str)
        .collect();
    let is_meant =
        |host: &&str| host.eq_ignore_ascii_case(given.trim()) || crush::host_name(host) == given.trim();
    match hosts.iter().copied().filter(is_meant).collect::<Vec<_>>()[..] {
        _ if hosts.contains(given) => Ok(given.to_owned()),
        [host] => Ok(host.to_owned()),
        _ => {
            let shown: Vec<_> =
                hosts.iter().take(HOSTS_SHOWN_MAX).map(|host| escape(host).to_string()).collect();
            let more = if hosts.len() > shown.len() { ", ..." } else { "" };
            bail!(
                "no data server runs on a host '{}'; the hosts are: {}{more}",
                escape(given),
                shown.join(", ")
            )
        }
    }
}

/// How many groups with a replica on `host` fall below `min_size` if it and the hosts in maintenance are down.
fn groups_blocked_without(host: &str, map: &ClusterMap, maintenance: &Maintenance) -> usize {
    // A server with a new disk has nothing of what its old store held.
    let server = |member: &Member| {
        map.data_servers.get(&member.server).filter(|info| info.up && info.store == member.store)
    };
    let remains = |member: &&Member| {
        server(member).is_some_and(|info| info.host != host && !maintenance.contains_key(&info.host))
    };
    let blocked = map.pgs.iter().filter(|(id, group)| {
        let min_size = map.pools.get(&id.pool).map_or(0, |pool| pool.min_size as usize);
        group.certain().filter_map(server).any(|info| info.host == host)
            && group.certain().filter(remains).count() < min_size
    });
    blocked.count()
}

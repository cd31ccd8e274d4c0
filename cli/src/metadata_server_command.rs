//! `zabfs metadata-server`.

use crate::cluster_file;
use crate::metrics_flags::MetricsFlags;
use crate::zookeeper_flags::ZooKeeperFlags;
use crate::{address, file_system, runtime};
use anyhow::Context as _;
use clap::{ArgAction, Args};
use metadata_server::MetadataServerConfig;
use metadata_server::core::LEASES_MAX_DEFAULT;
use metadata_server::server::{self, ServerError};
use protocol::text::escape_path;
use protocol::transport::{HostPort, address_warnings, is_own_address};
use protocol::{MetadataServerId, units};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Command, ExitCode};

/// Starts of one kind that the server made by itself, counted in the environment.
struct Restarts {
    variable: &'static str,
    /// At so many the disk has to be looked at.
    most: u32,
    purpose: &'static str,
}

/// Since the server was started.
const STATES_GIVEN_UP: Restarts =
    Restarts { variable: "ZABFS_DAMAGED_STATES", most: 3, purpose: "to get another state" };
/// With the state that it has now.
const STATE_KEPT: Restarts = Restarts {
    variable: "ZABFS_DAMAGED_STATE_KEPT",
    most: 10,
    purpose: "to follow until the others can do without its damaged state",
};

/// Run a metadata server in the foreground until SIGTERM or SIGINT
#[derive(Debug, Args)]
pub(crate) struct MetadataServerCommand {
    /// Its directory: log and state; made if it does not exist
    #[arg(long)]
    dir: PathBuf,
    /// The cluster file that 'zabfs init' wrote
    #[arg(long)]
    cluster: PathBuf,
    /// Its number: among the metadata servers of the cluster file, or a new one that 'zabfs metadata add' adds
    #[arg(long)]
    id: u32,
    /// Where it listens, HOST:PORT [default: the cluster file's address for this number, else the one stored in DIR]
    #[arg(long, value_name = "ADDRESS")]
    listen: Option<HostPort>,
    /// Directory with ca.pem, cert.pem and key.pem [default: DIR/tls]
    #[arg(long)]
    identity: Option<PathBuf>,
    /// Seconds after which a data server that stays away is taken out and its data copied elsewhere
    #[arg(long, default_value_t = MetadataServerConfig::DOWN_OUT_MS_DEFAULT / 1000, value_parser = units::seconds::<u64>)]
    down_out: u64,
    /// Answer reads under the leader's lease, which supposes that the clocks of two metadata servers drift apart by less
    /// than 50 ms in 350 ms; 'off' asks a quorum at every read
    #[arg(long, value_name = "on|off", default_value = "on", value_parser = on_or_off, action = ArgAction::Set, num_args = 0..=1, default_missing_value = "on")]
    leader_lease: bool,
    /// MiB that have to be free on the disk of DIR, or whatever needs space in the tree is refused: the log and the
    /// state's file need them even when files are removed
    #[arg(long, value_name = "MIB", default_value_t = MetadataServerConfig::SPACE_RESERVE_DEFAULT >> 20, value_parser = units::mebibytes::<u64>)]
    space_reserve: u64,
    /// Most read leases of all mounts together, which share them equally; each takes about 80 bytes of the leader's
    /// memory, and 0 switches caching off
    #[arg(long, value_name = "COUNT", default_value_t = LEASES_MAX_DEFAULT)]
    max_leases: usize,
    #[command(flatten)]
    zookeeper: ZooKeeperFlags,
    #[command(flatten)]
    metrics: MetricsFlags,
}

fn on_or_off(text: &str) -> Result<bool, String> {
    match text {
        "on" => Ok(true),
        "off" => Ok(false),
        _ => Err("say 'on' or 'off'".to_owned()),
    }
}

impl MetadataServerCommand {
    /// Runs it.
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        let cluster = cluster_file::read(&self.cluster)?;
        let zookeeper = self.zookeeper.options()?;
        let id = MetadataServerId(self.id);
        let mut addresses = cluster_file::voters(&cluster);
        let own = self.own_address(addresses.get(&id))?;
        let listen = address::to_listen_on(&own)?;
        // Other hosts cannot use a wildcard address, so the cluster file's one is announced.
        if !listen.ip().is_unspecified() || !addresses.contains_key(&id) {
            addresses.insert(id, own);
        }
        // Peers' names are resolved in the background: they need not exist yet.
        let unresolved = |address: &HostPort| SocketAddr::from((Ipv4Addr::UNSPECIFIED, address.port()));
        let peers = addresses.iter().map(|(id, at)| (*id, at.literal().unwrap_or_else(|| unresolved(at))));
        let voters = peers.chain([(id, listen)]).collect();
        for warning in address_warnings(&cluster_file::literal_addresses(
            &cluster,
            format!("metadata server {id}"),
            listen,
        )) {
            tracing::warn!("{warning}");
        }
        let config = MetadataServerConfig {
            id,
            identity: self.identity.unwrap_or_else(|| self.dir.join("tls")),
            dir: self.dir,
            voters,
            pool_size: cluster.pool_size,
            down_out_ms: self.down_out.saturating_mul(1000),
            leader_lease: self.leader_lease,
            space_reserve: self.space_reserve.saturating_mul(1 << 20),
            state_is_damaged: STATE_KEPT.count() > 0,
            addresses,
            leases_max: self.max_leases,
            zookeeper,
        };
        file_system::warn_if_unsupported(&config.dir);
        self.metrics.serve()?;
        runtime::end_on_panic();
        let (ready, _) = tokio::sync::oneshot::channel();
        let server = server::run(config, ready, runtime::termination());
        match runtime::block_on_local(async { Ok(server.await) })? {
            Err(ServerError::StateDamaged(why)) => STATES_GIVEN_UP.start_again(&why),
            Err(ServerError::StateKept(why)) => STATE_KEPT.start_again(&why),
            ended => ended.map(|()| ExitCode::SUCCESS).context("the metadata server stopped"),
        }
    }

    /// `--listen`, else the cluster file's address, else the one in the membership that the server has stored.
    fn own_address(&self, listed: Option<&HostPort>) -> anyhow::Result<HostPort> {
        if let Some(listen) = &self.listen {
            return Ok(listen.clone());
        }
        let stored = server::stored_address(&self.dir, MetadataServerId(self.id));
        let Some(listed) = listed else {
            return stored?.with_context(|| {
                format!(
                    "metadata server {} is not among the voters in {}, nor a member according to its directory: check \
                     --id, or give --listen HOST:PORT for a new server",
                    self.id,
                    escape_path(&self.cluster)
                )
            });
        };
        // The server reports a damaged directory itself, when it opens it.
        let Some(stored) = stored.ok().flatten() else { return Ok(listed.clone()) };
        let is_here = |host: &HostPort| address::to_listen_on(host).is_ok_and(|one| is_own_address(one.ip()));
        if stored != *listed && !is_here(listed) && is_here(&stored) {
            tracing::warn!(
                "the cluster file lists metadata server {} at {listed}, which is not an address of this host; it listens \
                 on {stored}, its address in the cluster's membership",
                self.id
            );
            return Ok(stored);
        }
        Ok(listed.clone())
    }
}

impl Restarts {
    fn count(&self) -> u32 {
        std::env::var(self.variable).ok().and_then(|count| count.parse().ok()).unwrap_or(0)
    }

    /// Makes a new process of this one.
    fn start_again(&self, why: &str) -> anyhow::Result<ExitCode> {
        anyhow::ensure!(self.count() < self.most, "the metadata server stopped again, check its disk: {why}");
        tracing::warn!("the metadata server starts again, {}: {why}", self.purpose);
        let mut arguments = std::env::args_os();
        let name = arguments.next().unwrap_or_else(|| "zabfs".into());
        let mut again = Command::new("/proc/self/exe");
        again.arg0(name).args(arguments);
        again.env_remove(STATE_KEPT.variable).env(self.variable, (self.count() + 1).to_string());
        Err(again.exec()).context("cannot start the metadata server again")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        command: MetadataServerCommand,
    }

    fn parse(flags: &str) -> Result<MetadataServerCommand, clap::Error> {
        let line = format!("zabfs --dir d --cluster c --id 1 {flags}");
        Line::try_parse_from(line.split_whitespace()).map(|line| line.command)
    }

    #[test]
    fn the_leader_lease_can_be_switched_off() {
        for (flags, is_on) in [
            ("", true),
            ("--leader-lease", true),
            ("--leader-lease on", true),
            ("--leader-lease off", false),
            ("--leader-lease=off", false),
        ] {
            assert_eq!(parse(flags).unwrap().leader_lease, is_on, "{flags}");
        }
        assert!(parse("--leader-lease maybe").unwrap_err().to_string().contains("'on' or 'off'"));
    }

    #[test]
    fn flags_take_units_and_bare_numbers() {
        for flags in ["--down-out 5m --space-reserve 1.5G", "--down-out 300 --space-reserve 1536"] {
            let command = parse(flags).unwrap();
            assert_eq!((command.down_out, command.space_reserve), (300, 1536));
        }
    }
}

//! `zabfs metadata-server`.

use crate::cluster_file::ClusterFile;
use crate::runtime;
use anyhow::Context as _;
use clap::Args;
use metadata_server::MetadataServerConfig;
use metadata_server::server::ServerError;
use protocol::MetadataServerId;
use std::net::SocketAddr;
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
    /// Where it listens, for a server that the cluster file does not list or lists elsewhere
    #[arg(long, value_name = "ADDRESS")]
    listen: Option<SocketAddr>,
    /// Directory with ca.pem, cert.pem and key.pem [default: DIR/tls]
    #[arg(long)]
    identity: Option<PathBuf>,
    /// Seconds after which a data server that stays away is taken out and its data copied elsewhere
    #[arg(long, default_value_t = MetadataServerConfig::DOWN_OUT_MS_DEFAULT / 1000)]
    down_out: u64,
    /// Answer reads under the leader's lease, which supposes that the clocks of two metadata servers drift apart by less
    /// than 50 ms in 350 ms; 'off' asks a quorum at every read
    #[arg(long, value_name = "on|off", default_value = "on", value_parser = on_or_off)]
    leader_lease: bool,
    /// MiB that have to be free on the disk of DIR, or whatever needs space in the tree is refused: the log and the
    /// state's file need them even when files are removed
    #[arg(long, value_name = "MIB", default_value_t = MetadataServerConfig::SPACE_RESERVE_DEFAULT >> 20)]
    space_reserve: u64,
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
        let cluster = ClusterFile::load(&self.cluster)?;
        let mut voters = cluster.voters();
        voters.extend(self.listen.map(|address| (MetadataServerId(self.id), address)));
        let config = MetadataServerConfig {
            id: MetadataServerId(self.id),
            identity: self.identity.unwrap_or_else(|| self.dir.join("tls")),
            dir: self.dir,
            voters,
            pool_size: cluster.pool_size,
            down_out_ms: self.down_out.saturating_mul(1000),
            leader_lease: self.leader_lease,
            space_reserve: self.space_reserve.saturating_mul(1 << 20),
            state_is_damaged: STATE_KEPT.count() > 0,
        };
        runtime::end_on_panic();
        let (ready, _) = tokio::sync::oneshot::channel();
        let server = metadata_server::server::run(config, ready, runtime::termination());
        match runtime::block_on_local(async { Ok(server.await) })? {
            Err(ServerError::StateDamaged(why)) => STATES_GIVEN_UP.start_again(&why),
            Err(ServerError::StateKept(why)) => STATE_KEPT.start_again(&why),
            ended => ended.map(|()| ExitCode::SUCCESS).context("the metadata server stopped"),
        }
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

//! The cluster: starting its servers, each with a pid file, and asking for its status.

mod ending;
mod mounting;
mod server;
mod settings;

use std::ffi::OsString;
use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, bail};

use crate::harness::layout::{Layout, log_tails};
use crate::harness::ports::is_free;
use crate::harness::process::{ProcessRef, spawn_logged};
use crate::harness::status::Status;
use crate::harness::wait::wait_until;
use crate::programs;

pub use mounting::MountCall;
pub use server::{Server, ServerRole, Target};
pub use settings::{Options, Settings};

/// How long a whole cluster may take from its start to `active+clean`.
const READY_LIMIT: Duration = Duration::from_secs(60);
/// How long a server may take to stop cleanly before it is killed.
const STOP_GRACE: Duration = Duration::from_secs(10);
/// How long `zabfs status` may take.
const STATUS_LIMIT: Duration = Duration::from_secs(10);
/// Lines of each log in an error.
const TAIL_LINES: usize = 15;

/// A cluster below one directory. The value is only a handle: dropping it ends nothing.
#[derive(Clone, Debug)]
pub struct Cluster {
    layout: Layout,
    zabfs: PathBuf,
}

impl Cluster {
    /// Makes the certificates and the list of servers of a new cluster, on free ports. Starts nothing.
    pub fn create(dir: &Path, options: &Options) -> anyhow::Result<Cluster> {
        let zabfs = options.binary.clone().map_or_else(programs::zabfs_binary, Ok)?;
        let mut init = Command::new(&zabfs);
        init.arg("init").arg("--dir").arg(dir);
        init.args(["--metadata", &options.metadata.to_string(), "--data", &options.data.to_string()]);
        programs::run(&mut init, Duration::from_secs(30))?.success()?;
        let cluster = Cluster { zabfs, ..Cluster::adopt(dir, &options.settings)? };
        cluster.place(options)?;
        Ok(cluster)
    }

    /// Takes over a directory that `zabfs init` made, with the addresses that it has. Starts nothing.
    pub fn adopt(dir: &Path, settings: &Settings) -> anyhow::Result<Cluster> {
        let cluster = Cluster::open(dir)?;
        for path in [cluster.layout.logs(), cluster.layout.run()] {
            fs::create_dir_all(&path).with_context(|| format!("create {}", path.display()))?;
        }
        cluster.write_settings(settings)?;
        Ok(cluster)
    }

    /// The cluster that was made in `dir` earlier.
    pub fn open(dir: &Path) -> anyhow::Result<Cluster> {
        let layout = Layout::new(dir);
        if !layout.cluster_file().exists() {
            bail!("{} holds no cluster; make one with `scripts/cluster up {0}`", dir.display());
        }
        Ok(Cluster { layout, zabfs: programs::zabfs_binary()? })
    }

    /// Where everything is.
    pub fn layout(&self) -> &Layout {
        &self.layout
    }

    /// Starts every server that does not run, and returns when the whole cluster is well.
    pub fn start_all(&self) -> anyhow::Result<()> {
        for server in self.servers()? {
            if self.server_process(server)?.is_none() {
                self.spawn(server)?;
            }
        }
        self.wait_ready(READY_LIMIT)?;
        if self.settings()?.zookeeper_port.is_some() {
            let mut export = Command::new(&self.zabfs);
            export.arg("zookeeper").args(self.arguments("export", "admin"));
            programs::run(&mut export, READY_LIMIT)?.success()?;
        }
        Ok(())
    }

    /// `zabfs config set`.
    pub fn configure(&self, name: &str, value: &str) -> anyhow::Result<()> {
        let mut command = Command::new(&self.zabfs);
        command.arg("config").args(self.arguments("set", "admin")).args([name, value]);
        programs::run(&mut command, READY_LIMIT)?.success().map(drop)
    }

    /// Starts one server: one that was killed, or number N+1 of its kind, which is added to the list with a
    /// certificate of its own. Returns as soon as the process runs.
    pub fn start(&self, server: Server) -> anyhow::Result<()> {
        if let Some(process) = self.server_process(server)? {
            bail!("{server} runs already, as process {}", process.pid());
        }
        if !self.servers()?.contains(&server) {
            self.add(server)?;
        }
        self.spawn(server)
    }

    /// Whether a server's process runs.
    pub fn is_running(&self, server: Server) -> anyhow::Result<bool> {
        Ok(self.server_process(server)?.is_some())
    }

    /// Waits until there is a leader, every server is up and every placement group is active and clean.
    pub fn wait_ready(&self, limit: Duration) -> anyhow::Result<()> {
        let servers = self.servers()?;
        let metadata = servers.iter().filter(|server| server.role == ServerRole::Metadata).count();
        let data = servers.len() - metadata;
        let ready =
            self.wait_status("the cluster to be ready", limit, |status| status.missing(metadata, data));
        ready.map(drop)
    }

    /// Waits until the status is as wanted; `missing` says what is not. The error holds the logs' tails.
    pub fn wait_status(
        &self,
        what: &str,
        limit: Duration,
        mut missing: impl FnMut(&Status) -> Result<(), String>,
    ) -> anyhow::Result<Status> {
        let waited = wait_until(what, limit, || {
            let status = self.status().map_err(|error| format!("{error:#}"))?;
            missing(&status).map(|()| status)
        });
        waited.map_err(|timeout| self.with_logs(timeout.into()))
    }

    /// Adds the tails of all logs to an error.
    pub fn with_logs(&self, error: anyhow::Error) -> anyhow::Error {
        anyhow::anyhow!("{error:#}\nthe logs end so:\n{}", log_tails(&self.layout.logs(), TAIL_LINES))
    }

    /// What `zabfs status` says.
    pub fn status(&self) -> anyhow::Result<Status> {
        let mut command = self.command("status", "admin");
        command.arg("--json");
        Status::parse(&programs::run(&mut command, STATUS_LIMIT)?.success()?)
    }

    /// A `zabfs` command that talks to this cluster under the certificate of `identity`.
    pub fn command(&self, subcommand: &str, identity: &str) -> Command {
        let mut command = Command::new(&self.zabfs);
        command.args(self.arguments(subcommand, identity));
        command
    }

    /// Issues the certificate of another client: `DIR/NAME/tls`.
    pub fn issue_client(&self, name: &str, read_only: bool) -> anyhow::Result<()> {
        let mut command = Command::new(&self.zabfs);
        command.args(["cert", "issue", "--role", "client", "--name", name, "--dir"]).arg(self.layout.dir());
        if read_only {
            command.arg("--read-only");
        }
        programs::run(&mut command, Duration::from_secs(30))?.success()?;
        Ok(())
    }

    /// If a test makes this file, its contents stand for the running kernel: data servers that find others than before take
    /// unsynced writes for lost.
    pub fn boot_id(&self) -> PathBuf {
        self.layout.dir().join("boot-id")
    }

    /// The number of the leader, waiting for one.
    pub fn leader(&self, limit: Duration) -> anyhow::Result<Server> {
        let status = self.wait_status("a leader", limit, |status| match status.leader {
            Some(_) => Ok(()),
            None => Err("there is none".to_owned()),
        })?;
        Ok(Server::metadata(status.leader.context("the status was waited for until it had a leader")?))
    }

    /// Runs one server's process, with its output in its log.
    fn spawn(&self, server: Server) -> anyhow::Result<()> {
        let address = self.address(server)?;
        if !is_free(address.ip(), address.port()) {
            bail!(
                "UDP port {address} of {server} is taken by another process; end that or make a new cluster"
            );
        }
        let mut command = Command::new(&self.zabfs);
        command.arg(format!("{}-server", server.role.as_str()));
        command.arg("--dir").arg(self.layout.server(&server.name()));
        command.arg("--cluster").arg(self.layout.cluster_file());
        command.args(["--id", &server.id.to_string()]);
        let settings = self.settings()?;
        command.args(&settings.arguments);
        let (option, value) = match server.role {
            ServerRole::Metadata => ("--down-out", settings.down_out),
            ServerRole::Data => ("--capacity", settings.capacity),
        };
        if let Some(value) = value {
            command.args([option, &value.to_string()]);
        }
        if let Some(address) = self.zookeeper_address(server)? {
            TcpListener::bind(address)
                .with_context(|| format!("TCP port {address} of {server} is not free"))?;
            command.args(["--zookeeper-listen", &address.to_string()]);
        }
        if let Some(hosts) = settings.hosts.filter(|_| server.role == ServerRole::Data) {
            command.args(["--host", &format!("host-{}", server.id % hosts)]);
        }
        if let Some(base) = settings.metrics_port {
            let offset = if server.role == ServerRole::Data { 100 } else { 0 };
            command.args(["--metrics-listen", &(u32::from(base) + offset + server.id).to_string()]);
        }
        let boot_id = self.boot_id();
        if boot_id.exists() {
            command.env("ZABFS_BOOT_ID", boot_id);
        }
        let process = spawn_logged(&mut command, &self.layout.log(&server.name()))?;
        let pid_file = self.layout.pid_file(&server.name());
        fs::write(&pid_file, process.to_string()).with_context(|| format!("write {}", pid_file.display()))
    }

    /// The process of a server, if it runs.
    fn server_process(&self, server: Server) -> anyhow::Result<Option<ProcessRef>> {
        let pid_file = self.layout.pid_file(&server.name());
        match fs::read_to_string(&pid_file) {
            Ok(text) => Ok(Some(text.parse::<ProcessRef>()?).filter(|process| process.is_alive())),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error).with_context(|| format!("read {}", pid_file.display())),
        }
    }

    fn arguments(&self, subcommand: &str, identity: &str) -> Vec<OsString> {
        vec![
            subcommand.into(),
            "--dir".into(),
            self.layout.dir().into(),
            "--identity".into(),
            self.layout.identity(identity).into(),
        ]
    }
}

//! `zabfs dev`: a whole cluster and a mount in one process.

use crate::client_arguments::ClientArguments;
use crate::cluster_file::{self, ClusterFile};
use crate::gateway_command::DevGateway;
use crate::init_command::InitCommand;
use crate::metrics_flags::MetricsFlags;
use crate::znode_session::with_session;
use crate::zookeeper_command::export;
use crate::{config_command, file_system, mount_command, runtime};
use anyhow::{Context as _, bail, ensure};
use clap::Args;
use data_server::DataServerConfig;
use data_server::driver::ScrubIntervals;
use fs_client::fuse::mount::is_privileged;
use fs_client::mount_options::{CacheMode, MountConfig, OptionList, Remainder};
use metadata_server::MetadataServerConfig;
use metadata_server::server::ZooKeeperOptions;
use protocol::meta::{SetAttr, WriteOp};
use protocol::settings::{CACHE, Setting};
use protocol::text::escape_path;
use protocol::{DataServerId, InodeId, MetadataServerId};
use std::fs::{File, TryLockError};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::thread::JoinHandle;
use std::time::Instant;
use tokio::sync::{oneshot, watch};

/// Ports are looked for from here on.
const PORTS_FROM: u16 = 17_000;
/// A block of ports holds those of three metadata and three data servers.
const PORTS_STEP: u16 = 200;

/// Run a whole cluster, three metadata and three data servers, and a mount of it in one process, until SIGTERM,
/// SIGINT or an umount
#[derive(Debug, Args)]
pub(crate) struct DevCommand {
    /// Where to mount: a directory
    #[arg(long)]
    mount: PathBuf,
    /// Where the cluster keeps its files; used again if it is there [default: a directory that is removed at the end]
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Options of the mount, as for 'zabfs mount'
    #[arg(short = 'o', value_name = "OPTIONS")]
    options: Vec<String>,
    /// Change the cluster's setting 'cache': strict (changes return when the servers have them) or full (as on a local
    /// disk, changes are durable after fsync) [default: unchanged; full in a new cluster]
    #[arg(long, value_name = "MODE")]
    cache: Option<CacheMode>,
    /// Serve ZooKeeper clients on 127.0.0.1, at this TCP port and the next two; they see the mount's directory zk
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    zookeeper_port: Option<u16>,
    /// Serve S3 clients on 127.0.0.1, at this TCP port; they see the mount's directory buckets
    #[arg(long, value_name = "PORT")]
    s3_port: Option<u16>,
    #[command(flatten)]
    metrics: MetricsFlags,
}

impl DevCommand {
    /// Runs it.
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        let started = Instant::now();
        let mountpoint = std::path::absolute(&self.mount)
            .with_context(|| format!("cannot resolve the mountpoint {}", self.mount.display()))?;
        let temporary = match &self.dir {
            Some(_) => None,
            None => Some(TemporaryDir::create()?),
        };
        let dir = match (&self.dir, &temporary) {
            (Some(dir), _) => std::path::absolute(dir)
                .with_context(|| format!("cannot resolve the directory {}", dir.display()))?,
            (None, Some(temporary)) => temporary.0.clone(),
            (None, None) => bail!("no directory for the cluster"),
        };
        let lock = lock_directory(&dir)?;
        if !dir.join("cluster.json").exists() {
            ensure!(lock.is_some(), "another 'zabfs dev' is creating a cluster in {}", escape_path(&dir));
            InitCommand::for_one_machine(dir.clone(), free_ports()?).create()?;
        }
        let cluster = cluster_file::load(&dir.join("cluster.json"))?;
        let mut config = MountConfig::new(
            cluster_file::metadata_addresses(&cluster),
            dir.join("client/tls"),
            mountpoint.clone(),
        );
        config.options.allow_other = is_privileged();
        let options =
            OptionList::new(self.options.iter().map(String::as_str), false).for_mount(&mut config)?;
        config.cache.mode = config.cache.mode.or(self.cache);
        mount_command::print_warnings(&options.warnings);
        crate::network_flags::apply_mount_option(options.network_threads.as_deref())?;
        self.metrics.or_option(options.metrics_listen.as_deref())?.serve()?;
        let mount = || {
            set_cache(&dir, self.cache)?;
            take_root_directory(&dir)?;
            let _gateway = self.s3_port.map(|port| DevGateway::start(&client_of(&dir), port)).transpose()?;
            serve(config, &options, &dir, started)
        };
        if lock.is_none() {
            tracing::warn!(
                "another 'zabfs dev' is already running the cluster in {}: this one starts no servers, and its mount \
                 works only while the other runs. Use another --dir for a separate cluster",
                escape_path(&dir)
            );
            if self.zookeeper_port.is_some() {
                tracing::warn!("--zookeeper-port is ignored, because this one starts no servers");
            }
            return mount();
        }
        file_system::warn_if_unsupported(&dir);
        let zookeeper = zookeeper_addresses(self.zookeeper_port, &cluster)?;
        let servers = Servers::start(&dir, &cluster, &zookeeper)?;
        let result = offer_zookeeper(&dir, &zookeeper).and_then(|()| mount());
        let stopped = servers.stop();
        result.and_then(|exit| stopped.map(|()| exit))
    }
}

/// Creates and locks the cluster's directory. `None` if another `zabfs dev` holds the lock.
fn lock_directory(dir: &Path) -> anyhow::Result<Option<File>> {
    let failed = || format!("cannot use the directory {}", escape_path(dir));
    std::fs::create_dir_all(dir).with_context(failed)?;
    let directory = File::open(dir).with_context(failed)?;
    match directory.try_lock() {
        Err(TryLockError::WouldBlock) => Ok(None),
        // NFS does not lock directories. The servers' own locks still protect their data.
        Ok(()) | Err(TryLockError::Error(_)) => Ok(Some(directory)),
    }
}

/// Each metadata server's address for ZooKeeper clients, if there is a `first` port. All of them are free.
fn zookeeper_addresses(first: Option<u16>, cluster: &ClusterFile) -> anyhow::Result<Vec<SocketAddr>> {
    let Some(first) = first else { return Ok(Vec::new()) };
    let free_address = |index: usize| {
        let port = u16::try_from(usize::from(first) + index).context("--zookeeper-port is too high")?;
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        TcpListener::bind(address)
            .with_context(|| format!("cannot listen for ZooKeeper clients on {address}"))?;
        Ok(address)
    };
    (0..cluster.metadata.len()).map(free_address).collect()
}

/// Exports the default directory, unless there are no `addresses` or the cluster has an export.
fn offer_zookeeper(dir: &Path, addresses: &[SocketAddr]) -> anyhow::Result<()> {
    if addresses.is_empty() {
        return Ok(());
    }
    export::ensure_any(&client_of(dir))?;
    let addresses: Vec<String> = addresses.iter().map(SocketAddr::to_string).collect();
    println!("ZooKeeper clients connect to {}", addresses.join(","));
    Ok(())
}

fn client_of(dir: &Path) -> ClientArguments {
    ClientArguments { dir: Some(dir.to_owned()), metadata: Vec::new(), identity: None }
}

fn set_cache(dir: &Path, mode: Option<CacheMode>) -> anyhow::Result<()> {
    let Some(mode) = mode else { return Ok(()) };
    config_command::configure(&client_of(dir), Setting::named(CACHE)?, Some(mode.name()))
}

/// A new tree belongs to root. This gives it to the ordinary user who runs the cluster.
fn take_root_directory(dir: &Path) -> anyhow::Result<()> {
    let (uid, gid) = (rustix::process::geteuid(), rustix::process::getegid());
    if uid.is_root() {
        return Ok(());
    }
    with_session(client_of(dir).resolve(&["admin"])?, async |znodes, _| {
        if znodes.session().attr(InodeId::ROOT).await?.uid == 0 {
            let change = SetAttr { uid: Some(uid.as_raw()), gid: Some(gid.as_raw()), ..SetAttr::default() };
            znodes.session().write(WriteOp::Setattr { inode: InodeId::ROOT, change }).await?;
        }
        Ok(())
    })
    .context("cannot give the root directory to this user")
}

fn serve(
    mut config: MountConfig,
    options: &Remainder,
    dir: &Path,
    started: Instant,
) -> anyhow::Result<ExitCode> {
    let mountpoint = config.mountpoint.clone();
    config.user_flags = options.flags;
    mount_command::serve(config, || {
        println!(
            "zabfs is mounted on {} after {:.1} s; the cluster is in {}. Ctrl-C ends it.",
            escape_path(&mountpoint),
            started.elapsed().as_secs_f64(),
            escape_path(dir)
        );
        Ok(())
    })
}

/// The servers, each on a thread with a runtime of its own.
struct Servers {
    stop: watch::Sender<bool>,
    threads: Vec<(String, JoinHandle<anyhow::Result<()>>)>,
}

impl Servers {
    /// Starts all of them, or none.
    fn start(dir: &Path, cluster: &ClusterFile, zookeeper: &[SocketAddr]) -> anyhow::Result<Self> {
        let (stop, stopping) = watch::channel(false);
        let mut servers = Self { stop, threads: Vec::new() };
        match servers.start_all(dir, cluster, zookeeper, &stopping) {
            Ok(()) => Ok(servers),
            Err(error) => {
                if let Err(other) = servers.stop() {
                    tracing::error!("{other:#}");
                }
                Err(error)
            }
        }
    }

    fn start_all(
        &mut self,
        dir: &Path,
        cluster: &ClusterFile,
        zookeeper: &[SocketAddr],
        stopping: &watch::Receiver<bool>,
    ) -> anyhow::Result<()> {
        for (index, server) in cluster.metadata.iter().enumerate() {
            let home = dir.join(format!("metadata-{}", server.id));
            let config = MetadataServerConfig {
                id: MetadataServerId(server.id),
                identity: home.join("tls"),
                dir: home,
                voters: cluster_file::voters(cluster),
                pool_size: cluster.pool_size,
                down_out_ms: MetadataServerConfig::DOWN_OUT_MS_DEFAULT,
                leader_lease: true,
                space_reserve: MetadataServerConfig::SPACE_RESERVE_DEFAULT,
                state_is_damaged: false,
                addresses: Default::default(),
                leases_max: metadata_server::core::LEASES_MAX_DEFAULT,
                zookeeper: zookeeper.get(index).copied().map(ZooKeeperOptions::listening_on),
            };
            let stopped = until(stopping.clone());
            self.spawn(format!("metadata-{}", server.id), move || {
                let (ready, _) = oneshot::channel();
                runtime::block_on_local(async {
                    Ok(metadata_server::server::run(config, ready, stopped).await?)
                })
            })?;
        }
        for server in &cluster.data {
            let home = dir.join(format!("data-{}", server.id));
            let config = DataServerConfig {
                id: DataServerId(server.id),
                identity: home.join("tls"),
                dir: home.join("store"),
                listen: server.address,
                metadata: cluster_file::metadata_addresses(cluster),
                host: format!("data-{}", server.id),
                capacity_bytes: None,
                session_timeout_ms: DataServerConfig::SESSION_TIMEOUT_MS_DEFAULT,
                boot_id: DataServerConfig::BOOT_ID_DEFAULT.into(),
                store_memory_bytes: DataServerConfig::STORE_MEMORY_BYTES_DEFAULT,
                scrub_every: ScrubIntervals::default(),
                resolver: Default::default(),
            };
            std::fs::create_dir_all(&config.dir)
                .with_context(|| format!("cannot make {}", config.dir.display()))?;
            let stopped = until(stopping.clone());
            self.spawn(format!("data-{}", server.id), move || {
                let (ready, _) = oneshot::channel();
                runtime::block_on_local(async { Ok(data_server::server::run(config, ready, stopped).await?) })
            })?;
        }
        Ok(())
    }

    fn spawn(
        &mut self,
        name: String,
        body: impl FnOnce() -> anyhow::Result<()> + Send + 'static,
    ) -> anyhow::Result<()> {
        let shown = name.clone();
        let run = move || body().inspect_err(|error| tracing::error!("{shown} ended: {error:#}"));
        let thread = std::thread::Builder::new().name(name.clone()).spawn(run)?;
        self.threads.push((name, thread));
        Ok(())
    }

    /// Ends all of them and waits for each, so that nobody uses their directories any more.
    fn stop(self) -> anyhow::Result<()> {
        // All of them may have ended already.
        let _ = self.stop.send(true);
        let mut first_failure = Ok(());
        for (name, thread) in self.threads {
            let ended = match thread.join() {
                Ok(result) => result.with_context(|| format!("{name} failed")),
                Err(_) => Err(anyhow::anyhow!("{name} panicked; its message is above")),
            };
            first_failure = first_failure.and(ended);
        }
        first_failure
    }
}

async fn until(mut stopping: watch::Receiver<bool>) {
    // A sender that is gone means the same.
    let _ = stopping.wait_for(|stop| *stop).await;
}

/// A block of ports that nobody uses now.
fn free_ports() -> anyhow::Result<u16> {
    let is_free = |port| UdpSocket::bind(SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), port)).is_ok();
    let blocks = (PORTS_FROM..40_000).step_by(usize::from(PORTS_STEP));
    for base in blocks {
        if (1..=3).all(|n| is_free(base + n) && is_free(base + 100 + n)) {
            return Ok(base);
        }
    }
    bail!("no free block of UDP ports between {PORTS_FROM} and 40000 on the loopback address")
}

/// Removed when dropped.
struct TemporaryDir(PathBuf);

impl TemporaryDir {
    fn create() -> anyhow::Result<Self> {
        let path = std::env::temp_dir().join(format!("zabfs-dev-{}", std::process::id()));
        std::fs::create_dir(&path).with_context(|| format!("cannot make {}", path.display()))?;
        Ok(Self(path))
    }
}

impl Drop for TemporaryDir {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_dir_all(&self.0) {
            eprintln!("zabfs: cannot remove {}: {error}", self.0.display());
        }
    }
}

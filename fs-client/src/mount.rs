//! One mount from start to end.
//!
//! Start: certificate, session, root directory, then mount(2), so that whatever is wrong is said before anybody
//! sees the mount. End: the kernel says that nobody uses it any more (umount), or the caller wants it gone; then what
//! is still on its way is committed and the session closed.

use crate::connection::{self, Connection};
use crate::fs::{Behavior, FsConfig, PAGES_PATIENCE, ZabFs};
use crate::fuse::mount::unmount;
use crate::fuse::{Dispatcher, Ended, Mount, MountError, Unmount, Waiting};
use crate::meta::MetaConfig;
use crate::mount_flags::FlagChanges;
use crate::mount_options::{CacheMode, CacheOptions, MountConfig};
use crate::os;
use protocol::identity::Identity;
use protocol::settings::{CACHE, FUSEBLK, Setting};
use protocol::transport::{Endpoint, Resolver, TransportConfig, TransportError};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// How long users of a mount that is taken away have until their calls fail.
const LEAVE_PATIENCE: Duration = Duration::from_secs(5);

/// Why a mount ended or did not start.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// Certificate or key.
    #[error("cannot use the certificate in {}: {why}", dir.display())]
    Identity {
        /// Directory.
        dir: PathBuf,
        /// What is wrong.
        why: String,
    },
    /// No server, or none that takes this client.
    #[error("cannot reach the cluster: {0}")]
    Cluster(String),
    /// The directory that was to be mounted.
    #[error("cannot mount '{path}' of the cluster: {why}")]
    Subtree {
        /// As asked for.
        path: String,
        /// What is wrong with it.
        why: String,
    },
    /// The network.
    #[error(transparent)]
    Transport(#[from] TransportError),
    /// mount(2).
    #[error(transparent)]
    Mount(#[from] MountError),
    /// The kernel's device failed.
    #[error("the mount's device failed: {0}; the mount is dead, mount again")]
    Device(#[from] std::io::Error),
}

/// Mounts, tells `ready`, serves until the mount is taken away or `shutdown` resolves, and settles. Must be called
/// within a `LocalSet` on a `current_thread` runtime.
///
/// # Errors
/// It did not start, or the kernel's device failed.
pub async fn run(
    config: MountConfig,
    ready: oneshot::Sender<()>,
    shutdown: impl Future<Output = ()>,
) -> Result<(), RunError> {
    run_with_resolver(config, Resolver::default(), ready, shutdown).await
}

/// As [`run`], for metadata servers that have host names: these are resolved again whenever the mount reconnects.
///
/// # Errors
/// As there.
pub async fn run_with_resolver(
    config: MountConfig,
    resolver: Resolver,
    ready: oneshot::Sender<()>,
    shutdown: impl Future<Output = ()>,
) -> Result<(), RunError> {
    run_with_options(config, RunOptions { resolver, ..RunOptions::default() }, ready, shutdown).await
}

/// Settings beside those of [`MountConfig`].
#[derive(Clone, Default)]
#[non_exhaustive]
pub struct RunOptions {
    /// As in [`run_with_resolver`].
    pub resolver: Resolver,
    /// What is cached.
    pub cache: CacheOptions,
    /// The flags of an ordinary user's mount. Root uses [`set_flags`](crate::remount::set_flags) instead. `relatime`
    /// counts here for every user.
    pub user_flags: FlagChanges,
    /// Where what is left of dropped work is saved, instead of the default.
    pub rescue_dir: Option<PathBuf>,
    /// Whether to mount with the type `fuseblk` if that is possible. `None` stands for the cluster's setting.
    pub fuseblk: Option<bool>,
}

/// As [`run`], with further settings.
///
/// # Errors
/// As there.
pub async fn run_with_options(
    config: MountConfig,
    RunOptions { resolver, mut cache, user_flags, rescue_dir, fuseblk }: RunOptions,
    ready: oneshot::Sender<()>,
    shutdown: impl Future<Output = ()>,
) -> Result<(), RunError> {
    let name = config.mountpoint.display().to_string();
    let session = MetaConfig {
        session_timeout: config.session_timeout,
        ..connection::config(config.metadata.clone(), &name)
    };
    let connection = Connection::open(&config.identity, resolver, session, &config.subtree).await?;
    let meta = connection.data.meta().clone();
    let settings = meta.settings().await;
    let settings =
        settings.map_err(|failure| RunError::Cluster(format!("cannot read its settings: {failure}")))?;
    let setting = |name| settings.get(Setting::named(name).expect("it is in the table"));
    let as_block = fuseblk.unwrap_or(setting(FUSEBLK) == "on");
    let (mode, chosen_by) = match cache.mode {
        Some(mode) => (mode, "mount options"),
        None => (default_cache_mode(setting(CACHE)).map_err(RunError::Cluster)?, "cluster setting"),
    };
    tracing::info!(chosen_by, "cache={mode}");
    cache.mode = Some(mode);
    let waiting = Waiting::default();
    let mut options = config.options.clone();
    options.read_only |= connection.read_only;
    let fs_config = FsConfig {
        root: connection.root,
        // The kernel enforces `ro`, so that a remount can lift it.
        read_only: connection.read_only,
        host: os::host_name(),
        mountpoint: name,
    };
    let fs = ZabFs::new(meta.clone(), connection.data.clone(), fs_config, waiting.clone());
    fs.set_cache_options(&cache);
    fs.engine.files.enable_rescues(rescue_dir);
    let timeout = options.request_timeout;
    fs.set_behavior(Behavior { relatime: user_flags.has_relatime(), timeout });
    tokio::task::spawn_local(fs.clone().keep_last_known());
    let mountpoint = config.mountpoint.clone();
    // On a thread of its own: looking at a mount that is there already may take seconds.
    let mounting = tokio::task::spawn_blocking(move || {
        Mount::establish_with(&mountpoint, &options, user_flags, as_block)
    });
    let mount = mounting.await.map_err(std::io::Error::other)??;
    fs.set_mount(&mount)?;
    let dispatcher = Dispatcher::new(&mount, fs.clone(), waiting, timeout)?;
    // Nobody may wait for it.
    let _ = ready.send(());
    let scraped = fs.clone();
    let monitoring = [
        tokio::task::spawn_local(fs.clone().report_activity()),
        tokio::task::spawn_local(fs.clone().take_censuses()),
        tokio::task::spawn_local(fs.clone().keep_within(meta.cache_usage().bytes_max)),
        tokio::task::spawn_local(protocol::metrics::offer(move || scraped.metrics())),
    ];
    let leaving = async {
        shutdown.await;
        fs.leave();
    };
    let ended = serve(&mount, dispatcher, leaving).await;
    monitoring.iter().for_each(tokio::task::JoinHandle::abort);
    let settled = settle(&fs).await;
    drop(mount);
    connection.close("the mount ends").await;
    ended.and_then(|ended| Ok(settled.map(|()| ended)?))
}

/// An endpoint of a client, for servers at these addresses.
pub fn bind(servers: &[SocketAddr], identity: Identity) -> Result<Endpoint, TransportError> {
    let identity = Arc::new(identity);
    let bind = |any: SocketAddr| Endpoint::bind(any, identity.clone(), TransportConfig::default());
    if servers.iter().any(SocketAddr::is_ipv6) {
        match bind(([0_u16; 8], 0).into()) {
            // A name may have addresses of both families on a host without IPv6.
            Err(TransportError::Bind { .. }) if servers.iter().any(SocketAddr::is_ipv4) => {}
            bound => return bound,
        }
    }
    bind(([0_u8; 4], 0).into())
}

/// The mode that the cluster's setting gives to mounts that do not choose one.
fn default_cache_mode(setting: &str) -> Result<CacheMode, String> {
    setting.parse().map_err(|error| format!("its setting '{CACHE}' is not usable: {error}"))
}

async fn serve(
    mount: &Mount,
    dispatcher: Dispatcher<ZabFs>,
    shutdown: impl Future<Output = ()>,
) -> Result<(), RunError> {
    let serving = dispatcher.run();
    tokio::pin!(serving, shutdown);
    let ended = tokio::select! {
        ended = &mut serving => Some(ended?),
        () = &mut shutdown => None,
    };
    match ended {
        Some(Ended::Unmounted) => tracing::info!(mountpoint = %mount.mountpoint().display(), "unmounted"),
        Some(Ended::Aborted) => tracing::warn!(
            mountpoint = %mount.mountpoint().display(),
            "somebody aborted the connection of this mount; mount again"
        ),
        None => {
            // Not from this thread: taking it away may write pages back, which this thread serves.
            let mountpoint = mount.mountpoint().to_owned();
            let leaving = tokio::task::spawn_blocking(move || unmount(&mountpoint, Unmount::Detach));
            let leave = async {
                match leaving.await {
                    Ok(Ok(())) => {}
                    Ok(Err(error)) => tracing::warn!(%error, "the mount could not be taken away"),
                    Err(error) => tracing::warn!(%error, "the mount could not be taken away"),
                }
                // Programs that still use it keep it; after this their calls fail.
                tokio::time::sleep(LEAVE_PATIENCE).await;
            };
            tokio::select! {
                ended = &mut serving => drop(ended?),
                () = leave => {
                    tracing::warn!("programs still use the mount; their calls fail from now on");
                    // Those that wait for an answer, too: nobody looks after them any more.
                    if let Err(error) = mount.abort() {
                        tracing::warn!(%error, "calls that wait for an answer end with this process");
                    }
                }
            }
        }
    }
    Ok(())
}

/// Commits what is on its way and closes the session. Fails if deferred work may be lost.
async fn settle(fs: &ZabFs) -> std::io::Result<()> {
    if tokio::time::timeout(PAGES_PATIENCE, fs.settle_pages()).await.is_err() {
        tracing::error!(
            "no data server has taken pages that programs changed through mappings for {PAGES_PATIENCE:?}: unless one does within \
             a minute, they are lost"
        );
    }
    // As on a local disk: what was written before the file system was unmounted survives a power failure.
    let ended = fs.shut_down().await;
    if ended != Ok(true) {
        tracing::warn!(
            "the data servers have not confirmed that what was written last is on their disks: a power failure of all of \
             them in the next seconds could take it away"
        );
    }
    ended.map(drop).inspect_err(|loss| tracing::error!("{loss}")).map_err(std::io::Error::other)
}

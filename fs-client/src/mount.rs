//! One mount from start to end.
//!
//! Start: certificate, session, root directory, then mount(2), so that whatever is wrong is said before anybody
//! sees the mount. End: the kernel says that nobody uses it any more (umount), or the caller wants it gone; then what
//! is still on its way is committed and the session closed.

use crate::client::path::descend;
use crate::data::DataClient;
use crate::fs::{Behavior, FsConfig, PAGES_PATIENCE, ZabFs};
use crate::fuse::mount::unmount;
use crate::fuse::{Dispatcher, Ended, Mount, MountError, Unmount, Waiting};
use crate::map_holder::MapHolder;
use crate::meta::{MetaClient, MetaConfig, MetaFailure};
use crate::mount_flags::FlagChanges;
use crate::mount_options::{CacheMode, CacheOptions, MountConfig, START_PATIENCE};
use crate::os;
use protocol::identity::{Identity, Role};
use protocol::meta::{ClientInfo, MetaReply, ReadOp};
use protocol::settings::{CACHE, FUSEBLK, Setting};
use protocol::transport::{Endpoint, Resolver, TransportConfig, TransportError};
use protocol::{EntryName, FileKind, InodeId};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// How long closing the session may take.
const CLOSE_PATIENCE: Duration = Duration::from_secs(5);
/// How long users of a mount that is taken away have until their calls fail.
const LEAVE_PATIENCE: Duration = Duration::from_secs(5);
/// How long the farewell to servers may take.
const FAREWELL_PATIENCE: Duration = Duration::from_millis(500);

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
    let unusable = |why: String| RunError::Identity { dir: config.identity.clone(), why };
    let identity = Identity::load(&config.identity).map_err(|error| unusable(error.to_string()))?;
    let me = identity.me().clone();
    if !matches!(me.role, Role::Client | Role::Admin) {
        return Err(unusable(format!(
            "it is of role {}, and mounts need one of role client or admin",
            me.role
        )));
    }
    let endpoint = bind(&config.metadata, identity)?.with_resolver(resolver);
    let map = Rc::new(MapHolder::default());
    let meta = MetaClient::start(endpoint.clone(), meta_config(&config), map.clone());
    meta.ready(START_PATIENCE).await.map_err(RunError::Cluster)?;
    let root = match usable_root(&meta, &config.subtree, endpoint.identity().scope().subtree.is_some()).await
    {
        Ok(root) => root,
        Err(error) => {
            meta.close(CLOSE_PATIENCE).await;
            return Err(error);
        }
    };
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
    let data = DataClient::new(endpoint.clone(), meta.clone(), map);
    let waiting = Waiting::default();
    let mut options = config.options.clone();
    options.read_only |= me.limits.read_only;
    let fs_config = FsConfig {
        root,
        // The kernel enforces `ro`, so that a remount can lift it.
        read_only: me.limits.read_only,
        host: os::host_name(),
        mountpoint: config.mountpoint.display().to_string(),
    };
    let fs = ZabFs::new(meta.clone(), data, fs_config, waiting.clone());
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
    endpoint.close("the mount ends");
    let _ = tokio::time::timeout(FAREWELL_PATIENCE, endpoint.wait_idle()).await;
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

fn meta_config(config: &MountConfig) -> MetaConfig {
    let info = ClientInfo {
        host: os::host_name(),
        pid: std::process::id(),
        mountpoint: config.mountpoint.display().to_string(),
    };
    MetaConfig { addresses: config.metadata.clone(), session_timeout: config.session_timeout, info }
}

/// The mode that the cluster's setting gives to mounts that do not choose one.
fn default_cache_mode(setting: &str) -> Result<CacheMode, String> {
    setting.parse().map_err(|error| format!("its setting '{CACHE}' is not usable: {error}"))
}

/// As [`resolve`]. A certificate with a subtree can look up the directories above it, but not use them.
async fn usable_root(meta: &MetaClient, path: &str, is_limited: bool) -> Result<InodeId, RunError> {
    let root = resolve(meta, path).await?;
    if is_limited {
        let outside =
            |failure: MetaFailure| RunError::Subtree { path: path.to_owned(), why: failure.to_string() };
        meta.read(ReadOp::Getattr(root)).await.map_err(outside)?;
    }
    Ok(root)
}

/// The inode of the directory that is to be the root.
async fn resolve(meta: &MetaClient, path: &str) -> Result<InodeId, RunError> {
    let lookup = async |parent: &InodeId, name: &EntryName| -> Result<_, Box<dyn std::error::Error>> {
        match meta.read(ReadOp::Lookup { parent: *parent, name: name.clone() }).await {
            Ok(MetaReply::Entry(attr)) if attr.kind == FileKind::Directory => Ok(attr.inode),
            Ok(MetaReply::Entry(_)) => Err(format!("'{name}' is not a directory").into()),
            Ok(_) => Err("the metadata server's answer makes no sense".into()),
            Err(failure) => Err(format!("'{name}': {failure}").into()),
        }
    };
    let root = descend(InodeId::ROOT, path.as_bytes(), lookup, |_, error| error.into()).await;
    root.map_err(|why| RunError::Subtree { path: path.to_owned(), why: why.to_string() })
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

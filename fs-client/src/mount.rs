//! One mount from start to end.
//!
//! Start: certificate, session, root directory, then mount(2), so that whatever is wrong is said before anybody
//! sees the mount. End: the kernel says that nobody uses it any more (umount), or the caller wants it gone; then what
//! is still on its way is committed and the session closed.

use crate::connection::{self, Connection};
use crate::early_mount::EarlyMount;
use crate::fs::{FsConfig, PAGES_PATIENCE, WriteThroughScope, ZabFs};
use crate::fuse::mount::unmount;
use crate::fuse::{Dispatcher, Ended, Mount, MountError, Unmount, Waiting};
use crate::meta::MetaConfig;
use crate::mount_options::{CacheMode, MountConfig};
use crate::os;
use futures_util::future::LocalBoxFuture;
use protocol::Errno;
use protocol::access::is_revoked_message;
use protocol::identity::Identity;
use protocol::settings::{CACHE, FUSEBLK, WRITE_THROUGH};
use protocol::transport::{Endpoint, TransportConfig, TransportError};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// How long users of a mount that is taken away have until their calls fail.
const LEAVE_PATIENCE: Duration = Duration::from_secs(5);

/// How long an [early](MountConfig::early) mount waits for the cluster before it is made without.
const EARLY_AFTER: Duration = Duration::from_secs(5);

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
    run_boxed(config, ready, Box::pin(shutdown)).await
}

/// Neither generic nor `async`, so that this crate compiles the future, and its callers do not.
fn run_boxed(
    config: MountConfig,
    ready: oneshot::Sender<()>,
    shutdown: LocalBoxFuture<'_, ()>,
) -> LocalBoxFuture<'_, Result<(), RunError>> {
    Box::pin(mount_and_serve(config, ready, shutdown))
}

async fn mount_and_serve(
    config: MountConfig,
    ready: oneshot::Sender<()>,
    shutdown: impl Future<Output = ()>,
) -> Result<(), RunError> {
    let (waiting, timeout) = (Waiting::default(), config.options.request_timeout);
    let mut starting = pin!(Session::start(&config, &waiting));
    let started = match config.early {
        None => Some(starting.as_mut().await?),
        Some(_) => tokio::time::timeout(EARLY_AFTER, starting.as_mut()).await.ok().transpose()?,
    };
    let mut kernel = config.options.clone();
    kernel.read_only |= started.as_ref().is_some_and(|session| session.connection.read_only);
    let as_block = config.fuseblk.or(started.as_ref().map(|session| session.prefers_block)).or(config.early);
    let (mountpoint, user_flags, async_dio) =
        (config.mountpoint.clone(), config.user_flags, config.async_dio);
    // On a thread of its own: looking at a mount that is there already may take seconds.
    let mounting = tokio::task::spawn_blocking(move || {
        Mount::establish(&mountpoint, &kernel, user_flags, as_block == Some(true), async_dio)
    });
    let mount = mounting.await.map_err(std::io::Error::other)?;
    if let (Err(_), Some(session)) = (&mount, &started) {
        // An exclusive lock would keep the next attempt out.
        session.fs.meta.close(connection::CLOSE_TIMEOUT).await;
    }
    let mount = mount?;
    if let Some(mut session) = started {
        session.attach(&mount)?;
        let dispatcher = Dispatcher::new(&mount, session.fs.clone(), waiting.clone(), timeout)?;
        let leaving = async {
            // First, because it keeps the mount busy.
            session.fs.check_positions().await;
            // Nobody may wait for it.
            let _ = ready.send(());
            shutdown.await;
            Some(session.fs.clone())
        };
        let ended = serve(&mount, dispatcher, leaving).await;
        return session.end(mount, ended).await;
    }
    tracing::warn!("the cluster does not answer yet; calls on {} wait for it", config.mountpoint.display());
    let (early, mut late) = (Rc::<EarlyMount>::default(), None);
    let dispatcher = Dispatcher::new(&mount, early.clone(), waiting.clone(), timeout)?;
    let _ = ready.send(());
    let leaving = async {
        let mut shutdown = pin!(shutdown);
        let started = tokio::select! {
            started = starting => started,
            () = &mut shutdown => {
                early.resolve(Err(Errno::EIO));
                return None;
            }
        };
        late = started
            .and_then(|mut session| Ok(session.attach(&mount).map(|()| session)?))
            .inspect_err(|error| tracing::error!("{error}; calls fail until this is unmounted"))
            .ok();
        early.resolve(late.as_ref().map(|session| session.fs.clone()).ok_or(Errno::EIO));
        if let Some(session) = &late {
            session.fs.check_positions().await;
        }
        shutdown.await;
        late.as_ref().map(|session| session.fs.clone())
    };
    let ended = serve(&mount, dispatcher, leaving).await;
    match late {
        Some(session) => session.end(mount, ended).await,
        None => ended,
    }
}

/// The cluster's side of a mount.
struct Session {
    connection: Connection,
    fs: Rc<ZabFs>,
    /// The cluster's setting `fuseblk`.
    prefers_block: bool,
    monitoring: Vec<tokio::task::JoinHandle<()>>,
}

impl Session {
    async fn start(config: &MountConfig, waiting: &Waiting) -> Result<Self, RunError> {
        let name = config.mountpoint.display().to_string();
        let (mut subtree, mut in_snapshot) = (config.subtree.trim_end_matches('/'), None);
        let connection = loop {
            let session = MetaConfig {
                session_timeout: config.session_timeout,
                ..connection::config(config.metadata.clone(), &name)
            };
            match Connection::open(
                &config.identity,
                config.resolver.clone(),
                session,
                if subtree.is_empty() { "/" } else { subtree },
            )
            .await
            {
                // A real entry of that name wins.
                Err(error @ RunError::Subtree { .. }) if in_snapshot.is_none() => {
                    let (live, rest) = subtree.rsplit_once("/.snap/").ok_or(error)?;
                    (subtree, in_snapshot) = (live, Some(rest));
                }
                Err(RunError::Cluster(why)) if config.early.is_some() && !is_revoked_message(&why) => {
                    tracing::warn!("still waiting for the cluster: {why}");
                }
                opened => break opened?,
            }
        };
        let (meta, mut cache) = (connection.data.meta().clone(), config.cache);
        let settings = meta.settings().await;
        let settings =
            settings.map_err(|failure| RunError::Cluster(format!("cannot read its settings: {failure}")))?;
        if config.private_names
            && let Err(failure) = meta.use_private_names(connection.root).await
        {
            meta.close(connection::CLOSE_TIMEOUT).await;
            return Err(RunError::Subtree { path: config.subtree.clone(), why: failure.to_string() });
        }
        let (mode, chosen_by) = match cache.mode {
            Some(mode) => (mode, "mount options"),
            // The kernel does not pass `sync` on to it.
            None if !crate::fuse::mount::is_privileged() => (CacheMode::Strict, "an ordinary user's mount"),
            None => (default_cache_mode(settings.of(CACHE)).map_err(RunError::Cluster)?, "cluster setting"),
        };
        tracing::info!(chosen_by, "cache={mode}");
        cache.mode = Some(mode);
        let fs_config = FsConfig {
            root: connection.root,
            // The kernel enforces `ro`, so that a remount can lift it.
            read_only: connection.read_only,
            host: os::host_name(),
            mountpoint: name,
            relatime: config.user_flags.has_relatime(),
            timeout: config.options.request_timeout,
        };
        let fs = ZabFs::new(meta, connection.data.clone(), fs_config, waiting.clone());
        fs.set_cache_options(&cache);
        let is_default = cache.kernel && !cache.write_through && settings.of(WRITE_THROUGH) == "always";
        if config.always_writes_through.unwrap_or(is_default) {
            tracing::info!("write_through=always");
            fs.set_write_through(WriteThroughScope::All);
        }
        if let Some(path) = in_snapshot
            && let Err(errno) = fs.enter_snapshot(path).await
        {
            fs.meta.close(connection::CLOSE_TIMEOUT).await;
            return Err(RunError::Subtree { path: config.subtree.clone(), why: errno.to_string() });
        }
        if let Some(job) = &config.job
            && let Err(errno) = fs.enter_job(job).await
        {
            fs.meta.close(connection::CLOSE_TIMEOUT).await;
            return Err(RunError::Subtree { path: format!("snapshot {}", job.id), why: errno.to_string() });
        }
        if let Some(exclusive) =
            config.exclusive.as_ref().filter(|_| in_snapshot.is_none() && !connection.read_only)
            && let Err(why) = exclusive.acquire(&fs.meta, connection.root).await
        {
            fs.meta.close(connection::CLOSE_TIMEOUT).await;
            return Err(RunError::Subtree { path: config.subtree.clone(), why });
        }
        let rescues = fs.engine.files.rescues();
        rescues.enable(config.rescue_dir.clone(), connection.cluster());
        rescues.reminders().await.iter().for_each(|reminder| tracing::warn!("{reminder}"));
        tokio::task::spawn_local(fs.clone().keep_last_known());
        Ok(Self { connection, fs, prefers_block: settings.of(FUSEBLK) == "on", monitoring: Vec::new() })
    }

    fn attach(&mut self, mount: &Mount) -> std::io::Result<()> {
        let (fs, scraped) = (&self.fs, self.fs.clone());
        fs.set_mount(mount)?;
        self.monitoring = vec![
            tokio::task::spawn_local(fs.clone().report_activity()),
            tokio::task::spawn_local(fs.clone().take_censuses()),
            tokio::task::spawn_local(
                fs.clone().keep_within(self.connection.data.meta().cache_usage().bytes_max),
            ),
            tokio::task::spawn_local(protocol::metrics::offer(move || scraped.metrics())),
        ];
        Ok(())
    }

    async fn end(self, mount: Mount, ended: Result<(), RunError>) -> Result<(), RunError> {
        self.monitoring.iter().for_each(tokio::task::JoinHandle::abort);
        self.fs.leave();
        let settled = settle(&self.fs).await;
        drop(mount);
        self.connection.close("the mount ends").await;
        ended.and_then(|ended| Ok(settled.map(|()| ended)?))
    }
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
    dispatcher: Dispatcher<impl crate::fuse::Filesystem>,
    shutdown: impl Future<Output = Option<Rc<ZabFs>>>,
) -> Result<(), RunError> {
    let serving = dispatcher.run();
    tokio::pin!(serving, shutdown);
    let (ended, fs) = tokio::select! {
        ended = &mut serving => (Some(ended?), None),
        fs = &mut shutdown => (None, fs),
    };
    match ended {
        Some(Ended::Unmounted) => tracing::info!(mountpoint = %mount.mountpoint().display(), "unmounted"),
        Some(Ended::Aborted) => tracing::warn!(
            mountpoint = %mount.mountpoint().display(),
            "somebody aborted the connection of this mount; mount again"
        ),
        None => {
            if let Some(fs) = fs.clone() {
                fs.leave();
                // Only pages that the kernel has written back can be saved.
                tokio::task::spawn_local(async move { fs.flush_mappings().await });
            }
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
                match &fs {
                    Some(fs) if !fs.flush_mappings_while_served().await => Err(pages_lost()),
                    _ => Ok(()),
                }
            };
            tokio::select! {
                ended = &mut serving => drop(ended?),
                flushed = leave => {
                    tracing::warn!("programs still use the mount; their calls fail from now on");
                    // Those that wait for an answer, too: nobody looks after them any more.
                    if let Err(error) = mount.abort() {
                        tracing::warn!(%error, "calls that wait for an answer end with this process");
                    }
                    flushed?;
                }
            }
        }
    }
    Ok(())
}

/// Commits what is on its way and closes the session. Fails if deferred work may be lost.
async fn settle(fs: &ZabFs) -> std::io::Result<()> {
    let _ = tokio::time::timeout(LEAVE_PATIENCE, fs.settle_lines()).await;
    let pages = tokio::time::timeout(PAGES_PATIENCE, fs.settle_pages()).await.map_err(|_| pages_lost());
    // As on a local disk: what was written before the file system was unmounted survives a power failure.
    let ended = fs.shut_down().await;
    if ended != Ok(true) {
        tracing::warn!(
            "the data servers have not confirmed that what was written last is on their disks: a power failure of all of \
             them in the next seconds could take it away"
        );
    }
    ended.map(drop).inspect_err(|loss| tracing::error!("{loss}")).map_err(std::io::Error::other).and(pages)
}

/// Logs the error at once, since the mount may be killed before it exits.
fn pages_lost() -> std::io::Error {
    let loss = "no data server takes pages: what programs have stored in their mappings may be lost";
    tracing::error!("{loss}");
    std::io::Error::other(loss)
}

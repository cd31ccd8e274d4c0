//! Wires a data server together.

use crate::config::DataServerConfig;
use crate::driver::peers::{self, Peers};
use crate::driver::session::{self, Session};
use crate::driver::{Driver, Ending, WRITES_BYTES_MAX};
use crate::metrics::{self, Requests};
use crate::pg::{Me, Settings};
use crate::store::{Op, Store, StoreConfig, StoreError};
use crate::unread::{self, Unread};
use crate::watchdog;
use crate::watermark::Watermark;
use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use protocol::crc32c::crc32c;
use protocol::data::DataRequest;
use protocol::data_call::DataCall;
use protocol::identity::{Identity, Role, Roles};
use protocol::transport::rpc::{ServeLimits, serve_rpc};
use protocol::transport::{Connection, Endpoint, TransportConfig, is_own_address};
use protocol::{DataServerId, StoreUuid, channel_kind};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::cell::RefCell;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, spawn_local};

/// Record with the identity of the kernel under which this store was last registered.
const BOOT_ID_KEY: &[u8] = b"boot-id";
/// Record of a start after an unclean stop that the metadata cluster was not told of yet.
const LOST_KEY: &[u8] = b"lost";
/// How long a server that cannot go on tries to tell the metadata cluster.
const LEAVE_WAIT: Duration = Duration::from_secs(2);
/// The same for one that is stopped: the metadata cluster may be, too.
const STOP_WAIT: Duration = Duration::from_millis(500);
/// Bytes of writes that one channel may have in service: more than all may have together, so that those to groups which do
/// not serve keep no others from being read.
const CHANNEL_BYTES_MAX: usize = WRITES_BYTES_MAX + (32 << 20);
/// Descriptors beside those of extent files, most of them a checkpoint's.
const OTHER_FILES_MAX: u64 = 512;
/// Of its file system, what the store leaves free: the reserve of a metadata server beside it, and half as much to grow.
const LEFT_FREE_BYTES: u64 = 384 << 20;
/// How long a clean stop waits for connections to be told.
const SHUTDOWN_WAIT: Duration = Duration::from_millis(300);

/// Why a data server ended or did not start.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// Impossible settings.
    #[error("{0}")]
    Config(String),
    /// Certificate or key.
    #[error("cannot use the certificate in {dir}: {why}")]
    Identity {
        /// Directory.
        dir: std::path::PathBuf,
        /// What is wrong.
        why: String,
    },
    /// The network.
    #[error(transparent)]
    Transport(#[from] protocol::transport::TransportError),
    /// The store.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The store failed while the server ran.
    #[error("{0}")]
    Failed(String),
}

/// Runs a data server until `shutdown` ends. `ready` rings with the bound address when it is registered. Must be
/// called within a `LocalSet` on a `current_thread` runtime.
///
/// # Errors
/// It cannot start, or its store failed.
pub async fn run(
    config: DataServerConfig,
    ready: oneshot::Sender<SocketAddr>,
    shutdown: impl Future<Output = ()>,
) -> Result<(), ServerError> {
    run_boxed(config, ready, Box::pin(shutdown)).await
}

/// Neither generic nor `async`, so that this crate compiles the future, and its callers do not.
fn run_boxed(
    config: DataServerConfig,
    ready: oneshot::Sender<SocketAddr>,
    shutdown: LocalBoxFuture<'_, ()>,
) -> LocalBoxFuture<'_, Result<(), ServerError>> {
    Box::pin(start_and_serve(config, ready, shutdown))
}

async fn start_and_serve(
    config: DataServerConfig,
    ready: oneshot::Sender<SocketAddr>,
    shutdown: impl Future<Output = ()>,
) -> Result<(), ServerError> {
    config.validate().map_err(ServerError::Config)?;
    let identity = Arc::new(identity(&config)?);
    let endpoint = bind(&config, identity.clone())?.with_resolver(config.resolver.clone());
    let address = endpoint.local_addr();
    let (capacity_bytes, extent_files_max) = (config.capacity_bytes, allow_many_files());
    let store_config = StoreConfig { capacity_bytes, extent_files_max, ..StoreConfig::default() }
        .with_memory(config.store_memory_bytes);
    let boot_id = boot_id(&config)?;
    let started = start_store(&config.dir, store_config, &boot_id).await;
    if let Err(error) = &started {
        let _ =
            tokio::time::timeout(LEAVE_WAIT, session::excuse(&endpoint, &config, error.to_string())).await;
    }
    let (store, clean, starts, watermark) = started?;
    let me = Me {
        server: config.id,
        store: StoreUuid(u128::from_be_bytes(store.uuid())),
        incarnation: store.incarnation(),
    };
    let settings = Settings { grace_ms: u64::from(config.session_timeout_ms) + 1_000, ..Settings::default() };
    let (driver, proposals) = Driver::load(me, settings, store.clone(), Peers::new(endpoint.clone()))?;
    driver.scrub_every.set(config.scrub_every);
    driver.file_system.set(file_system(&config, &boot_id)?);
    let watching = watchdog::watch(config.clone(), identity);
    driver.watermark.replace(watermark);
    let session = Session { config, clean, starts, endpoint: endpoint.clone(), address };
    let registrar = driver.clone();
    let registered = move || {
        spawn_local(async move {
            if let Err(error) = note_registration(&registrar.store, &boot_id).await {
                registrar.fail(&error.to_string());
            }
        });
        // Nobody may wait for the address.
        let _ = ready.send(address);
    };
    let requests = Rc::<RefCell<Requests>>::default();
    let tasks = [
        spawn_local(accept(driver.clone(), endpoint.clone(), requests.clone())),
        spawn_local(offer_metrics(driver.clone(), endpoint.clone(), requests)),
        spawn_local(driver.clone().follow_store()),
        spawn_local(driver.clone().tick()),
        spawn_local(driver.clone().recover()),
        spawn_local(watching),
    ];
    let mut session = spawn_local(session::keep(driver.clone(), session, proposals, registered));
    let result = tokio::select! {
        () = shutdown => {
            // Others take its groups over now, and not when its session has ended by silence.
            driver.end(Ending::Stopped);
            let _ = tokio::time::timeout(STOP_WAIT, &mut session).await;
            Ok(())
        }
        () = driver.failed.notified() => {
            // Whoever is told at once need not wait for a timeout; nor does this server for ever.
            let _ = tokio::time::timeout(LEAVE_WAIT, &mut session).await;
            Err(ServerError::Failed(driver.failure().unwrap_or_default()))
        }
    };
    tasks.iter().chain([&session]).for_each(JoinHandle::abort);
    endpoint.close("this data server ends");
    // Peers that are told at once need not wait for a timeout.
    let _ = tokio::time::timeout(SHUTDOWN_WAIT, endpoint.wait_idle()).await;
    let result = result.and_then(|()| Ok(store.close()?));
    if result.is_err() {
        store.abandon();
    }
    result
}

/// The store has a file open for each 256 MiB: with the usual limit of 1,024 it would be full at a quarter of a TiB.
/// Returns how many it may have.
fn allow_many_files() -> u64 {
    let limit = getrlimit(Resource::Nofile);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }) {
        tracing::warn!(
            "this process may have only {:?} files open, and more were refused: {error}; the store cannot grow beyond \
             256 MiB for each",
            limit.current
        );
    }
    getrlimit(Resource::Nofile).current.map_or(u64::MAX, |files| files - OTHER_FILES_MAX.min(files / 2))
}

fn identity(config: &DataServerConfig) -> Result<Identity, ServerError> {
    let unusable = |why: String| ServerError::Identity { dir: config.identity.clone(), why };
    let identity = Identity::load(&config.identity).map_err(|e| unusable(e.to_string()))?;
    let me = identity.me();
    if me.role != Role::Data || me.id != config.id.0 {
        return Err(unusable(format!("it is for {me}, and this is data server {}", config.id)));
    }
    Ok(identity)
}

fn bind(config: &DataServerConfig, identity: Arc<Identity>) -> Result<Endpoint, ServerError> {
    let transport = TransportConfig { accept_roles: Roles::ALL, ..TransportConfig::default() };
    Ok(Endpoint::bind(config.listen, identity, transport)?)
}

fn boot_id(config: &DataServerConfig) -> Result<Vec<u8>, ServerError> {
    std::fs::read(&config.boot_id).map_err(|error| {
        ServerError::Config(format!("cannot read the boot id from {}: {error}", config.boot_id.display()))
    })
}

/// Equal for the servers of one machine whose directories are in one file system.
fn file_system(config: &DataServerConfig, boot_id: &[u8]) -> Result<u64, ServerError> {
    let directory = std::fs::metadata(&config.dir)
        .map_err(|error| ServerError::Config(format!("cannot look at {}: {error}", config.dir.display())))?;
    Ok(u64::from(crc32c(boot_id)) << 32 ^ directory.dev())
}

/// Opens the store and notes this start in it. Returns it with [`Session::clean`] and [`Session::starts`].
async fn start_store(
    dir: &Path,
    config: StoreConfig,
    boot_id: &[u8],
) -> Result<(Arc<Store>, bool, Vec<u64>, Watermark), StoreError> {
    let store = Arc::new(Store::open(dir, config)?);
    store.leave_free(LEFT_FREE_BYTES);
    let noted = async {
        let since_1970 = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let (record, starts) = session::next_start(&store, since_1970.as_nanos() as u64)?;
        let last = starts.iter().nth_back(1).map(|last| Watermark::of(&store, *last));
        if !store.was_clean() && last.as_ref().is_some_and(|mark| !mark.is_reached(&store)) {
            tracing::warn!(
                "the store may lack writes of its last run, as a disk image does; its replicas count as uncertain"
            );
            note_loss(&store).await?;
        }
        let clean = nothing_lost(&store, boot_id).await?;
        let watermark = Watermark::begin(&store, starts[starts.len() - 1]);
        store.keep(vec![record]).await?;
        store.sync().await?;
        last.iter().for_each(Watermark::remove);
        Ok((store.clone(), clean, starts, watermark))
    };
    noted.await.inspect_err(|_| store.abandon())
}

/// Whether everything that was written before the last registered start's end is still there: the stop was clean,
/// or only this process died and the kernel that had the data lives on and was never refused by the disk. A loss is
/// remembered until the metadata cluster knows of it, however often this server starts and stops before.
async fn nothing_lost(store: &Store, boot_id: &[u8]) -> Result<bool, StoreError> {
    if store.get_meta(LOST_KEY)?.is_some() {
        return Ok(false);
    }
    let same_kernel = store.get_meta(BOOT_ID_KEY)?.is_some_and(|old| old == boot_id) && !store.had_failed();
    // The first start has nothing to lose.
    let nothing_lost = store.was_clean() || same_kernel || store.incarnation() <= 1;
    if !nothing_lost {
        note_loss(store).await?;
    }
    Ok(nothing_lost)
}

async fn note_loss(store: &Store) -> Result<(), StoreError> {
    store.keep(vec![Op::PutMeta { key: LOST_KEY.to_vec(), value: b"1".as_slice().into() }]).await
}

/// The metadata cluster knows what this start found: the next one begins from here.
async fn note_registration(store: &Arc<Store>, boot_id: &[u8]) -> Result<(), StoreError> {
    let known = Op::DeleteMeta { key: LOST_KEY.to_vec() };
    let kernel = Op::PutMeta { key: BOOT_ID_KEY.to_vec(), value: boot_id.to_vec().into() };
    store.keep(vec![known, kernel]).await?;
    let store = store.clone();
    let forgotten = tokio::task::spawn_blocking(move || store.forget_failure()).await;
    forgotten.map_err(|error| StoreError::Failed(error.to_string()))?
}

async fn offer_metrics(driver: Rc<Driver>, endpoint: Endpoint, requests: Rc<RefCell<Requests>>) {
    protocol::metrics::offer(|| metrics::collect(&driver, &requests.borrow(), endpoint.stats())).await;
}

async fn accept(driver: Rc<Driver>, endpoint: Endpoint, requests: Rc<RefCell<Requests>>) {
    while let Some(connection) = endpoint.accept().await {
        spawn_local(serve(driver.clone(), connection, requests.clone()));
    }
}

/// Serves one connection until it ends.
async fn serve(driver: Rc<Driver>, connection: Connection, requests: Rc<RefCell<Requests>>) {
    let peer = connection.peer().clone();
    let is_here = is_own_address(connection.remote_address().ip());
    let unread = Unread::default();
    let mut channels = Vec::new();
    while let Ok((kind, channel)) = connection.accept_channel().await {
        channels.retain(|task: &JoinHandle<()>| !task.is_finished());
        match (kind, peer.role) {
            (
                channel_kind::DATA | channel_kind::MASKED_DATA | channel_kind::DATA_CALLS,
                Role::Client | Role::Admin | Role::Metadata,
            )
            | (channel_kind::RANGES, Role::Client | Role::Admin | Role::Data) => {
                let (driver, unread, requests) = (driver.clone(), unread.clone(), requests.clone());
                let handler = move |peer: Arc<_>, mut call: DataCall, payload: Bytes| {
                    let (driver, unread, requests) = (driver.clone(), unread.clone(), requests.clone());
                    if let DataRequest::Read { near, .. } = &mut call.request {
                        *near &= is_here;
                    }
                    let room = unread::room_for(&call.request);
                    let (name, started, received) =
                        (metrics::name(&call.request), Instant::now(), payload.len());
                    let answer = async move {
                        let (response, data) = driver.answer_call(&peer, call, payload).await;
                        requests.borrow_mut().record(
                            name,
                            started.elapsed(),
                            &response,
                            received + data.len(),
                        );
                        (response, data)
                    };
                    async move { unread.answer(room, answer).await }
                };
                channels.push(spawn_local(async move {
                    let limits =
                        ServeLimits { payload_bytes_max: CHANNEL_BYTES_MAX, ..ServeLimits::default() };
                    let served = match kind {
                        channel_kind::DATA_CALLS => serve_rpc(channel, limits, handler).await,
                        _ => {
                            let plain = move |peer, request, payload| {
                                handler(peer, DataCall { request, form: kind, versioning: None }, payload)
                            };
                            serve_rpc(channel, limits, plain).await
                        }
                    };
                    if let Err(error) = served {
                        tracing::debug!("a channel of calls ended: {error}");
                    }
                }));
            }
            (channel_kind::FRAGMENTS, Role::Data | Role::Admin) => {
                channels.push(spawn_local(crate::driver::stripes::serve(driver.clone(), channel)));
            }
            (channel_kind::PEER, Role::Data) => {
                let from = DataServerId(peer.id);
                channels.push(spawn_local(peers::receive(driver.clone(), from, channel.split().1)));
            }
            (kind, role) => {
                tracing::warn!(
                    "refused {peer} at {}: a certificate of role {role} opens no channels of kind {kind} here",
                    connection.remote_address()
                );
                connection.close("this kind of channel is not for this certificate's role");
            }
        }
    }
    for task in channels {
        task.abort();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(dir: &Path) -> Arc<Store> {
        Arc::new(Store::open(dir, StoreConfig::default()).expect("opens"))
    }

    async fn register(store: &Arc<Store>, boot_id: &[u8]) {
        note_registration(store, boot_id).await.expect("submits");
    }

    #[tokio::test]
    async fn a_dead_process_lost_nothing_and_a_dead_kernel_may_have() {
        let dir = tempfile::tempdir().expect("a directory");
        let store = open(dir.path());
        assert!(nothing_lost(&store, b"first").await.expect("reads"), "an empty store has nothing to lose");
        register(&store, b"first").await;
        drop(store);
        assert!(nothing_lost(&open(dir.path()), b"first").await.expect("reads"));
        assert!(!nothing_lost(&open(dir.path()), b"second").await.expect("reads"));
    }

    #[tokio::test]
    async fn an_image_of_a_running_store_is_not_taken_for_whole() {
        let start =
            async |dir: &Path| start_store(dir, StoreConfig::default(), b"boot").await.expect("starts");
        for (name, has_mark, is_whole) in
            [("image", true, false), ("image", false, false), ("store", true, true)]
        {
            let dir = tempfile::tempdir().expect("a directory");
            std::fs::create_dir(dir.path().join("store")).expect("creates");
            let (store, _, _, mut watermark) = start(&dir.path().join("store")).await;
            register(&store, b"boot").await;
            store.sync().await.expect("syncs");
            let copied =
                std::process::Command::new("cp").args(["-a", "store", "image"]).current_dir(&dir).status();
            assert!(copied.expect("runs").success());
            register(&store, b"boot").await;
            store.sync().await.expect("syncs");
            watermark.raise(store.progress().borrow().written);
            drop(store);
            if !has_mark {
                watermark.remove();
            }
            assert_eq!(start(&dir.path().join(name)).await.1, is_whole, "{name}");
        }
    }

    #[tokio::test]
    async fn a_loss_is_remembered_until_the_metadata_cluster_knows() {
        let dir = tempfile::tempdir().expect("a directory");
        register(&open(dir.path()), b"first").await;
        for stops_cleanly in [false, true, false] {
            let store = open(dir.path());
            assert!(!nothing_lost(&store, b"second").await.expect("reads"));
            if stops_cleanly {
                store.close().expect("closes");
            }
        }
        let store = open(dir.path());
        assert!(!nothing_lost(&store, b"second").await.expect("reads"));
        register(&store, b"second").await;
        drop(store);
        assert!(nothing_lost(&open(dir.path()), b"second").await.expect("reads"));
    }
}

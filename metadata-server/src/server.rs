//! Wires a metadata server together.
//!
//! One `current_thread` runtime runs everything here; only what waits for the disk has other
//! threads. Tasks and what they may change:
//!
//! | task | changes |
//! |---|---|
//! | quorum driver | the core: applied transactions, the role |
//! | one per channel of a connection | the core: requests |
//! | the disk's watch | the core: whether the state may grow; the quorum: how much log is kept |
//! | the setup check | nothing: it logs mistakes in addresses and failure domains |
//! | `access` | the endpoint: revoked certificates; the core: joins |
//! | the scrub | nothing: it reads the whole state now and then |
//! | the maintenance | the state's file, but none of its rows |
//! | the core's clock | the core: expiry, placement, purging |
//! | the ZooKeeper ports, one per connection, the link to the leader | the gateway; the core: forwarded requests |
//! | [`trims`](crate::trims) | asks data servers; tells the core how it went |

use crate::config::MetadataServerConfig;
use crate::core::{Action, Core, CoreConfig, DataCalls};
use crate::damage::{self, Damage};
use crate::disk_layer::maintenance::Maintenance;
use crate::disk_layer::{DiskLayer, OpenError, StateFile, StateSpace, set_aside};
use crate::gateway::{self, Ports};
use crate::node::{Asker, Node, NodeMachine};
use crate::quorum::storage::stored_membership;
use crate::quorum::{
    Driver, LogOptions, Quorum, QuorumConfig, Space, Storage, StorageOptions, can_lose_state,
};
use crate::read_ahead::{Rehearsal, Share};
use crate::{access, trims};
use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use protocol::call::Call;
use protocol::identity::{Identity, Role, Roles};
use protocol::meta::MetaRequest;
use protocol::ticket::TicketSecret;
use protocol::transport::rpc::{Gate, Responder, ServeLimits, serve_calls};
use protocol::transport::{Channel, Connection, Endpoint, HostPort, TransportConfig};
use protocol::version::Version;
use protocol::{MetadataServerId, channel_kind};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::task::{JoinHandle, spawn_blocking, spawn_local};

#[doc(hidden)]
pub use crate::gateway::tls_acceptor;
pub use crate::gateway::{ZooKeeperOptions, ZooKeeperTlsOptions};
pub use crate::superseded::superseded;

/// Pushes that wait for a slow client at most; then it is disconnected.
const PUSHES_MAX: usize = 4096;
/// Likewise notices. The end of a session may recall a lease on each of its ephemeral znodes, and on their parents.
const NOTICES_MAX: usize = PUSHES_MAX + 2 * protocol::znode::EPHEMERALS_MAX;

/// Why a metadata server ended or did not start.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// Impossible settings.
    #[error("{0}")]
    Config(String),
    /// Certificate or key.
    #[error("cannot use the certificate in {dir}: {why}")]
    Identity {
        /// Directory.
        dir: PathBuf,
        /// What is wrong.
        why: String,
    },
    /// The network.
    #[error(transparent)]
    Transport(#[from] protocol::transport::TransportError),
    /// The disk or the log.
    #[error("{0}")]
    Storage(String),
    /// The state was damaged and is set aside. Run again, the server gets another one from its peers.
    #[error("{0}")]
    StateDamaged(String),
    /// Something had to be read from a damaged state, which is kept as the others may need this server. It is to be run again
    /// with [`state_is_damaged`](MetadataServerConfig::state_is_damaged).
    #[error("{0}")]
    StateKept(String),
}

/// A server that accepts, ready to run.
pub struct MetadataServer {
    quorum: Quorum,
    endpoint: Endpoint,
    driver: Driver,
    node: Rc<RefCell<Node>>,
    trims: mpsc::Receiver<DataCalls>,
}

/// Runs a metadata server until `shutdown` is rung. `ready` rings with the bound address when it accepts. Must be
/// called within a `LocalSet` on a `current_thread` runtime.
///
/// # Errors
/// It cannot start, or its disk or log failed.
pub async fn run(
    config: MetadataServerConfig,
    ready: oneshot::Sender<SocketAddr>,
    shutdown: impl Future<Output = ()>,
) -> Result<(), ServerError> {
    run_boxed(config, ready, Box::pin(shutdown)).await
}

/// The address that the membership stored in `dir` has for server `id`: `None` if the directory is new, or the server is no
/// member.
///
/// # Errors
/// The directory cannot be read.
pub fn stored_address(dir: &Path, id: MetadataServerId) -> Result<Option<HostPort>, ServerError> {
    let membership = stored_membership(dir).map_err(|error| ServerError::Storage(error.to_string()))?;
    Ok(membership.and_then(|membership| membership.addresses.get(&zab::PeerId(id.0))?.parse().ok()))
}

/// Neither generic nor `async`, so that this crate compiles the future, and its callers do not.
fn run_boxed(
    config: MetadataServerConfig,
    ready: oneshot::Sender<SocketAddr>,
    shutdown: LocalBoxFuture<'_, ()>,
) -> LocalBoxFuture<'_, Result<(), ServerError>> {
    Box::pin(start_and_serve(config, ready, shutdown))
}

async fn start_and_serve(
    config: MetadataServerConfig,
    ready: oneshot::Sender<SocketAddr>,
    shutdown: impl Future<Output = ()>,
) -> Result<(), ServerError> {
    let (id, dir, reserve) = (config.id, config.dir.clone(), config.space_reserve);
    superseded(&dir).map_or(Ok(()), |why| Err(ServerError::Config(why.to_owned())))?;
    let ports = config.zookeeper.as_ref().map(Ports::bind).transpose().map_err(ServerError::Config)?;
    let MetadataServer { quorum, endpoint, driver, node, trims } = MetadataServer::start(config)?;
    let stopped = node.borrow().stopped.clone();
    // Not all at the same time: two that find damage at once are no quorum any more.
    let first_scrub = SCRUB_EVERY / 3 * (1 + quorum.rank() % 3);
    // Before the first connection is served.
    access::refresh(&node, &endpoint);
    let maintenance = Maintenance::default();
    let tasks = [
        spawn_local(maintenance.clone().run(node.clone(), quorum.clone(), reserve)),
        spawn_local(access::run(node.clone(), endpoint.clone())),
        spawn_local(accept(node.clone(), quorum.clone(), endpoint.clone())),
        spawn_local(keep_time(node.clone())),
        spawn_local(check_setup(node.clone())),
        spawn_local(crate::lifetimes::watch(node.clone(), endpoint.clone())),
        spawn_local(offer_metrics(node.clone())),
        spawn_local(watch_disk(node.clone(), quorum.clone(), reserve)),
        spawn_local(scrub(node.clone(), quorum.clone(), first_scrub)),
        spawn_local(trims::run(node.clone(), endpoint.clone(), trims)),
    ];
    let gateway_tasks = ports.map(|ports| ports.start(id, &node));
    // Nobody may wait for the address.
    let _ = ready.send(endpoint.local_addr());
    tokio::pin!(shutdown);
    let driver_task = driver.run(NodeMachine(node.clone()));
    tokio::pin!(driver_task);
    let result = tokio::select! {
        () = &mut shutdown => {
            quorum.stop();
            // A last checkpoint and a word to the others; they manage without if it takes long.
            let _ = tokio::time::timeout(SHUTDOWN_WAIT, &mut driver_task).await;
            Ok(())
        }
        ended = &mut driver_task => ended.map_err(|e| ServerError::Storage(e.to_string())),
        () = bear_damage(&node, &quorum) => Err(ServerError::StateDamaged("a part of its state is damaged".into())),
        why = crate::superseded::watch(&node, &endpoint, &dir) => Err(ServerError::Config(why.to_owned())),
        () = stopped.notified() => {
            Err(ServerError::Storage(node.borrow().fatal.clone().unwrap_or_default()))
        }
    };
    for task in tasks {
        task.abort();
    }
    drop(gateway_tasks);
    node.borrow_mut().gateway = None;
    endpoint.close("this metadata server ends");
    // Peers that are told at once need not wait for a timeout.
    let _ = tokio::time::timeout(SHUTDOWN_WAIT, endpoint.wait_idle()).await;
    let file = node.borrow().file().clone();
    // A damaged file is renamed, or opened again by this process.
    let step_wait = if file.is_damaged() { Duration::MAX } else { SHUTDOWN_WAIT };
    let _ = tokio::time::timeout(step_wait, maintenance.idle()).await;
    let why = match result {
        Err(ServerError::StateDamaged(why)) => why,
        Err(ServerError::Storage(why)) if file.is_damaged() && quorum.log_is_complete() => why,
        Err(ServerError::Storage(why)) if file.is_damaged() => return Err(ServerError::StateKept(why)),
        result => return result,
    };
    set_aside(file.path());
    Err(ServerError::StateDamaged(why))
}

/// Between two looks whether the state is damaged. Well below the two election timeouts for which a server yields.
const DAMAGE_LOOK_EVERY: Duration = Duration::from_millis(250);
/// How long a server that starts with a damaged state waits for another candidate, in milliseconds.
const YIELD_AT_START_MS: u64 = 3_000;
/// Between two looks how much space the disk has.
const DISK_LOOK_EVERY: Duration = Duration::from_millis(500);
/// Between two checks for mistakes in the setup.
const SETUP_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Between the end of one reading of the whole state and the next.
const SCRUB_EVERY: Duration = Duration::from_secs(3600);
/// Between two pieces of a quarter of a MiB: a million znodes take two minutes.
const SCRUB_PAUSE: Duration = Duration::from_millis(100);
/// How often the other tasks get the thread before a tick that is overdue.
const YIELDS: usize = 3;
/// How long a clean stop may take per step.
const SHUTDOWN_WAIT: Duration = Duration::from_millis(500);
/// How many requests of one connection are in service at once; beyond, its stream is not read.
const REQUESTS_MAX: usize = 4096;
/// How many requests of all connections are in service at once; beyond, their streams are not read, and take turns. Well
/// below what the quorum takes before it refuses proposals, so that nobody is refused and tries again: under overload
/// that would be most of the work. Enough to keep the disk busy while the next batch gathers.
const ALL_REQUESTS_MAX: usize = 2048;

impl MetadataServer {
    fn start(config: MetadataServerConfig) -> Result<Self, ServerError> {
        let addresses = &config.addresses;
        config.validate().map_err(ServerError::Config)?;
        let unusable = |why: String| ServerError::Identity { dir: config.identity.clone(), why };
        let identity = Identity::load(&config.identity).map_err(|e| unusable(e.to_string()))?;
        let me = identity.me();
        if me.role != Role::Metadata || me.id != config.id.0 {
            return Err(unusable(format!("it is for {me}, and this is metadata server {}", config.id)));
        }
        let cluster = me.cluster;
        let address = config.address().expect("validated: the own id is among the voters");
        let transport = TransportConfig { accept_roles: Roles::ALL, ..TransportConfig::default() };
        let endpoint = Endpoint::bind(address, Arc::new(identity), transport)?;
        let storage_error = |error: &dyn std::fmt::Display| ServerError::Storage(error.to_string());
        let announced = |(id, address): (&MetadataServerId, &SocketAddr)| {
            (zab::PeerId(id.0), addresses.get(id).map_or_else(|| address.to_string(), HostPort::to_string))
        };
        let peers: BTreeMap<_, _> = config.voters.iter().map(announced).collect();
        let mut storage = Storage::open_or_create(
            &config.dir,
            &StorageOptions {
                cluster: cluster.0,
                server: zab::PeerId(config.id.0),
                log: LogOptions::default(),
            },
            || first_membership(&peers),
        )
        .map_err(|e| storage_error(&e))?;
        if let Some(damage) = storage.damage() {
            tracing::error!("{damage}");
        }
        let core = CoreConfig {
            id: config.id,
            cluster,
            voters: config.voters.clone(),
            pool_size: config.pool_size,
            down_out_ms: config.down_out_ms,
            space_reserve: config.space_reserve,
            tickets: TicketSecret(protocol::random_bytes()),
        };
        let (file, mut core) = open_state(&mut storage, &core).map_err(|e| storage_error(&e))?;
        core.set_leases_max(config.leases_max);
        core.set_turn_rows(crate::core::TURN_ROWS_DEFAULT);
        core.set_version(Version::own());
        if let Some(Action::Fatal(why)) = core.poll_action() {
            return Err(ServerError::Storage(why));
        }
        let mut settings = QuorumConfig::new(zab::PeerId(config.id.0), peers);
        settings.zab.lease_reads = config.leader_lease;
        // Unless an empty state has taken the damaged one's place just now.
        if config.state_is_damaged && core.applied_zxid() != zab::Zxid::ZERO {
            file.note_damage();
            settings.zab.yields_at_start_ms = YIELD_AT_START_MS;
        }
        let (quorum, driver) = Quorum::new(settings, storage, core.applied_zxid(), endpoint.clone())
            .map_err(|e| storage_error(&e))?;
        // Before the first purge.
        file.space(config.space_reserve).into_iter().for_each(|space| note_space(&quorum, space));
        let (trim, trims) = mpsc::channel(trims::WAITING_MAX);
        let node = Node::new(core, file, quorum.clone(), trim);
        Ok(Self { quorum, endpoint, driver, node: Rc::new(RefCell::new(node)), trims })
    }
}

type StateCore = Core<DiskLayer, Asker>;

/// Opens the state. If it is damaged and can be had again it is set aside: an empty one begins, which the log or a leader fills.
fn open_state(
    storage: &mut Storage,
    config: &CoreConfig,
) -> Result<(StateFile, StateCore), Box<dyn std::error::Error>> {
    for _ in 0..2 {
        if storage.lacks_state() {
            storage.forget_state()?;
            tracing::warn!(
                "This metadata server has lost its state, and takes part again once a leader has sent it another."
            );
        }
        match read_state(storage, config) {
            Err(OpenError::Damaged(error)) if can_lose_state(storage.record()) => {
                tracing::error!("{error}");
                set_aside(&storage.state_path());
            }
            read => return read.map_err(Into::into),
        }
    }
    Err("the state that took the place of a damaged one is damaged too: check the disk".into())
}

fn read_state(storage: &Storage, config: &CoreConfig) -> Result<(StateFile, StateCore), OpenError> {
    let file = StateFile::open(&storage.state_path())?;
    match file.view().and_then(|view| Core::new(config.clone(), view)) {
        Ok(core) => Ok((file, core)),
        Err(error) if file.is_damaged() => Err(OpenError::Damaged(error)),
        Err(error) => Err(OpenError::Failed(error)),
    }
}

/// Tells the core that its time has come.
async fn keep_time(node: Rc<RefCell<Node>>) {
    let sooner = node.borrow().sooner.clone();
    loop {
        let at = node.borrow_mut().next_tick();
        if at.is_some_and(|at| at <= std::time::Instant::now()) {
            // A heartbeat passes through several tasks on its way in and out.
            for _ in 0..YIELDS {
                tokio::task::yield_now().await;
            }
            node.borrow_mut().tick();
            continue;
        }
        let sleep = async {
            match at {
                Some(at) => tokio::time::sleep_until(at.into()).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = sleep => node.borrow_mut().tick(),
            () = sooner.notified() => {}
        }
    }
}

/// Returns when the state is damaged and its turn has come to be given up.
async fn bear_damage(node: &RefCell<Node>, quorum: &Quorum) {
    let mut damage = None;
    loop {
        tokio::time::sleep(DAMAGE_LOOK_EVERY).await;
        if !node.borrow().file().is_damaged() {
            damage = None;
            continue;
        }
        // What a leader has to read it may not be able to.
        quorum.yield_leadership();
        let damage = damage.get_or_insert_with(|| Damage::new(quorum.rank()));
        match damage.next(quorum.now(), quorum.is_leader(), quorum.can_lose_state()) {
            damage::Step::Wait => {}
            damage::Step::HandOver => {
                let then = if quorum.hand_over() { "it lets another lead" } else { "nobody else can lead" };
                tracing::error!("A part of this metadata server's state is damaged, and {then}.");
            }
            damage::Step::BeginAnew => return,
        }
    }
}

async fn offer_metrics(node: Rc<RefCell<Node>>) {
    protocol::metrics::offer(|| node.borrow_mut().metrics()).await;
}

/// Logs each mistake in the cluster's setup when it appears.
async fn check_setup(node: Rc<RefCell<Node>>) {
    let mut logged = Vec::new();
    loop {
        tokio::time::sleep(SETUP_CHECK_INTERVAL).await;
        let warnings = node.borrow_mut().setup_warnings();
        for warning in warnings.iter().filter(|warning| !logged.contains(*warning)) {
            tracing::warn!("{warning}");
        }
        logged = warnings;
    }
}

fn note_space(quorum: &Quorum, space: StateSpace) {
    quorum.note_space(Space { state: space.allocated, free: space.free, reserve: space.reserve });
}

/// Tells the core and the quorum how much is free on the disk.
async fn watch_disk(node: Rc<RefCell<Node>>, quorum: Quorum, reserve: u64) {
    loop {
        let file = node.borrow().file().clone();
        // A disk that hangs keeps nobody else waiting.
        if let Ok(Some(space)) = spawn_blocking(move || file.space(reserve)).await {
            node.borrow_mut().note_space(space);
            note_space(&quorum, space);
        }
        tokio::time::sleep(DISK_LOOK_EVERY).await;
    }
}

/// Reads all of the state now and then. What rots where nobody looks would otherwise be found when it is needed, and the other
/// copies may have rotted by then. A server without others serves as long as it can.
async fn scrub(node: Rc<RefCell<Node>>, quorum: Quorum, first: Duration) {
    let mut pause = first;
    loop {
        tokio::time::sleep(std::mem::replace(&mut pause, SCRUB_EVERY)).await;
        let mut next = quorum.can_lose_state().then(Vec::new);
        while let Some(from) = next {
            let file = node.borrow().file().clone();
            next = match spawn_blocking(move || file.examine(from)).await {
                Ok(Ok(next)) => next,
                // The others may need this server by now.
                Ok(Err(_)) if node.borrow().file().is_damaged() => None,
                Ok(Err(error)) => return node.borrow_mut().fail(error.to_string()),
                Err(_) => return,
            };
            tokio::time::sleep(SCRUB_PAUSE).await;
        }
    }
}

async fn accept(node: Rc<RefCell<Node>>, quorum: Quorum, endpoint: Endpoint) {
    let mut next_id = 0;
    let gate = Gate::new(ALL_REQUESTS_MAX);
    while let Some(connection) = endpoint.accept().await {
        // A revocation holds from its commit on, not from the next poll. The endpoint closes the connection.
        access::refresh(&node, &endpoint);
        if endpoint.revocations().borrow().covers(&connection.peer().name) {
            spawn_local(async move { connection.closed().await });
            continue;
        }
        next_id += 1;
        spawn_local(serve(node.clone(), quorum.clone(), endpoint.clone(), connection, next_id, gate.clone()));
    }
}

/// Serves one connection until it ends.
async fn serve(
    node: Rc<RefCell<Node>>,
    quorum: Quorum,
    endpoint: Endpoint,
    connection: Connection,
    id: u64,
    gate: Gate,
) {
    let (pushes, waiting) = mpsc::channel(PUSHES_MAX);
    node.borrow_mut().connected(id, connection.clone(), pushes);
    // Until its first channel says more.
    node.borrow_mut().announced(id, Version::up_to(connection.version()));
    let pusher = spawn_local(push(connection.clone(), channel_kind::PUSH, waiting));
    let (notices, waiting) = mpsc::channel(NOTICES_MAX);
    let notifier = spawn_local(push(connection.clone(), channel_kind::NOTICES, waiting));
    let (mut channels, share) = (Vec::new(), Share::default());
    if connection.peer().role == Role::Data {
        channels.push(spawn_local(access::push_revocations(endpoint.clone(), connection.clone())));
    }
    while let Ok((kind, channel)) = connection.accept_channel().await {
        channels.retain(|task: &JoinHandle<()>| !task.is_finished());
        if let Some(version) = connection.peer_version() {
            node.borrow_mut().announced(id, version.clone());
        }
        match (kind, connection.peer().role) {
            (channel_kind::META, _) => {
                let (node, share) = (node.clone(), share.clone());
                let handler = move |request: MetaRequest, _payload, responder| {
                    after_rehearsal(&node, &share, id, request.into(), Asker::of_request(responder));
                };
                channels.push(spawn_local(serve_channel(channel, gate.clone(), handler)));
            }
            (channel_kind::CALLS, _) => {
                let (node, share) = (node.clone(), share.clone());
                node.borrow_mut().accepts_notices(id, notices.clone());
                let handler = move |call: Call, _payload, responder: Responder<protocol::call::Response>| {
                    // The answers of a backup have payloads, and no wrapping.
                    if let protocol::call::Request::Meta(MetaRequest::Backup | MetaRequest::BackupNext) =
                        call.request
                    {
                        let refusal = protocol::meta::MetaError::Refused("backups are not calls".into());
                        return responder.send(&Err(refusal), Bytes::new());
                    }
                    after_rehearsal(&node, &share, id, call, Asker::of_call(responder));
                };
                channels.push(spawn_local(serve_channel(channel, gate.clone(), handler)));
            }
            (channel_kind::ACCESS, _) => {
                let (node, endpoint, connection) = (node.clone(), endpoint.clone(), connection.clone());
                let handler = move |request, _payload, responder| {
                    access::serve(&node, &endpoint, (id, &connection), request, responder);
                };
                channels.push(spawn_local(serve_channel(channel, gate.clone(), handler)));
            }
            (channel_kind::ZAB, Role::Metadata) => quorum.accept_channel(channel),
            (channel_kind::FORWARD, Role::Metadata) => {
                channels.push(spawn_local(gateway::receive_batches(node.clone(), channel)));
            }
            (kind, role) => {
                tracing::warn!(
                    "refused {} at {}: a certificate of role {role} opens no channels of kind {kind} here",
                    connection.peer(),
                    connection.remote_address()
                );
                connection.close("this kind of channel is not for this certificate's role");
            }
        }
    }
    for task in channels {
        task.abort();
    }
    pusher.abort();
    notifier.abort();
    node.borrow_mut().disconnected(id);
}

/// Hands a request in: at once, unless it is a read and the disk is cold.
fn after_rehearsal(node: &Rc<RefCell<Node>>, share: &Share, client: u64, call: Call, asker: Asker) {
    let is_cold = node.borrow().read_ahead.is_cold();
    let Some(rehearsal) = is_cold.then(|| Rehearsal::of_call(&call)).flatten() else {
        return node.borrow_mut().call(client, call, asker);
    };
    let (read_ahead, file, node) =
        (node.borrow().read_ahead.clone(), node.borrow().file().clone(), Rc::downgrade(node));
    let then = move || _ = node.upgrade().map(|node| node.borrow_mut().call(client, call, asker));
    read_ahead.rehearse(rehearsal, file, share.clone(), then);
}

async fn serve_channel<Req: DeserializeOwned + 'static, Resp: Serialize + 'static>(
    channel: Channel,
    gate: Gate,
    handler: impl Fn(Req, Bytes, Responder<Resp>) + 'static,
) {
    let limits = ServeLimits { requests_max: REQUESTS_MAX, gate: Some(gate), ..ServeLimits::default() };
    if let Err(error) = serve_calls(channel, limits, handler).await {
        tracing::debug!("a channel of calls ended: {error}");
    }
}

/// Sends what the leader has to say, over a channel opened at the first word.
async fn push<M: Serialize>(connection: Connection, kind: u8, mut waiting: mpsc::Receiver<M>) {
    let Some(mut next) = waiting.recv().await else { return };
    let Ok(channel) = connection.open_channel(kind).await else { return };
    let (mut sender, _receiver) = channel.split();
    loop {
        if sender.send(&next, Bytes::new()).await.is_err() {
            // One that is too long for a frame: whoever comes back asks for everything.
            return connection.close("what it was to be told cannot be sent; it has to ask anew");
        }
        match waiting.recv().await {
            Some(push) => next = push,
            None => return,
        }
    }
}

/// What a new directory knows of its cluster: what the cluster file says.
fn first_membership(peers: &BTreeMap<zab::PeerId, String>) -> zab::Membership {
    zab::Membership { addresses: peers.clone(), ..zab::Membership::unbound(peers.keys().copied()) }
}

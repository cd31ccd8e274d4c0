//! Links between data servers.
//!
//! Each server opens a connection and one channel to every other server that is up and shares a group with it, for what
//! it sends; what it receives comes over channels that the others open. A link is FIFO; when it breaks, whatever it carried may be
//! lost, and the replicas start over with a new Hello.

use super::Driver;
use bytes::Bytes;
use protocol::backoff::Backoff;
use protocol::data::{DataRequest, DataResponse};
use protocol::identity::Role;
use protocol::map::{ClusterMap, PgConfig};
use protocol::replication::{PeerFrame, PeerMessage};
use protocol::transport::rpc::RpcClient;
use protocol::transport::{Channel, Connection, Endpoint, Expect, FrameReceiver, FrameSender};
use protocol::{DataServerId, PgId, channel_kind};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::sync::{Mutex, mpsc};
use tokio::task::{AbortHandle, spawn_local};

/// Frames that wait for a slow link; beyond it the link is ended and starts over.
const QUEUE_MAX: usize = 8192;
/// Their bytes, with the same rule.
const QUEUE_BYTES_MAX: usize = 64 << 20;
/// Frames sent with one flush at most.
const BATCH_MAX: usize = 64;
/// The pauses between attempts to connect.
const RECONNECT: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(3)).slowed_by(4);
/// A link that lasts this long ends an outage.
const STABLE_AFTER: Duration = Duration::from_secs(5);
/// An attempt is given up after this: QUIC's own repetitions back off, and would be late when the server is back.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// A link ends when no packet has arrived in so many intervals in a row. Intervals are counted rather than time, so that a
/// pause of this process is not held against the other.
const SILENT_INTERVALS: u32 = 6;
const SILENCE_INTERVAL: Duration = Duration::from_millis(250);

/// Where frames for a link go while there is a channel.
type Queue = Rc<RefCell<Option<QueueIn>>>;

/// Where frames go in.
struct QueueIn {
    sender: mpsc::Sender<(PeerFrame, Bytes)>,
    bytes: Rc<Cell<usize>>,
}

impl QueueIn {
    /// False if there is no room.
    fn push(&self, frame: PeerFrame, payload: Bytes) -> bool {
        let bytes = self.bytes.get() + payload.len();
        let fits = bytes <= QUEUE_BYTES_MAX && self.sender.try_send((frame, payload)).is_ok();
        if fits {
            self.bytes.set(bytes);
        }
        fits
    }
}

/// Where they come out.
struct QueueOut {
    receiver: mpsc::Receiver<(PeerFrame, Bytes)>,
    bytes: Rc<Cell<usize>>,
}

impl QueueOut {
    async fn recv(&mut self) -> Option<(PeerFrame, Bytes)> {
        self.receiver.recv().await.map(|frame| self.took(frame))
    }

    fn try_recv(&mut self) -> Option<(PeerFrame, Bytes)> {
        self.receiver.try_recv().ok().map(|frame| self.took(frame))
    }

    fn took(&self, frame: (PeerFrame, Bytes)) -> (PeerFrame, Bytes) {
        self.bytes.set(self.bytes.get() - frame.1.len());
        frame
    }
}

/// The links of this server.
pub struct Peers {
    pub(super) endpoint: Endpoint,
    links: RefCell<BTreeMap<DataServerId, Link>>,
}

struct Link {
    address: SocketAddr,
    incarnation: u64,
    /// There is a channel: frames go here.
    queue: Queue,
    /// Runs while the two servers share a group.
    task: Option<AbortHandle>,
    /// A connection of its own for the reads of copies, opened for the first.
    calls: Rc<Mutex<Option<RpcClient<DataRequest, DataResponse>>>>,
}

impl Drop for Link {
    fn drop(&mut self) {
        self.task.iter().for_each(AbortHandle::abort);
    }
}

impl Peers {
    /// No links yet.
    pub fn new(endpoint: Endpoint) -> Self {
        Self { endpoint, links: RefCell::default() }
    }

    /// Connections that were refused, or closed for what came over them: of any peer, as all share one endpoint.
    pub fn refused(&self) -> u64 {
        let stats = self.endpoint.stats();
        stats.refused + stats.misbehaved
    }

    /// Sends a message, or drops it if there is no link.
    pub fn send(&self, to: DataServerId, pg: PgId, message: PeerMessage, payload: Bytes) {
        let links = self.links.borrow();
        let Some(link) = links.get(&to) else { return };
        let mut queue = link.queue.borrow_mut();
        let Some(open) = queue.as_ref() else { return };
        if !open.push(PeerFrame { pg, message }, payload) {
            tracing::warn!("the link to data server {to} is too slow; it starts over");
            // The link's task sees the end of its queue.
            *queue = None;
        }
    }

    /// Sends a request about [ranges](protocol::ranges), once. `Err` says why there is no answer.
    pub(super) async fn call(
        &self,
        to: DataServerId,
        request: &DataRequest,
    ) -> Result<(DataResponse, Bytes), String> {
        let link = self.links.borrow().get(&to).map(|link| (link.address, link.calls.clone()));
        let (address, calls) = link.ok_or_else(|| format!("data server {to} is down"))?;
        let mut calls = calls.lock().await;
        let rpc = match calls.take().filter(|rpc| !rpc.connection().is_closed()) {
            Some(rpc) => rpc,
            None => {
                let connection = self.endpoint.connect(address, Expect::server(Role::Data, to.0)).await;
                RpcClient::new(&connection.map_err(|error| error.to_string())?, channel_kind::RANGES)
            }
        };
        *calls = Some(rpc.clone());
        drop(calls);
        rpc.call(request, Bytes::new()).await.map_err(|error| error.to_string())
    }

    /// The same for a caller that knows the groups of this server.
    pub(super) fn adopt_groups<'a>(
        &self,
        map: &ClusterMap,
        groups: impl Iterator<Item = &'a PgConfig>,
        driver: &Rc<Driver>,
    ) {
        let members = groups.flat_map(|config| config.in_sync.iter().chain(&config.learners));
        let sharing: BTreeSet<DataServerId> = members.map(|member| member.server).collect();
        let mut links = self.links.borrow_mut();
        links.retain(|id, link| {
            map.data_servers
                .get(id)
                .is_some_and(|s| s.up && (s.address, s.incarnation) == (link.address, link.incarnation))
        });
        for (id, server) in map.data_servers.iter().filter(|(id, s)| **id != driver.me.server && s.up) {
            let link = links.entry(*id).or_insert_with(|| Link {
                address: server.address,
                incarnation: server.incarnation,
                queue: Rc::default(),
                task: None,
                calls: Rc::default(),
            });
            if let Some(task) = link.task.take_if(|_| !sharing.contains(id)) {
                task.abort();
                link.queue = Rc::default();
            } else if link.task.is_none() && sharing.contains(id) {
                let task =
                    keep(driver.clone(), self.endpoint.clone(), *id, server.address, link.queue.clone());
                link.task = Some(spawn_local(task).abort_handle());
            }
        }
    }

    /// Whether it keeps a link to every other member of a group that is up.
    pub(super) fn keeps_links_for(&self, config: &PgConfig) -> bool {
        let (links, mut members) = (self.links.borrow(), config.in_sync.iter().chain(&config.learners));
        members.all(|member| links.get(&member.server).is_none_or(|link| link.task.is_some()))
    }

    fn is_linked(&self, server: DataServerId) -> bool {
        self.links.borrow().get(&server).is_some_and(|link| link.queue.borrow().is_some())
    }
}

/// Connects again and again.
async fn keep(
    driver: Rc<Driver>,
    endpoint: Endpoint,
    server: DataServerId,
    address: SocketAddr,
    queue: Queue,
) {
    let mut outage_began = Instant::now();
    loop {
        match open(&endpoint, server, address).await {
            Ok(channel) => {
                let opened = Instant::now();
                let (sender, receiver) = mpsc::channel(QUEUE_MAX);
                let bytes = Rc::new(Cell::new(0));
                *queue.borrow_mut() = Some(QueueIn { sender, bytes: bytes.clone() });
                let frames = QueueOut { receiver, bytes };
                driver.link(server, true);
                let connection = channel.connection().clone();
                let why = tokio::select! {
                    why = pump(channel, frames) => why,
                    () = silence(&connection) => {
                        connection.close("no packet arrives");
                        "no packet arrives".to_owned()
                    }
                };
                *queue.borrow_mut() = None;
                tracing::info!("the link to data server {server} ended: {why}");
                driver.link(server, false);
                if opened.elapsed() >= STABLE_AFTER {
                    outage_began = Instant::now();
                }
            }
            Err(why) => tracing::debug!("no link to data server {server} at {address}: {why}"),
        }
        // Handshakes of all servers with each other would prolong the overload that ended their links.
        tokio::time::sleep(RECONNECT.after(outage_began.elapsed())).await;
    }
}

async fn open(endpoint: &Endpoint, server: DataServerId, address: SocketAddr) -> Result<Channel, String> {
    let expect = Expect::server(Role::Data, server.0);
    let connecting = tokio::time::timeout(CONNECT_TIMEOUT, endpoint.connect(address, expect));
    let connection = connecting.await.map_err(|_| "it does not answer")?.map_err(|e| e.to_string())?;
    connection.open_channel(channel_kind::PEER).await.map_err(|e| e.to_string())
}

/// Returns when the other server has fallen silent, sooner than the connection's idle timeout says so.
async fn silence(connection: &Connection) {
    let (mut received, mut silent) = (0, 0);
    while silent < SILENT_INTERVALS {
        tokio::time::sleep(SILENCE_INTERVAL).await;
        let before = std::mem::replace(&mut received, connection.received_datagrams());
        silent = if received == before { silent + 1 } else { 0 };
    }
}

/// Sends frames until the queue or the connection ends.
async fn pump(channel: Channel, mut frames: QueueOut) -> String {
    let connection = channel.connection().clone();
    let (mut sender, _receiver) = channel.split();
    loop {
        let first = tokio::select! {
            lost = connection.closed() => return lost.to_string(),
            frame = frames.recv() => frame,
        };
        let Some(first) = first else {
            connection.close("the link starts over");
            return "its queue was full".into();
        };
        if let Err(error) = send_batch(&mut sender, first, &mut frames).await {
            return error;
        }
    }
}

async fn send_batch(
    sender: &mut FrameSender,
    first: (PeerFrame, Bytes),
    frames: &mut QueueOut,
) -> Result<(), String> {
    let mut next = Some(first);
    for _ in 0..BATCH_MAX {
        let Some((frame, payload)) = next else { break };
        sender.queue(&frame, payload).map_err(|e| e.to_string())?;
        next = frames.try_recv();
    }
    if let Some((frame, payload)) = next {
        sender.queue(&frame, payload).map_err(|e| e.to_string())?;
    }
    sender.flush().await.map_err(|e| e.to_string())
}

/// Takes what another server sends over a channel that it opened.
pub async fn receive(driver: Rc<Driver>, from: DataServerId, mut frames: FrameReceiver) {
    // Its answers were dropped while it had no channel: ask again now, and not at the next retry.
    if driver.peers.is_linked(from) {
        driver.link(from, true);
    }
    loop {
        match frames.recv::<PeerFrame>().await {
            Ok(Some((PeerFrame { pg, message }, payload))) => {
                driver.warm_up_for(pg, &message).await;
                driver.message(from, pg, message, payload);
            }
            Ok(None) => return,
            Err(error) => {
                tracing::debug!("the channel from data server {from} ended: {error}");
                return;
            }
        }
    }
}

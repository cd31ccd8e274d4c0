//! A connection to one verified peer.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, mpsc};
use tokio::task::AbortHandle;

use super::channel::{Channel, FrameReceiver, FrameSender, RawReceiver};
use super::refusals::Refusals;
use super::workers::Traffic;
use super::{Lost, TransportError, close_code, probe};
use crate::access::Scope;
use crate::channel_kind;
use crate::identity::{ClusterId, PeerIdentity, TrustState};
use crate::version::Version;

pub(super) mod trust;
pub(super) mod welcome;

/// Channels opened by the peer that wait for [`Connection::accept_channel`]; then its next ones wait too.
const CHANNELS_WAITING_MAX: usize = 64;

/// A channel's first frame must follow its opening within this time.
const PREAMBLE_TIMEOUT: Duration = Duration::from_secs(3);

/// A connection to one verified peer. Cheap to clone; closed when the last clone and the last channel are dropped.
#[derive(Clone)]
pub struct Connection {
    inner: Arc<Inner>,
}

struct Inner {
    quic: quinn::Connection,
    peer: Arc<PeerIdentity>,
    scope: Scope,
    cluster: ClusterId,
    /// From the welcome, or from the first channel that the peer opens.
    version: Arc<OnceLock<Version>>,
    peer_trust: trust::Told,
    channels: Mutex<mpsc::Receiver<Opened>>,
    next_group: AtomicU32,
    traffic: Traffic,
    closer: Closer,
    tasks: Vec<AbortHandle>,
}

/// The first frame of a channel.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Preamble {
    /// The oldest. The payload announces the rest.
    version: u16,
    cluster: ClusterId,
    kind: u8,
    /// Streams of one channel carry the same number.
    group: u32,
    lane: Lane,
}

/// Which stream of its channel this is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Lane {
    /// The only one.
    Single,
    /// Of two: the one for small frames, opened first.
    Small,
    /// Of two: the one for large frames.
    Bulk,
}

/// A channel that the peer opened, before its user is known.
struct Opened {
    kind: u8,
    main: Stream,
    bulk: Option<Stream>,
}

struct Stream {
    send: quinn::SendStream,
    receive: RawReceiver,
}

impl Connection {
    pub(super) fn new(
        (quic, traffic): (quinn::Connection, Traffic),
        (peer, scope): (PeerIdentity, Scope),
        (cluster, version): (ClusterId, Option<Version>),
        probing: Option<(Duration, probe::Pace)>,
        (refusals, trust): (Arc<Refusals>, Arc<trust::TrustWatch>),
    ) -> Connection {
        let (peer_trust, speaks_first) = (trust::Told::default(), version.is_some());
        let closer = Closer { quic: quic.clone(), peer: peer.to_string(), why: Arc::default(), refusals };
        let (sender, channels) = mpsc::channel(CHANNELS_WAITING_MAX);
        let version = Arc::new(version.map_or_else(OnceLock::new, OnceLock::from));
        let acceptor = ChannelAcceptor {
            quic: quic.clone(),
            cluster,
            version: version.clone(),
            closer: closer.clone(),
            halves: BTreeMap::new(),
        };
        let mut tasks = vec![tokio::spawn(acceptor.run(sender)).abort_handle()];
        tasks.push(tokio::spawn(watch_revocation(peer.name.clone(), closer.clone())).abort_handle());
        let trusting = trust.serve(closer.clone(), peer.role, speaks_first, peer_trust.clone());
        tasks.push(tokio::spawn(trusting).abort_handle());
        if let Some(probing) = probing {
            let watching = watch_port(quic.clone(), closer.clone(), probing);
            tasks.push(tokio::spawn(watching).abort_handle());
        }
        let inner = Inner {
            quic,
            peer: Arc::new(peer),
            scope,
            cluster,
            version,
            peer_trust,
            channels: Mutex::new(channels),
            next_group: AtomicU32::new(0),
            traffic,
            closer,
            tasks,
        };
        Connection { inner: Arc::new(inner) }
    }

    /// Who is at the other end, as its verified certificate says.
    pub fn peer(&self) -> &Arc<PeerIdentity> {
        &self.inner.peer
    }

    /// What the peer has announced. The accepting side learns it with the peer's first channel.
    pub fn peer_version(&self) -> Option<&Version> {
        self.inner.version.get()
    }

    /// The newest protocol version that both ends are known to speak. No later message may be sent.
    pub fn version(&self) -> u16 {
        self.peer_version().map_or(crate::version::OLDEST, |peer| peer.newest.min(crate::version::newest()))
    }

    /// What the peer has last said about its authorities. Only connections with a metadata server carry that.
    pub fn peer_trust(&self) -> Option<TrustState> {
        *self.inner.peer_trust.borrow()
    }

    /// What the peer's certificate confines it to.
    pub fn scope(&self) -> &Scope {
        &self.inner.scope
    }

    /// The peer's verified certificate, as DER.
    pub fn certificate(&self) -> Vec<u8> {
        super::endpoint::peer_certificate(&self.inner.quic).expect("the handshake verified one").to_vec()
    }

    /// Where the peer is now.
    pub fn remote_address(&self) -> SocketAddr {
        self.inner.quic.remote_address()
    }

    /// The smoothed round-trip time.
    pub fn rtt(&self) -> Duration {
        self.inner.quic.rtt()
    }

    /// The shortest round-trip time so far: that of the network, without queues.
    pub fn min_rtt(&self) -> Duration {
        self.inner.quic.stats().path.min_rtt
    }

    /// Datagrams received so far. It rises at least with every keep-alive while the peer is reachable.
    pub fn received_datagrams(&self) -> u64 {
        self.inner.quic.stats().udp_rx.datagrams
    }

    /// The datagram size that discovery has reached, in bytes.
    pub fn mtu(&self) -> u16 {
        self.inner.quic.stats().path.current_mtu
    }

    /// Opens a channel. The peer gets it from [`Connection::accept_channel`]. Waits while the peer holds as many
    /// channels of this side as it allows.
    pub async fn open_channel(&self, kind: u8) -> Result<Channel, TransportError> {
        let group = self.next_group();
        let (sender, receiver) = self.open_stream(kind, group, Lane::Single).await?;
        Ok(Channel { kind, sender, receiver, bulk: None })
    }

    /// Opens a channel of two streams, the second for large frames. Small ones are sent first; but no request to a
    /// metadata server is large, so what takes the second stream there is in a hurry.
    pub(super) async fn open_double_channel(&self, kind: u8) -> Result<Channel, TransportError> {
        let group = self.next_group();
        let (sender, receiver) = self.open_stream(kind, group, Lane::Small).await?;
        sender.set_priority(1);
        let bulk = self.open_stream(kind, group, Lane::Bulk).await?;
        if kind == channel_kind::META {
            bulk.0.set_priority(2);
        }
        Ok(Channel { kind, sender, receiver, bulk: Some(bulk) })
    }

    /// The next channel that the peer opened, with its kind. Cancelling loses nothing. Channels come in the order
    /// in which they were opened, and wait here until they are taken, so some task must always be taking them.
    ///
    /// # Errors
    /// The connection is lost.
    pub async fn accept_channel(&self) -> Result<(u8, Channel), TransportError> {
        let opened = self.inner.channels.lock().await.recv().await;
        let Some(Opened { kind, main, bulk }) = opened else {
            return Err(self.closed().await.into());
        };
        let wrap = |stream: Stream| {
            (FrameSender::new(stream.send, self.clone()), FrameReceiver::new(stream.receive, self.clone()))
        };
        let (sender, receiver) = wrap(main);
        if bulk.is_some() {
            sender.set_priority(1);
        }
        Ok((kind, Channel { kind, sender, receiver, bulk: bulk.map(wrap) }))
    }

    /// Closes the connection at once; `why` is told to the peer. Frames not yet received by it are lost.
    pub fn close(&self, why: &str) {
        self.inner.closer.close(close_code::DONE, why);
    }

    /// Waits for the end of the connection and returns how it ended.
    pub async fn closed(&self) -> Lost {
        let error = self.inner.quic.closed().await;
        self.inner.closer.explain(error)
    }

    /// How the connection ended, if it did.
    pub fn lost(&self) -> Option<Lost> {
        self.inner.quic.close_reason().map(|error| self.inner.closer.explain(error))
    }

    pub fn is_closed(&self) -> bool {
        self.inner.quic.close_reason().is_some()
    }

    /// Whether both handles are of the same connection.
    pub fn is_same(&self, other: &Connection) -> bool {
        Arc::ptr_eq(&self.inner, &other.inner)
    }

    /// Closes the connection because the peer sent something impossible, and says so in the log.
    pub fn close_malformed(&self, why: &str) {
        self.inner.closer.misbehaved(close_code::MALFORMED, why);
    }

    pub(super) fn explain(&self, error: quinn::ConnectionError) -> Lost {
        self.inner.closer.explain(error)
    }

    pub(super) fn traffic(&self) -> &Traffic {
        &self.inner.traffic
    }

    fn next_group(&self) -> u32 {
        self.inner.next_group.fetch_add(1, Ordering::Relaxed)
    }

    async fn open_stream(
        &self,
        kind: u8,
        group: u32,
        lane: Lane,
    ) -> Result<(FrameSender, FrameReceiver), TransportError> {
        let (send, receive) = self.inner.quic.open_bi().await.map_err(|error| self.explain(error))?;
        let mut sender = FrameSender::new(send, self.clone());
        let own = Version::own();
        let preamble = Preamble { version: own.oldest, cluster: self.inner.cluster, kind, group, lane };
        sender.send(&preamble, own.announcement().into()).await?;
        Ok((sender, FrameReceiver::new(RawReceiver::new(receive), self.clone())))
    }
}

impl std::fmt::Debug for Connection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Connection({} at {})", self.inner.peer, self.remote_address())
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
        self.closer.close(close_code::DONE, "it is no longer needed");
    }
}

/// Closes the connection from wherever a reason is found, and remembers the first reason.
#[derive(Clone)]
struct Closer {
    quic: quinn::Connection,
    peer: String,
    why: Arc<OnceLock<String>>,
    refusals: Arc<Refusals>,
}

impl Closer {
    fn close(&self, code: u32, why: &str) {
        if self.quic.close_reason().is_none() {
            let _ = self.why.set(why.to_owned());
            self.quic.close(code.into(), why.as_bytes());
        }
    }

    fn misbehaved(&self, code: u32, why: &str) {
        if self.quic.close_reason().is_none() && self.refusals.record_misbehaved(&self.peer) {
            tracing::warn!(
                "Closed the connection to {} at {}: {why}. It may connect again; if this repeats, compare the \
                 versions of both sides.",
                self.peer,
                self.quic.remote_address(),
            );
        }
        self.close(code, why);
    }

    fn explain(&self, error: quinn::ConnectionError) -> Lost {
        match error {
            quinn::ConnectionError::ApplicationClosed(close) => {
                Lost::ClosedByPeer { why: String::from_utf8_lossy(&close.reason).into_owned() }
            }
            quinn::ConnectionError::LocallyClosed => Lost::ClosedHere {
                why: self.why.get().cloned().unwrap_or_else(|| "the endpoint was closed".to_owned()),
            },
            quinn::ConnectionError::TimedOut => Lost::Silent,
            quinn::ConnectionError::Reset => Lost::Restarted,
            other => Lost::Failed { why: other.to_string() },
        }
    }
}

async fn watch_revocation(name: String, closer: Closer) {
    let mut revoked = closer.refusals.revoked.subscribe();
    let is_revoked = revoked.wait_for(|list| list.covers(&name)).await.is_ok();
    if is_revoked && closer.quic.close_reason().is_none() {
        let why = closer.refusals.count_revoked(&name);
        closer.refusals.record_closed(&name, closer.quic.remote_address(), &why);
        closer.close(close_code::REVOKED, &why);
    }
}

async fn watch_port(quic: quinn::Connection, closer: Closer, probing: (Duration, probe::Pace)) {
    let carried = || {
        let stats = quic.stats();
        probe::Carried {
            stream_frames: stats.frame_tx.stream,
            sent: stats.udp_tx.datagrams,
            received: stats.udp_rx.datagrams,
        }
    };
    tokio::select! {
        _ = quic.closed() => {}
        () = probe::port_closed(quic.remote_address(), probing, carried) => {
            closer.close(close_code::GONE, "the peer's process is gone: its machine says that the port is closed");
        }
    }
}

/// Reads the first frame of each channel that the peer opens.
struct ChannelAcceptor {
    quic: quinn::Connection,
    cluster: ClusterId,
    version: Arc<OnceLock<Version>>,
    closer: Closer,
    /// Small lanes whose bulk lane is not there yet, by group; bounded by the number of streams allowed.
    halves: BTreeMap<u32, (u8, Stream)>,
}

impl ChannelAcceptor {
    async fn run(mut self, channels: mpsc::Sender<Opened>) {
        // Ends when the connection ends, which everybody notices by themselves.
        while let Ok((send, receive)) = self.quic.accept_bi().await {
            let stream = Stream { send, receive: RawReceiver::new(receive) };
            match tokio::time::timeout(PREAMBLE_TIMEOUT, self.admit(stream)).await {
                Ok(Ok(Some(opened))) => {
                    if channels.send(opened).await.is_err() {
                        return;
                    }
                }
                Ok(Ok(None)) => {}
                Ok(Err(why)) => self.closer.misbehaved(close_code::INCOMPATIBLE, &why),
                Err(_) => {
                    self.closer
                        .misbehaved(close_code::MALFORMED, "it opened a channel and sent no first frame");
                }
            }
        }
    }

    async fn admit(&mut self, mut stream: Stream) -> Result<Option<Opened>, String> {
        let frame = match stream.receive.recv().await {
            Ok(Some(frame)) => frame,
            Ok(None) => return Err("a channel ended before its first frame".to_owned()),
            Err(error) => return Err(format!("a channel's first frame did not come: {error}")),
        };
        let preamble: Preamble = frame
            .decode()
            .map_err(|error| format!("a channel starts with what is no first frame: {error}"))?;
        let version = check_greeting((preamble.version, &frame.payload), preamble.cluster, self.cluster)?;
        self.version.get_or_init(|| version);
        let kind = preamble.kind;
        match preamble.lane {
            Lane::Single => Ok(Some(Opened { kind, main: stream, bulk: None })),
            Lane::Small => match self.halves.insert(preamble.group, (kind, stream)) {
                None => Ok(None),
                Some(_) => Err(format!("two channels have the number {}", preamble.group)),
            },
            Lane::Bulk => match self.halves.remove(&preamble.group) {
                Some((first, main)) if first == kind => Ok(Some(Opened { kind, main, bulk: Some(stream) })),
                _ => {
                    Err(format!("the stream for large frames of channel {} belongs to none", preamble.group))
                }
            },
        }
    }
}

/// Returns what the peer announces, if the two can work together.
fn check_greeting(
    (oldest, announcement): (u16, &[u8]),
    cluster: ClusterId,
    own: ClusterId,
) -> Result<Version, String> {
    let version = Version::announced(oldest, announcement)?;
    Version::own().negotiate(&version)?;
    if cluster != own {
        return Err(format!("it speaks for cluster {cluster} and this cluster is {own}"));
    }
    Ok(version)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_preamble_is_encoded_as_in_protocol_22() {
        for (lane, number) in [(Lane::Single, 0), (Lane::Small, 1), (Lane::Bulk, 2)] {
            let preamble = Preamble { version: 22, cluster: ClusterId([7; 16]), kind: 200, group: 300, lane };
            let released = [&[22][..], &[7; 16], &[200, 0xac, 2, number]].concat();
            assert_eq!(postcard::to_vec(&preamble), Ok(released));
        }
    }
}

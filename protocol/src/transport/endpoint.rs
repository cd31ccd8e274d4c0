//! The process's UDP socket: opening and accepting connections.

use futures_util::future::BoxFuture;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::task::AbortHandle;

use super::connection::trust::TrustWatch;
use super::connection::{Connection, welcome};
use super::join::{self, Desk, JoinCall};
use super::probe::Pace;
use super::refusals::Refusals;
use super::socket::QuietRuntime;
use super::verify::{Verifier, sentence};
use super::workers::{Load, Traffic};
use super::{
    ALPN, Resolver, TransportConfig, TransportError, close_code, is_own_address, link, reachability,
};
use crate::access::{AccessRefusals, Revocations, Scope};
use crate::identity::{Identity, PROVIDER, PeerIdentity, Role, Roles, TrustState, scope_of};
use rustls::pki_types::CertificateDer;

mod tokens;

/// Accepted connections that wait for [`Endpoint::accept`]; further handshakes wait before they count as done.
const ACCEPTED_MAX: usize = 128;

/// Who must be at the other end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Expect {
    pub roles: Roles,
    /// The server's number, where the caller knows it.
    pub id: Option<u32>,
}

impl Expect {
    /// Any holder of this role.
    pub fn role(role: Role) -> Expect {
        Expect { roles: role.into(), id: None }
    }

    /// Exactly this server.
    pub fn server(role: Role, id: u32) -> Expect {
        Expect { roles: role.into(), id: Some(id) }
    }
}

/// Counters of an endpoint.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EndpointStats {
    /// Connections refused since the start: certificates, roles, versions, too many at once.
    pub refused: u64,
    /// Connections closed since the start because the peer sent what is malformed, too long, or of another cluster.
    pub misbehaved: u64,
    /// Connections open now, in both directions.
    pub open: usize,
}

/// One UDP socket, client and server at once. Cheap to clone; when the last clone is dropped the socket closes once
/// its connections are gone.
#[derive(Clone)]
pub struct Endpoint {
    inner: Arc<Inner>,
    resolver: Resolver,
}

struct Inner {
    quic: quinn::Endpoint,
    identity: Arc<Identity>,
    config: Arc<TransportConfig>,
    local: SocketAddr,
    accepted: Mutex<mpsc::Receiver<Connection>>,
    refusals: Arc<Refusals>,
    desk: Arc<Desk>,
    load: Load,
    accepting: Option<AbortHandle>,
    trust: Arc<TrustWatch>,
    reloading: Option<AbortHandle>,
}

impl Endpoint {
    /// Binds `address` (port 0: any free one). Must be called within a tokio runtime, on which everything of this
    /// endpoint then runs. Servers accept connections from now on; clients and administrators accept none.
    ///
    /// # Errors
    /// The address is taken or foreign, or the configuration contradicts itself.
    pub fn bind(
        address: SocketAddr,
        identity: Arc<Identity>,
        config: TransportConfig,
    ) -> Result<Endpoint, TransportError> {
        config.validate()?;
        let failed = |error: std::io::Error| TransportError::Bind { address, why: error.to_string() };
        let socket = link::bind(address, config.socket_buffer_bytes)?;
        let local = socket.local_addr().map_err(failed)?;
        let serves = identity.me().role.is_server();
        let acceptor = Acceptor {
            identity: identity.clone(),
            trust: Arc::new(TrustWatch::new(identity.clone())),
            config: Arc::new(config),
            refusals: Arc::new(Refusals::default()),
            desk: Arc::default(),
            load: Load::default(),
        };
        let server_config = if serves {
            Some(acceptor.server_config(local).map_err(|why| TransportError::Config(why.to_string()))?)
        } else {
            None
        };
        let (load, endpoint_config) = (acceptor.load.clone(), tokens::endpoint_config(&identity)?);
        let quic = load
            .attach(|| quinn::Endpoint::new(endpoint_config, server_config, socket, Arc::new(QuietRuntime)))
            .map_err(failed)?;
        let (sender, accepted) = mpsc::channel(ACCEPTED_MAX);
        let (config, refusals, desk) =
            (acceptor.config.clone(), acceptor.refusals.clone(), acceptor.desk.clone());
        let trust = acceptor.trust.clone();
        let reloading =
            identity.directory().map(|_| tokio::spawn(trust.clone().follow_files()).abort_handle());
        let accepting = serves.then(|| tokio::spawn(acceptor.run(quic.clone(), sender)).abort_handle());
        let accepted = Mutex::new(accepted);
        let inner = Inner {
            quic,
            identity,
            config,
            local,
            accepted,
            refusals,
            desk,
            load,
            accepting,
            trust,
            reloading,
        };
        Ok(Endpoint { inner: Arc::new(inner), resolver: Resolver::default() })
    }

    /// Adds the host names of the metadata servers, for [`Self::candidates`]. Later clones have them too.
    #[must_use]
    pub fn with_resolver(self, resolver: Resolver) -> Endpoint {
        Endpoint { resolver, ..self }
    }

    /// The host names of the metadata servers.
    pub fn resolver(&self) -> &Resolver {
        &self.resolver
    }

    /// The addresses to try when reconnecting to a metadata server: `known`, then the latest addresses of the host names.
    /// Never waits; see [`Resolver::addresses`].
    pub fn candidates(&self, known: &[SocketAddr]) -> Vec<SocketAddr> {
        let mut candidates = known.to_vec();
        for address in self.resolver.addresses() {
            if !candidates.contains(&address) {
                candidates.push(address);
            }
        }
        candidates
    }

    /// The bound address.
    pub fn local_addr(&self) -> SocketAddr {
        self.inner.local
    }

    /// Who this process is.
    pub fn me(&self) -> &PeerIdentity {
        self.inner.identity.me()
    }

    /// This process's certificate.
    pub fn identity(&self) -> &Identity {
        &self.inner.identity
    }

    /// The same, for another thread.
    pub fn shared_identity(&self) -> Arc<Identity> {
        self.inner.identity.clone()
    }

    /// The furthest state that a metadata server has told this endpoint, and its changes.
    pub fn servers_trust(&self) -> watch::Receiver<TrustState> {
        self.inner.trust.heard.subscribe()
    }

    /// Refuses these certificates from now on, and closes their connections. An older list than the present one is ignored.
    pub fn set_revocations(&self, list: Revocations) {
        self.inner.refusals.revoked.send_if_modified(|present| {
            let is_newer = list.version > present.version;
            if is_newer {
                *present = list;
            }
            is_newer
        });
    }

    /// The present list, and its changes.
    pub fn revocations(&self) -> watch::Receiver<Revocations> {
        self.inner.refusals.revoked.subscribe()
    }

    /// Sets the generation that revoked peers are told in their [`Rejection`](super::Rejection).
    pub fn set_generation(&self, number: u64) {
        self.inner.refusals.rejections().generation = number;
    }

    /// The gravest rejection of a [`connect`](Self::connect) since the last call.
    pub fn take_rejection(&self) -> Option<super::Rejection> {
        self.inner.refusals.rejections().met.take()
    }

    /// The certificates of the first revoked servers that were refused since the last call.
    pub fn take_revoked_servers(&self) -> std::collections::BTreeSet<String> {
        std::mem::take(&mut self.inner.refusals.rejections().servers)
    }

    /// Binds another endpoint with this certificate, on a free port. No firewall has seen its packets yet.
    ///
    /// # Errors
    /// As [`bind`](Self::bind).
    pub fn on_new_port(&self) -> Result<Endpoint, TransportError> {
        Self::bind(
            SocketAddr::new(self.inner.local.ip(), 0),
            self.inner.identity.clone(),
            TransportConfig::default(),
        )
    }

    /// Accepts machines without a certificate from now on, for [`join`](super::join()) only. `None` after the first call.
    pub fn accept_joins(&self) -> Option<mpsc::Receiver<JoinCall>> {
        self.inner.desk.open()
    }

    /// Tokens of other clusters and revoked certificates that this endpoint has refused.
    pub fn access_refusals(&self) -> AccessRefusals {
        self.inner.refusals.access()
    }

    pub fn stats(&self) -> EndpointStats {
        EndpointStats {
            refused: self.inner.refusals.count(),
            misbehaved: self.inner.refusals.misbehaved(),
            open: self.inner.quic.open_connections(),
        }
    }

    /// Opens a connection to the server at `address` and returns once both sides accepted each other.
    ///
    /// # Errors
    /// Nobody answers within the handshake timeout, or either side refuses the other; the error says why.
    pub async fn connect(&self, address: SocketAddr, expect: Expect) -> Result<Connection, TransportError> {
        if let Some(why) = reachability::obstacle(self.inner.local, address, is_own_address) {
            return Err(TransportError::Connect { address, why });
        }
        let config = self.inner.client_config(address, expect)?;
        let waited = self.inner.config.handshake_timeout;
        match tokio::time::timeout(waited, self.inner.open(address, config)).await {
            Ok(result) => result,
            Err(_) => Err(TransportError::Unanswered { address, waited }),
        }
    }

    /// The next connection that somebody opened to this endpoint, its certificate already verified. `None` when the
    /// endpoint was closed, or accepts nobody because of its own role. Cancelling loses nothing.
    ///
    /// Refused connections do not show here: they are counted, and logged once per address and minute.
    pub async fn accept(&self) -> Option<Connection> {
        self.inner.accepted.lock().await.recv().await
    }

    /// Closes every connection, and stops accepting.
    pub fn close(&self, why: &str) {
        if let Some(accepting) = &self.inner.accepting {
            accepting.abort();
        }
        self.inner.quic.close(close_code::DONE.into(), why.as_bytes());
    }

    /// Waits until all closed connections have told their peers.
    pub async fn wait_idle(&self) {
        self.inner.quic.wait_idle().await;
    }
}

fn probing(config: &TransportConfig, own: Role, peer: Role) -> Option<(Duration, Pace)> {
    let pace = match (own, peer) {
        (_, Role::Data) => Pace::WhileBusy,
        (Role::Metadata, _) => Pace::Steady,
        _ => Pace::WhenSilent,
    };
    config.probe_interval.map(|interval| (interval, pace))
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.accepting.iter().chain(&self.reloading).for_each(AbortHandle::abort);
    }
}

impl Inner {
    fn open(
        &self,
        address: SocketAddr,
        config: quinn::ClientConfig,
    ) -> BoxFuture<'_, Result<Connection, TransportError>> {
        Box::pin(async move {
            let traffic = Traffic::new(&self.load);
            let connecting = traffic
                .attach(|| self.quic.connect_with(config, address, "zabfs"))
                .map_err(|error| TransportError::Connect { address, why: error.to_string() })?;
            let failed = |error| {
                self.refusals.rejections().note_failure(&error);
                open_error(address, error, &self.config)
            };
            let quic = connecting.await.map_err(failed)?;
            let peer = verified_peer(&quic, &self.refusals)
                .map_err(|why| TransportError::Refused { address, why })?;
            let cluster = self.identity.me().cluster;
            let version = welcome::receive(&quic, cluster).await.map_err(|error| match error {
                welcome::Failure::Lost(lost) => failed(lost),
                welcome::Failure::Incompatible(why) => TransportError::Refused { address, why },
            })?;
            let (refusals, probing) =
                (self.refusals.clone(), probing(&self.config, self.identity.me().role, peer.0.role));
            Ok(Connection::new(
                (quic, traffic),
                peer,
                (cluster, Some(version)),
                probing,
                (refusals, self.trust.clone()),
            ))
        })
    }

    fn client_config(
        &self,
        address: SocketAddr,
        expect: Expect,
    ) -> Result<quinn::ClientConfig, TransportError> {
        let verifier = Verifier::new(&self.identity, expect)?;
        let mut tls = rustls::ClientConfig::builder_with_provider(PROVIDER.clone())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(|error| TransportError::Config(error.to_string()))?
            .dangerous()
            .with_custom_certificate_verifier(verifier)
            .with_client_cert_resolver(self.identity.certified());
        tls.alpn_protocols = vec![ALPN.to_vec()];
        // Each connection proves both certificates anew.
        tls.resumption = rustls::client::Resumption::disabled();
        let crypto =
            QuicClientConfig::try_from(tls).map_err(|error| TransportError::Config(error.to_string()))?;
        let mut config = quinn::ClientConfig::new(Arc::new(crypto));
        config.transport_config(self.config.for_link(link::route_mtu(address))?);
        Ok(config)
    }
}

/// The accepting side: turns handshakes into connections, many at a time.
#[derive(Clone)]
struct Acceptor {
    identity: Arc<Identity>,
    trust: Arc<TrustWatch>,
    config: Arc<TransportConfig>,
    refusals: Arc<Refusals>,
    desk: Arc<Desk>,
    load: Load,
}

/// What a handshake has led to.
enum Arrival {
    Peer(Connection),
    /// Not authenticated.
    Joiner(quinn::Connection),
}

impl Acceptor {
    async fn run(self, quic: quinn::Endpoint, accepted: mpsc::Sender<Connection>) {
        let handshakes = Arc::new(Semaphore::new(self.config.handshakes_max));
        while let Some(incoming) = quic.accept().await {
            let peer = incoming.remote_address();
            match handshakes.clone().try_acquire_owned() {
                Ok(permit) => {
                    tokio::spawn(self.clone().shake_hands(incoming, accepted.clone(), permit));
                }
                Err(_) => {
                    incoming.refuse();
                    self.refusals.record(peer, "too many handshakes are in progress; it may try again");
                }
            }
        }
    }

    async fn shake_hands(
        self,
        incoming: quinn::Incoming,
        accepted: mpsc::Sender<Connection>,
        permit: OwnedSemaphorePermit,
    ) {
        let peer = incoming.remote_address();
        match tokio::time::timeout(self.config.handshake_timeout, self.verify(incoming)).await {
            // An error means that the endpoint was closed meanwhile, which closes the connection too.
            Ok(Ok(Arrival::Peer(connection))) => drop(accepted.send(connection).await),
            Ok(Ok(Arrival::Joiner(quic))) => {
                drop(permit);
                self.desk.serve(quic, &self.identity, &self.refusals).await;
            }
            Ok(Err(Unverified::Refused(why))) => self.refusals.record(peer, &why),
            Ok(Err(Unverified::GaveUp(why))) => tracing::debug!("{peer} began a handshake: {why}."),
            Err(_) => tracing::debug!("{peer} began a handshake and did not finish it in time."),
        }
    }

    async fn verify(&self, incoming: quinn::Incoming) -> Result<Arrival, Unverified> {
        let config = self.server_config(incoming.remote_address()).map_err(|error| error.to_string())?;
        let traffic = Traffic::new(&self.load);
        let connecting =
            traffic.attach(|| incoming.accept_with(Arc::new(config))).map_err(|error| error.to_string())?;
        let quic = connecting.await.map_err(|error| Unverified::of(&error))?;
        if join::is_join(&quic) {
            return Ok(Arrival::Joiner(quic));
        }
        let peer = verified_peer(&quic, &self.refusals)?;
        let cluster = self.identity.me().cluster;
        welcome::send(&quic, cluster).await.map_err(|error| error.to_string())?;
        // A server depends on its peers. Of others it is soon enough to learn by their silence.
        let probing = probing(&self.config, self.identity.me().role, peer.0.role)
            .filter(|_| peer.0.role == self.identity.me().role);
        Ok(Arrival::Peer(Connection::new(
            (quic, traffic),
            peer,
            (cluster, None),
            probing,
            (self.refusals.clone(), self.trust.clone()),
        )))
    }

    fn server_config(&self, peer: SocketAddr) -> Result<quinn::ServerConfig, TransportError> {
        let (expect, admits_joiners) =
            (Expect { roles: self.config.accept_roles, id: None }, self.desk.is_open());
        let verifier = Verifier::for_server(&self.identity, expect, admits_joiners)?;
        let mut tls = rustls::ServerConfig::builder_with_provider(PROVIDER.clone())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(|error| TransportError::Config(error.to_string()))?
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(self.identity.certified());
        tls.alpn_protocols = vec![ALPN.to_vec()];
        tls.alpn_protocols.extend(admits_joiners.then(|| join::ALPN.to_vec()));
        tls.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
        tls.send_tls13_tickets = 0;
        let crypto =
            QuicServerConfig::try_from(tls).map_err(|error| TransportError::Config(error.to_string()))?;
        let mut config = quinn::ServerConfig::with_crypto(Arc::new(crypto));
        config
            .transport_config(self.config.accepting().for_link(link::route_mtu(peer))?)
            .max_incoming(self.config.handshakes_max);
        Ok(config)
    }
}

/// The peer's certificate, and those that it sent with it. Never empty.
pub(super) fn peer_chain(quic: &quinn::Connection) -> Result<Vec<CertificateDer<'static>>, String> {
    let certificates =
        quic.peer_identity().and_then(|any| any.downcast::<Vec<CertificateDer<'static>>>().ok());
    Ok(*certificates.filter(|all| !all.is_empty()).ok_or("it presented no certificate")?)
}

pub(super) fn peer_certificate(quic: &quinn::Connection) -> Result<CertificateDer<'static>, String> {
    Ok(peer_chain(quic)?.swap_remove(0))
}

/// Closes the connection, with the reason, unless the peer has a certificate that is not revoked.
fn verified_peer(quic: &quinn::Connection, refusals: &Refusals) -> Result<(PeerIdentity, Scope), String> {
    let read = peer_certificate(quic).and_then(|der| {
        let peer = PeerIdentity::from_certificate(&der).and_then(|peer| Ok((peer, scope_of(&der)?)));
        peer.map_err(|error| error.to_string())
    });
    let (code, why) = match read {
        Ok((peer, _)) if refusals.revoked.borrow().covers(&peer.name) => {
            (refusals.rejections().note_revoked(&peer), refusals.count_revoked(&peer.name))
        }
        Ok(verified) => return Ok(verified),
        Err(why) => (close_code::INCOMPATIBLE, why),
    };
    quic.close(code.into(), why.as_bytes());
    Err(why)
}

/// Why a handshake came to nothing.
enum Unverified {
    /// The peer is not, or does not show, what it must be; or it refuses us.
    Refused(String),
    /// It went away in the middle: it died, or had found another server meanwhile.
    GaveUp(String),
}

impl From<String> for Unverified {
    fn from(why: String) -> Self {
        Self::Refused(why)
    }
}

impl Unverified {
    fn of(error: &quinn::ConnectionError) -> Self {
        match error {
            quinn::ConnectionError::TransportError(error) => Self::Refused(sentence(&error.reason)),
            // What an application says before the end of the handshake arrives without its words (RFC 9000, 10.2.3).
            quinn::ConnectionError::ConnectionClosed(close) if close.reason.is_empty() => {
                Self::GaveUp("it closed the connection".to_owned())
            }
            quinn::ConnectionError::ConnectionClosed(close) => {
                let reason = sentence(&String::from_utf8_lossy(&close.reason));
                Self::Refused(format!("it refused this server: {reason}"))
            }
            quinn::ConnectionError::ApplicationClosed(close) => {
                Self::GaveUp(format!("it gave up: {}", String::from_utf8_lossy(&close.reason)))
            }
            quinn::ConnectionError::TimedOut => Self::GaveUp("it fell silent".to_owned()),
            other => Self::GaveUp(other.to_string()),
        }
    }
}

fn open_error(
    address: SocketAddr,
    error: quinn::ConnectionError,
    config: &TransportConfig,
) -> TransportError {
    match error {
        quinn::ConnectionError::TransportError(error) => {
            TransportError::Refused { address, why: sentence(&error.reason) }
        }
        quinn::ConnectionError::ConnectionClosed(close) => {
            let why = sentence(&String::from_utf8_lossy(&close.reason));
            let why = if why.is_empty() { close.error_code.to_string() } else { why };
            TransportError::RefusedByPeer { address, why }
        }
        quinn::ConnectionError::ApplicationClosed(close) => TransportError::RefusedByPeer {
            address,
            why: String::from_utf8_lossy(&close.reason).into_owned(),
        },
        quinn::ConnectionError::TimedOut => {
            TransportError::Unanswered { address, waited: config.idle_timeout }
        }
        other => TransportError::Connect { address, why: other.to_string() },
    }
}

//! The only exchange that needs no client certificate. It has its own ALPN name and never yields a [`Connection`](super::Connection).
//!
//! 1. The machine names the authority that its token pins. The server sends that authority's certificate, or refuses.
//! 2. The machine verifies the certificate from the handshake: it must be a metadata server's, from that authority.
//! 3. Only then does it send its [`JoinRequest`], which has the secret.
//!
//! A machine whose certificates have expired appends them to its request, and has them renewed. One whose authority has been
//! replaced also sends new keys. Its certificates then only say who it claims to be.
//!
//! Each step of the machine is one stream with one postcard message in each direction.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use quinn::crypto::rustls::{HandshakeData, QuicClientConfig};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{DigitallySignedStruct, RootCertStore, SignatureScheme};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{Semaphore, mpsc, oneshot};

use super::refusals::Refusals;
use super::verify::{Verifier, check_signature, schemes, sentence};
use super::{Expect, TransportConfig, close_code, endpoint::peer_chain};
use crate::access::{JoinRequest, JoinResponse};
use crate::fleet::DISKS_MAX;
use crate::identity::{Fingerprint, Identity, PROVIDER, PeerIdentity, Role, Trust};
use crate::meta::MetaError;

pub(super) const ALPN: &[u8] = b"zabfs-join/1";
/// The version of this exchange. The servers that a machine starts negotiate their own.
const GREETING: u16 = 22;
/// Longest message in bytes.
const MESSAGE_BYTES_MAX: usize = 128 << 10;
/// Joins that one server serves at once; further ones are refused.
const JOINS_MAX: usize = 32;
/// Most bytes that a joining machine may send. QUIC's flow control was set for peers with certificates, and would let a
/// stranger fill 64 MiB.
const RECEIVED_BYTES_MAX: u64 = 256 << 10;
/// How often that is checked.
const FLOOD_CHECK_INTERVAL: Duration = Duration::from_millis(5);
/// For the whole exchange.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The protocol version and the authority's fingerprint.
/// The joining machine's oldest protocol version, and the authority of its token.
type Hello = (u16, [u8; 32]);
/// The authority's certificate as PEM, or an error message.
type Greeting = Result<String, String>;

/// A request of a machine that is not authenticated yet.
#[derive(Debug)]
pub struct JoinCall {
    /// The request.
    pub request: JoinRequest,
    /// The certificates (DER) of a machine that rejoins. The cluster's authority has issued them, unless the request
    /// [has keys](JoinRequest::has_keys).
    pub certificates: Vec<Vec<u8>>,
    /// Where it comes from.
    pub address: SocketAddr,
    /// Takes the answer.
    pub reply: oneshot::Sender<JoinResponse>,
}

/// Why a server gave no [`JoinResponse`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JoinError {
    /// Another attempt may succeed.
    #[error("{0}")]
    Unavailable(String),
    /// It is not the token's cluster, or of another version. The secret was not sent.
    #[error("{0}")]
    Mismatch(String),
}

/// The accepting side.
pub(super) struct Desk {
    calls: std::sync::OnceLock<mpsc::Sender<JoinCall>>,
    slots: Semaphore,
}

impl Default for Desk {
    fn default() -> Self {
        Self { calls: std::sync::OnceLock::new(), slots: Semaphore::new(JOINS_MAX) }
    }
}

impl Desk {
    pub(super) fn open(&self) -> Option<mpsc::Receiver<JoinCall>> {
        let (sender, receiver) = mpsc::channel(JOINS_MAX);
        self.calls.set(sender).ok().map(|()| receiver)
    }

    pub(super) fn is_open(&self) -> bool {
        self.calls.get().is_some()
    }

    pub(super) async fn serve(&self, quic: quinn::Connection, identity: &Identity, refusals: &Refusals) {
        let Ok(_slot) = self.slots.try_acquire() else {
            let why = "too many machines are joining at once";
            refusals.record(quic.remote_address(), why);
            return quic.close(close_code::DONE.into(), why.as_bytes());
        };
        let serving = async {
            if let Err(why) = self.exchange(&quic, identity, refusals).await {
                return tracing::debug!("{} did not finish joining: {why}", quic.remote_address());
            }
            // Closing first would discard the answer.
            quic.closed().await;
        };
        let flooding = async {
            while quic.stats().udp_rx.bytes <= RECEIVED_BYTES_MAX {
                tokio::time::sleep(FLOOD_CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            _ = tokio::time::timeout(TIMEOUT, serving) => {}
            () = flooding => refusals.record(quic.remote_address(), "it sent more than a join needs"),
        }
        quic.close(close_code::DONE.into(), b"the join has ended");
    }

    async fn exchange(
        &self,
        quic: &quinn::Connection,
        identity: &Identity,
        refusals: &Refusals,
    ) -> Result<(), String> {
        let address = quic.remote_address();
        let (stream, hello) = quic.accept_bi().await.map_err(text)?;
        let (version, authority): Hello = read(hello).await?;
        let trust = identity.trust();
        let refusal = if trust.root(Fingerprint(authority)).is_none() {
            refusals.count_foreign_token();
            let or_old = if trust.oldest() > 0 { ", or for an authority that has been replaced" } else { "" };
            Some(format!(
                "the token is for another cluster{or_old}; this is cluster {}",
                identity.me().cluster
            ))
        } else {
            (version != GREETING).then(|| {
                format!(
                    "this server takes joins of version {GREETING}, and the joining machine uses {version}"
                )
            })
        };
        if let Some(why) = refusal {
            refusals.record(address, &why);
            return write(stream, &Greeting::Err(why)).await;
        }
        write(stream, &Greeting::Ok(trust.pem().to_owned())).await?;
        let (stream, mut request) = quic.accept_bi().await.map_err(text)?;
        let (reply, answer) = oneshot::channel();
        let bytes = request.read_to_end(MESSAGE_BYTES_MAX).await.map_err(text)?;
        let (request, rest) = postcard::take_from_bytes(&bytes).map_err(text)?;
        let certificates: Vec<Vec<u8>> =
            if rest.is_empty() { Vec::new() } else { postcard::from_bytes(rest).map_err(text)? };
        if let Err(why) = check_issuer(identity, &request, &certificates) {
            refusals.record(address, &why);
            return write(stream, &JoinResponse::Err(MetaError::Refused(why))).await;
        }
        let call = JoinCall { request, certificates, address, reply };
        self.calls.get().ok_or("joining is off")?.send(call).await.map_err(text)?;
        write(stream, &answer.await.map_err(text)?).await
    }
}

fn check_issuer(identity: &Identity, request: &JoinRequest, certificates: &[Vec<u8>]) -> Result<(), String> {
    if certificates.len() > DISKS_MAX + Role::ALL.len() {
        return Err("no machine has so many certificates".into());
    }
    let is_own = |der: &Vec<u8>| match request.has_keys() {
        true => PeerIdentity::from_certificate(der).is_ok_and(|peer| peer.cluster == identity.me().cluster),
        false => identity.trust().has_issued(der),
    };
    let foreign = "this machine's certificates are not from this cluster; 'zabfs leave --force' lets it join another cluster";
    if certificates.iter().all(is_own) { Ok(()) } else { Err(foreign.into()) }
}

pub(super) fn is_join(quic: &quinn::Connection) -> bool {
    let data = quic.handshake_data().and_then(|data| data.downcast::<HandshakeData>().ok());
    data.is_some_and(|data| data.protocol.as_deref() == Some(ALPN))
}

/// Asks one server to admit this machine. Returns the authority's certificate as PEM, and the answer.
///
/// # Errors
/// The server does not answer, or is not a metadata server of `authority`.
pub async fn join(
    address: SocketAddr,
    authority: Fingerprint,
    request: &JoinRequest,
) -> Result<(String, JoinResponse), JoinError> {
    send(address, authority, request).await
}

/// As [`join`], for a machine that has joined before. The answer has renewals of its certificates (DER), which may have expired.
///
/// # Errors
/// As there.
pub async fn rejoin(
    address: SocketAddr,
    authority: Fingerprint,
    request: &JoinRequest,
    certificates: &[Vec<u8>],
) -> Result<(String, JoinResponse), JoinError> {
    // No token allows this role, so a server that does not read the certificates refuses the request.
    send(address, authority, &(JoinRequest { roles: vec![Role::Admin], ..request.clone() }, certificates))
        .await
}

async fn send(
    address: SocketAddr,
    authority: Fingerprint,
    request: &impl Serialize,
) -> Result<(String, JoinResponse), JoinError> {
    let any: SocketAddr = if address.is_ipv6() { ([0_u16; 8], 0).into() } else { ([0_u8; 4], 0).into() };
    let endpoint = quinn::Endpoint::client(any).map_err(|error| JoinError::Unavailable(text(error)))?;
    let joining = async {
        let quic = connect(&endpoint, address).await.map_err(JoinError::Unavailable)?;
        let greeting: Greeting = call(&quic, &(GREETING, authority.0)).await?;
        let ca = greeting.map_err(JoinError::Mismatch)?;
        verify(&quic, &ca, authority).map_err(|why| {
            JoinError::Mismatch(format!("it is not a metadata server of the token's cluster: {why}"))
        })?;
        Ok((ca, call(&quic, request).await?))
    };
    let result = tokio::time::timeout(TIMEOUT, joining).await;
    endpoint.close(close_code::DONE.into(), b"");
    let _ = tokio::time::timeout(Duration::from_millis(200), endpoint.wait_idle()).await;
    result.unwrap_or_else(|_| Err(JoinError::Unavailable("it did not answer in time".into())))
}

async fn connect(endpoint: &quinn::Endpoint, address: SocketAddr) -> Result<quinn::Connection, String> {
    let mut tls = rustls::ClientConfig::builder_with_provider(PROVIDER.clone())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(text)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(VerifiedLater))
        .with_no_client_auth();
    tls.alpn_protocols = vec![ALPN.to_vec()];
    let mut config = quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls).map_err(text)?));
    config.transport_config(TransportConfig::default().for_link(None).map_err(text)?);
    endpoint.connect_with(config, address, "zabfs").map_err(text)?.await.map_err(|error| match error {
        quinn::ConnectionError::TimedOut => {
            "it does not answer; check that it runs and that UDP reaches it".into()
        }
        other => format!("it accepts no joining machine, see 'zabfs token enable' ({other})"),
    })
}

fn verify(quic: &quinn::Connection, ca: &str, authority: Fingerprint) -> Result<(), String> {
    let trust = Trust::from_pem(ca).map_err(text)?;
    let ca = trust.root(authority).ok_or("it sent another authority's certificate")?.clone();
    let cluster = PeerIdentity::from_certificate(&ca).map_err(text)?.cluster;
    let mut roots = RootCertStore::empty();
    roots.add(ca).map_err(text)?;
    let verifier =
        Verifier::with_roots(cluster, Arc::new(roots), Expect::role(Role::Metadata)).map_err(text)?;
    let name = ServerName::try_from("zabfs").map_err(text)?;
    let chain = peer_chain(quic)?;
    let verified = verifier.verify_server_cert(&chain[0], &chain[1..], &name, &[], UnixTime::now());
    verified.map(drop).map_err(|error| sentence(&error.to_string()))
}

async fn call<T: DeserializeOwned>(
    quic: &quinn::Connection,
    message: &impl Serialize,
) -> Result<T, JoinError> {
    let calling = async {
        let (send, receive) = quic.open_bi().await.map_err(text)?;
        write(send, message).await?;
        read(receive).await
    };
    calling.await.map_err(|why| JoinError::Unavailable(quic.close_reason().map_or(why, text)))
}

async fn write(mut stream: quinn::SendStream, message: &impl Serialize) -> Result<(), String> {
    let bytes = postcard::to_vec(message).map_err(text)?;
    stream.write_all(&bytes).await.map_err(text)?;
    stream.finish().map_err(text)
}

async fn read<T: DeserializeOwned>(mut stream: quinn::RecvStream) -> Result<T, String> {
    postcard::from_bytes(&stream.read_to_end(MESSAGE_BYTES_MAX).await.map_err(text)?).map_err(text)
}

fn text(error: impl ToString) -> String {
    error.to_string()
}

/// Checks only that the server has the key of the certificate that it shows. [`verify`] checks the certificate.
#[derive(Debug)]
struct VerifiedLater;

impl ServerCertVerifier for VerifiedLater {
    fn verify_server_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::PeerIncompatible::Tls12NotOffered.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        check_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        schemes(&PROVIDER)
    }
}

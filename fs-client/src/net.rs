//! Connections and calls: over QUIC, or over the network of a [simulation](crate::simulation).

use crate::simulation;
use bytes::Bytes;
use protocol::access::Scope;
use protocol::frame::{FrameError, decode_header};
use protocol::transport::rpc::{RpcClient, RpcError};
use protocol::transport::{self, Endpoint, Expect, TransportError};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::net::SocketAddr;
use std::rc::Rc;

/// What connections are opened on.
#[derive(Clone)]
pub(crate) enum Network {
    Quic(Endpoint),
    Simulated(Rc<dyn simulation::Network>),
}

impl From<&Endpoint> for Network {
    fn from(endpoint: &Endpoint) -> Self {
        Self::Quic(endpoint.clone())
    }
}

impl From<&Network> for Network {
    fn from(network: &Network) -> Self {
        network.clone()
    }
}

impl Network {
    /// As [`Endpoint::candidates`].
    pub(crate) fn candidates(&self, known: &[SocketAddr]) -> Vec<SocketAddr> {
        match self {
            Self::Quic(endpoint) => endpoint.candidates(known),
            Self::Simulated(network) => [known, &network.resolved()].concat(),
        }
    }

    /// The newest metadata that this process's certificate has seen.
    pub(crate) fn history(&self) -> Option<&protocol::history::Memory> {
        match self {
            Self::Quic(endpoint) => Some(endpoint.identity().history()),
            Self::Simulated(network) => network.history(),
        }
    }

    pub(crate) fn is_administrator(&self) -> bool {
        matches!(self, Self::Quic(endpoint) if endpoint.identity().me().role == protocol::identity::Role::Admin)
    }

    /// What this process's certificate is confined to.
    pub(crate) fn scope(&self) -> Option<&Scope> {
        match self {
            Self::Quic(endpoint) => Some(endpoint.identity().scope()),
            Self::Simulated(_) => None,
        }
    }

    pub(crate) async fn connect(
        &self,
        address: SocketAddr,
        expect: Expect,
    ) -> Result<Connection, TransportError> {
        match self {
            Self::Quic(endpoint) => endpoint.connect(address, expect).await.map(Connection::Quic),
            Self::Simulated(network) => network.connect(address).await.map(Connection::Simulated),
        }
    }
}

#[derive(Clone)]
pub(crate) enum Connection {
    Quic(transport::Connection),
    Simulated(Rc<dyn simulation::Connection>),
}

impl Connection {
    pub(crate) fn close(&self, why: &str) {
        match self {
            Self::Quic(connection) => connection.close(why),
            Self::Simulated(connection) => connection.close(),
        }
    }

    pub(crate) fn is_closed(&self) -> bool {
        match self {
            Self::Quic(connection) => connection.is_closed(),
            Self::Simulated(connection) => connection.is_closed(),
        }
    }

    /// As [`transport::Connection::version`].
    pub(crate) fn version(&self) -> u16 {
        match self {
            Self::Quic(connection) => connection.version(),
            Self::Simulated(_) => protocol::version::NEWEST,
        }
    }

    pub(crate) fn min_rtt(&self) -> std::time::Duration {
        match self {
            Self::Quic(connection) => connection.min_rtt(),
            Self::Simulated(_) => std::time::Duration::ZERO,
        }
    }

    pub(crate) async fn closed(&self) {
        match self {
            Self::Quic(connection) => drop(connection.closed().await),
            Self::Simulated(connection) => connection.closed().await,
        }
    }

    /// Passes the frames of every channel of `kind` that the server opens to `receive`, until the connection ends.
    pub(crate) async fn receive<M: DeserializeOwned + 'static>(
        self,
        kind: u8,
        receive: impl Fn(M) + 'static,
    ) {
        match self {
            Self::Quic(connection) => accept_channels(connection, kind, Rc::new(receive)).await,
            Self::Simulated(connection) => {
                while let Some(frame) = connection.receive(kind).await {
                    receive(decode_header(&frame).expect("a simulated server sends valid frames"));
                }
            }
        }
    }
}

async fn accept_channels<M: DeserializeOwned + 'static>(
    connection: transport::Connection,
    wanted: u8,
    receive: Rc<impl Fn(M) + 'static>,
) {
    while let Ok((kind, accepted)) = connection.accept_channel().await {
        if kind != wanted {
            tracing::debug!(kind, "a server opened a channel of a kind that this client does not serve");
            continue;
        }
        let receive = receive.clone();
        tokio::task::spawn_local(async move {
            let (_sender, mut receiver) = accepted.split();
            while let Ok(Some((message, _))) = receiver.recv::<M>().await {
                receive(message);
            }
        });
    }
}

/// As [`RpcClient`].
pub(crate) enum Rpc<Req, Resp> {
    Quic(RpcClient<Req, Resp>),
    Simulated(Rc<dyn simulation::Connection>, u8),
}

impl<Req, Resp> Clone for Rpc<Req, Resp> {
    fn clone(&self) -> Self {
        match self {
            Self::Quic(rpc) => Self::Quic(rpc.clone()),
            Self::Simulated(connection, kind) => Self::Simulated(connection.clone(), *kind),
        }
    }
}

impl<Req: Serialize, Resp: DeserializeOwned> Rpc<Req, Resp> {
    pub(crate) fn new(connection: &Connection, kind: u8) -> Self {
        match connection {
            Connection::Quic(connection) => Self::Quic(RpcClient::new(connection, kind)),
            Connection::Simulated(connection) => Self::Simulated(connection.clone(), kind),
        }
    }

    pub(crate) fn connection(&self) -> Connection {
        match self {
            Self::Quic(rpc) => Connection::Quic(rpc.connection().clone()),
            Self::Simulated(connection, _) => Connection::Simulated(connection.clone()),
        }
    }

    pub(crate) async fn call(&self, request: &Req, payload: Bytes) -> Result<(Resp, Bytes), RpcError> {
        match self {
            Self::Quic(rpc) => rpc.call(request, payload).await,
            Self::Simulated(connection, kind) => call(&**connection, *kind, request, payload, false).await,
        }
    }

    pub(crate) async fn call_past(&self, request: &Req) -> Result<(Resp, Bytes), RpcError> {
        match self {
            Self::Quic(rpc) => rpc.call_past(request).await,
            Self::Simulated(connection, kind) => {
                call(&**connection, *kind, request, Bytes::new(), true).await
            }
        }
    }
}

async fn call<Resp: DeserializeOwned>(
    connection: &dyn simulation::Connection,
    kind: u8,
    request: &impl Serialize,
    payload: Bytes,
    overtakes: bool,
) -> Result<(Resp, Bytes), RpcError> {
    let header =
        postcard::to_vec(request).map_err(|error| RpcError::Unsendable(FrameError::Encode(error)))?;
    let answer = connection.call(kind, header, payload, overtakes).await;
    let (header, payload) = answer.map_err(RpcError::Disconnected)?;
    Ok((decode_header(&header).map_err(RpcError::Malformed)?, payload))
}

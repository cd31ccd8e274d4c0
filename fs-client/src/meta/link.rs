//! One connection to one metadata server.

use crate::net::{Connection, Network, Rpc};
use bytes::Bytes;
use protocol::call::{Call, Notice, Response};
use protocol::channel_kind;
use protocol::identity::Role;
use protocol::meta::{MetaRequest, MetaResponse, Push};
use protocol::transport::rpc::RpcError;
use protocol::transport::{Expect, TransportError};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Opening a connection is given up and begun anew after this time, so that a server that starts meanwhile is
/// found at once.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// A link for plain requests.
pub(super) type MetaLink = Link<MetaRequest>;
/// A session's link.
pub(super) type SessionLink = Link<Call>;

/// A kind of request, with what goes with it.
pub(super) trait Protocol: Serialize + 'static {
    type Response: DeserializeOwned;
    type Push: DeserializeOwned;
    /// Channel kinds of requests and of pushes.
    const CHANNELS: (u8, u8);
}

impl Protocol for MetaRequest {
    type Response = MetaResponse;
    type Push = Push;
    const CHANNELS: (u8, u8) = (channel_kind::META, channel_kind::PUSH);
}

impl Protocol for Call {
    type Response = Response;
    type Push = Notice;
    const CHANNELS: (u8, u8) = (channel_kind::CALLS, channel_kind::NOTICES);
}

/// A connection with its calls. Closed when dropped.
pub(super) struct Link<P: Protocol> {
    pub(super) address: SocketAddr,
    connection: Connection,
    rpc: Rpc<P, P::Response>,
    flight: RefCell<Flight>,
    broken: Cell<bool>,
    breaking: Notify,
}

/// Whether an answer is due.
#[derive(Default)]
struct Flight {
    unanswered: usize,
    /// Since when something was asked and nothing at all was heard.
    waiting_since: Option<Instant>,
}

impl Flight {
    fn asked(&mut self) {
        self.unanswered += 1;
        self.waiting_since.get_or_insert_with(Instant::now);
    }

    fn heard(&mut self) {
        self.waiting_since = (self.unanswered > 0).then(Instant::now);
    }
}

impl<P: Protocol> Link<P> {
    /// Connects. What the server pushes goes to `push` as long as the link lives.
    pub(super) async fn open(
        network: impl Into<Network>,
        address: SocketAddr,
        push: impl Fn(P::Push) + 'static,
    ) -> Result<Rc<Self>, TransportError> {
        let network = network.into();
        let connecting = network.connect(address, Expect::role(Role::Metadata));
        let connection = match tokio::time::timeout(CONNECT_TIMEOUT, connecting).await {
            Ok(connected) => connected?,
            Err(_) => return Err(TransportError::Unanswered { address, waited: CONNECT_TIMEOUT }),
        };
        let rpc = Rpc::new(&connection, P::CHANNELS.0);
        let link = Rc::new(Self {
            address,
            connection: connection.clone(),
            rpc,
            flight: RefCell::default(),
            broken: Cell::new(false),
            breaking: Notify::new(),
        });
        let listener = Rc::downgrade(&link);
        tokio::task::spawn_local(connection.receive(P::CHANNELS.1, move |message| {
            if let Some(link) = listener.upgrade() {
                link.flight.borrow_mut().heard();
                push(message);
            }
        }));
        Ok(link)
    }

    /// Sends a request. It leaves at the first poll, so polling several calls once each sends them in that order.
    pub(super) async fn call(&self, request: &P) -> Result<P::Response, RpcError> {
        self.call_for_payload(request).await.map(|(response, _)| response)
    }

    /// As [`Self::call`], for an answer that has a payload.
    pub(super) async fn call_for_payload(&self, request: &P) -> Result<(P::Response, Bytes), RpcError> {
        self.heed(self.rpc.call(request, Bytes::new())).await
    }

    /// As [`Self::call`], but past the requests that wait to be served: a session must not expire behind its own work.
    pub(super) async fn call_past(&self, request: &P) -> Result<P::Response, RpcError> {
        self.heed(self.rpc.call_past(request)).await.map(|(response, _)| response)
    }

    /// Waits for an answer and notes what it says about the link.
    async fn heed(
        &self,
        call: impl Future<Output = Result<(P::Response, Bytes), RpcError>>,
    ) -> Result<(P::Response, Bytes), RpcError> {
        let in_flight = InFlight::begin(&self.flight);
        let answer = call.await;
        drop(in_flight);
        match answer {
            Ok((response, payload)) => {
                self.flight.borrow_mut().heard();
                Ok((response, payload))
            }
            Err(error) => {
                if !matches!(error, RpcError::Unsendable(_)) {
                    self.mark_broken();
                }
                Err(error)
            }
        }
    }

    /// The protocol version of the connection.
    pub(super) fn version(&self) -> u16 {
        self.connection.version()
    }

    /// Whether something was asked longer than `patience` ago and nothing at all was heard since, also if whoever
    /// asked has given up.
    pub(super) fn is_silent(&self, patience: Duration) -> bool {
        self.flight.borrow().waiting_since.is_some_and(|since| since.elapsed() >= patience)
    }

    /// The link is of no use any more: lost, or its server does not lead.
    pub(super) fn mark_broken(&self) {
        self.broken.set(true);
        self.breaking.notify_waiters();
    }

    /// A server that does not lead now may lead later.
    pub(super) fn mend(&self) {
        self.broken.set(false);
    }

    /// Ends the connection: whoever waits for an answer on it asks elsewhere.
    pub(super) fn hang_up(&self) {
        self.connection.close("another server leads");
    }

    pub(super) fn is_open(&self) -> bool {
        !self.connection.is_closed()
    }

    /// Resolves when the link is of no use any more.
    pub(super) async fn broken(&self) {
        let breaking = self.breaking.notified();
        tokio::pin!(breaking);
        breaking.as_mut().enable();
        if self.broken.get() || !self.is_open() {
            return;
        }
        tokio::select! {
            biased;
            () = breaking => {}
            () = self.connection.closed() => {}
        }
    }
}

impl<P: Protocol> Drop for Link<P> {
    fn drop(&mut self) {
        self.connection.close("the client does not need it any more");
    }
}

/// Counts a request as unanswered while it lives.
struct InFlight<'a>(&'a RefCell<Flight>);

impl<'a> InFlight<'a> {
    fn begin(flight: &'a RefCell<Flight>) -> Self {
        flight.borrow_mut().asked();
        Self(flight)
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.0.borrow_mut().unanswered -= 1;
    }
}

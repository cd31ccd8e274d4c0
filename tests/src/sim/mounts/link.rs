//! A mount's end of its connections.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::future::pending;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use fs_client::simulation::{self, LocalFuture};
use protocol::history::Memory;
use protocol::transport::{Lost, TransportError};
use tokio::sync::{Notify, oneshot};

use super::daemon::Clock;
use super::grants::Grants;

/// A request on its way.
pub(super) struct Request {
    pub(super) call: u64,
    pub(super) kind: u8,
    pub(super) header: Vec<u8>,
    pub(super) payload: Bytes,
    pub(super) overtakes: bool,
}

/// What a mount asks of the network.
pub(super) enum Outbound {
    Connect(SocketAddr, oneshot::Sender<Rc<Link>>),
    Request(u64, Request),
    Close(u64),
}

/// The endpoint of one start of a mount.
pub(super) struct Endpoint {
    pub(super) mount: u32,
    pub(super) clock: Rc<Clock>,
    /// What the names of the metadata servers resolve to.
    pub(super) servers: Rc<RefCell<Vec<SocketAddr>>>,
    pub(super) history: Option<Rc<Memory>>,
    pub(super) outbox: RefCell<Vec<Outbound>>,
    pub(super) grants: RefCell<Grants>,
    /// That of the machine's commands with sessions of their own; `None` if this is it.
    pub(super) commands: Option<Rc<Endpoint>>,
}

impl simulation::Network for Endpoint {
    fn resolved(&self) -> Vec<SocketAddr> {
        self.servers.borrow().clone()
    }

    fn history(&self) -> Option<&Memory> {
        self.history.as_deref()
    }

    fn connect(
        &self,
        address: SocketAddr,
    ) -> LocalFuture<Result<Rc<dyn simulation::Connection>, TransportError>> {
        let (sender, connected) = oneshot::channel();
        self.outbox.borrow_mut().push(Outbound::Connect(address, sender));
        Box::pin(async move {
            match connected.await {
                Ok(link) => Ok(Rc::new(Connection(link)) as _),
                // Nobody answers a handshake that fails.
                Err(_) => pending().await,
            }
        })
    }
}

/// Who is at the other end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Peer {
    Metadata,
    Data { actor: u32, start: u64 },
}

struct Unanswered {
    /// On CLOCK_MONOTONIC.
    sent: Duration,
    answer: oneshot::Sender<(Vec<u8>, Bytes)>,
}

pub(crate) struct Link {
    pub(super) id: u64,
    pub(super) peer: Peer,
    pub(super) endpoint: Rc<Endpoint>,
    /// Nothing passes any more, although the mount may not know yet.
    pub(super) is_broken: Cell<bool>,
    is_closed: Cell<bool>,
    last_call: Cell<u64>,
    calls: RefCell<BTreeMap<u64, Unanswered>>,
    pushes: RefCell<VecDeque<(u8, Vec<u8>)>>,
    changed: Notify,
}

impl Link {
    pub(super) fn new(id: u64, peer: Peer, endpoint: Rc<Endpoint>) -> Rc<Self> {
        Rc::new(Self {
            id,
            peer,
            endpoint,
            is_broken: Cell::new(false),
            is_closed: Cell::new(false),
            last_call: Cell::new(0),
            calls: RefCell::default(),
            pushes: RefCell::default(),
            changed: Notify::new(),
        })
    }

    /// Returns when the call was sent.
    pub(super) fn answer(&self, call: u64, header: Vec<u8>, payload: Bytes) -> Option<Duration> {
        let Unanswered { sent, answer } = self.calls.borrow_mut().remove(&call)?;
        let _ = answer.send((header, payload));
        Some(sent)
    }

    pub(super) fn push(&self, kind: u8, frame: Vec<u8>) {
        self.pushes.borrow_mut().push_back((kind, frame));
        self.changed.notify_waiters();
    }

    pub(super) fn end(&self) {
        self.is_closed.set(true);
        self.calls.take();
        self.changed.notify_waiters();
    }
}

struct Connection(Rc<Link>);

impl simulation::Connection for Connection {
    fn call(
        &self,
        kind: u8,
        header: Vec<u8>,
        payload: Bytes,
        overtakes: bool,
    ) -> LocalFuture<Result<(Vec<u8>, Bytes), Lost>> {
        let (link, (answer, answered)) = (&self.0, oneshot::channel());
        if !link.is_closed.get() {
            let call = link.last_call.get() + 1;
            link.last_call.set(call);
            link.calls
                .borrow_mut()
                .insert(call, Unanswered { sent: link.endpoint.clock.monotonic(), answer });
            let request = Request { call, kind, header, payload, overtakes };
            link.endpoint.outbox.borrow_mut().push(Outbound::Request(link.id, request));
        }
        Box::pin(async move { answered.await.map_err(|_| Lost::Silent) })
    }

    fn receive(&self, kind: u8) -> LocalFuture<Option<Vec<u8>>> {
        let link = self.0.clone();
        Box::pin(async move {
            while !link.is_closed.get() {
                let next = link.pushes.borrow_mut().pop_front();
                match next {
                    Some((sent_on, frame)) if sent_on == kind => return Some(frame),
                    Some(_) => {}
                    None => link.changed.notified().await,
                }
            }
            None
        })
    }

    fn close(&self) {
        if !self.is_closed() {
            self.0.end();
            self.0.endpoint.outbox.borrow_mut().push(Outbound::Close(self.0.id));
        }
    }

    fn is_closed(&self) -> bool {
        self.0.is_closed.get()
    }

    fn closed(&self) -> LocalFuture<()> {
        let link = self.0.clone();
        Box::pin(async move {
            while !link.is_closed.get() {
                link.changed.notified().await;
            }
        })
    }
}

//! Connections to data servers.

use crate::net::{Network, Rpc};
use protocol::DataServerId;
use protocol::channel_kind;
use protocol::data::{DataRequest, DataResponse};
use protocol::identity::Role;
use protocol::transport::{Expect, TransportError};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// Opening a connection is given up after this time, and begun anew by whoever still wants it.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// How often the round-trip time is taken from the connections.
const ROUND_TRIP_INTERVAL: Duration = Duration::from_millis(100);

pub(super) type DataRpc = Rpc<DataRequest, DataResponse>;

/// Which start of which server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ServerKey {
    pub(super) id: DataServerId,
    pub(super) address: SocketAddr,
    pub(super) incarnation: u64,
}

/// One connection per server, opened when first needed.
pub(super) struct Servers {
    network: Network,
    slots: RefCell<BTreeMap<DataServerId, Rc<Slot>>>,
    /// Servers whose outage is in the log.
    unreachable: RefCell<BTreeSet<DataServerId>>,
    /// Channels of other kinds on those connections, opened for their first request.
    others: RefCell<BTreeMap<(DataServerId, u8), DataRpc>>,
    /// See [`Self::round_trip`], and when it was measured.
    round_trip: Cell<Option<(Duration, Instant)>>,
}

/// The lock makes callers share one handshake.
#[derive(Default)]
struct Slot(Mutex<Option<(ServerKey, DataRpc)>>);

impl Servers {
    pub(super) fn new(network: Network) -> Self {
        Self {
            network,
            slots: RefCell::default(),
            unreachable: RefCell::default(),
            others: RefCell::default(),
            round_trip: Cell::default(),
        }
    }

    /// The network's round-trip time to the most distant connected server.
    pub(super) fn round_trip(&self) -> Duration {
        if let Some((known, _)) = self.round_trip.get().filter(|(_, at)| at.elapsed() < ROUND_TRIP_INTERVAL) {
            return known;
        }
        let of = |slot: &Rc<Slot>| Some(slot.0.try_lock().ok()?.as_ref()?.1.connection().min_rtt());
        let longest = self.slots.borrow().values().filter_map(of).max().unwrap_or_default();
        self.round_trip.set(Some((longest, Instant::now())));
        longest
    }

    /// The connection to a server; an older start's is closed.
    pub(super) async fn connect(&self, key: ServerKey) -> Result<DataRpc, TransportError> {
        let slot = self.slots.borrow_mut().entry(key.id).or_default().clone();
        let mut held = slot.0.lock().await;
        if let Some((known, rpc)) = held.as_ref() {
            if *known == key && !rpc.connection().is_closed() {
                return Ok(rpc.clone());
            }
            rpc.connection().close("the data server was started anew");
            *held = None;
        }
        let connecting = self.network.connect(key.address, Expect::server(Role::Data, key.id.0));
        let timed_out = TransportError::Unanswered { address: key.address, waited: CONNECT_TIMEOUT };
        let connected = tokio::time::timeout(CONNECT_TIMEOUT, connecting).await.unwrap_or(Err(timed_out));
        let connection = connected.inspect_err(|error| {
            if self.unreachable.borrow_mut().insert(key.id) {
                tracing::warn!("cannot reach data server {}: {error}", key.id);
            }
        })?;
        if self.unreachable.borrow_mut().remove(&key.id) {
            tracing::info!("data server {} is reachable again", key.id);
        }
        let rpc = DataRpc::new(&connection, channel_kind::DATA);
        *held = Some((key, rpc.clone()));
        Ok(rpc)
    }

    /// The channel of this kind on the connection of `plain`. A connection is closed before it is replaced.
    pub(super) fn channel(&self, id: DataServerId, plain: DataRpc, kind: u8) -> DataRpc {
        if kind == channel_kind::DATA {
            return plain;
        }
        let mut others = self.others.borrow_mut();
        others.retain(|_, rpc| !rpc.connection().is_closed());
        others.entry((id, kind)).or_insert_with(|| DataRpc::new(&plain.connection(), kind)).clone()
    }

    /// The connection to a server, if there is one.
    pub(super) fn connected(&self, key: ServerKey) -> Option<DataRpc> {
        let slot = self.slots.borrow().get(&key.id).cloned()?;
        let held = slot.0.try_lock().ok()?;
        let (known, rpc) = held.as_ref()?;
        (*known == key && !rpc.connection().is_closed()).then(|| rpc.clone())
    }

    /// A call on this connection failed: the next caller opens another.
    pub(super) async fn discard(&self, key: ServerKey) {
        let slot = self.slots.borrow().get(&key.id).cloned();
        let Some(slot) = slot else { return };
        let mut held = slot.0.lock().await;
        if let Some((known, rpc)) = held.as_ref()
            && *known == key
            && rpc.connection().is_closed()
        {
            *held = None;
        }
    }
}

//! Connections to data servers.

use crate::net::{Network, Rpc};
use protocol::DataServerId;
use protocol::channel_kind;
use protocol::data::DataResponse;
use protocol::data_call::DataCall;
use protocol::identity::Role;
use protocol::transport::{Expect, TransportError};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::rc::{Rc, Weak};
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::task::spawn_local;
use tokio::time::Instant;

/// Opening a connection is given up after this time, and begun anew by whoever still wants it.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// An unused connection is closed after this time. Keeping it alive costs both sides five packets per second.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// How often the round-trip time is taken from the connections.
const ROUND_TRIP_INTERVAL: Duration = Duration::from_millis(100);

/// Which start of which server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ServerKey {
    pub(super) id: DataServerId,
    pub(super) address: SocketAddr,
    pub(super) incarnation: u64,
}

/// One connection per server, opened when needed and closed when idle.
pub(super) struct Servers {
    network: Network,
    slots: RefCell<BTreeMap<DataServerId, Rc<Slot>>>,
    /// Servers whose outage is in the log.
    unreachable: RefCell<BTreeSet<DataServerId>>,
    idle_timeout: Cell<Duration>,
    /// See [`Self::round_trip`], and when it was measured.
    round_trip: Cell<Option<(Duration, Instant)>>,
}

/// The lock makes callers share one handshake.
#[derive(Default)]
struct Slot(Mutex<Option<Rc<Link>>>);

/// A connection. Callers hold it for as long as they wait for an answer.
pub(super) struct Link {
    key: ServerKey,
    calls: Rpc<DataCall, DataResponse>,
    /// Since the last check for idleness.
    was_used: Cell<bool>,
}

impl Link {
    pub(super) fn calls(&self) -> &Rpc<DataCall, DataResponse> {
        self.was_used.set(true);
        &self.calls
    }

    fn is_open_to(&self, key: ServerKey) -> bool {
        self.key == key && !self.calls.connection().is_closed()
    }
}

/// Closes the link once nobody has used or held it for `idle_timeout`.
async fn close_when_idle(slot: Weak<Slot>, link: Weak<Link>, idle_timeout: Duration) {
    const CHECKS: u32 = 6;
    let mut idle = 0;
    while idle < CHECKS {
        tokio::time::sleep(idle_timeout / CHECKS).await;
        let is_held = link.strong_count() > 1;
        let Some(link) = link.upgrade() else { return };
        idle = if link.was_used.take() || is_held { 0 } else { idle + 1 };
    }
    if let Some(slot) = slot.upgrade() {
        let mut held = slot.0.lock().await;
        if let Some(idle) = held.take_if(|held| Rc::as_ptr(held) == link.as_ptr()) {
            idle.calls.connection().close("it is idle");
        }
    }
}

impl Servers {
    pub(super) fn new(network: Network) -> Self {
        Self {
            network,
            slots: RefCell::default(),
            unreachable: RefCell::default(),
            idle_timeout: Cell::new(IDLE_TIMEOUT),
            round_trip: Cell::default(),
        }
    }

    /// The network's round-trip time to the most distant connected server.
    pub(super) fn round_trip(&self) -> Duration {
        if let Some((known, _)) = self.round_trip.get().filter(|(_, at)| at.elapsed() < ROUND_TRIP_INTERVAL) {
            return known;
        }
        let of = |slot: &Rc<Slot>| Some(slot.0.try_lock().ok()?.as_ref()?.calls.connection().min_rtt());
        let longest = self.slots.borrow().values().filter_map(of).max().unwrap_or_default();
        self.round_trip.set(Some((longest, Instant::now())));
        longest
    }

    /// The connection to a server; an older start's is closed.
    pub(super) async fn connect(&self, key: ServerKey) -> Result<Rc<Link>, TransportError> {
        let slot = self.slots.borrow_mut().entry(key.id).or_default().clone();
        let mut held = slot.0.lock().await;
        if let Some(link) = held.as_ref() {
            if link.is_open_to(key) {
                return Ok(link.clone());
            }
            link.calls.connection().close("the data server was started anew");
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
        let link = Rc::new(Link {
            key,
            calls: Rpc::new(&connection, channel_kind::DATA_CALLS),
            was_used: Cell::new(true),
        });
        spawn_local(close_when_idle(Rc::downgrade(&slot), Rc::downgrade(&link), self.idle_timeout.get()));
        *held = Some(link.clone());
        Ok(link)
    }

    /// The connection to a server, if there is one.
    pub(super) fn connected(&self, key: ServerKey) -> Option<Rc<Link>> {
        let slot = self.slots.borrow().get(&key.id).cloned()?;
        let held = slot.0.try_lock().ok()?;
        held.clone().filter(|link| link.is_open_to(key))
    }

    /// A call on this connection failed: the next caller opens another.
    pub(super) async fn discard(&self, key: ServerKey) {
        let slot = self.slots.borrow().get(&key.id).cloned();
        let Some(slot) = slot else { return };
        slot.0.lock().await.take_if(|link| link.key == key && !link.is_open_to(key));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::tests::{run, setup};

    #[test]
    fn an_idle_connection_is_closed_and_one_in_use_is_not() {
        run(async {
            let setup = setup().await;
            let (servers, map) = (&setup.client.servers, setup.map.current());
            servers.idle_timeout.set(Duration::from_millis(12));
            let [busy, idle] = [1, 2].map(DataServerId).map(|id| ServerKey {
                id,
                address: map.data_servers[&id].address,
                incarnation: 1,
            });
            let in_use = servers.connect(busy).await.expect("it connects");
            let unused = servers.connect(idle).await.expect("it connects").calls.connection();
            while servers.connected(idle).is_some() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            unused.closed().await;
            assert!(servers.connected(busy).is_some_and(|link| Rc::ptr_eq(&link, &in_use)));
            assert!(servers.connect(idle).await.expect("it connects again").is_open_to(idle));
        });
    }
}

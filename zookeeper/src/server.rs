//! All connections of one server.

use crate::codes::event;
use crate::connection::Connection;
use crate::context::{Context, Shared};
use crate::limits::BUFFERED_BYTES_MAX;
use crate::{Commit, Config, ConnectionId, Host, words};
use protocol::SessionId;
use protocol::metrics::Operations;
use protocol::znode::forward::{Batch, Figures, Tag};
use protocol::znode::{Acl, Event, EventKind, Id, acl, path};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::net::SocketAddr;
use std::time::Duration;

/// Milliseconds between two reports of figures to the leader.
const REPORT_INTERVAL_MS: u64 = 1_000;

/// ZooKeeper's protocol on one metadata server. Times are milliseconds of a monotonic clock.
///
/// ```text
/// handle_connected, handle_certificate, handle_disconnected
/// wants_input → handle_input → serve → output → handle_written → is_finished     one connection's cycle
/// poll_ready          connections whose cycle must run although their socket has no news
/// poll_batch          for the leader
/// handle_commit       directly after every applied transaction
/// handle_leader, handle_renewed, handle_snapshot, handle_tick
/// ```
pub struct Server {
    shared: Shared,
    connections: BTreeMap<ConnectionId, Box<Connection>>,
    /// The connection of this server that speaks for each session.
    sessions: BTreeMap<SessionId, ConnectionId>,
    ready: BTreeSet<ConnectionId>,
    /// Of all connections.
    buffered_bytes: usize,
    /// When figures were last reported, and the requests until then.
    reported: (u64, Operations),
}

impl Server {
    /// A server without a leader. Session passwords derive from `seed`, so it must be secret and never used again.
    pub fn new(config: Config, seed: [u8; 32]) -> Self {
        Self {
            shared: Shared::new(config, seed),
            connections: BTreeMap::new(),
            sessions: BTreeMap::new(),
            ready: BTreeSet::new(),
            buffered_bytes: 0,
            reported: Default::default(),
        }
    }

    /// Has `mntr` show the process's open files and its limit, as `count` finds them.
    pub fn set_file_count(&mut self, count: fn() -> (u64, u64)) {
        self.shared.count_files = Some(count);
    }

    /// The microseconds within the millisecond of the next calls. They make latencies more precise.
    pub fn set_microseconds(&mut self, microseconds: u64) {
        self.shared.microseconds = microseconds % 1000;
    }

    /// Its clients now, and their requests since the start.
    pub fn figures(&self) -> Figures {
        Figures {
            connections: self.connections.len() as u64,
            sessions: self.sessions.len() as u64,
            watches: self.shared.watches.counts().2 as u64,
            requests: self.shared.traffic.requests.clone(),
        }
    }

    // ---- one connection -----------------------------------------------------------------------------------------

    /// A client has connected. `None` if there are too many: close its socket.
    pub fn handle_connected(&mut self, address: SocketAddr, now: u64) -> Option<ConnectionId> {
        if self.connections.len() >= self.shared.config.connections_max {
            self.shared.warn(address, "there are too many connections; see --zookeeper-max-connections", now);
            return None;
        }
        let id = u64::from_le_bytes(self.shared.random());
        self.connections.insert(id, Box::new(Connection::new(id, address, now)));
        Some(id)
    }

    /// The client has shown a valid certificate with this subject.
    pub fn handle_certificate(&mut self, id: ConnectionId, subject: &str, now: u64) {
        self.update(id, now, |connection, shared| {
            connection.add_identity(Id::new("x509", subject), shared, now)
        });
    }

    /// The client's TLS handshake has failed. This only logs it.
    pub fn handle_tls_failure(&mut self, id: ConnectionId, error: &dyn Display, now: u64) {
        if let Some(connection) = self.connections.get(&id) {
            self.shared.warn_with(
                connection.address,
                "its TLS handshake failed",
                format_args!(": {error}"),
                now,
            );
        }
    }

    /// The socket is closed. Call this once for every connection, also for one that [`Self::is_finished`].
    pub fn handle_disconnected(&mut self, id: ConnectionId, now: u64) {
        self.update(id, now, |connection, shared| connection.close(shared, now));
        self.buffered_bytes -= self.connections.remove(&id).map_or(0, |gone| gone.buffered_bytes());
        self.ready.remove(&id);
    }

    /// Whether to read from the socket.
    pub fn wants_input(&self, id: ConnectionId) -> bool {
        self.connections.get(&id).is_some_and(|connection| connection.wants_input())
    }

    /// Bytes have arrived. [`Self::serve`] acts on them.
    pub fn handle_input(&mut self, id: ConnectionId, bytes: &[u8], now: u64) {
        self.update(id, now, |connection, _| connection.push_input(bytes));
    }

    /// Executes and forwards requests. Returns true if it stopped early for fairness: call it again soon.
    pub fn serve(&mut self, id: ConnectionId, host: &dyn Host, now: u64) -> bool {
        let word = self.connections.get(&id).and_then(|connection| connection.first_word());
        let connections = self.connections.values().map(Box::as_ref);
        let text = word.and_then(|word| words::answer(&word, &self.shared, connections, host, now));
        let serve = |connection: &mut Connection, shared: &mut Shared| {
            if let Some(text) = &text {
                connection.close_with(text, shared, now);
            }
            connection.serve(&mut Context { shared, host, now })
        };
        self.update(id, now, serve).unwrap_or(false)
    }

    /// What to write to the socket.
    pub fn output(&self, id: ConnectionId) -> &[u8] {
        self.connections.get(&id).map_or(&[], |connection| connection.output())
    }

    /// So many bytes of the output were written. Returns true if requests may have waited for that: call [`Self::serve`].
    pub fn handle_written(&mut self, id: ConnectionId, count: usize, now: u64) -> bool {
        self.update(id, now, |connection, _| connection.consume_output(count)).unwrap_or(false)
    }

    /// Whether to close the socket.
    pub fn is_finished(&self, id: ConnectionId) -> bool {
        self.connections
            .get(&id)
            .is_none_or(|connection| connection.is_closed() && connection.output().is_empty())
    }

    /// The next connection that something other than its own socket has changed.
    pub fn poll_ready(&mut self) -> Option<ConnectionId> {
        self.ready.pop_first()
    }

    // ---- the quorum ---------------------------------------------------------------------------------------------

    /// Whether [`Self::poll_batch`] has something.
    pub fn has_batch(&self) -> bool {
        self.shared.forwarder.has_batch()
    }

    /// The next batch for the leader. If one may have been lost, call [`Self::handle_leader`].
    pub fn poll_batch(&mut self) -> Option<Batch> {
        self.shared.forwarder.poll_batch()
    }

    /// There is a new link to the leader of this epoch, or none any more.
    ///
    /// Forwarded requests without a receipt are sent again.
    pub fn handle_leader(&mut self, epoch: Option<u64>, host: &dyn Host, now: u64) {
        self.shared.forwarder.reset(epoch, now);
        self.close_where(now, Connection::is_opening);
        if epoch.is_some() && self.connections.values().any(|connection| connection.awaits_receipt()) {
            self.shared.forwarder.raise_barrier();
        }
        for connection in self.connections.values_mut() {
            connection.report_if_heard(&mut self.shared, now);
            self.ready.insert(connection.id);
        }
        self.grant_turns(host, now);
    }

    /// The leader has refused a batch as too much. The connections with forwarded requests are closed.
    pub fn handle_overrun(&mut self, epoch: u64, host: &dyn Host, now: u64) {
        self.close_where(now, Connection::awaits_receipt);
        self.shared.forwarder.reset(Some(epoch), now);
        self.grant_turns(host, now);
    }

    /// The leader has answered the [renewal](protocol::znode::forward::Request::Renew) with this tag.
    pub fn handle_renewed(&mut self, tag: Tag, now: u64) {
        if self.shared.forwarder.is_own(tag) {
            for (session, at) in self.shared.forwarder.renewals.confirm(tag.sequence) {
                if let Some(connection) =
                    self.sessions.get(&session).and_then(|id| self.connections.get_mut(id))
                {
                    connection.renew(at, now);
                }
            }
        }
    }

    /// The state was replaced, so events are missing. Clients get them from setWatches when they reconnect.
    pub fn handle_snapshot(&mut self, now: u64) {
        self.close_where(now, |connection| !connection.awaits_handshake());
    }

    /// Whether the events of the next transaction could matter.
    pub fn wants_events(&self) -> bool {
        self.shared.watches.counts().0 > 0 || !self.shared.listers.is_empty()
    }

    /// Whether the receipt with this tag could matter.
    pub fn wants_receipt(&self, tag: Tag) -> bool {
        self.connections.contains_key(&tag.connection) || self.shared.forwarder.awaits(tag)
    }

    /// A transaction was applied. Call this before the next one is.
    pub fn handle_commit(&mut self, commit: &Commit, host: &dyn Host, now: u64) {
        commit.events.iter().for_each(|event| self.handle_event(event, host, now));
        for (session, owner) in &commit.sessions {
            let Some(&id) = self.sessions.get(session).filter(|id| Some(**id) != *owner) else { continue };
            if owner.is_some() || !self.connections[&id].is_ending_session() {
                self.wake(id, now, |connection, shared| connection.close(shared, now));
            }
        }
        if let Some(receipt) =
            commit.receipt.as_ref().filter(|receipt| self.shared.forwarder.is_own(receipt.tag))
        {
            self.handle_renewed(receipt.tag, now);
            if self.shared.forwarder.pass_barrier(receipt.tag) {
                self.connections.values().for_each(|connection| connection.forward_again(&mut self.shared));
                self.grant_turns(host, now);
            }
        } else if let Some(receipt) = &commit.receipt {
            self.shared.forwarder.complete(receipt.tag);
            self.wake(receipt.tag.connection, now, |connection, shared| {
                connection.handle_receipt(receipt, &mut Context { shared, host, now });
            });
            self.grant_turns(host, now);
        }
    }

    /// Call this every [`TICK_MS`](crate::limits::TICK_MS).
    pub fn handle_tick(&mut self, host: &dyn Host, now: u64) {
        self.report_figures(now);
        for id in self.shared.forwarder.expire(now) {
            self.wake(id, now, |connection, shared| {
                connection.refuse("the leader did not answer", shared, now)
            });
        }
        for id in self.connections.keys().copied().collect::<Vec<_>>() {
            self.update(id, now, |connection, shared| connection.tick(shared, now));
            if self.is_finished(id) {
                self.ready.insert(id);
            }
        }
        self.grant_turns(host, now);
    }

    fn report_figures(&mut self, now: u64) {
        let interval = now.saturating_sub(self.reported.0);
        if interval >= REPORT_INTERVAL_MS {
            let mut figures = self.figures();
            let rates = figures.requests.rates_since(&self.reported.1, Duration::from_millis(interval));
            self.reported = (now, std::mem::replace(&mut figures.requests, rates));
            if figures != Figures::default() {
                self.shared.forwarder.report_figures(figures);
            }
        }
    }

    fn handle_event(&mut self, change: &Event, host: &dyn Host, now: u64) {
        let kind = match change.kind {
            EventKind::Created | EventKind::Opened => event::CREATED,
            EventKind::Deleted => event::DELETED,
            // Clients that reconnect find out by themselves.
            EventKind::OpenedBelow => {
                let watchers = self.shared.watches.below(&change.path);
                return self.close_where(now, |connection| watchers.contains(&connection.id));
            }
            _ => event::DATA_CHANGED,
        };
        // The superuser has heard of a closed znode already.
        let is_news = change.kind != EventKind::Opened;
        self.fire((kind, &change.path), change.acl.as_deref(), is_news, host, now);
        let child = path::split(&change.path).filter(|_| change.path != "/" && kind != event::DATA_CHANGED);
        let Some((parent, name)) = child else { return };
        self.fire((event::CHILDREN_CHANGED, parent), change.parent_acl.as_deref(), is_news, host, now);
        for id in &self.shared.listers {
            if let Some(connection) = self.connections.get_mut(id) {
                connection.note_child(parent, name, kind == event::CREATED);
            }
        }
    }

    fn fire(
        &mut self,
        (kind, path): (i32, &str),
        acl: Option<&[Acl]>,
        is_news: bool,
        host: &dyn Host,
        now: u64,
    ) {
        let hears = |id| {
            let ids = self.connections.get(&id).map_or(&[][..], |connection| connection.ids());
            acl.is_none_or(|acl| acl::permits(acl, acl::READ, ids)) && (is_news || !acl::is_superuser(ids))
        };
        for id in self.shared.watches.fire(kind, path, hears) {
            self.wake(id, now, |connection, shared| {
                connection.notify(kind, path, &mut Context { shared, host, now })
            });
        }
    }

    fn grant_turns(&mut self, host: &dyn Host, now: u64) {
        while let Some(id) = self.shared.forwarder.next_turn() {
            self.wake(id, now, |connection, shared| {
                connection.grant_turn();
                connection.serve(&mut Context { shared, host, now });
            });
        }
    }

    fn close_where(&mut self, now: u64, is_affected: impl Fn(&Connection) -> bool) {
        let affected = self.connections.values().filter(|connection| is_affected(connection));
        for id in affected.map(|connection| connection.id).collect::<Vec<_>>() {
            self.wake(id, now, |connection, shared| connection.close(shared, now));
        }
    }

    /// As [`Self::update`], and reports the connection as ready.
    fn wake(&mut self, id: ConnectionId, now: u64, change: impl FnOnce(&mut Connection, &mut Shared)) {
        if self.update(id, now, change).is_some() {
            self.ready.insert(id);
        }
    }

    /// Changes a connection, if it exists, and keeps the index of sessions and the limit on buffers.
    fn update<T>(
        &mut self,
        id: ConnectionId,
        now: u64,
        change: impl FnOnce(&mut Connection, &mut Shared) -> T,
    ) -> Option<T> {
        let connection = self.connections.get_mut(&id)?;
        let (session, bytes) = (connection.session(), connection.buffered_bytes());
        let result = change(connection, &mut self.shared);
        match (session, connection.session()) {
            (None, Some(opened)) => _ = self.sessions.insert(opened, id),
            (Some(closed), None) if self.sessions.get(&closed) == Some(&id) => {
                _ = self.sessions.remove(&closed)
            }
            _ => {}
        }
        self.buffered_bytes = self.buffered_bytes + connection.buffered_bytes() - bytes;
        if self.buffered_bytes > BUFFERED_BYTES_MAX {
            self.abort_largest(now);
        }
        Some(result)
    }

    fn abort_largest(&mut self, now: u64) {
        let largest = self.connections.values().max_by_key(|connection| connection.buffered_bytes());
        let id = largest.expect("a connection holds the bytes").id;
        let cause = "the buffers of all connections are full";
        self.wake(id, now, |connection, shared| connection.abort(cause, shared, now));
    }
}

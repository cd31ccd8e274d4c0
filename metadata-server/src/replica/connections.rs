//! Connections, and the sessions that they speak for.

use super::clocks::note_heard;
use super::outbox::Message;
use super::{ClientId, Replica};
use crate::state::Disk;
use protocol::access::Scope;
use protocol::identity::{PeerIdentity, TrustState};
use protocol::meta::{MetaError, MetaReply};
use protocol::version::Version;
use protocol::{DataServerId, SessionId};
use std::cell::Cell;
use std::net::SocketAddr;
use std::sync::Arc;

/// A connection of a client, data server or administrator.
#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) peer: Arc<PeerIdentity>,
    /// `None` if its certificate has no such limits.
    pub(crate) scope: Option<Arc<Scope>>,
    pub(crate) address: SocketAddr,
    /// The session that it is attached to.
    pub(crate) session: Option<SessionId>,
    /// It wants every change of the map.
    pub(crate) is_subscribed: bool,
    pub(crate) prefers_map_changes: bool,
    /// It is no data server and has made a call, so it gets pushes as notices.
    pub(crate) makes_calls: bool,
    /// What it has announced.
    pub(crate) version: Option<Version>,
    /// The last state of its authorities that it has told.
    pub(crate) trust: Option<TrustState>,
    /// Requests that its certificate does not allow.
    pub(crate) refused: Cell<u64>,
}

impl Client {
    pub(crate) fn new(peer: Arc<PeerIdentity>, scope: &Scope, address: SocketAddr) -> Self {
        Self {
            peer,
            scope: scope.is_limited().then(|| Arc::new(scope.clone())),
            address,
            session: None,
            is_subscribed: false,
            prefers_map_changes: false,
            makes_calls: false,
            version: None,
            trust: None,
            refused: Cell::new(0),
        }
    }
}

impl<D: Disk + ?Sized> Replica<D> {
    /// The session that this connection speaks for; a later connection of the same session ends that.
    pub(crate) fn session(&self, client: ClientId) -> Result<SessionId, MetaError> {
        let session = self.clients.get(&client).and_then(|c| c.session).ok_or(MetaError::NotAttached)?;
        if !self.clocks.contains_key(&session) {
            return Err(MetaError::SessionExpired);
        }
        if self.attached.get(&session) != Some(&client) {
            return Err(MetaError::NotAttached);
        }
        Ok(session)
    }

    /// The number in a data server's certificate.
    pub(crate) fn data_server(&self, client: ClientId) -> DataServerId {
        DataServerId(self.clients.get(&client).map_or(u32::MAX, |c| c.peer.id))
    }

    /// `None` for a client without limits.
    pub(crate) fn scope(&self, client: ClientId) -> Option<Arc<Scope>> {
        self.clients.get(&client)?.scope.clone()
    }

    /// From now on this connection alone speaks for the session.
    pub(crate) fn bind(&mut self, now: u64, client: ClientId, session: SessionId) {
        note_heard(&mut self.clocks, now, session);
        // Whoever asked may be gone; then nobody speaks for the session.
        let Some(asking) = self.clients.get_mut(&client) else { return };
        asking.session = Some(session);
        if let Some(old) = self.attached.insert(session, client)
            && old != client
            && self.clients.contains_key(&old)
        {
            let why = "the session was attached by a newer connection";
            self.send(Message::Close { client: old, why });
        }
    }

    /// The connection's session has ended at its own request.
    pub(crate) fn unbind(&mut self, client: ClientId) -> MetaReply {
        self.clients.entry(client).and_modify(|client| client.session = None);
        MetaReply::Done
    }

    /// Whether the connection exists, and its certificate is not read-only.
    pub(crate) fn may_write(&self, client: ClientId) -> bool {
        self.clients.get(&client).is_some_and(|client| !client.peer.limits.read_only)
    }
}

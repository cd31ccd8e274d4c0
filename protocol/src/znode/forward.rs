//! What a metadata server sends to the leader on behalf of its ZooKeeper clients.
//!
//! The leader turns every request of a client into a transaction, also one that fails, and that transaction
//! carries the [`Receipt`]. So a server learns each result at the very revision at which it holds, and can serve a
//! client's reads between two of its writes.
//!
//! Within one epoch the leader drops no request and keeps each session's order. A request of another epoch is dropped.
//!
//! A server that has a new link sends its unanswered requests again.
//! It waits for one receipt of the present leader first: by then it has applied whatever earlier ones committed. The present
//! leader drops those that it has had.

use super::{Id, Op, Outcomes};
use crate::SessionId;
use serde::{Deserialize, Serialize};

/// Most requests that one server may have forwarded without having seen their receipts.
pub const OUTSTANDING_MAX: usize = 2048;
/// Most bytes of them on ZooKeeper's wire, apart from the last one.
pub const OUTSTANDING_BYTES_MAX: usize = 8 << 20;

/// The secret that resumes a session.
pub type Password = [u8; 16];

/// Names one request among those of all servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tag {
    /// The client's connection: a random number.
    pub connection: u64,
    /// Rises with each request of that connection.
    pub sequence: u64,
}

/// One request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Opens a session for the connection → [`Answer::Session`]
    Open {
        /// Drawn by the server.
        password: Password,
        /// Milliseconds of silence after which it expires.
        timeout_ms: u32,
    },
    /// Moves a session to the connection → [`Answer::Session`], or [`Answer::Expired`], also for a wrong password
    Resume {
        /// The session.
        session: SessionId,
        /// As the client sent it.
        password: Password,
        /// Its timeout from now on.
        timeout_ms: u32,
    },
    /// Applies `ops` as a whole; none are a `sync` → [`Answer::Changed`], [`Answer::Expired`] or [`Answer::Moved`]
    Change {
        /// The session.
        session: SessionId,
        /// The connection's identities.
        caller: Vec<Id>,
        /// The changes.
        ops: Vec<Op>,
    },
    /// Ends a session → [`Answer::Closed`] once its ephemeral znodes are gone, or [`Answer::Moved`]
    Close(SessionId),
    /// Asks for a quorum's confirmation that the leader has renewed the sessions that were reported up to this batch. A leader
    /// with a lease sends the tag back on the channel; otherwise the answer is any receipt
    Renew,
    /// What the server has done lately. It has no answer
    Report(Box<Figures>),
}

/// The ZooKeeper clients of one server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Figures {
    /// Open connections.
    pub connections: u64,
    /// Those of them that have a session.
    pub sessions: u64,
    /// Watched paths, once for each connection.
    pub watches: u64,
    /// Answered requests, as `read` and `write`. In a report they are per second.
    pub requests: crate::metrics::Operations,
}

/// The result of a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// The connection speaks for this session.
    Session(SessionId),
    /// What the changes did.
    Changed(Outcomes),
    /// The session has ended as requested.
    Closed,
    /// The session does not exist.
    Expired,
    /// Another connection speaks for the session. Nothing was done.
    Moved,
}

/// The answer to a forwarded request, in the transaction that executed it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receipt {
    /// The request.
    pub tag: Tag,
    /// Its result.
    pub answer: Answer,
}

/// One frame on a channel of kind [`FORWARD`](crate::channel_kind::FORWARD).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Batch {
    /// The Zab epoch of the leader that it is meant for.
    pub epoch: u64,
    /// Requests, in order.
    pub requests: Vec<(Tag, Request)>,
    /// Sessions whose clients were heard since the last batch.
    pub heard: Vec<SessionId>,
}

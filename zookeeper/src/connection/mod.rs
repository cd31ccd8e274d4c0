//! The order of one connection's requests and replies.
//!
//! Replies leave in request order, and a read sees the connection's earlier writes and no later one. Writes are forwarded
//! without waiting for earlier replies, even past queued reads. Such an overtaken read is executed directly after the receipt
//! of the write before it, as the next transaction may be the write behind it. All other reads can wait for the client.
//!
//! ```text
//! replies ◄─ in_flight: write read read write write ◄─ queued: read write … ◄─ input
//! ```

mod listing;
mod requests;
mod writes;

use crate::ConnectionId;
use crate::auth::Identities;
use crate::buffer::Buffer;
use crate::context::{Context, Shared};
use crate::limits::{CLOSE_TIMEOUT_MS, HANDSHAKE_TIMEOUT_MS, OUTPUT_BYTES_MAX, OUTPUT_PAUSE_BYTES};
use crate::reply::{self, Grant};
use crate::request::{Layout, Local, Request};
use protocol::SessionId;
use protocol::znode::{DATA_BYTES_MAX, Id, forward};
use std::collections::VecDeque;
use std::net::SocketAddr;

const NOT_READING: &str = "it does not read its replies and events";
const UNCONFIRMED: &str = "for two thirds of its timeout it was silent, or this server reached no quorum";

#[derive(Debug)]
enum Phase {
    /// Waits for the handshake.
    Accepted,
    /// Waits for its turn to forward the handshake.
    Introduced(forward::Request, Grant),
    /// Waits for the handshake's receipt.
    Opening(Grant),
    Established(SessionId),
    /// Only sends what is left of its output.
    Closed,
}

#[derive(Debug)]
struct Entry<T> {
    xid: i32,
    bytes: usize,
    /// In microseconds.
    received_at: u64,
    request: T,
}

#[derive(Debug)]
enum InFlight {
    /// With the request as it came, in case it has to be sent again.
    Forwarded(Layout, Box<[u8]>),
    Overtaken(Local),
}

#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) id: ConnectionId,
    pub(crate) address: SocketAddr,
    phase: Phase,
    /// When the phase `Accepted` or `Closed` began.
    since: u64,
    /// The session's timeout, and when a quorum last confirmed that it began anew.
    timeout_ms: u32,
    renewed_at: u64,
    request_bytes_max: usize,
    /// Of the first queued request.
    listing: Option<listing::Listing>,
    /// The longest listing in the output, which does not count against its limit.
    listed_bytes: usize,
    identities: Identities,
    input: Buffer,
    output: Buffer,
    /// A request that ends the connection was decoded, so further input is dropped.
    has_last_request: bool,
    queued: VecDeque<Entry<Request>>,
    /// Begins and ends with a forwarded write.
    in_flight: VecDeque<Entry<InFlight>>,
    /// Of `queued` and `in_flight`.
    request_bytes: usize,
    /// Requests forwarded and receipts seen. The numbers between them are the sequences of the outstanding requests.
    forwarded: u64,
    completed: u64,
    forwarded_bytes: usize,
    /// What the next read is expected to cost: as much as the dearest of the recent ones.
    read_cost: usize,
    turn: Turn,
    /// The client has sent something since the last report to the leader.
    is_heard: bool,
    pub(crate) received: u64,
    pub(crate) sent: u64,
}

/// A connection's place in the forwarder's queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Turn {
    None,
    Waiting,
    Granted,
}

impl Connection {
    pub(crate) fn new(id: ConnectionId, address: SocketAddr, now: u64) -> Self {
        Self {
            id,
            address,
            phase: Phase::Accepted,
            since: now,
            timeout_ms: 0,
            renewed_at: now,
            request_bytes_max: crate::limits::REQUEST_BYTES_MAX,
            listing: None,
            listed_bytes: 0,
            identities: Identities::new(address.ip()),
            input: Buffer::default(),
            output: Buffer::default(),
            has_last_request: false,
            queued: VecDeque::new(),
            in_flight: VecDeque::new(),
            request_bytes: 0,
            forwarded: 0,
            completed: 0,
            forwarded_bytes: 0,
            read_cost: DATA_BYTES_MAX,
            turn: Turn::None,
            is_heard: false,
            received: 0,
            sent: 0,
        }
    }

    pub(crate) fn session(&self) -> Option<SessionId> {
        if let Phase::Established(session) = self.phase { Some(session) } else { None }
    }

    pub(crate) fn is_closed(&self) -> bool {
        matches!(self.phase, Phase::Closed)
    }

    pub(crate) fn awaits_handshake(&self) -> bool {
        matches!(self.phase, Phase::Accepted)
    }

    pub(crate) fn is_opening(&self) -> bool {
        matches!(self.phase, Phase::Opening(_))
    }

    pub(crate) fn ids(&self) -> &[Id] {
        self.identities.ids()
    }

    /// Whether its session may expire within a third of its timeout. The client must learn that it is cut off before then.
    pub(crate) fn is_unconfirmed(&self, now: u64) -> bool {
        self.session().is_some() && now >= self.renewed_at + u64::from(self.timeout_ms) * 2 / 3
    }

    /// A confirmation that comes too late may be of a session that has expired.
    pub(crate) fn renew(&mut self, at: u64, now: u64) {
        if !self.is_unconfirmed(now) {
            self.renewed_at = self.renewed_at.max(at);
        }
    }

    fn is_output_full(&self) -> bool {
        self.output.len() >= OUTPUT_BYTES_MAX + self.listed_bytes
    }

    pub(crate) fn awaits_receipt(&self) -> bool {
        self.completed < self.forwarded
    }

    /// Whether the leader has its request to end the session.
    pub(crate) fn is_ending_session(&self) -> bool {
        matches!(self.in_flight.back(), Some(Entry { request: InFlight::Forwarded(Layout::Close, _), .. }))
    }

    pub(crate) fn unanswered(&self) -> usize {
        self.queued.len() + self.in_flight.len()
    }

    pub(crate) fn buffered_bytes(&self) -> usize {
        self.input.len()
            + self.request_bytes
            + self.output.len()
            + self.listing.as_ref().map_or(0, |listing| listing.names.len())
    }

    /// False while a whole frame waits to be decoded.
    pub(crate) fn wants_input(&self) -> bool {
        !self.is_closed() && matches!(self.next_frame(), Ok(None))
    }

    pub(crate) fn push_input(&mut self, bytes: &[u8]) {
        self.is_heard = true;
        if !self.is_closed() && !self.has_last_request {
            self.input.tail().extend_from_slice(bytes);
        }
    }

    /// The first four bytes, if the handshake is still due.
    pub(crate) fn first_word(&self) -> Option<[u8; 4]> {
        self.input.unread().first_chunk().copied().filter(|_| self.awaits_handshake())
    }

    pub(crate) fn output(&self) -> &[u8] {
        self.output.unread()
    }

    /// Returns whether requests were paused.
    pub(crate) fn consume_output(&mut self, count: usize) -> bool {
        let was_paused = self.output.len() >= OUTPUT_PAUSE_BYTES;
        // A client whose input is paused can only show that it lives by reading.
        self.is_heard |= !self.wants_input();
        self.output.consume(count);
        self.listed_bytes = self.listed_bytes.min(self.output.len());
        was_paused
    }

    pub(crate) fn add_identity(&mut self, id: Id, shared: &mut Shared, now: u64) {
        if let Err(cause) = self.identities.add(id) {
            self.refuse(cause, shared, now);
        }
    }

    pub(crate) fn notify(&mut self, kind: i32, path: &str, context: &mut Context) {
        if self.is_output_full() {
            self.abort(NOT_READING, context.shared, context.now);
        } else if !self.is_closed() {
            reply::event(self.output.tail(), context.zxid(), kind, path);
            self.sent += 1;
            context.shared.traffic.events += 1;
        }
    }

    // ---- closing ------------------------------------------------------------------------------------------------

    /// Drops all requests and watches. The output is still sent.
    pub(crate) fn close(&mut self, shared: &mut Shared, now: u64) {
        if self.is_closed() {
            return;
        }
        self.report_if_heard(shared, now);
        shared.listers.remove(&self.id);
        if self.turn == Turn::Waiting {
            shared.forwarder.stop_waiting(self.id);
        }
        shared.watches.remove_all(self.id);
        let output = std::mem::take(&mut self.output);
        *self = Self { phase: Phase::Closed, output, ..Self::new(self.id, self.address, now) };
    }

    pub(crate) fn close_with(&mut self, text: &str, shared: &mut Shared, now: u64) {
        self.output.tail().extend_from_slice(text.as_bytes());
        self.close(shared, now);
    }

    /// Closes it, and logs the cause.
    pub(crate) fn refuse(&mut self, cause: &'static str, shared: &mut Shared, now: u64) {
        shared.warn(self.address, cause, now);
        self.close(shared, now);
    }

    /// Likewise, and drops the output.
    pub(crate) fn abort(&mut self, cause: &'static str, shared: &mut Shared, now: u64) {
        self.output = Buffer::default();
        self.refuse(cause, shared, now);
    }

    pub(crate) fn tick(&mut self, shared: &mut Shared, now: u64) {
        match self.phase {
            Phase::Accepted if now >= self.since + HANDSHAKE_TIMEOUT_MS => {
                self.refuse("it sent no handshake in time", shared, now);
            }
            Phase::Closed if now >= self.since + CLOSE_TIMEOUT_MS => self.output = Buffer::default(),
            _ if self.is_unconfirmed(now) => self.refuse(UNCONFIRMED, shared, now),
            _ => self.report_if_heard(shared, now),
        }
    }

    pub(crate) fn report_if_heard(&mut self, shared: &mut Shared, now: u64) {
        // Its pings are not read while it waits for the leader with a full queue.
        let is_held_back = !self.wants_input() && self.output.len() == 0;
        if let Some(session) = self.session()
            && (std::mem::take(&mut self.is_heard) || is_held_back)
        {
            shared.forwarder.renewals.note_heard(session, now);
        }
    }
}

impl<T> Entry<T> {
    fn map<U>(self, convert: impl FnOnce(T) -> U) -> Entry<U> {
        Entry {
            xid: self.xid,
            bytes: self.bytes,
            received_at: self.received_at,
            request: convert(self.request),
        }
    }
}

impl Request {
    fn into_local(self) -> Local {
        let Self::Local(local) = self else { unreachable!("the caller checked the kind") };
        local
    }
}

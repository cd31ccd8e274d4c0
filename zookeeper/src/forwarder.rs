//! Requests on their way to the leader, and the connections that wait for their turn to send one.

use crate::ConnectionId;
use crate::limits::RECEIPT_TIMEOUT_MS;
use crate::renewals::Renewals;
use protocol::SessionId;
use protocol::znode::forward::{Batch, Figures, OUTSTANDING_BYTES_MAX, OUTSTANDING_MAX, Request, Tag};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// A batch of several requests has no more bytes, so that it fits into a frame between servers.
const BATCH_BYTES: usize = 1 << 20;

#[derive(Debug, Default)]
pub(crate) struct Forwarder {
    /// The leader's, while there is a link to it.
    epoch: Option<u64>,
    /// With their bytes.
    unsent: VecDeque<(Tag, Request, usize)>,
    /// Bytes and time of every request without a receipt. Those of closed connections still occupy the leader.
    outstanding: BTreeMap<(ConnectionId, u64), (usize, u64)>,
    outstanding_bytes: usize,
    /// Served round-robin, one request at a time.
    waiting: VecDeque<ConnectionId>,
    pub(crate) renewals: Renewals,
    /// The tag of the last request that is this server's own.
    own: (ConnectionId, u64),
    /// The own request whose receipt shows that all of earlier leaders have come. Nothing else is sent until then.
    barrier: Option<u64>,
}

impl Forwarder {
    /// `id` names no connection of any server.
    pub(crate) fn new(id: ConnectionId) -> Self {
        Self { own: (id, 0), ..Self::default() }
    }

    fn own_tag(&mut self) -> Tag {
        self.own.1 += 1;
        Tag { connection: self.own.0, sequence: self.own.1 }
    }

    pub(crate) fn is_own(&self, tag: Tag) -> bool {
        tag.connection == self.own.0
    }

    pub(crate) fn awaits(&self, tag: Tag) -> bool {
        self.is_own(tag) || self.outstanding.contains_key(&(tag.connection, tag.sequence))
    }

    pub(crate) fn raise_barrier(&mut self) {
        let tag = self.own_tag();
        self.barrier = Some(tag.sequence);
        self.unsent.push_back((
            tag,
            Request::Change { session: SessionId(0), caller: Vec::new(), ops: Vec::new() },
            0,
        ));
    }

    /// An own request has a receipt. Returns whether that ends the barrier.
    pub(crate) fn pass_barrier(&mut self, tag: Tag) -> bool {
        self.barrier.take_if(|barrier| *barrier <= tag.sequence).is_some()
    }

    pub(crate) fn report_figures(&mut self, figures: Figures) {
        let tag = Tag { connection: self.own.0, sequence: 0 };
        if self.has_leader() && self.unsent.is_empty() {
            self.unsent.push_back((tag, Request::Report(Box::new(figures)), 0));
        }
    }

    pub(crate) fn has_leader(&self) -> bool {
        self.epoch.is_some()
    }

    /// Starts over on a new link to the leader of `epoch`, or without a link. Drops the queued and outstanding requests and
    /// the barrier. Connections keep their requests without a receipt, and the server has those sent again or closes them.
    pub(crate) fn reset(&mut self, epoch: Option<u64>, now: u64) {
        (self.epoch, self.barrier, self.outstanding_bytes) = (epoch, None, 0);
        self.unsent.clear();
        self.outstanding.clear();
        self.renewals.repeat(now);
    }

    fn has_capacity(&self) -> bool {
        self.has_leader()
            && self.barrier.is_none()
            && self.outstanding.len() < OUTSTANDING_MAX
            && self.outstanding_bytes < OUTSTANDING_BYTES_MAX
    }

    /// Whether a request may be sent without waiting for a turn.
    pub(crate) fn is_open(&self) -> bool {
        self.has_capacity() && self.waiting.is_empty()
    }

    pub(crate) fn wait_for_turn(&mut self, connection: ConnectionId) {
        self.waiting.push_back(connection);
    }

    pub(crate) fn stop_waiting(&mut self, connection: ConnectionId) {
        self.waiting.retain(|waiting| *waiting != connection);
    }

    /// The connection that may send one request now.
    pub(crate) fn next_turn(&mut self) -> Option<ConnectionId> {
        if self.has_capacity() { self.waiting.pop_front() } else { None }
    }

    pub(crate) fn send(&mut self, tag: Tag, request: Request, bytes: usize, now: u64) {
        assert!(self.has_capacity(), "a request waits for its turn");
        self.send_again(tag, request, bytes, now);
    }

    /// Sends a request that has had its turn.
    pub(crate) fn send_again(&mut self, tag: Tag, request: Request, bytes: usize, now: u64) {
        self.outstanding.insert((tag.connection, tag.sequence), (bytes, now));
        self.outstanding_bytes += bytes;
        self.unsent.push_back((tag, request, bytes));
    }

    /// Notes a receipt, which may be for another server.
    pub(crate) fn complete(&mut self, tag: Tag) {
        if let Some((bytes, _)) = self.outstanding.remove(&(tag.connection, tag.sequence)) {
            self.outstanding_bytes -= bytes;
        }
    }

    /// Gives up requests whose receipts are overdue, and returns their connections.
    pub(crate) fn expire(&mut self, now: u64) -> BTreeSet<ConnectionId> {
        let mut overdue = BTreeSet::new();
        self.outstanding.retain(|(connection, _), (bytes, sent_at)| {
            let is_overdue = now >= *sent_at + RECEIPT_TIMEOUT_MS;
            if is_overdue {
                self.outstanding_bytes -= *bytes;
                overdue.insert(*connection);
            }
            !is_overdue
        });
        self.unsent.retain(|(tag, ..)| !overdue.contains(&tag.connection));
        overdue
    }

    pub(crate) fn has_batch(&self) -> bool {
        self.has_leader() && (!self.unsent.is_empty() || self.renewals.has_report())
    }

    pub(crate) fn poll_batch(&mut self) -> Option<Batch> {
        let epoch = self.epoch.filter(|_| self.has_batch())?;
        let (mut batch, mut batch_bytes) = (Batch::default(), 0);
        batch.epoch = epoch;
        batch.requests.reserve(self.unsent.len());
        while let Some((tag, request, bytes)) =
            self.unsent.pop_front_if(|(.., bytes)| batch_bytes == 0 || batch_bytes + *bytes <= BATCH_BYTES)
        {
            batch.requests.push((tag, request));
            batch_bytes += bytes;
        }
        if self.renewals.has_report() {
            let tag = self.own_tag();
            batch.heard = self.renewals.report(tag.sequence);
            batch.requests.push((tag, Request::Renew));
        }
        Some(batch)
    }
}

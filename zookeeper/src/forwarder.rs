//! Requests on their way to the leader, and the connections that wait for their turn to send one.

use crate::ConnectionId;
use crate::limits::RECEIPT_TIMEOUT_MS;
use protocol::SessionId;
use protocol::znode::forward::{Batch, OUTSTANDING_BYTES_MAX, OUTSTANDING_MAX, Request, Tag};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// A batch takes no further request once it has so many bytes, so that it fits into a frame between servers.
const BATCH_BYTES: usize = 1 << 20;
/// Most sessions that one batch reports.
const HEARD_MAX: usize = 16_384;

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
    heard: BTreeSet<SessionId>,
}

impl Forwarder {
    pub(crate) fn has_leader(&self) -> bool {
        self.epoch.is_some()
    }

    /// Forgets all requests: they may or may not take effect.
    pub(crate) fn reset(&mut self, epoch: Option<u64>) {
        let (waiting, heard) = (std::mem::take(&mut self.waiting), std::mem::take(&mut self.heard));
        *self = Self { epoch, waiting, heard, ..Self::default() };
    }

    fn has_capacity(&self) -> bool {
        self.has_leader()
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
        self.unsent.retain(|(tag, ..)| self.outstanding.contains_key(&(tag.connection, tag.sequence)));
        overdue
    }

    pub(crate) fn report_heard(&mut self, session: SessionId) {
        self.heard.insert(session);
    }

    pub(crate) fn has_batch(&self) -> bool {
        self.has_leader() && !(self.unsent.is_empty() && self.heard.is_empty())
    }

    pub(crate) fn poll_batch(&mut self) -> Option<Batch> {
        let epoch = self.epoch.filter(|_| self.has_batch())?;
        let (mut batch, mut batch_bytes) = (Batch::default(), 0);
        batch.epoch = epoch;
        batch.requests.reserve(self.unsent.len());
        while batch_bytes < BATCH_BYTES
            && let Some((tag, request, bytes)) = self.unsent.pop_front()
        {
            batch.requests.push((tag, request));
            batch_bytes += bytes;
        }
        batch.heard.extend(std::iter::from_fn(|| self.heard.pop_first()).take(HEARD_MAX));
        Some(batch)
    }
}

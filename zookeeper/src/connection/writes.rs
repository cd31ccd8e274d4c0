//! Forwards a connection's writes, and answers them when their receipts arrive.

use super::{Connection, Entry, InFlight, NOT_READING, Phase, Turn};
use crate::codes::error;
use crate::context::{Context, Shared};
use crate::limits::{FORWARDED_BYTES_MAX, FORWARDED_MAX};
use crate::reply::{self, Grant};
use crate::request::{Layout, Request};
use protocol::SessionId;
use protocol::znode::Op;
use protocol::znode::forward::{self, Answer, Receipt, Tag};

/// The expected cost (about reply bytes) of all overtaken reads of a connection.
const OVERTAKEN_COST_MAX: usize = 16 << 20;

impl Connection {
    /// Whether it may forward one request now. If not, it waits in the forwarder's queue.
    pub(super) fn take_turn(&mut self, shared: &mut Shared) -> bool {
        let may_send = self.turn == Turn::Granted || self.turn == Turn::None && shared.forwarder.is_open();
        if !may_send && self.turn == Turn::None {
            shared.forwarder.wait_for_turn(self.id);
        }
        self.turn = if may_send { Turn::None } else { Turn::Waiting };
        may_send
    }

    pub(super) fn forward(&mut self, request: forward::Request, bytes: usize, context: &mut Context) {
        let tag = Tag { connection: self.id, sequence: self.forwarded };
        self.forwarded += 1;
        context.shared.forwarder.send(tag, request, bytes, context.now);
    }

    /// Forwards the first queued write, if the limits and the requests before it allow that.
    pub(super) fn forward_next_write(&mut self, session: SessionId, context: &mut Context) -> bool {
        let outstanding = (self.forwarded - self.completed) as usize;
        if outstanding >= FORWARDED_MAX
            || self.forwarded_bytes >= FORWARDED_BYTES_MAX
            || self.turn == Turn::Waiting
        {
            return false;
        }
        let overtaken = self.in_flight.len() - outstanding;
        let allowance =
            (OVERTAKEN_COST_MAX / self.read_cost.max(1)).min(FORWARDED_MAX).saturating_sub(overtaken);
        let is_read =
            |entry: &&Entry<Request>| matches!(&entry.request, Request::Local(local) if !local.is_barrier());
        let reads = self.queued.iter().take(allowance).take_while(is_read).count();
        let has_write = matches!(self.queued.get(reads), Some(Entry { request: Request::Write(..), .. }));
        let is_long = |entry: &Entry<Request>| self.is_long_listing(session, &entry.request, context);
        if !has_write || self.queued.iter().take(reads).any(is_long) || !self.take_turn(context.shared) {
            return false;
        }
        assert!(reads == 0 || outstanding > 0, "reads that follow no write were executed");
        let overtake = |entry: Entry<Request>| entry.map(|read| InFlight::Overtaken(read.into_local()));
        self.in_flight.extend(self.queued.drain(..reads).map(overtake));
        let Some(Entry { xid, bytes, received_at, request: Request::Write(ops, layout, frame) }) =
            self.queued.pop_front()
        else {
            unreachable!("a write follows the reads")
        };
        let request = self.to_forward(session, ops, &layout);
        self.forward(request, bytes + self.identities.bytes(), context);
        self.forwarded_bytes += bytes;
        self.in_flight.push_back(Entry {
            xid,
            bytes,
            received_at,
            request: InFlight::Forwarded(layout, frame),
        });
        true
    }

    /// The identities do not change while a request is in flight.
    fn to_forward(&self, session: SessionId, ops: Vec<Op>, layout: &Layout) -> forward::Request {
        match layout {
            Layout::Close => forward::Request::Close(session),
            _ => forward::Request::Change { session, caller: self.identities.ids().to_vec(), ops },
        }
    }

    /// Forwards the requests that have no receipt again, with the same tags.
    pub(crate) fn forward_again(&self, shared: &mut Shared) {
        let Some(session) = self.session() else { return };
        let mut sequence = self.completed;
        for entry in &self.in_flight {
            let InFlight::Forwarded(layout, frame) = &entry.request else { continue };
            let Ok((_, Request::Write(ops, ..))) = Request::decode(frame) else {
                unreachable!("it was decoded before")
            };
            let (tag, bytes) = (Tag { connection: self.id, sequence }, entry.bytes + self.identities.bytes());
            shared.forwarder.send_again(
                tag,
                self.to_forward(session, ops, layout),
                bytes,
                entry.received_at / 1000,
            );
            sequence += 1;
        }
        assert_eq!(sequence, self.forwarded, "every outstanding request is in flight");
    }

    /// Answers the oldest forwarded request, and the overtaken reads behind it.
    pub(crate) fn handle_receipt(&mut self, receipt: &Receipt, context: &mut Context) {
        if !self.awaits_receipt() || receipt.tag.sequence != self.completed {
            return self.close(context.shared, context.now);
        }
        self.completed += 1;
        let stays_open = match (&self.phase, &receipt.answer) {
            (Phase::Opening(grant), Answer::Session(session)) => {
                reply::handshake(self.output.tail(), *session, grant);
                self.phase = Phase::Established(*session);
                true
            }
            (Phase::Opening(Grant { is_resumed: false, .. }), _) => {
                return self.refuse("the cluster has too many sessions", context.shared, context.now);
            }
            (Phase::Opening(grant), Answer::Expired) => {
                let expired = Grant { has_read_only_flag: grant.has_read_only_flag, ..Grant::default() };
                reply::handshake(self.output.tail(), SessionId(0), &expired);
                false
            }
            (Phase::Established(_), answer) => self.answer_write(answer, context),
            _ => false,
        };
        let Some(session) = self.session().filter(|_| stays_open) else {
            return self.close(context.shared, context.now);
        };
        while let Some(Entry { xid, bytes, received_at, request: InFlight::Overtaken(request) }) =
            self.in_flight.pop_front_if(|entry| matches!(entry.request, InFlight::Overtaken(_)))
        {
            let entry = Entry { xid, bytes, received_at, request };
            let has_space = !self.is_output_full();
            if let Err(cause) =
                if has_space { self.execute(session, entry, context) } else { Err(NOT_READING) }
            {
                return self.abort(cause, context.shared, context.now);
            }
        }
    }

    /// Returns whether the connection stays open.
    fn answer_write(&mut self, answer: &Answer, context: &mut Context) -> bool {
        let Some(Entry { xid, bytes, received_at, request: InFlight::Forwarded(layout, _) }) =
            self.in_flight.pop_front()
        else {
            unreachable!("a write is first in flight")
        };
        self.forwarded_bytes -= bytes;
        self.count_reply(Some("write"), bytes, received_at, context);
        let (out, zxid) = (self.output.tail(), context.zxid());
        match (answer, &layout) {
            (Answer::Closed | Answer::Expired, Layout::Close) => {
                drop(reply::header(out, xid, zxid, error::OK))
            }
            (Answer::Expired, _) => drop(reply::header(out, xid, zxid, error::SESSION_EXPIRED)),
            (Answer::Changed(outcomes), _) => {
                reply::outcomes(out, xid, zxid, &layout, outcomes);
                return true;
            }
            _ => {}
        }
        false
    }
}

//! Decodes a connection's input, and executes the requests that wait for no write.

use super::{Connection, Entry, Phase, Turn, UNCONFIRMED};
use crate::codes::error;
use crate::context::Context;
use crate::limits::{HANDSHAKE_BYTES_MAX, OUTPUT_PAUSE_BYTES, QUEUED_BYTES_MAX, QUEUED_MAX};
use crate::local::Execution;
use crate::reply::{self, Grant, NO_ZXID};
use crate::request::{Handshake, Local, Request};
use protocol::SessionId;
use protocol::znode::forward;

/// Bytes of a frame's length.
const LENGTH_BYTES: usize = 4;
/// The cost (about reply bytes) of the reads that one call executes, before other connections get their turn.
const TURN_COST: usize = 256 << 10;

impl Connection {
    pub(crate) fn grant_turn(&mut self) {
        self.turn = Turn::Granted;
    }

    /// Decodes, executes and forwards what it can. Returns whether it stopped early to let other connections run.
    pub(crate) fn serve(&mut self, context: &mut Context) -> bool {
        let result = self.try_serve(context);
        if self.turn == Turn::Granted {
            self.turn = Turn::None;
        }
        result.unwrap_or_else(|cause| {
            self.refuse(cause, context.shared, context.now);
            false
        })
    }

    fn try_serve(&mut self, context: &mut Context) -> Result<bool, &'static str> {
        let terms = context.host.terms();
        self.request_bytes_max = terms.request_bytes_max;
        if self.awaits_handshake() {
            self.decode_handshake(context)?;
        }
        if matches!(self.phase, Phase::Introduced(..)) && self.take_turn(context.shared) {
            self.forward_handshake(context);
        }
        let has_leader = context.shared.forwarder.has_leader();
        let Some(session) = self.session() else {
            return Ok(false);
        };
        if self.is_unconfirmed(context.now) {
            return Err(UNCONFIRMED);
        }
        let mut cost = 0;
        while cost < TURN_COST {
            // Decoding goes on meanwhile: pings are answered, and some clients do not read until they have written a whole request.
            let is_paused = self.output.len() >= OUTPUT_PAUSE_BYTES || !has_leader;
            let may_read = !is_paused && self.in_flight.is_empty();
            if may_read && let Some(listed) = self.list_page(session, context) {
                cost += listed;
                while self.listing.is_some() && self.decode_request(context)? {}
            } else if may_read
                && let Some(entry) =
                    self.queued.pop_front_if(|entry| matches!(entry.request, Request::Local(_)))
            {
                cost += self.execute(session, entry.map(Request::into_local), context)?;
            } else if (is_paused || !self.forward_next_write(session, context))
                && !self.decode_request(context)?
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// The body of the first frame of the input, once it is complete.
    pub(super) fn next_frame(&self) -> Result<Option<&[u8]>, &'static str> {
        let Some((length, rest)) = self.input.unread().split_first_chunk() else { return Ok(None) };
        match u32::from_be_bytes(*length) as usize {
            length if self.awaits_handshake() && length > HANDSHAKE_BYTES_MAX => {
                Err("it sent neither a handshake nor a four-letter word; TLS needs the TLS port")
            }
            length if length > self.request_bytes_max => {
                Err("it sent a request that is too large for the setting zookeeper_max_buffer")
            }
            length => Ok(rest.get(..length)),
        }
    }

    fn decode_handshake(&mut self, context: &mut Context) -> Result<(), &'static str> {
        let Some(frame) = self.next_frame()? else { return Ok(()) };
        let handshake = Handshake::decode(frame).map_err(|_| "its handshake is malformed")?;
        self.input.consume(LENGTH_BYTES + frame.len());
        if !context.host.is_exported() {
            return Err("no directory is exported; run `zabfs zookeeper export DIR`");
        }
        if !context.shared.forwarder.has_leader() {
            return Err("this server has no leader");
        }
        if handshake.last_zxid > context.zxid() {
            return Err(
                "it has seen a newer zxid than this server; restart it if it comes from another ensemble",
            );
        }
        let range = &context.shared.config.session_timeout_ms;
        let timeout_ms =
            u32::try_from(handshake.timeout_ms).unwrap_or(0).max(*range.start()).min(*range.end());
        // A password of the wrong length is replaced by one that is just as wrong.
        let password =
            handshake.resume.and_then(|(_, password)| password).unwrap_or_else(|| context.shared.random());
        let request = match handshake.resume {
            Some((session, _)) => forward::Request::Resume { session, password, timeout_ms },
            None => forward::Request::Open { password, timeout_ms },
        };
        let grant = Grant {
            timeout_ms,
            password,
            is_resumed: handshake.resume.is_some(),
            has_read_only_flag: handshake.has_read_only_flag,
        };
        self.phase = Phase::Introduced(request, grant);
        Ok(())
    }

    fn forward_handshake(&mut self, context: &mut Context) {
        let Phase::Introduced(request, grant) = std::mem::replace(&mut self.phase, Phase::Closed) else {
            unreachable!("the caller checked the phase")
        };
        (self.phase, self.timeout_ms, self.renewed_at) =
            (Phase::Opening(grant), grant.timeout_ms, context.now);
        self.forward(request, size_of::<Handshake>(), context);
    }

    /// Returns whether there was a request, and space for it.
    fn decode_request(&mut self, context: &mut Context) -> Result<bool, &'static str> {
        if self.unanswered() >= QUEUED_MAX || self.request_bytes >= QUEUED_BYTES_MAX || self.is_output_full()
        {
            return Ok(false);
        }
        let Some(frame) = self.next_frame()? else { return Ok(false) };
        let (xid, request) = Request::decode(frame).map_err(|_| "it sent a request without a header")?;
        let bytes = LENGTH_BYTES + frame.len();
        self.has_last_request = request.is_last();
        self.input.consume(if self.has_last_request { self.input.len() } else { bytes });
        self.received += 1;
        context.shared.traffic.received += 1;
        if matches!(request, Request::Ping) {
            // A zxid ahead of a queued setWatches would hide events from the next one.
            let zxid = if self.unanswered() == 0 { context.zxid() } else { NO_ZXID };
            reply::header(self.output.tail(), xid, zxid, error::OK);
            self.count_reply(None, 0, context.stamp(), context);
        } else {
            self.request_bytes += bytes;
            self.queued.push_back(Entry { xid, bytes, received_at: context.stamp(), request });
        }
        Ok(true)
    }

    /// Returns its cost.
    pub(super) fn execute(
        &mut self,
        session: SessionId,
        entry: Entry<Local>,
        context: &mut Context,
    ) -> Result<usize, &'static str> {
        let before = self.output.len();
        self.count_reply(Some("read"), entry.bytes, entry.received_at, context);
        let (connection, address, identities) = (self.id, self.address, &mut self.identities);
        let mut execution = Execution { context, connection, address, session, identities, cost: 0 };
        execution.run(entry.xid, entry.request, self.output.tail())?;
        let cost = execution.cost + self.output.len() - before;
        self.note_read_cost(cost);
        Ok(cost)
    }

    pub(super) fn note_read_cost(&mut self, cost: usize) {
        self.read_cost = cost.max(self.read_cost - self.read_cost / 8);
    }

    pub(super) fn count_reply(
        &mut self,
        kind: Option<&'static str>,
        request_bytes: usize,
        received_at: u64,
        context: &mut Context,
    ) {
        self.request_bytes -= request_bytes;
        self.sent += 1;
        let latency = context.stamp().saturating_sub(received_at);
        context.shared.traffic.count_reply(kind, latency);
    }
}

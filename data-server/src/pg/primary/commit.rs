//! Acknowledging: what all certain members have written, and what all have made durable.

use bytes::Bytes;
use protocol::data::{DataError, DataReply};
use protocol::replication::Unit;

use super::{Phase, Primary};
use crate::pg::group::Group;
use crate::pg::types::{Context, Output, RequestToken};

/// An ordered operation that not all members have written yet.
#[derive(Debug)]
pub(super) struct Pending {
    pub(super) sequence: u64,
    pub(super) unit: Unit,
    pub(super) bytes: usize,
    pub(super) reply: DataReply,
    /// The client's request, and its repetitions.
    pub(super) tokens: Vec<RequestToken>,
}

/// A read that saw an operation that may still be lost: it is answered once that is certain.
#[derive(Debug)]
pub(super) struct HeldRead {
    pub(super) until: u64,
    pub(super) token: RequestToken,
    pub(super) reply: DataReply,
    pub(super) payload: Bytes,
}

/// Waits until everything up to here is durable everywhere.
#[derive(Debug)]
pub(super) struct HeldSync {
    pub(super) upto: u64,
    pub(super) token: RequestToken,
    pub(super) reply: DataReply,
}

impl Primary {
    /// Whether this server answers clients at all.
    pub(super) fn serves(&self, g: &Group, cx: &Context<'_>) -> bool {
        self.phase == Phase::Active && g.config().activated && cx.leased()
    }

    /// Whether enough members count for something to be acknowledged.
    pub(super) fn has_quorum(&self, g: &Group) -> bool {
        g.config().certain().count() >= g.view.min_size.max(1)
    }

    /// Whether too few members count, while others would lead with a shorter log if these were lost.
    pub(super) fn may_be_overruled(&self, g: &Group) -> bool {
        !self.has_quorum(g) && g.config().in_sync.iter().any(|member| member.uncertain)
    }

    /// Answers whatever became certain. Nothing is answered without a live session: a deposed primary
    /// acknowledges nothing.
    pub(in crate::pg) fn advance(&mut self, g: &mut Group, cx: &mut Context<'_>) {
        if self.divides_first(g) {
            return self.pump_split(g, cx);
        }
        if !self.serves(g, cx) {
            return;
        }
        self.pump_confirmations(g, cx);
        if self.has_quorum(g) {
            let written = g.copy.reached().written;
            let by_peers = self.peers.values().filter(|peer| peer.needed()).map(|peer| peer.written);
            self.committed = self.committed.max(by_peers.fold(written, u64::min));
            g.payloads.release(self.committed);
        } else if !self.may_be_overruled(g) {
            self.committed = self.committed.max(self.inherited);
        }
        self.peers.values_mut().for_each(|peer| peer.committed = self.committed);
        self.answer_written(g);
        self.answer_reads(g);
        self.answer_syncs(g);
        self.pump_split(g, cx);
        self.drain_queue(g, cx);
        super::cold::Turn { p: self, g, cx }.pump();
    }

    /// Members answer reads of what they know to be written everywhere.
    pub(super) fn tell_committed(&mut self, g: &mut Group, cx: &Context<'_>) {
        if self.serves(g, cx) {
            self.peers.values_mut().for_each(|peer| peer.tell_committed(g, self.committed, cx.now));
        }
    }

    fn answer_written(&mut self, g: &mut Group) {
        while let Some(pending) = self.pending.front().filter(|p| p.sequence <= self.committed) {
            self.pending_bytes -= pending.bytes;
            for token in &pending.tokens {
                g.answer(*token, pending.reply.clone(), Bytes::new());
            }
            self.pending.pop_front();
        }
    }

    fn answer_reads(&mut self, g: &mut Group) {
        let committed = self.committed;
        for read in self.reads.extract_if(.., |read| read.until <= committed) {
            g.answer(read.token, read.reply, read.payload);
        }
    }

    fn answer_syncs(&mut self, g: &mut Group) {
        let Some(upto) = self.syncs.iter().map(|sync| sync.upto).max() else { return };
        // Repeated after a link was restarted or a fill ended; asked for only once otherwise.
        self.peers.values_mut().filter(|peer| peer.needed()).for_each(|peer| peer.sync(g, upto));
        if !self.has_quorum(g) {
            return;
        }
        let durable = g.copy.reached().durable.min(self.committed);
        let by_peers = self.peers.values().filter(|peer| peer.needed()).map(|peer| peer.durable);
        let durable = by_peers.fold(durable, u64::min);
        for sync in self.syncs.extract_if(.., |sync| sync.upto <= durable) {
            g.copy.synced = g.copy.synced.max(sync.upto);
            g.answer(sync.token, sync.reply, Bytes::new());
        }
    }

    /// Everything up to the present end is to be durable everywhere; then the request is answered so.
    pub(super) fn begin_sync(&mut self, g: &mut Group, token: RequestToken, reply: DataReply) {
        let upto = g.copy.head().sequence;
        if self.syncs.len() >= g.settings.queue_max {
            let response = Err(DataError::Overloaded);
            g.outputs.push_back(Output::Reply { token, response, payload: Bytes::new() });
            return;
        }
        self.syncs.push(HeldSync { upto, token, reply });
        if g.copy.reached().durable < upto {
            g.request_durable();
        }
    }

    /// Refuses the requests whose answers wait for the members.
    pub(super) fn refuse_held(&mut self, g: &mut Group, error: &DataError) {
        let mut tokens: Vec<RequestToken> =
            self.pending.iter_mut().flat_map(|p| p.tokens.drain(..)).collect();
        tokens.extend(self.reads.drain(..).map(|read| read.token));
        tokens.extend(self.syncs.drain(..).map(|sync| sync.token));
        tokens.into_iter().for_each(|token| super::order::refuse(g, token, error.clone()));
    }

    /// Refuses everything that clients wait for. Operations that are ordered stay so.
    pub(super) fn refuse_all(&mut self, g: &mut Group, error: &DataError) {
        self.refuse_held(g, error);
        let mut tokens: Vec<RequestToken> = self.queue.drain(..).map(|request| request.token).collect();
        tokens.extend(self.unconfirmed.take_all().map(|request| request.token));
        tokens.extend(self.cold.fetches.take_all());
        tokens.extend(self.take_repair_waiters().into_iter().map(|request| request.token));
        tokens.into_iter().for_each(|token| super::order::refuse(g, token, error.clone()));
    }
}

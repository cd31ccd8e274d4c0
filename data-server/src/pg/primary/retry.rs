//! Retries of operations that are already ordered.

use bytes::Bytes;
use protocol::RequestId;
use protocol::data::DataReply;
use protocol::replication::{GroupObject, LogEntry, Position};

use super::Primary;
use super::commit::HeldRead;
use super::order::{Judged, trouble};
use crate::pg::group::Group;
use crate::pg::types::{Context, RequestToken};

pub(super) struct Retry {
    pub(super) request: RequestId,
    /// The operation has this sequence or an earlier one.
    pub(super) at: u64,
    pub(super) object: GroupObject,
    pub(super) offset: u32,
    pub(super) length: u32,
    /// Empty for a punch.
    pub(super) payload: Bytes,
}

impl Primary {
    /// Verifies the operation's blocks where no other member vouches for them. The retry's payload may repair them.
    pub(super) fn check_retry(&mut self, g: &mut Group, cx: &mut Context<'_>, retry: &Retry) -> Judged<()> {
        let Retry { request, at, object, offset, length, ref payload } = *retry;
        if at > self.committed || !self.has_quorum(g) {
            let is_same = |entry: &&LogEntry| {
                entry
                    .request
                    .is_some_and(|id| (id.session, id.sequence) == (request.session, request.sequence))
            };
            let position = g.copy.log.after(0).find(is_same).map(|entry| entry.position);
            if position.is_some_and(|position| g.payloads.keep(position, payload, &g.settings)) {
                self.reopen_repairs(object);
            }
        }
        if self.has_quorum(g) && !g.copy.lost.may_include(object) {
            return Ok(());
        }
        // A punch stores only the blocks at its ends.
        for span @ (offset, length) in
            [(offset, payload.len().max(1) as u32), (offset + length.saturating_sub(1), 1)]
        {
            let read = cx.store.read(g.copy.key(object), offset.into(), length as usize);
            read.map_err(|error| trouble(g, object, span, error))?;
        }
        Ok(())
    }

    /// A repetition of a request that was ordered before.
    pub(super) fn answer_again(&mut self, g: &mut Group, token: RequestToken, allocated: i64, at: u64) {
        let entry = g.copy.log.after(at.saturating_sub(1)).next().map(|entry| entry.position);
        // What was trimmed from the log was ordered no later than its floor.
        let trimmed = Position { version: g.copy.log.floor().version, sequence: at };
        let written = entry.filter(|position| position.sequence == at).unwrap_or(trimmed);
        let reply = DataReply::Written { allocated, at: Position::default(), written };
        if at <= self.committed {
            g.answer(token, reply, Bytes::new());
        } else if let Some(pending) = self.pending.iter_mut().find(|pending| pending.sequence == at) {
            pending.tokens.push(token);
        } else {
            // Ordered by this server in an earlier tenure and not yet known to be everywhere.
            self.reads.push(HeldRead { until: at, token, reply, payload: Bytes::new() });
        }
    }
}

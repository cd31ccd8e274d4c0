//! Writes whose blocks were lost before a sync covered them. That sync fails.

use std::collections::BTreeMap;
use std::ops::Range;

use protocol::SessionId;
use protocol::replication::{GroupObject, LogEntry, Position, Unit};
use serde::{Deserialize, Serialize};

use super::may_change;
use crate::pg::log::OpLog;
use crate::pg::table::SESSIONS_MAX;

/// The oldest go first. A log has fewer entries.
const LOST_WRITES_MAX: usize = 4096;

#[derive(Clone, Debug, Serialize, Deserialize)]
struct LostWrite {
    position: Position,
    /// `None` stands for anybody's writes up to `position`, which have left the log.
    session: Option<SessionId>,
    object: GroupObject,
    /// The end of the log when a session's sync first failed for it. One that names a later write has been told.
    #[serde(skip)]
    reported_at: BTreeMap<SessionId, u64>,
}

impl LostWrite {
    /// Whether a sync may cover it that names the write `last` by `writer`.
    fn may_precede(&self, last: Position, writer: Option<SessionId>) -> bool {
        let Some(session) = self.session else { return last.version <= self.position.version };
        last.version == self.position.version
            && last >= self.position
            && writer.is_none_or(|writer| writer == session)
    }

    fn first_reported_at(&mut self, writer: SessionId, head: u64) -> u64 {
        if self.reported_at.len() > SESSIONS_MAX {
            self.reported_at.pop_first();
        }
        *self.reported_at.entry(writer).or_insert(head)
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(in crate::pg) struct LostWrites(Vec<LostWrite>);

impl LostWrites {
    /// These and the writes to the blocks with `unsynced` sequences, unless that adds nothing.
    pub(in crate::pg) fn with(
        &self,
        log: &OpLog,
        unsynced: Range<u64>,
        object: GroupObject,
        blocks: &[u32],
    ) -> Option<Self> {
        let is_lost = |entry: &&LogEntry| {
            unsynced.contains(&entry.position.sequence)
                && entry.op.unit() == Unit::Object(object)
                && blocks.iter().any(|block| may_change(&entry.op, *block))
        };
        let logged = log
            .after(0)
            .filter(is_lost)
            .filter_map(|entry| Some((entry.position, Some(entry.request?.session))));
        let sequence = log.floor().sequence.min(unsynced.end.saturating_sub(1));
        let trimmed = unsynced.contains(&sequence).then_some((Position { sequence, ..log.floor() }, None));
        let mut all = self.0.clone();
        for (position, session) in logged.chain(trimmed) {
            let is_same = |known: &LostWrite| {
                (known.position, known.session, known.object) == (position, session, object)
            };
            if !self.0.iter().any(is_same) {
                all.push(LostWrite { position, session, object, reported_at: BTreeMap::new() });
            }
        }
        (all.len() > self.0.len()).then(|| Self(all.split_off(all.len().saturating_sub(LOST_WRITES_MAX))))
    }

    /// Whether a sync fails whose client's last write of a configuration is `last`.
    pub(in crate::pg) fn report(
        &mut self,
        log: &OpLog,
        last: Position,
        is_lost: impl Fn(GroupObject) -> bool,
    ) -> bool {
        let writer = log.entry(last.sequence).and_then(|entry| Some(entry.request?.session));
        let mut fails = false;
        for write in
            self.0.iter_mut().filter(|write| write.may_precede(last, writer) && is_lost(write.object))
        {
            fails |= writer
                .is_none_or(|writer| last.sequence <= write.first_reported_at(writer, log.head().sequence));
        }
        fails
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use protocol::replication::LogOp;
    use protocol::{InodeId, RequestId};

    const OBJECT: GroupObject = GroupObject { inode: InodeId(7), chunk: 9 };

    fn write(log: &mut OpLog, session: u64, offset: u32) -> Position {
        let position = Position { version: 1, sequence: log.head().sequence + 1 };
        let request = Some(RequestId { session: SessionId(session), sequence: 0, low_water: 0 });
        let op = LogOp::Write { object: OBJECT, cut: None, truncate_seq: 0, offset, length: 1 };
        log.append(LogEntry { position, request, op, allocated: 0 });
        position
    }

    #[test]
    fn only_the_writers_sync_and_its_retries_fail() {
        let mut log = OpLog::default();
        let [before, _, foreign, after] = [(5, 4096), (5, 0), (6, 4096), (5, 4096)]
            .map(|(session, offset)| write(&mut log, session, offset));
        let mut lost = LostWrites::default().with(&log, 1..5, OBJECT, &[0]).expect("one is lost");
        assert_eq!(postcard::to_vec(&lost), Ok(vec![1, 1, 2, 1, 5, 7, 9]), "the stored form");
        assert!(lost.with(&log, 1..5, OBJECT, &[0]).is_none());
        assert!(!lost.report(&log, after, |_| false), "the object has been repaired");
        let failures = [before, foreign, after, after].map(|last| lost.report(&log, last, |_| true));
        assert_eq!(failures, [false, false, true, true]);
        let next = write(&mut log, 5, 4096);
        assert!(!lost.report(&log, next, |_| true));
    }

    #[test]
    fn a_write_that_has_left_the_log_fails_one_sync_of_every_session() {
        let mut log = OpLog::default();
        let trimmed = write(&mut log, 5, 0);
        log.trim(1);
        assert!(LostWrites::default().with(&log, 2..2, OBJECT, &[0]).is_none(), "it was synced");
        let mut lost = LostWrites::default().with(&log, 1..2, OBJECT, &[0]).expect("it may be lost");
        assert!(lost.report(&log, trimmed, |_| true));
        let failures = [6, 5, 6, 5].map(|session| {
            let last = write(&mut log, session, 4096);
            lost.report(&log, last, |_| true)
        });
        assert_eq!(failures, [true, true, false, false]);
        assert!(!lost.report(&log, Position { version: 2, sequence: 9 }, |_| true));
    }
}

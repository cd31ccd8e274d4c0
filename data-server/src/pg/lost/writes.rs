//! Writes whose blocks were lost before a sync covered them. That sync fails.

use protocol::SessionId;
use protocol::replication::{GroupObject, LogEntry, Position, Unit};
use serde::{Deserialize, Serialize};

use super::may_change;
use crate::pg::log::OpLog;

/// The oldest go first. A log has fewer entries.
const LOST_WRITES_MAX: usize = 4096;

#[derive(Clone, Debug, Serialize, Deserialize)]
struct LostWrite {
    position: Position,
    session: SessionId,
    object: GroupObject,
    /// The end of the log when a sync first failed for it. Whoever names a later write has been told.
    #[serde(skip)]
    reported_at: Option<u64>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(in crate::pg) struct LostWrites(Vec<LostWrite>);

impl LostWrites {
    /// These and the `unsynced` writes to the blocks, unless that adds nothing.
    pub(in crate::pg) fn with<'a>(
        &self,
        unsynced: impl Iterator<Item = &'a LogEntry>,
        object: GroupObject,
        blocks: &[u32],
    ) -> Option<Self> {
        let is_new = |entry: &&LogEntry| {
            entry.op.unit() == Unit::Object(object)
                && blocks.iter().any(|block| may_change(&entry.op, *block))
                && self.0.iter().all(|known| known.position != entry.position)
        };
        let lost = |entry: &LogEntry| {
            Some(LostWrite {
                position: entry.position,
                session: entry.request?.session,
                object,
                reported_at: None,
            })
        };
        let mut all = self.0.clone();
        all.extend(unsynced.filter(is_new).filter_map(lost));
        (all.len() > self.0.len()).then(|| Self(all.split_off(all.len().saturating_sub(LOST_WRITES_MAX))))
    }

    /// Whether a sync fails whose client's last write of a configuration is `last`.
    pub(in crate::pg) fn report(
        &mut self,
        log: &OpLog,
        last: Position,
        is_lost: impl Fn(GroupObject) -> bool,
    ) -> bool {
        let writer = log.entry(last.sequence).and_then(|entry| entry.request);
        let is_covered = |write: &&mut LostWrite| {
            write.position.version == last.version
                && (write.position.sequence..=write.reported_at.unwrap_or(u64::MAX)).contains(&last.sequence)
                && writer.is_none_or(|writer| writer.session == write.session)
                && is_lost(write.object)
        };
        let mut fails = false;
        for write in self.0.iter_mut().filter(is_covered) {
            write.reported_at.get_or_insert(log.head().sequence);
            fails = true;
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
        let mut lost = LostWrites::default().with(log.after(0), OBJECT, &[0]).expect("one is lost");
        assert_eq!(postcard::to_stdvec(&lost), Ok(vec![1, 1, 2, 5, 7, 9]), "the stored form");
        assert!(lost.with(log.after(0), OBJECT, &[0]).is_none());
        assert!(!lost.report(&log, after, |_| false), "the object has been repaired");
        let failures = [before, foreign, after, after].map(|last| lost.report(&log, last, |_| true));
        assert_eq!(failures, [false, false, true, true]);
        let next = write(&mut log, 5, 4096);
        assert!(!lost.report(&log, next, |_| true));
    }
}

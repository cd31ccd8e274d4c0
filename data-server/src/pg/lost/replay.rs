//! Rebuilding a corrupt block from a member's older copy and the operations since.
//!
//! The result is a candidate, which counts only if it matches the block's checksum.

use std::collections::BTreeMap;

use bytes::Bytes;
use protocol::replication::{GroupObject, LogEntry, LogOp, Position, Unit};

use super::{BLOCK, may_change};
use crate::pg::log::OpLog;
use crate::pg::types::Settings;

/// The bytes of the writes that a primary's members may lack, for one window at most. They are not stored.
#[derive(Debug, Default)]
pub(in crate::pg) struct Payloads {
    writes: BTreeMap<Position, Bytes>,
    bytes: usize,
}

impl Payloads {
    /// Returns whether the payload is kept now and was not before.
    pub(in crate::pg) fn keep(&mut self, position: Position, payload: &Bytes, settings: &Settings) -> bool {
        if payload.is_empty() || self.writes.contains_key(&position) {
            return false;
        }
        self.writes.insert(position, payload.clone());
        self.bytes += payload.len();
        while self.writes.len() > settings.window_ops
            || (self.writes.len() > 1 && self.bytes > settings.window_bytes)
        {
            self.release_oldest();
        }
        self.writes.contains_key(&position)
    }

    /// Enough members have everything up to this sequence.
    pub(in crate::pg) fn release(&mut self, committed: u64) {
        while self.writes.keys().next().is_some_and(|oldest| oldest.sequence <= committed) {
            self.release_oldest();
        }
    }

    fn release_oldest(&mut self) {
        self.bytes -= self.writes.pop_first().map_or(0, |(_, payload)| payload.len());
    }

    /// The whole block after the last operations, given its `older` bytes. Those may already show some of the operations.
    pub(in crate::pg) fn replay(&self, log: &OpLog, object: GroupObject, block: u32, older: &[u8]) -> Bytes {
        let changes =
            |entry: &&LogEntry| entry.op.unit() == Unit::Object(object) && may_change(&entry.op, block);
        let entries: Vec<&LogEntry> = log.after(0).filter(changes).collect();
        let payload = |entry: &LogEntry| self.writes.get(&entry.position).map_or(&[][..], Bytes::as_ref);
        let mut replayable = entries.rsplit(|entry| payload(entry).len() != entry.op.payload_len());
        let mut bytes = older.to_vec();
        bytes.resize(BLOCK as usize, 0);
        for entry in replayable.next().unwrap_or_default() {
            apply(&mut bytes, block * BLOCK, &entry.op, payload(entry));
        }
        bytes.into()
    }
}

/// Applies an operation to the block that begins at `start`.
fn apply(block: &mut [u8], start: u32, op: &LogOp, payload: &[u8]) {
    let (LogOp::Write { cut, offset, length, .. } | LogOp::Zero { cut, offset, length, .. }) = *op else {
        return;
    };
    let within = |offset: u32| offset.saturating_sub(start).min(BLOCK) as usize;
    block[within(cut.unwrap_or(u32::MAX))..].fill(0);
    let changed = &mut block[within(offset)..within(offset + length)];
    let skipped = start.saturating_sub(offset) as usize;
    match payload.get(skipped..skipped + changed.len()) {
        Some(written) => changed.copy_from_slice(written),
        None => changed.fill(0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use protocol::InodeId;

    const OBJECT: GroupObject = GroupObject { inode: InodeId(1), chunk: 0 };

    fn at(sequence: u64) -> Position {
        Position { version: 1, sequence }
    }

    #[test]
    fn the_operations_after_the_last_unknown_payload_are_replayed() {
        let write =
            |offset, length, cut| LogOp::Write { object: OBJECT, cut, truncate_seq: 0, offset, length };
        let zero =
            |offset, length| LogOp::Zero { object: OBJECT, cut: None, truncate_seq: 0, offset, length };
        let history = [
            (zero(BLOCK, 8), ""),
            (write(BLOCK, 8, None), ""),
            (write(BLOCK - 2, 4, None), "WXYZ"),
            (write(0, 8, None), ""),
            (zero(BLOCK + 1, 2), ""),
            (write(BLOCK + 6, 1, Some(BLOCK + 5)), "!"),
        ];
        let (mut log, mut payloads) = (OpLog::default(), Payloads::default());
        for (sequence, (op, payload)) in (1..).zip(history) {
            log.append(LogEntry { position: at(sequence), request: None, op, allocated: 0 });
            payloads.keep(at(sequence), &payload.into(), &Settings::default());
        }
        for older in [b"abcdefgh", b"YZcdefgh"] {
            assert_eq!(payloads.replay(&log, OBJECT, 1, older)[..9], *b"Y\0\0de\0!\0\0");
        }
    }

    #[test]
    fn only_the_last_window_is_kept() {
        let settings = Settings { window_ops: 3, window_bytes: 5, ..Settings::default() };
        let mut payloads = Payloads::default();
        assert!((1..=5).all(|sequence| payloads.keep(at(sequence), &"a".into(), &settings)));
        assert!(!payloads.keep(at(1), &"a".into(), &settings));
        assert_eq!(payloads.bytes, 3);
        payloads.keep(at(6), &"bcde".into(), &settings);
        assert_eq!(payloads.bytes, 5);
        payloads.release(5);
        assert_eq!(payloads.bytes, 4);
    }
}

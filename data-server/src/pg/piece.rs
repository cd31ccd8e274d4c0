//! How a piece of a backfill changes a member's copy of its object.
//!
//! A piece replaces only its own range. The rest of the old copy stays until its turn: the primary may need it for a repair.

use std::ops::Range;

use bytes::Bytes;
use protocol::crc32c::crc32c;
use protocol::replication::Push;

use super::lost;
use super::types::Context;
use crate::store::{BLOCK_BYTES, LostBlock, ObjectKey, Op, StoreError};

const BLOCK: u32 = BLOCK_BYTES as u32;

/// Marks the range of a piece with an empty segment at each end. An older member writes nothing for those.
pub(super) fn bounded(range: Range<u32>, segments: Vec<(u32, u32)>) -> Vec<(u32, u32)> {
    [(range.start, 0)].into_iter().chain(segments).chain([(range.end, 0)]).collect()
}

/// A piece that has arrived for the object `key`.
pub(super) struct Piece<'a> {
    pub(super) key: ObjectKey,
    pub(super) push: &'a Push,
}

impl Piece<'_> {
    /// Clears the blocks that begin in it. `is_damaged`: an operation has met a corrupt block in the old copy.
    pub(super) fn clear(&self, cx: &mut Context<'_>, is_damaged: bool) -> Result<Vec<Op>, StoreError> {
        let Self { key, push } = *self;
        let [(start, 0), .., (end, 0)] = push.segments[..] else {
            return Ok(Vec::from_iter(push.first.then_some(Op::Delete { key })));
        };
        let Some(old) = cx.store.info(key)? else { return Ok(Vec::new()) };
        let size = old.size as u32;
        let [start, end] = [start, if push.last.is_some() { size } else { end }]
            .map(|offset| offset.min(size).next_multiple_of(BLOCK));
        // Operations apply from the first piece on. They need an object without corrupt blocks, and with the primary's
        // truncation sequence, which only a new object can lower.
        if push.first && (is_damaged || old.truncate_seq > push.truncate_seq) {
            let (rest, _) = lost::read_around(cx, key, end..size)?;
            return Ok(vec![Op::Delete { key }, self.write(end, rest)]);
        }
        let zero =
            || Op::Zero { key, offset: start.into(), len: (end - start).into(), version: push.changed };
        Ok(Vec::from_iter((start < end).then(zero)))
    }

    /// Creates the object and writes the segments.
    pub(super) fn writes(&self, mut payload: Bytes) -> impl Iterator<Item = Op> {
        let creation = (self.push.last != Some(None)).then_some((0, 0));
        let segments = self.push.segments.iter().copied().filter(|(_, length)| *length > 0);
        let write = move |(offset, length)| self.write(offset, payload.split_to(length as usize));
        creation.into_iter().chain(segments).map(write)
    }

    /// Takes those blocks out of `lost` that are valid in the old copy, and writes them again.
    pub(super) fn rescue(
        &self,
        cx: &mut Context<'_>,
        lost: &mut Vec<LostBlock>,
    ) -> Result<Vec<Op>, StoreError> {
        let mut writes = Vec::new();
        for candidate @ LostBlock { key, block, crc } in std::mem::take(lost) {
            let is_same = cx.store.checksum(key, block)? == Some(crc);
            match is_same.then(|| cx.store.read(key, (block * BLOCK).into(), BLOCK_BYTES)) {
                Some(Ok(Some(own))) => writes.push(self.write(block * BLOCK, own.data)),
                None | Some(Ok(None) | Err(StoreError::Corrupt { .. })) => lost.push(candidate),
                Some(Err(error)) => return Err(error),
            }
        }
        Ok(writes)
    }

    fn write(&self, offset: u32, data: Bytes) -> Op {
        let (crc, truncate_seq, version) = (crc32c(&data), self.push.truncate_seq, self.push.changed);
        Op::Write { key: self.key, offset: offset.into(), data, crc, truncate_seq, version }
    }
}

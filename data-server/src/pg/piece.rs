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

    /// Takes those blocks out of `lost` that are valid in the old copy, and writes them again. Older versions of the others
    /// are saved for the operator.
    pub(super) fn rescue(
        &self,
        cx: &mut Context<'_>,
        lost: &mut Vec<LostBlock>,
    ) -> Result<Vec<Op>, StoreError> {
        let (mut writes, mut older) = (Vec::new(), Vec::new());
        for candidate @ LostBlock { key, block, crc } in std::mem::take(lost) {
            let offset = block * BLOCK;
            let own = match cx.store.read(key, offset.into(), BLOCK_BYTES) {
                Err(StoreError::Corrupt { .. }) => Bytes::new(),
                read => read?.map(|own| own.data).unwrap_or_default(),
            };
            if !own.is_empty() && cx.store.checksum(key, block)? == Some(crc) {
                writes.push(self.write(offset, own));
                continue;
            }
            lost.push(candidate);
            if own.iter().any(|byte| *byte != 0) {
                // Only a write of its whole length can replace a lost block.
                let length =
                    self.push.last.flatten().map_or(BLOCK, |size| BLOCK.min(size.saturating_sub(offset)));
                let mut own = own.to_vec();
                own.resize(length as usize, 0);
                older.push((offset, own.into()));
            }
        }
        if !older.is_empty() {
            cx.store.save_older_blocks(self.key, self.push.changed, &older)?;
        }
        Ok(writes)
    }

    fn write(&self, offset: u32, data: Bytes) -> Op {
        let (crc, truncate_seq, version) = (crc32c(&data), self.push.truncate_seq, self.push.changed);
        Op::Write { key: self.key, offset: offset.into(), data, crc, truncate_seq, version }
    }
}

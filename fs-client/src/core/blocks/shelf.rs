//! Blocks by file and offset, and their eviction by second chance. They have any alignment, and do not overlap.

use bytes::Bytes;
use protocol::InodeId;
use std::collections::BTreeMap;
use std::ops::{Bound, Range};

/// Each block owns its allocation, so a write into one copies the rest of it.
const BLOCK_BYTES_MAX: usize = 32 << 10;
/// Estimated bytes of a block beside its contents.
const BLOCK_OVERHEAD: usize = 160;
/// A read of more blocks is joined, as one system call has to take them.
const PARTS_MAX: usize = 64;

struct Block {
    bytes: Bytes,
    /// It was cached or read since eviction last came by.
    is_used: bool,
}

#[derive(Default)]
pub(super) struct Shelf {
    /// By the offset at which they end.
    blocks: BTreeMap<(InodeId, u64), Block>,
    pub(super) bytes: usize,
    hand: (InodeId, u64),
}

fn ending_after(inode: InodeId, offset: u64) -> impl std::ops::RangeBounds<(InodeId, u64)> {
    (Bound::Excluded((inode, offset)), Bound::Included((inode, u64::MAX)))
}

impl Shelf {
    pub(super) fn has(&self, inode: InodeId) -> bool {
        self.blocks.range(ending_after(inode, 0)).next().is_some()
    }

    pub(super) fn read(&mut self, inode: InodeId, mut range: Range<u64>) -> Option<Vec<Bytes>> {
        let (mut blocks, mut parts) = (self.blocks.range_mut(ending_after(inode, range.start)), Vec::new());
        while !range.is_empty() {
            let (&(_, end), block) = blocks.next()?;
            let start = end - block.bytes.len() as u64;
            parts.push(
                block
                    .bytes
                    .slice(range.start.checked_sub(start)? as usize..(end.min(range.end) - start) as usize),
            );
            (block.is_used, range.start) = (true, end);
        }
        Some(if parts.len() > PARTS_MAX { vec![parts.concat().into()] } else { parts })
    }

    pub(super) fn put(&mut self, inode: InodeId, offset: u64, bytes: &[u8]) {
        self.clear(inode, offset..offset + bytes.len() as u64);
        self.insert(inode, offset, bytes);
    }

    fn insert(&mut self, inode: InodeId, mut offset: u64, bytes: &[u8]) {
        for block in bytes.chunks(BLOCK_BYTES_MAX) {
            offset += block.len() as u64;
            self.bytes += block.len() + BLOCK_OVERHEAD;
            let replaced = self
                .blocks
                .insert((inode, offset), Block { bytes: Bytes::copy_from_slice(block), is_used: true });
            assert!(replaced.is_none(), "blocks do not overlap");
        }
    }

    fn remove(&mut self, key: (InodeId, u64)) -> Bytes {
        let block = self.blocks.remove(&key).expect("it was just found");
        self.bytes -= block.bytes.len() + BLOCK_OVERHEAD;
        block.bytes
    }

    pub(super) fn clear(&mut self, inode: InodeId, range: Range<u64>) {
        while !range.is_empty()
            && let Some((&(_, end), block)) = self.blocks.range(ending_after(inode, range.start)).next()
            && let start = end - block.bytes.len() as u64
            && start < range.end
        {
            let bytes = self.remove((inode, end));
            self.insert(inode, start, &bytes[..range.start.saturating_sub(start) as usize]);
            self.insert(inode, range.end, &bytes[(range.end.min(end) - start) as usize..]);
        }
    }

    pub(super) fn shrink_to(&mut self, bytes: usize) {
        while self.bytes > bytes {
            let Some((&key, block)) =
                self.blocks.range_mut((Bound::Excluded(self.hand), Bound::Unbounded)).next()
            else {
                assert!(!self.blocks.is_empty(), "only blocks are counted");
                self.hand = Default::default();
                continue;
            };
            self.hand = key;
            if !std::mem::take(&mut block.is_used) {
                self.remove(key);
            }
        }
    }
}

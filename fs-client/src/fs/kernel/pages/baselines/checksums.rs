//! What is left of evicted [baselines](super): four bytes for each page. Pure.

use crate::fuse::mount::PAGE_BYTES as PAGE;
use protocol::InodeId;
use protocol::crc32c::crc32c;
use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::ops::Range;

/// Pages in a block.
const BLOCK_PAGES: u64 = 64;
const BLOCK_BYTES: u64 = BLOCK_PAGES * PAGE as u64;
/// Blocks of one mount: about 45 MiB, for 32 GiB of pages. The oldest go first, as the kernel's pages do.
const BLOCKS_MAX: usize = 128 << 10;
const BLOCK_COST: usize = 360;

/// Of one page, with zeros after its end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Checksum(NonZeroU32);

impl Checksum {
    pub(super) fn of(page: &[u8]) -> Self {
        let sum = match page.len() {
            PAGE => crc32c(page),
            length => crc32c(&[page, &vec![0; PAGE - length]].concat()),
        };
        Self(NonZeroU32::new(sum).unwrap_or(NonZeroU32::MAX))
    }
}

#[derive(Debug)]
struct Block {
    /// Its key in [`Checksums::by_age`].
    age: u64,
    pages: Box<[Option<Checksum>; BLOCK_PAGES as usize]>,
}

/// Those of one mount.
#[derive(Debug, Default)]
pub(super) struct Checksums {
    /// By file and number.
    blocks: BTreeMap<(InodeId, u64), Block>,
    by_age: BTreeMap<u64, (InodeId, u64)>,
}

fn index(offset: u64) -> usize {
    (offset % BLOCK_BYTES) as usize / PAGE
}

impl Checksums {
    pub(super) fn get(&self, inode: InodeId, offset: u64) -> Option<Checksum> {
        self.blocks.get(&(inode, offset / BLOCK_BYTES))?.pages[index(offset)]
    }

    /// An estimate of their memory.
    pub(super) fn bytes(&self) -> usize {
        self.blocks.len() * BLOCK_COST
    }

    pub(super) fn put(&mut self, inode: InodeId, offset: u64, checksum: Checksum) {
        let (key, age) =
            ((inode, offset / BLOCK_BYTES), self.by_age.last_key_value().map_or(0, |(age, _)| age + 1));
        let block = self.blocks.entry(key).or_insert_with(|| Block { age, pages: Box::new([None; _]) });
        block.pages[index(offset)] = Some(checksum);
        if block.age + 1 == age {
            return;
        }
        self.by_age.remove(&std::mem::replace(&mut block.age, age));
        self.by_age.insert(age, key);
        if self.blocks.len() > BLOCKS_MAX
            && let Some((_, oldest)) = self.by_age.pop_first()
        {
            self.blocks.remove(&oldest);
        }
    }

    /// Forgets those of the pages that touch `range`.
    pub(super) fn forget(&mut self, inode: InodeId, range: &Range<u64>) {
        let keys = (inode, range.start / BLOCK_BYTES)..=(inode, range.end / BLOCK_BYTES);
        let emptied = self.blocks.extract_if(keys, |(_, number), block| {
            for (start, page) in (number * BLOCK_BYTES..).step_by(PAGE).zip(block.pages.iter_mut()) {
                page.take_if(|_| start < range.end && range.start < start + PAGE as u64);
            }
            block.pages.iter().all(Option::is_none)
        });
        emptied.for_each(|(_, block)| _ = self.by_age.remove(&block.age));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_go_at_the_limit_and_all_go_with_their_file() {
        let (mut checksums, file, sum) = (Checksums::default(), InodeId(9), Checksum::of(b"x"));
        for block in (0..BLOCKS_MAX as u64).chain([0, BLOCKS_MAX as u64]) {
            checksums.put(file, block * BLOCK_BYTES, sum);
        }
        assert_eq!(
            [0, 1, 2].map(|block| checksums.get(file, block * BLOCK_BYTES)),
            [Some(sum), None, Some(sum)]
        );
        checksums.forget(file, &(1..u64::MAX));
        assert!(checksums.blocks.is_empty() && checksums.by_age.is_empty());
    }
}

//! Free space goes back to the file system, where others may need it.
//!
//! The extent files are cut into granules. One that is wholly free can be *absent*: a hole, which the allocator withholds.
//! It gets its blocks again before another file is made. Which granules are absent is not stored: when the store opens, the
//! free granules of a file with holes are made so.

use std::io;
use std::sync::atomic::Ordering;

use super::alloc::Allocator;
use super::core::Core;
use super::extents::{ExtentFiles, locked};
use super::object::Run;
use super::types::BLOCK_BYTES;

const BLOCK: u64 = BLOCK_BYTES as u64;
/// Most granules that go back after one checkpoint.
const RETURNED_AT_ONCE: u64 = 256;

impl ExtentFiles {
    /// Gives the allocator more blocks: an absent granule, or else a new file.
    pub(super) fn extend(&self, alloc: &mut Allocator) -> io::Result<()> {
        // Not left to the allocation: one that fails takes all free space for a moment.
        if self.growth_by_free_space()? == 0 {
            let why = "what is free is left to the index and to others, or no more files may be open";
            return Err(io::Error::new(io::ErrorKind::StorageFull, why));
        }
        let extended = self.allocate_more(alloc);
        self.is_growth_refused.store(extended.is_err(), Ordering::Relaxed);
        extended
    }

    fn allocate_more(&self, alloc: &mut Allocator) -> io::Result<()> {
        let mut absent = locked(&self.absent);
        let Some(start) = absent.first().copied() else {
            return self.make_file().map(|()| alloc.add_file());
        };
        let granule = Run { start, len: self.granule_blocks() };
        let (file, offset) = self.file_at(start)?;
        file.fill_hole(offset, self.granule_bytes())?;
        absent.remove(&start);
        alloc.restore(granule);
        Ok(())
    }

    /// A sixteenth of a file, unless files are small.
    pub(super) fn granule_blocks(&self) -> u32 {
        let blocks = (self.file_bytes / BLOCK) as u32;
        if blocks.is_multiple_of(16 * 64) { blocks / 16 } else { blocks }
    }

    pub(super) fn granule_bytes(&self) -> u64 {
        u64::from(self.granule_blocks()) * BLOCK
    }

    /// Makes a hole of a granule that the allocator withholds. `false` if the file system cannot.
    fn punch(&self, granule: Run) -> bool {
        let punched =
            self.file_at(granule.start).and_then(|(file, at)| file.punch_hole(at, self.granule_bytes()));
        punched.is_ok_and(|()| locked(&self.absent).insert(granule.start))
    }

    /// The store opens: every granule that the allocator hands out has to have its blocks.
    pub(super) fn find_absent(&self, alloc: &mut Allocator) {
        let (len, per_file) = (self.granule_blocks(), u64::from(alloc.blocks_per_file()));
        for first in (0..self.count() as u64).map(|number| number * per_file) {
            let Some((file, _)) = self.file_at(first).ok().filter(|(file, _)| file.has_holes()) else {
                continue;
            };
            for granule in (first..first + per_file).step_by(len as usize).map(|start| Run { start, len }) {
                if alloc.is_free(granule) && self.punch(granule) {
                    alloc.withhold(granule);
                } else if let Err(error) =
                    file.fill_hole((granule.start - first) * BLOCK, self.granule_bytes())
                {
                    tracing::warn!(
                        "a part of an extent file cannot be preallocated: {error}; free space on its filesystem"
                    );
                }
            }
        }
    }
}

/// How many of its `free` bytes a store gives back that has `used` others. Its file system `lacks` so many of what the store
/// should leave free. One file stays in any case.
fn surplus(free: u64, used: u64, lacks: u64, file_bytes: u64) -> u64 {
    let unneeded = free.saturating_sub(file_bytes + used / 16);
    let needed_elsewhere = lacks.min(free.saturating_sub(file_bytes / 4));
    unneeded.max(needed_elsewhere).min((free + used).saturating_sub(file_bytes))
}

impl Core {
    /// After a checkpoint: what is free then is free after a power failure too.
    pub(super) fn give_back(&self) {
        let (extents, lacks) = (&self.extents, self.extents.lacking());
        let (len, granule_bytes) = (extents.granule_blocks(), extents.granule_bytes());
        let state = self.state();
        let used = state.alloc.allocated_blocks() * BLOCK;
        let bytes = surplus(
            extents.bytes().saturating_sub(used),
            used,
            lacks.next_multiple_of(granule_bytes),
            extents.file_bytes,
        );
        let count = (bytes / granule_bytes).min(RETURNED_AT_ONCE);
        let starts =
            (0..state.alloc.total_blocks() / u64::from(len)).rev().map(|number| number * u64::from(len));
        let granules = starts.map(|start| Run { start, len }).filter(|granule| state.alloc.is_free(*granule));
        let granules: Vec<Run> = granules.take(count as usize).collect();
        drop(state);
        for granule in granules {
            let mut state = self.state();
            if !state.alloc.is_free(granule) {
                continue;
            }
            state.alloc.withhold(granule);
            drop(state);
            if !extents.punch(granule) {
                return self.state().alloc.restore(granule);
            }
        }
    }
}

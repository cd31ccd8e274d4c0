//! Large cold reads, which another thread takes past the page cache and verifies before their group asks for them.
//!
//! The object may change in between. So the bytes count only if its version, its blocks and their checksums are still the same.

use super::core::Core;
use super::extents::locked;
use super::object::{Object, Run};
use super::types::{BLOCK_BYTES, ObjectInfo, ObjectKey, Piece};
use protocol::crc32c::crc32c_of_blocks;
use std::collections::{BTreeSet, VecDeque};

/// Less is cheaper through the page cache.
const BYTES_MIN: usize = 512 << 10;
/// Pieces that wait for their group. Beyond it the oldest goes.
const WAITING_MAX: usize = 32;
/// So many direct reads are remembered. A repeated one uses the page cache, so that popular files come from memory.
const REMEMBERED_MAX: usize = 16_384;

/// The state of a range that is one run of whole blocks.
#[derive(Debug, PartialEq)]
pub(super) struct Version {
    key: ObjectKey,
    info: ObjectInfo,
    run: Run,
    crcs: Vec<u32>,
}

impl Version {
    pub(super) fn of(key: ObjectKey, object: &Object, offset: u64, len: usize) -> Option<Self> {
        let is_whole = offset.is_multiple_of(BLOCK_BYTES as u64) && len.is_multiple_of(BLOCK_BYTES);
        if !is_whole || len < BYTES_MIN || offset.checked_add(len as u64)? > object.size {
            return None;
        }
        let (first, count) = ((offset / BLOCK_BYTES as u64) as u32, (len / BLOCK_BYTES) as u32);
        let run = object.mapped(first, first + count).next().filter(|extent| extent.run.len == count)?.run;
        Some(Self {
            key,
            info: object.info(),
            run,
            crcs: (first..first + count).map(|block| object.crc(block)).collect(),
        })
    }
}

#[derive(Debug, Default)]
pub(super) struct DirectReads {
    waiting: VecDeque<(Version, Piece)>,
    /// By their first physical block.
    remembered: BTreeSet<u64>,
}

impl DirectReads {
    fn is_first(&mut self, run: Run) -> bool {
        if self.remembered.len() >= REMEMBERED_MAX {
            self.remembered.clear();
        }
        self.remembered.insert(run.start)
    }

    pub(super) fn take(&mut self, version: &Version) -> Option<Piece> {
        let index = self.waiting.iter().position(|(read, _)| read.run == version.run)?;
        self.waiting.remove(index).filter(|(read, _)| read == version).map(|(_, piece)| piece)
    }

    /// Blocks until the range waits for its group. `None` if that has to read it, and to find out what is wrong.
    pub(super) fn fetch(core: &Core, version: Version) -> Option<()> {
        locked(&core.direct_reads).is_first(version.run).then_some(())?;
        let ((file, offset), len) =
            (core.extents.file_at(version.run.start).ok()?, version.crcs.len() * BLOCK_BYTES);
        let data = file.read_direct(offset, len).ok()?;
        // Asking whether the run is cold has cached its ends, and it would pass for warm.
        file.wont_need(offset, len as u64);
        let (crcs, crc) = crc32c_of_blocks(0, &data);
        let piece = (crcs == version.crcs).then_some(Piece { data, crc, info: version.info })?;
        let waiting = &mut locked(&core.direct_reads).waiting;
        waiting.truncate(WAITING_MAX - 1);
        waiting.push_front((version, piece));
        Some(())
    }
}

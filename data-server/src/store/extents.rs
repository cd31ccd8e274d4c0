//! The extent files: one space of physical blocks, cut into preallocated files.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet, VecDeque},
    io,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError, RwLock,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use protocol::data::PlacedPart;

use super::{
    disk::{Disk, DiskFile},
    types::{BLOCK_BYTES, StoreError},
};

/// The disk is told to begin writing when this many neighbouring bytes have gathered.
const WRITEBACK_BYTES: u64 = 1 << 20;
/// Large contents leave the page cache when so many more have been written. Who writes a long file then uses the same pages again
/// and again: they take nothing from what is being read, and fresh ones cost a virtual machine four times as much.
const CACHED_BYTES: u64 = 32 << 20;
/// Bytes of one system call. A larger one has the kernel look for as much memory in one piece for its page cache, and that
/// is what a virtual machine has given back to its host: the first touch of it takes five times as long as the copy.
const WRITE_BYTES_MAX: usize = 128 << 10;
/// Files that a checkpoint has open at once.
const SYNCED_AT_ONCE: usize = 256;
/// Bytes of the file system that no new file takes, or a hundredth of the store if that is more: the index doubles when it
/// grows, and a checkpoint that finds no space ends the store.
const INDEX_RESERVE_BYTES: u64 = 64 << 20;
/// A store that runs out of blocks looks at the free space of its file system whenever it has taken so much more.
const LOOK_EVERY_BYTES: u64 = 256 << 10;

/// Takes a lock even if a thread panicked while holding it: every structure behind the store's locks is consistent
/// between statements, and the store is failed by then anyway.
pub(super) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[derive(Debug)]
pub(super) struct ExtentFiles {
    disk: Arc<dyn Disk>,
    pub(super) file_bytes: u64,
    files_max: u64,
    /// The first blocks of the granules that were [given back](super::spare).
    pub(super) absent: Mutex<BTreeSet<u64>>,
    /// Bytes of the file system that are left to others, once the store has a file.
    pub(super) left_free: AtomicU64,
    files: RwLock<Vec<Arc<dyn DiskFile>>>,
    /// Files written to since their last sync.
    unsynced: Mutex<Unsynced>,
    /// Written last, and not handed to the disk yet.
    behind: Mutex<Behind>,
    /// Handed to it, and still in the page cache.
    cached: Mutex<Cached>,
    /// Reads that the disk refused since the last one that it did not.
    refused_reads: AtomicU32,
    could_grow_at: Mutex<Option<u64>>,
    /// The file system has refused the last allocation although it shows free space, as under a quota.
    pub(super) is_growth_refused: AtomicBool,
}

/// A range of bytes of the whole space.
#[derive(Clone, Copy, Debug, Default)]
struct Behind {
    at: u64,
    len: u64,
}

/// The latest ranges, [`CACHED_BYTES`] at most.
#[derive(Debug, Default)]
struct Cached {
    ranges: VecDeque<Behind>,
    bytes: u64,
}

impl Cached {
    /// Adds one; returns those that give way.
    fn add(&mut self, range: Behind) -> impl Iterator<Item = Behind> {
        self.ranges.extend((range.len > 0).then_some(range));
        self.bytes += range.len;
        std::iter::from_fn(|| {
            let oldest = self.ranges.pop_front_if(|_| self.bytes > CACHED_BYTES)?;
            self.bytes -= oldest.len;
            Some(oldest)
        })
    }
}

#[derive(Debug, Default)]
struct Unsynced {
    files: BTreeSet<usize>,
    directory: bool,
}

impl ExtentFiles {
    /// Opens the files that exist, completing one whose creation was interrupted. One that cannot be completed, as
    /// the file system is full, holds nothing yet: it is made again when it is needed.
    pub(super) fn open(disk: Arc<dyn Disk>, file_bytes: u64, files_max: u64) -> Result<Self, StoreError> {
        let this = Self {
            disk,
            file_bytes,
            files_max,
            absent: Mutex::default(),
            left_free: AtomicU64::new(0),
            files: RwLock::default(),
            unsynced: Mutex::default(),
            behind: Mutex::default(),
            cached: Mutex::default(),
            refused_reads: AtomicU32::new(0),
            could_grow_at: Mutex::default(),
            is_growth_refused: AtomicBool::new(false),
        };
        let failed = |error: io::Error| StoreError::io("open the extent files", &error);
        while let Some(file) = this.disk.open(&file_name(this.count()), false).map_err(failed)? {
            if file.len().map_err(failed)? != file_bytes
                && let Err(error) = file.allocate(file_bytes)
            {
                tracing::warn!(
                    "the last extent file cannot be preallocated: {error}; free space on its filesystem"
                );
                file.set_len(0).map_err(failed)?;
                break;
            }
            // What the previous process wrote may still be in the page cache only, and so may the file's name.
            this.add(file);
        }
        Ok(this)
    }

    pub(super) fn count(&self) -> usize {
        self.files.read().unwrap_or_else(PoisonError::into_inner).len()
    }

    /// Of all files, without their absent granules.
    pub(super) fn bytes(&self) -> u64 {
        let absent = self.absent_bytes();
        self.count() as u64 * self.file_bytes - absent
    }

    fn absent_bytes(&self) -> u64 {
        locked(&self.absent).len() as u64 * self.granule_bytes()
    }

    fn index_reserve(&self) -> u64 {
        INDEX_RESERVE_BYTES.max(self.bytes() / 100)
    }

    /// What the store does not take of its file system, unless for its first file.
    fn reserve(&self) -> u64 {
        self.index_reserve().max(self.left_free.load(Ordering::Relaxed))
    }

    /// By how many bytes the file system has less free than that.
    pub(super) fn lacking(&self) -> u64 {
        self.disk.free_bytes().map_or(0, |free| self.reserve().saturating_sub(free))
    }

    /// The file that has a block, and the block's offset in it.
    pub(super) fn file_at(&self, block: u64) -> io::Result<(Arc<dyn DiskFile>, u64)> {
        let (number, offset, _) = self.locate(block * BLOCK_BYTES as u64, 1);
        Ok((self.file(number)?, offset))
    }

    /// Of as many files as may be open.
    pub(super) fn bytes_max(&self) -> u64 {
        self.files_max.saturating_mul(self.file_bytes)
    }

    /// The capacity without a setting: its files, and all that is free less a fiftieth for the index.
    pub(super) fn possible_bytes(&self) -> io::Result<u64> {
        Ok((self.disk.free_bytes()? / 50 * 49 + self.bytes()).min(self.bytes_max()))
    }

    /// Whether another file could be made, with so many bytes left in those there are. A yes holds until
    /// [`LOOK_EVERY_BYTES`] of them are taken, or until the next look at the [growth](Self::growth): every write asks, several times.
    pub(super) fn could_grow_at(&self, left: u64) -> bool {
        let left = left / LOOK_EVERY_BYTES;
        let is_known = *locked(&self.could_grow_at) == Some(left);
        let can_grow = is_known || self.growth().map_or(true, |bytes| bytes > 0);
        *locked(&self.could_grow_at) = can_grow.then_some(left);
        can_grow
    }

    /// Bytes of the absent granules that could come back, and of all the files that could be made then.
    pub(super) fn growth(&self) -> io::Result<u64> {
        if self.is_growth_refused() { Ok(0) } else { self.growth_by_free_space() }
    }

    pub(super) fn is_growth_refused(&self) -> bool {
        self.is_growth_refused.load(Ordering::Relaxed)
    }

    /// The [growth](Self::growth) that the file system's free space promises.
    pub(super) fn growth_by_free_space(&self) -> io::Result<u64> {
        *locked(&self.could_grow_at) = None;
        let free = self.disk.free_bytes()?;
        let first_file = self
            .growth_into(free.saturating_sub(self.index_reserve()))
            .min(self.file_bytes.saturating_sub(self.bytes()));
        Ok(self.growth_into(free.saturating_sub(self.reserve())).max(first_file))
    }

    fn growth_into(&self, free: u64) -> u64 {
        let absent = self.absent_bytes();
        let Some(left) = free.checked_sub(absent) else { return free - free % self.granule_bytes() };
        let files = (left / self.file_bytes).min(self.files_max.saturating_sub(self.count() as u64));
        absent + files * self.file_bytes
    }

    /// Preallocates one more file, or takes no space at all. Durable with the next [`sync`](Self::sync), like what is written into it.
    pub(super) fn make_file(&self) -> io::Result<()> {
        let file = self.disk.open(&file_name(self.count()), true)?.ok_or(io::ErrorKind::NotFound)?;
        if let Err(error) = file.allocate(self.file_bytes) {
            file.set_len(0)?;
            return Err(error);
        }
        self.add(file);
        Ok(())
    }

    fn add(&self, file: Arc<dyn DiskFile>) {
        // Neighbours here are mostly of other objects, and whoever reads would wait while the kernel makes room for them.
        file.read_nothing_ahead();
        let number = self.count();
        self.write_files().push(file);
        // Noted when it is there: a sync that takes the note looks for the file.
        let mut unsynced = locked(&self.unsynced);
        unsynced.files.insert(number);
        unsynced.directory = true;
    }

    /// Fills `out` (whole blocks) from the physical block `start` on.
    pub(super) fn read(&self, start: u64, out: &mut [u8]) -> io::Result<()> {
        let mut at = start * BLOCK_BYTES as u64;
        let mut rest = out;
        while !rest.is_empty() {
            let (number, offset, len) = self.locate(at, rest.len());
            let (piece, after) = rest.split_at_mut(len);
            self.counted(self.file(number)?.read_at(offset, piece))?;
            at += len as u64;
            rest = after;
        }
        Ok(())
    }

    /// Appends `blocks` blocks from the physical block `start` on to `out`, which after an error may be longer by any part
    /// of them.
    pub(super) fn read_onto(&self, start: u64, blocks: u32, out: &mut Vec<u8>) -> io::Result<()> {
        let mut at = start * BLOCK_BYTES as u64;
        let end = at + u64::from(blocks) * BLOCK_BYTES as u64;
        while at < end {
            let (number, offset, len) = self.locate(at, (end - at) as usize);
            self.counted(self.file(number)?.read_onto(offset, len, out))?;
            at += len as u64;
        }
        Ok(())
    }

    fn counted(&self, read: io::Result<()>) -> io::Result<()> {
        let refused = if read.is_ok() { 0 } else { self.refused_reads().saturating_add(1) };
        self.refused_reads.store(refused, Ordering::Relaxed);
        read
    }

    /// How many in a row the disk has refused.
    pub(super) fn refused_reads(&self) -> u32 {
        self.refused_reads.load(Ordering::Relaxed)
    }

    /// Writes `data` (whole blocks) from the physical block `start` on; [`sync`](Self::sync) makes it durable.
    pub(super) fn write(&self, start: u64, data: &[u8]) -> io::Result<()> {
        let mut at = start * BLOCK_BYTES as u64;
        let mut rest = data;
        while !rest.is_empty() {
            let (number, offset, len) = self.locate(at, rest.len().min(WRITE_BYTES_MAX));
            let (piece, after) = rest.split_at(len);
            self.file(number)?.write_at(offset, piece)?;
            // Noted after the write: a sync that takes the note then covers the bytes.
            locked(&self.unsynced).files.insert(number);
            at += len as u64;
            rest = after;
        }
        Ok(())
    }

    /// Writes what these blocks hold once more, in pieces as long as they are neighbours.
    pub(super) fn write_again(&self, blocks: &[u64]) -> io::Result<()> {
        const BLOCKS_MAX: usize = WRITE_BYTES_MAX / BLOCK_BYTES;
        let mut bytes = vec![0; WRITE_BYTES_MAX];
        for run in blocks.chunk_by(|block, next| block + 1 == *next).flat_map(|run| run.chunks(BLOCKS_MAX)) {
            let piece = &mut bytes[..run.len() * BLOCK_BYTES];
            self.read(run[0], piece)?;
            self.write(run[0], piece)?;
        }
        Ok(())
    }

    /// Writes these blocks and makes them durable, whoever calls [`sync`](Self::sync) meanwhile: two callers of that would
    /// each miss what the other is still busy with.
    pub(super) fn write_durably(&self, blocks: &BTreeMap<u64, Bytes>) -> io::Result<()> {
        let file_blocks = self.file_bytes / BLOCK_BYTES as u64;
        let mut numbers: Vec<usize> = blocks.keys().map(|block| (block / file_blocks) as usize).collect();
        numbers.dedup();
        for numbers in numbers.chunks(SYNCED_AT_ONCE) {
            // Everything is on its way before the first is waited for: the disk has its own order.
            let files = numbers.iter().map(|number| self.write_file(*number, blocks));
            let files: Vec<_> = files.collect::<io::Result<_>>()?;
            files.iter().try_for_each(|file| file.sync())?;
        }
        Ok(())
    }

    /// Writes those of one file, which is opened once more for that and to be synced: Linux tells each open descriptor once
    /// that bytes did not reach the disk, so over a common one this sync and [`sync`](Self::sync) could take the error from each other.
    fn write_file(&self, number: usize, blocks: &BTreeMap<u64, Bytes>) -> io::Result<Arc<dyn DiskFile>> {
        let file_blocks = self.file_bytes / BLOCK_BYTES as u64;
        let first = number as u64 * file_blocks;
        let mut blocks = blocks.range(first..first + file_blocks).peekable();
        let file = self.disk.open(&file_name(number), false)?.ok_or(io::ErrorKind::NotFound)?;
        let (mut handed_over, mut gathered) = (0, 0);
        while let Some((start, bytes)) = blocks.next() {
            let mut piece = Cow::from(&bytes[..]);
            while piece.len() < WRITE_BYTES_MAX
                && let Some((_, bytes)) =
                    blocks.next_if(|(block, _)| **block == start + (piece.len() / BLOCK_BYTES) as u64)
            {
                piece.to_mut().extend_from_slice(bytes);
            }
            let offset = (start - first) * BLOCK_BYTES as u64;
            file.write_at(offset, &piece)?;
            gathered += piece.len();
            if gathered >= WRITE_BYTES_MAX || blocks.peek().is_none() {
                // Several at once, as telling the disk costs more than a block does; few, so that no sync waits behind them.
                let end = offset + piece.len() as u64;
                file.start_writeback(handed_over, end - handed_over);
                (handed_over, gathered) = (end, 0);
            }
        }
        Ok(file)
    }

    /// To be called after large contents were written: has the disk begin in time, so that a sync at the end of a
    /// long sequence does not find all of it still to be done.
    pub(super) fn write_behind(&self, start: u64, len: usize) {
        let new = Behind { at: start * BLOCK_BYTES as u64, len: len as u64 };
        let mut behind = locked(&self.behind);
        let gathered = if behind.at + behind.len == new.at {
            Behind { at: behind.at, len: behind.len + new.len }
        } else {
            self.start_writeback(*behind);
            new
        };
        if gathered.len >= WRITEBACK_BYTES {
            self.start_writeback(gathered);
            *behind = Behind { at: gathered.at + gathered.len, len: 0 };
        } else {
            *behind = gathered;
        }
    }

    fn start_writeback(&self, range: Behind) {
        self.hint(range.at, range.len, |file, offset, len| file.start_writeback(offset, len));
        for Behind { at, len } in locked(&self.cached).add(range) {
            self.hint(at, len, |file, offset, len| file.wont_need(offset, len));
        }
    }

    /// Where other processes find these blocks; `None` if they cannot.
    pub(super) fn place(&self, start: u64, blocks: u32, parts: &mut Vec<PlacedPart>) -> Option<()> {
        let mut at = start * BLOCK_BYTES as u64;
        let end = at + u64::from(blocks) * BLOCK_BYTES as u64;
        while at < end {
            let (number, offset, len) = self.locate(at, (end - at) as usize);
            let path = self.disk.path(&file_name(number))?;
            parts.push(PlacedPart { at: Some((path, offset)), blocks: (len / BLOCK_BYTES) as u32 });
            at += len as u64;
        }
        Some(())
    }

    /// Has the disk begin to read these blocks.
    pub(super) fn will_need(&self, start: u64, blocks: u32) {
        let (at, len) = (start * BLOCK_BYTES as u64, u64::from(blocks) * BLOCK_BYTES as u64);
        self.hint(at, len, |file, offset, len| file.will_need(offset, len));
    }

    /// Whether reading these blocks would wait for the disk, as far as the first and the last tell.
    pub(super) fn are_cold(&self, start: u64, blocks: u32) -> bool {
        let is_cold = |block: u64| {
            let (number, offset, _) = self.locate(block * BLOCK_BYTES as u64, 1);
            self.file(number).is_ok_and(|file| file.is_cold(offset))
        };
        is_cold(start) || (blocks > 1 && is_cold(start + u64::from(blocks) - 1))
    }

    fn hint(&self, mut at: u64, len: u64, give: impl Fn(&dyn DiskFile, u64, u64)) {
        let end = at + len;
        while at < end {
            let (number, offset, len) = self.locate(at, (end - at) as usize);
            let Ok(file) = self.file(number) else { return };
            give(&*file, offset, len as u64);
            at += len as u64;
        }
    }

    /// Makes everything that [`write`](Self::write) wrote before the call durable. One call at a time.
    pub(super) fn sync(&self) -> io::Result<()> {
        let unsynced = std::mem::take(&mut *locked(&self.unsynced));
        unsynced.files.iter().try_for_each(|number| self.file(*number)?.sync())?;
        if unsynced.directory {
            self.disk.sync_directory()?;
        }
        Ok(())
    }

    fn locate(&self, at: u64, len: usize) -> (usize, u64, usize) {
        let offset = at % self.file_bytes;
        let len = (len as u64).min(self.file_bytes - offset) as usize;
        ((at / self.file_bytes) as usize, offset, len)
    }

    fn file(&self, number: usize) -> io::Result<Arc<dyn DiskFile>> {
        let files = self.files.read().unwrap_or_else(PoisonError::into_inner);
        files.get(number).cloned().ok_or_else(|| io::Error::from(io::ErrorKind::NotFound))
    }

    fn write_files(&self) -> std::sync::RwLockWriteGuard<'_, Vec<Arc<dyn DiskFile>>> {
        self.files.write().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Name of an extent file.
pub(super) fn file_name(number: usize) -> String {
    format!("extents.{number:05}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_latest_contents_stay_in_the_page_cache() {
        let mut cached = Cached::default();
        let mut add = |at, len| cached.add(Behind { at, len }).map(|range| range.at).collect::<Vec<_>>();
        let quarter = CACHED_BYTES / 4;
        assert!((0..4).all(|at| add(at, quarter).is_empty()));
        assert_eq!(add(4, 2 * quarter), [0, 1]);
        assert_eq!(add(5, 0), [0; 0]);
    }
}

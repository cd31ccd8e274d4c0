//! The file below a redb database, with a checksum for every page.
//!
//! redb has checksums too, but looks at them only when it repairs a file. What rots in between would pass for the truth: a file that
//! is not there, a chunk that is a hole. So here every page is compared with its checksum whenever it is read.
//!
//! ```text
//! block       0            1 – 1022       1023         1024 – 2045    …     4096 bytes each
//! holds       checksums    redb's pages   checksums    redb's pages   …
//! checksums   "zabfs-cs", then a u32 for each of the 1022 pages behind: crc32c of the page xor that of a page of zeros
//! ```
//! A page that was never written is whole by that: zeros have checksum 0. redb's first page, its header, is not compared: it is
//! overwritten in place by parts, and redb looks at the checksums in it itself.
//!
//! Why no power failure makes a whole page look damaged: redb never overwrites a page that the last commit uses, so its checksum does
//! not change either, and a block of checksums that is torn between two sectors is right for it. Both are synced before a
//! commit that uses them counts, which holds for redb's two-phase commits only (`set_quick_repair`).
//!
//! A file that begins as redb's own was written before there were checksums, and is read as it is.

pub mod split;

use protocol::crc32c::crc32c;
use redb::{BackendError, StorageBackend};
use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};

const PAGE: usize = 4096;
const MAGIC: &[u8; 8] = b"zabfs-cs";
/// How a file of redb's own begins.
const PLAIN_MAGIC: &[u8; 4] = b"redb";
/// Pages behind one block of checksums.
const GROUP_PAGES: usize = (PAGE - MAGIC.len()) / 4;
const GROUP_BYTES: u64 = (GROUP_PAGES * PAGE) as u64;

/// See the module. `F` is the file below.
#[derive(Debug)]
pub struct CheckedFile<F> {
    file: F,
    /// `None`: the file has none.
    sums: Option<Mutex<Sums>>,
    is_damaged: Arc<AtomicBool>,
}

/// The checksums, 0.1 % of the file.
#[derive(Debug, Default)]
struct Sums {
    by_page: Vec<u32>,
    /// Groups whose block on disk is older.
    changed: BTreeSet<usize>,
    /// Pages written since the last sync.
    written: BTreeSet<usize>,
}

impl<F: StorageBackend> CheckedFile<F> {
    /// Over a file that is empty or was written by this. `is_damaged` is set once a page does not match.
    ///
    /// # Errors
    /// The disk, or `InvalidData`: it begins like no such file.
    pub fn open(file: F, is_damaged: Arc<AtomicBool>) -> io::Result<Self> {
        let blocks = file.len()? as usize / PAGE;
        let (full, rest) = (blocks / (GROUP_PAGES + 1), blocks % (GROUP_PAGES + 1));
        let pages = full * GROUP_PAGES + rest.saturating_sub(1);
        let mut by_page = Vec::with_capacity(pages);
        let mut block = [0; PAGE];
        for group in 0..pages.div_ceil(GROUP_PAGES) {
            file.read(sums_place(group), &mut block)?;
            if group == 0 && block.starts_with(PLAIN_MAGIC) {
                return Ok(Self { file, sums: None, is_damaged });
            }
            if group == 0 && !block.starts_with(MAGIC) {
                is_damaged.store(true, Ordering::Release);
                return Err(damaged("it does not begin like one"));
            }
            let (sums, _) = block[MAGIC.len()..].as_chunks();
            by_page.extend(sums.iter().copied().map(u32::from_le_bytes));
        }
        by_page.truncate(pages);
        let sums = Mutex::new(Sums { by_page, ..Sums::default() });
        Ok(Self { file, sums: Some(sums), is_damaged })
    }

    /// A sector that the disk cannot read is lost like one that rotted.
    fn read_checked(&self, sums: &Mutex<Sums>, offset: u64, out: &mut [u8]) -> Result<(), String> {
        self.read_unchecked(offset, out).map_err(|error| format!("the disk cannot read it: {error}"))?;
        match wrong_page(sums, offset, out) {
            Ok(None) => Ok(()),
            Ok(Some(page)) => Err(format!("page {page} does not match its checksum")),
            Err(error) => Err(error.to_string()),
        }
    }

    fn read_unchecked(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        for (place, range) in stretches(offset, out.len()) {
            self.file.read(place, &mut out[range])?;
        }
        Ok(())
    }

    /// Whether this was written already since the last sync. redb writes what does not fit into its cache, reads it back for
    /// the checksums of the pages above when it commits, and writes it once more as it is.
    fn is_written(&self, sums: &Mutex<Sums>, offset: u64, data: &[u8]) -> io::Result<bool> {
        let is_same = |(page, sum)| page > 0 && lock(sums).has_written(page, sum);
        if !checksums(offset, data)?.all(is_same) {
            return Ok(false);
        }
        let mut found = vec![0; data.len()];
        Ok(self.read_unchecked(offset, &mut found).is_ok() && found == data)
    }
}

/// The first page of `data` that is not what was written.
fn wrong_page(sums: &Mutex<Sums>, offset: u64, data: &[u8]) -> io::Result<Option<usize>> {
    let is_wrong = |page, sum| page > 0 && lock(sums).by_page.get(page) != Some(&sum);
    Ok(checksums(offset, data)?.find(|(page, sum)| is_wrong(*page, *sum)).map(|(page, _)| page))
}

fn lock(sums: &Mutex<Sums>) -> MutexGuard<'_, Sums> {
    sums.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<F: StorageBackend> StorageBackend for CheckedFile<F> {
    fn len(&self) -> Result<u64, BackendError> {
        match &self.sums {
            Some(sums) => Ok((lock(sums).by_page.len() * PAGE) as u64),
            None => self.file.len(),
        }
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let Some(sums) = &self.sums else { return self.file.read(offset, out) };
        if self.read_checked(sums, offset, out).is_ok() {
            return Ok(());
        }
        // What went wrong on the way from the disk does not go wrong twice.
        self.read_checked(sums, offset, out).map_err(|why| {
            self.is_damaged.store(true, Ordering::Release);
            damaged(&why).into()
        })
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        let Some(sums) = &self.sums else { return self.file.set_len(len) };
        let pages = pages_in(0, len)?.end;
        self.file.set_len(((pages + pages.div_ceil(GROUP_PAGES)) * PAGE) as u64)?;
        lock(sums).set_pages(pages);
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        let blocks = self.sums.as_ref().map(|sums| lock(sums).take_changed());
        for (group, block) in blocks.into_iter().flatten() {
            self.file.write(sums_place(group), &block)?;
        }
        self.file.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let Some(sums) = &self.sums else { return self.file.write(offset, data) };
        if self.is_written(sums, offset, data)? {
            return Ok(());
        }
        for (place, range) in stretches(offset, data.len()) {
            self.file.write(place, &data[range])?;
        }
        for (page, sum) in checksums(offset, data)? {
            lock(sums).set(page, sum)?;
        }
        Ok(())
    }

    fn close(&self) -> Result<(), BackendError> {
        self.file.close()
    }
}

impl Sums {
    fn set(&mut self, page: usize, sum: u32) -> io::Result<()> {
        *self.by_page.get_mut(page).ok_or(io::ErrorKind::UnexpectedEof)? = sum;
        self.changed.insert(page / GROUP_PAGES);
        self.written.insert(page);
        Ok(())
    }

    fn has_written(&self, page: usize, sum: u32) -> bool {
        self.written.contains(&page) && self.by_page.get(page) == Some(&sum)
    }

    fn set_pages(&mut self, pages: usize) {
        // The last group that stays is changed too: what is cut off may come back as zeros.
        let first = pages.min(self.by_page.len()) / GROUP_PAGES;
        self.by_page.resize(pages, 0);
        let groups = pages.div_ceil(GROUP_PAGES);
        self.changed.retain(|group| *group < groups);
        self.changed.extend(first..groups);
        self.written.split_off(&pages);
    }

    fn take_changed(&mut self) -> Vec<(usize, Vec<u8>)> {
        self.written.clear();
        let changed = std::mem::take(&mut self.changed);
        changed.into_iter().map(|group| (group, self.block(group))).collect()
    }

    fn block(&self, group: usize) -> Vec<u8> {
        let sums = self.by_page.iter().skip(group * GROUP_PAGES).take(GROUP_PAGES);
        let mut block = MAGIC.to_vec();
        block.extend(sums.flat_map(|sum| sum.to_le_bytes()));
        block.resize(PAGE, 0);
        block
    }
}

fn checksum(page: &[u8]) -> u32 {
    static OF_ZEROS: LazyLock<u32> = LazyLock::new(|| crc32c(&[0; PAGE]));
    crc32c(page) ^ *OF_ZEROS
}

/// The pages of a stretch, each with its checksum. The mutex is not held while they are computed.
fn checksums(offset: u64, data: &[u8]) -> io::Result<impl Iterator<Item = (usize, u32)>> {
    Ok(pages_in(offset, data.len() as u64)?.zip(data.chunks(PAGE).map(checksum)))
}

fn damaged(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the file is damaged: {why}"))
}

/// Where a group's block of checksums is.
fn sums_place(group: usize) -> u64 {
    group as u64 * (GROUP_BYTES + PAGE as u64)
}

/// The pages that a stretch covers: whole ones, except in the first.
fn pages_in(offset: u64, len: u64) -> io::Result<Range<usize>> {
    let (page, end) = (PAGE as u64, offset + len);
    if end > page && !(offset.is_multiple_of(page) && end.is_multiple_of(page)) {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    Ok((offset / page) as usize..end.div_ceil(page) as usize)
}

/// Where the parts of a stretch are in the file below, and which part of the buffer each is.
fn stretches(offset: u64, len: usize) -> impl Iterator<Item = (u64, Range<usize>)> {
    let mut at = 0;
    std::iter::from_fn(move || {
        let begin = offset + at as u64;
        let group = begin / GROUP_BYTES;
        let bytes = (len - at).min(((group + 1) * GROUP_BYTES - begin) as usize);
        at += bytes;
        (bytes > 0).then_some((begin + (group + 1) * PAGE as u64, at - bytes..at))
    })
}

#[cfg(test)]
mod tests;

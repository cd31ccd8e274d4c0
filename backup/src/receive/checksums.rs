//! Checksums of the files that a redo log is about to patch.
//!
//! After an interruption, each piece of a patched file has its old bytes, its new ones, or zeros. Anything else is an edit.
//! So are new zeros where the log changes nothing.

use crate::local::Handle;
use crate::step::Step;
use anyhow::Result;
use protocol::crc32c::crc32c;
use rangemap::RangeSet;
use rustix::fs::{self, OFlags, SeekFrom};
use rustix::io::Errno;
use std::fs::File;
use std::io::{BufReader, BufWriter, Read as _, Write as _};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;

pub(super) const CHECKSUMS: &[u8] = b"checksums";
const DRAFT: &[u8] = b"checksums-draft";
/// An interrupted write ends at a multiple of this.
const PAGE_BYTES: u64 = 4096;
/// The size of a piece where the log writes nothing.
const PIECE_BYTES: u64 = 1 << 20;
/// So many written bytes need one byte of checksums.
pub(super) const BYTES_PER_CHECKSUM_BYTE: u64 = PAGE_BYTES / 8;
/// The same for bytes that stay.
pub(super) const KEPT_BYTES_PER_CHECKSUM_BYTE: u64 = PIECE_BYTES / 8;

/// One pass over a log, before it is applied.
pub(super) enum Checksums {
    /// Nothing is patched yet.
    Recording(BufWriter<File>),
    Comparing(BufReader<File>),
}

impl Checksums {
    /// Compares if `scratch` has checksums, and otherwise records them.
    pub(super) fn open(scratch: &Handle) -> Result<Self> {
        if let Some(recorded) = scratch.find(CHECKSUMS)? {
            return Ok(Self::Comparing(BufReader::new(recorded.open(OFlags::RDONLY)?)));
        }
        scratch.remove(DRAFT)?;
        Ok(Self::Recording(BufWriter::new(scratch.create(DRAFT)?)))
    }

    /// Makes recorded checksums durable.
    pub(super) fn close(self, scratch: &Handle) -> Result<()> {
        let Self::Recording(mut draft) = self else { return Ok(()) };
        draft.flush().and_then(|()| draft.get_ref().sync_all())?;
        fs::renameat(&scratch.0, DRAFT, &scratch.0, CHECKSUMS)?;
        scratch.sync()
    }

    pub(super) fn remove(scratch: &Handle) -> Result<()> {
        scratch.remove(DRAFT).and_then(|()| scratch.remove(CHECKSUMS))
    }

    /// Whether these bytes were there before the patch. Both passes ask in the same order, and the second leaves some out.
    fn is_old(&mut self, place: [u64; 2], bytes: &[u8]) -> Result<bool> {
        let sums = [crc32c(place.map(u64::to_le_bytes).as_flattened()), crc32c(bytes)].map(u32::to_le_bytes);
        match self {
            Self::Recording(draft) => Ok(draft.write_all(sums.as_flattened()).map(|()| true)?),
            Self::Comparing(recorded) => {
                let (mut next, mut skipped) = ([0; 8], 0);
                while recorded.read_exact(&mut next).is_ok() {
                    skipped += 8;
                    if next == sums.as_flattened() {
                        return Ok(true);
                    }
                }
                // The following files need them.
                recorded.seek_relative(-skipped)?;
                Ok(false)
            }
        }
    }
}

/// One file, and the steps of the log that have been seen for it.
pub(super) struct PatchedFile {
    pub(super) item: u64,
    file: File,
    size: u64,
    new_sizes: Vec<u64>,
    holes: RangeSet<u64>,
    written: RangeSet<u64>,
    /// The examined pieces that are not all zeros.
    filled: u64,
    is_edited: bool,
}

impl PatchedFile {
    /// `None` for anything but a readable regular file.
    pub(super) fn open(file: &Handle, item: u64) -> Option<Self> {
        let file = file.open(OFlags::RDONLY).ok()?;
        let (size, [holes, written]) = (file.metadata().ok()?.len(), Default::default());
        Some(Self { item, file, size, new_sizes: Vec::new(), holes, written, filled: 0, is_edited: false })
    }

    /// Takes the file's next step. Returns whether an edit has been found.
    pub(super) fn shows_edit(&mut self, sums: &mut Checksums, step: &Step) -> Result<bool> {
        match step {
            Step::Resize(size) => self.new_sizes.push(*size),
            Step::Hole { offset, length } if offset.saturating_add(*length) > *offset => {
                self.holes.insert(*offset..offset.saturating_add(*length))
            }
            Step::Write { offset, bytes } if offset.saturating_add(bytes.len() as u64) > *offset => {
                let range = *offset..offset.saturating_add(bytes.len() as u64);
                self.written.insert(range.clone());
                self.examine(sums, range, Some(bytes))?;
            }
            Step::Attributes(_) => self.examine_rest(sums)?,
            _ => {}
        }
        Ok(self.is_edited)
    }

    /// Whether it has another size than the steps so far leave.
    pub(super) fn is_resized(&self) -> bool {
        self.new_sizes.last().is_some_and(|last| *last != self.size)
    }

    /// The log drops the old bytes from this offset on.
    fn cut(&self) -> u64 {
        self.new_sizes.iter().copied().min().unwrap_or(u64::MAX)
    }

    fn examine_rest(&mut self, sums: &mut Checksums) -> Result<()> {
        let mut cleared = std::mem::take(&mut self.holes);
        cleared.extend(Some(self.cut()..u64::MAX).filter(|tail| !tail.is_empty()));
        let kept: Vec<_> = (&cleared | &self.written).gaps(&(0..u64::MAX)).collect();
        self.written.iter().for_each(|range| cleared.remove(range.clone()));
        cleared.into_iter().try_for_each(|range| self.examine(sums, range, None))?;
        self.filled = 0;
        kept.into_iter().try_for_each(|range| self.examine(sums, range, None))?;
        self.is_edited |= !sums.is_old([self.item, u64::MAX], &self.filled.to_le_bytes())?;
        self.is_edited |=
            !self.new_sizes.contains(&self.size) && !sums.is_old([self.item, self.size], &[])?;
        Ok(())
    }

    /// A piece that cannot be read has nothing to lose.
    fn examine(&mut self, sums: &mut Checksums, range: Range<u64>, new: Option<&[u8]>) -> Result<()> {
        let (unit, mut start) = (if new.is_some() { PAGE_BYTES } else { PIECE_BYTES }, range.start);
        while start < range.end.min(self.size) && !self.is_edited {
            let data = match fs::seek(&self.file, SeekFrom::Data(start)) {
                Err(Errno::NXIO) => break,
                found => found.unwrap_or(start),
            };
            if data / unit > start / unit {
                start = data / unit * unit;
                continue;
            }
            let limit = if start < self.cut() { self.cut().min(range.end) } else { range.end };
            let end = (start + 1).next_multiple_of(unit).min(limit);
            let mut found = vec![0; (end.min(self.size) - start) as usize];
            if self.file.read_exact_at(&mut found, start).is_ok() {
                // Zeros at the end may be due to a new size.
                found.truncate(found.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1));
                self.filled += u64::from(!found.is_empty());
                let is_new = new.is_some_and(|new| new[(start - range.start) as usize..].starts_with(&found));
                self.is_edited |= !found.is_empty() && !is_new && !sums.is_old([self.item, start], &found)?;
            }
            start = end;
        }
        Ok(())
    }
}

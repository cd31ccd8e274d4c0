//! A redo log: steps in a file of the target, in the format of a stream.

use super::checksums::{BYTES_PER_CHECKSUM_BYTE, KEPT_BYTES_PER_CHECKSUM_BYTE};
use crate::local::Handle;
use crate::step::{Step, Transfer};
use crate::stream::{Reader, Writer};
use anyhow::Result;
use rustix::fs::{self, OFlags, SeekFrom};
use rustix::io::Errno;
use std::fs::File;
use std::io::{BufReader, BufWriter};

const BUFFER_BYTES: usize = 64 << 10;
/// The space that a new name or a partly written block may take.
const BLOCK_BYTES: u64 = 4096;

pub(crate) struct Log {
    writer: Writer<BufWriter<File>>,
    /// The free space that applying the steps needs, in bytes.
    pub(crate) growth: u64,
    /// The present version of the file that the current item changes.
    old: Option<File>,
}

impl Log {
    pub(crate) fn create(directory: &Handle, name: &[u8], transfer: Transfer) -> Result<Self> {
        directory.remove(name)?;
        let file = BufWriter::with_capacity(BUFFER_BYTES, directory.create(name)?);
        Ok(Self { writer: Writer::begin(file, transfer)?, growth: 0, old: None })
    }

    /// Names the file that the current item changes. Overwriting its data needs no space.
    pub(crate) fn overwrite(&mut self, file: &Handle) {
        self.old = file.open(OFlags::RDONLY).ok();
    }

    /// Counts the checksums of a file that will be patched.
    pub(super) fn count_checksums(&mut self, file: &Handle) -> Result<()> {
        self.growth += file.stat()?.st_blocks as u64 * 512 / KEPT_BYTES_PER_CHECKSUM_BYTE;
        Ok(())
    }

    pub(crate) fn append(&mut self, step: Step) -> Result<()> {
        let seek = |to| self.old.as_ref().map(|old| fs::seek(old, to));
        match &step {
            Step::Item(..) => self.old = None,
            Step::Resize(size) if seek(SeekFrom::Start(*size)) == Some(Err(Errno::INVAL)) => {
                return Err(Errno::FBIG.into());
            }
            Step::Write { offset, bytes } => {
                let stored = seek(SeekFrom::Hole(*offset))
                    .and_then(Result::ok)
                    .map_or(0, |hole| hole.saturating_sub(*offset));
                self.growth += (bytes.len() as u64).saturating_sub(stored).next_multiple_of(BLOCK_BYTES);
                self.growth += bytes.len() as u64 / BYTES_PER_CHECKSUM_BYTE;
            }
            Step::Make(_) => self.growth += BLOCK_BYTES,
            Step::Unstage(_) | Step::Link(_) | Step::LinkKept(_) => self.growth += BLOCK_BYTES / 16,
            _ => {}
        }
        self.writer.step(step)
    }

    /// Makes the log durable.
    pub(crate) fn end(self) -> Result<()> {
        Ok(self.writer.end()?.get_ref().sync_all()?)
    }

    pub(crate) fn read(
        directory: &Handle,
        name: &[u8],
        mut take: impl FnMut(Step) -> Result<()>,
    ) -> Result<()> {
        let mut reader =
            Reader::new(BufReader::with_capacity(BUFFER_BYTES, directory.child(name)?.open(OFlags::RDONLY)?));
        reader.begin()?;
        std::iter::from_fn(|| reader.step().transpose()).try_for_each(|step| take(step?))
    }
}

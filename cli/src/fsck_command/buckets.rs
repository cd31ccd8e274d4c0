//! Lists of records in one file without a name, which goes with the process.

use anyhow::Context as _;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// Bounds of a list's buffer, and so of the blocks in which it is written.
const BLOCK_BYTES_MIN: usize = 16 << 10;
const BLOCK_BYTES_MAX: usize = 256 << 10;
/// Bytes of all buffers together, if their least size allows it.
const BUFFER_BYTES: usize = 16 << 20;

const FULL: &str = "cannot write to the scratch directory; --scratch names another one";
const READ: &str = "cannot read what was written to the scratch directory";

#[derive(Clone, Default)]
struct Bucket {
    /// Offsets and lengths in the file. Each block holds whole records.
    blocks: Vec<(u64, usize)>,
    buffer: Vec<u8>,
}

/// See the module. A record is stored behind its length.
pub(super) struct Buckets {
    file: File,
    length: u64,
    buckets: Vec<Bucket>,
    block_bytes: usize,
}

impl Buckets {
    pub(super) fn new(dir: &Path, count: usize) -> anyhow::Result<Self> {
        let file =
            tempfile::tempfile_in(dir).with_context(|| format!("cannot make a file in {}", dir.display()))?;
        let block_bytes = (BUFFER_BYTES / count).clamp(BLOCK_BYTES_MIN, BLOCK_BYTES_MAX);
        Ok(Self { file, length: 0, buckets: vec![Bucket::default(); count], block_bytes })
    }

    /// Appends the record that consists of `fields` to a list.
    pub(super) fn push(&mut self, index: usize, fields: &[&[u8]]) -> anyhow::Result<()> {
        let (Bucket { blocks, buffer }, length) =
            (&mut self.buckets[index], fields.iter().map(|field| field.len()).sum::<usize>());
        if buffer.len() + size_of::<u32>() + length > self.block_bytes {
            self.file.write_all_at(buffer, self.length).context(FULL)?;
            blocks.push((self.length, buffer.len()));
            self.length += buffer.len() as u64;
            buffer.clear();
        }
        buffer.extend(u32::try_from(length)?.to_le_bytes());
        fields.iter().for_each(|field| buffer.extend_from_slice(field));
        Ok(())
    }

    /// Hands in the records of a list, in their order.
    pub(super) fn each(
        &self,
        index: usize,
        mut take: impl FnMut(&[u8]) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let mut take_all = |mut block: &[u8]| -> anyhow::Result<()> {
            while let Some((length, rest)) = block.split_first_chunk() {
                let (record, rest) =
                    rest.split_at_checked(u32::from_le_bytes(*length) as usize).context(READ)?;
                take(record)?;
                block = rest;
            }
            Ok(())
        };
        let (Bucket { blocks, buffer }, mut block) = (&self.buckets[index], Vec::new());
        for (offset, length) in blocks {
            block.resize(*length, 0);
            self.file.read_exact_at(&mut block, *offset).context(READ)?;
            take_all(&block)?;
        }
        take_all(buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_list_comes_back_in_its_order_as_often_as_it_is_asked_for() {
        let record =
            |number: usize| vec![number as u8; if number == 700 { 2 * BLOCK_BYTES_MAX } else { number }];
        let mut buckets = Buckets::new(&std::env::temp_dir(), 3).expect("made");
        (0..3_000).for_each(|number| buckets.push(number % 3, &[&[], &record(number)]).expect("kept"));
        for index in [0, 1, 2, 1] {
            let mut seen = Vec::new();
            let take = |record: &[u8]| {
                seen.push(record.to_vec());
                Ok(())
            };
            buckets.each(index, take).expect("read");
            assert!(seen.into_iter().eq((index..3_000).step_by(3).map(record)));
        }
    }
}

//! The stored form of a transfer: a signature, then frames. Each frame's checksum continues that of the one before, so a frame that
//! is missing, repeated or another stream's is noticed like a damaged one.

use crate::step::{Step, Transfer};
use anyhow::{Context as _, Result, bail, ensure};
use protocol::crc32c::crc32c_append;
use serde::{Deserialize, Serialize};
use std::io::{Read, Write};

const MAGIC: &[u8; 12] = b"zabfs-stream";
const VERSION: u32 = 1;
/// Longest frame. A write has at most 1 MiB, and so have the extended attributes of a file.
pub const FRAME_BYTES_MAX: u32 = 4 << 20;

#[derive(Serialize, Deserialize)]
enum Frame {
    Begin(Transfer),
    Step(Step),
    End,
}

/// Writes one stream.
pub struct Writer<W> {
    sink: W,
    checksum: u32,
}

impl<W: Write> Writer<W> {
    /// Writes the beginning.
    pub fn begin(mut sink: W, transfer: Transfer) -> Result<Self> {
        sink.write_all(&[&MAGIC[..], &VERSION.to_le_bytes()].concat())?;
        let mut writer = Self { sink, checksum: 0 };
        writer.frame(&Frame::Begin(transfer)).map(|()| writer)
    }

    /// Writes the next step.
    pub fn step(&mut self, step: Step) -> Result<()> {
        self.frame(&Frame::Step(step))
    }

    /// Says that the stream is complete, and flushes it.
    pub fn end(mut self) -> Result<W> {
        self.frame(&Frame::End)?;
        self.sink.flush()?;
        Ok(self.sink)
    }

    fn frame(&mut self, frame: &Frame) -> Result<()> {
        let body = postcard::to_vec(frame)?;
        ensure!(
            body.len() <= FRAME_BYTES_MAX as usize,
            "a path of {} bytes is too long for a stream",
            body.len()
        );
        let length = (body.len() as u32).to_le_bytes();
        self.checksum = crc32c_append(crc32c_append(self.checksum, &length), &body);
        Ok([&length[..], &body, &self.checksum.to_le_bytes()]
            .into_iter()
            .try_for_each(|part| self.sink.write_all(part))?)
    }
}

/// Reads streams that follow each other. It gives out nothing that it has not checked.
pub struct Reader<R> {
    source: R,
    checksum: u32,
    offset: u64,
    buffer: Vec<u8>,
}

impl<R: Read> Reader<R> {
    /// A reader at the beginning of a stream.
    pub fn new(source: R) -> Self {
        Self { source, checksum: 0, offset: 0, buffer: Vec::new() }
    }

    /// The bytes read so far.
    pub fn offset(&self) -> u64 {
        self.offset
    }

    /// Reads the beginning of the next stream. `None` if the input ends after a whole stream.
    pub fn begin(&mut self) -> Result<Option<Transfer>> {
        let start = self.offset;
        let magic = self.read_up_to(MAGIC.len() as u32)?;
        match (magic.is_empty(), MAGIC.starts_with(magic), start) {
            (true, _, 0) => bail!("the input is empty"),
            (true, ..) => return Ok(None),
            (_, false, 0) => {
                bail!("the input is not a stream of 'zabfs snapshot send'; is it compressed or encrypted?")
            }
            (_, false, _) => bail!("something that is not a stream follows at byte {start}"),
            _ => {}
        }
        let version = self.number()?;
        ensure!(
            version == VERSION,
            "the stream has format {version}, and this release reads format {VERSION}"
        );
        self.checksum = 0;
        match self.frame()? {
            Frame::Begin(transfer) => Ok(Some(transfer)),
            _ => bail!("the stream is damaged: it does not say what it holds"),
        }
    }

    /// The next step; `None` at the end of this stream.
    pub fn step(&mut self) -> Result<Option<Step>> {
        match self.frame()? {
            Frame::Step(step) => Ok(Some(step)),
            Frame::End => Ok(None),
            Frame::Begin(_) => bail!("the stream is damaged: it begins again before byte {}", self.offset),
        }
    }

    /// Reads all streams to their end.
    pub fn check(mut self) -> Result<()> {
        while self.begin()?.is_some() {
            while self.step()?.is_some() {}
        }
        Ok(())
    }

    /// Reads all streams to their end, and checks that each continues the one before it. Returns the first base and the last
    /// result.
    pub fn check_chain(mut self) -> Result<Transfer> {
        let (mut chain, mut count) = (None::<Transfer>, 0u64);
        while let Some(next) = self.begin()? {
            while self.step()?.is_some() {}
            count += 1;
            let Transfer { to: reached, .. } = chain.get_or_insert_with(|| next.clone());
            ensure!(
                next.to == *reached || next.from.as_ref() == Some(reached),
                "stream {count} needs {}, and the one before it ends with {reached}: a stream is missing, or the order is wrong",
                next.from.map_or("an empty target".into(), |from| from.to_string())
            );
            *reached = next.to;
        }
        chain.context("the input is empty")
    }

    fn frame(&mut self) -> Result<Frame> {
        let (start, length) = (self.offset, self.number()?);
        let damaged = |how| format!("the stream is damaged at byte {start}: {how}");
        ensure!(length <= FRAME_BYTES_MAX, damaged("a frame is too long"));
        let before = crc32c_append(self.checksum, &length.to_le_bytes());
        let (body, checksum) = self.read(length + 4)?.split_at(length as usize);
        let expected = crc32c_append(before, body);
        ensure!(checksum == expected.to_le_bytes(), damaged("a checksum is wrong"));
        let Ok(frame) = postcard::from_bytes_exact(body) else { bail!(damaged("a frame is malformed")) };
        self.checksum = expected;
        Ok(frame)
    }

    fn number(&mut self) -> Result<u32> {
        Ok(u32::from_le_bytes(self.read(4)?.try_into()?))
    }

    fn read(&mut self, length: u32) -> Result<&[u8]> {
        let is_whole = self.read_up_to(length)?.len() == length as usize;
        ensure!(is_whole, "the stream is truncated: it ends after {} bytes", self.offset);
        Ok(&self.buffer)
    }

    fn read_up_to(&mut self, length: u32) -> Result<&[u8]> {
        self.buffer.clear();
        let read = self.source.by_ref().take(length.into()).read_to_end(&mut self.buffer);
        self.offset += read.context("cannot read the stream")? as u64;
        Ok(&self.buffer)
    }
}

//! LSEEK, and where a file has data.
//!
//! The metadata has no list of chunks, so the primaries of the groups that a range can lie in are asked.

use super::node::Node;
use super::{Answer, ZabFs};
use crate::backoff::Backoff;
use crate::data::DataFailure;
use crate::fuse::{Interrupt, Reply};
use bytes::Bytes;
use protocol::ranges::Stored;
use protocol::{Errno, FileView, Layout};
use std::ops::Range;
use std::rc::Rc;

/// Truncations met in a row before a call fails with EIO.
pub(super) const ROUNDS_MAX: u32 = 1000;
/// A search asks about one chunk first, and then about this many times more in each round.
const GROWTH: u64 = 16;

/// A file's bytes as of one moment.
pub(super) enum Contents {
    /// The size, and the bytes that are stored. The rest is a hole.
    Inline(u64, Bytes),
    Chunks(Rc<FileView>),
}

impl Contents {
    pub(super) fn size(&self) -> u64 {
        match self {
            Self::Inline(size, _) => *size,
            Self::Chunks(view) => view.attr.size,
        }
    }
}

/// A range that has data from its start up to `end`.
fn filled(bytes: Range<u64>, end: u64) -> Stored {
    let span = Some(bytes.start..end.min(bytes.end)).filter(|span| !span.is_empty());
    Stored::new(span.into_iter().collect(), bytes.end)
}

impl ZabFs {
    pub(super) async fn seek(
        self: &Rc<Self>,
        node: u64,
        handle: u64,
        (offset, whence): (u64, u32),
        caller: &Interrupt,
    ) -> Answer {
        let wants_data = match whence as i32 {
            libc::SEEK_DATA => true,
            libc::SEEK_HOLE => false,
            _ => return Err(Errno::EINVAL),
        };
        let file = self.handles.file(handle)?;
        file.check_read()?;
        if file.node.mappers.get() > 0 {
            self.fetch_mapped_pages(node, caller).await?;
        }
        let mut backoff = Backoff::short();
        for _ in 0..ROUNDS_MAX {
            let contents = self.contents(&file.node).await?;
            match self.find(&contents, offset, wants_data).await {
                Ok(found) if offset >= contents.size() || (wants_data && found == contents.size()) => {
                    return Err(Errno::ENXIO);
                }
                Ok(found) => return Ok(Reply::Seek(found)),
                Err(DataFailure::Stale | DataFailure::SessionLost) => backoff.wait().await,
                Err(failure) => return Err(failure.into()),
            }
        }
        Err(Errno::EIO)
    }

    /// The first byte from `offset` on that is data, or that is not. The size if there is none.
    async fn find(&self, contents: &Contents, mut offset: u64, wants_data: bool) -> Result<u64, DataFailure> {
        let size = contents.size();
        let mut reach =
            if let Contents::Chunks(view) = contents { view.chunk_size.max(1).into() } else { size };
        while offset < size {
            let Stored { spans, until, .. } =
                self.stored(contents, offset..size.min(offset.saturating_add(reach))).await?;
            match spans.first() {
                Some(span) if wants_data => return Ok(span.start),
                None if wants_data => {}
                Some(span) if span.start == offset && span.end == until => {}
                Some(span) if span.start == offset => return Ok(span.end),
                _ => return Ok(offset),
            }
            (offset, reach) = (until, reach.saturating_mul(GROWTH));
        }
        Ok(size)
    }

    /// The contents with every write that has returned.
    pub(super) async fn contents(self: &Rc<Self>, node: &Rc<Node>) -> Result<Contents, Errno> {
        node.write_backs.settle(0..u64::MAX).await;
        self.drain(node).await;
        if let Some((size, bytes)) = self.meta.read_leased(node.inode, 0, u32::MAX) {
            return Ok(Contents::Inline(size, bytes));
        }
        let view = self.fetch_view(node, 0).await?;
        Ok(match &view.layout {
            Layout::Inline(bytes) => Contents::Inline(view.attr.size, Bytes::copy_from_slice(bytes)),
            Layout::Chunks => Contents::Chunks(view),
        })
    }

    /// Where there is data in `bytes`, or in a first part of them. They are below the size, and not empty.
    pub(super) async fn stored(&self, contents: &Contents, bytes: Range<u64>) -> Result<Stored, DataFailure> {
        let view = match contents {
            Contents::Inline(_, stored) => return Ok(filled(bytes, stored.len() as u64)),
            Contents::Chunks(view) => view,
        };
        // After a truncation to another size than 0 the count of blocks is an upper bound.
        let is_counted = view.truncations.iter().all(|truncation| truncation.size == 0);
        if is_counted && view.attr.blocks.saturating_mul(512) >= view.attr.size {
            return Ok(filled(bytes, view.attr.size));
        }
        self.data.survey(self.meta.generation(), view, bytes).await
    }
}

//! Where a file has data.
//!
//! The metadata has no list of chunks, so the primaries of the groups that a range can lie in are asked.

use super::{Contents, ROUNDS_MAX};
use crate::backoff::Backoff;
use crate::data::DataFailure;
use crate::engine::files::{Node, OpenFile};
use crate::engine::is_alias;
use bytes::Bytes;
use protocol::ranges::Stored;
use protocol::{Errno, FileView, Layout};
use std::ops::Range;
use std::rc::Rc;

/// A search asks about one chunk first, and then about this many times more in each round.
pub(in crate::engine) const GROWTH: u64 = 16;

/// A file's bytes as of one moment.
pub(super) enum FileBytes {
    /// The size, and the bytes that are stored. The rest is a hole.
    Inline(u64, Bytes),
    Chunks(Rc<FileView>),
}

impl FileBytes {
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
    Stored { spans: span.into_iter().collect(), until: bytes.end }
}

/// The first byte that is data, or that is not, in what a survey from `offset` on has found.
pub(in crate::engine) fn first_in(stored: &Stored, offset: u64, wants_data: bool) -> Option<u64> {
    match stored.spans.first() {
        first if wants_data => first.map(|span| span.start),
        Some(span) if span.start == offset => Some(span.end).filter(|end| *end < stored.until),
        _ => Some(offset),
    }
}

impl Contents {
    /// The first byte from `offset` on that is data, or that is in a hole. ENXIO if there is none.
    pub(crate) async fn seek(&self, file: &OpenFile, offset: u64, wants_data: bool) -> Result<u64, Errno> {
        file.check_read()?;
        if is_alias(file.inode()) {
            return Box::pin(self.snapshots.seek(file.inode(), offset, wants_data)).await;
        }
        let mut backoff = Backoff::short();
        for _ in 0..ROUNDS_MAX {
            let contents = self.contents(&file.node).await?;
            match self.find(&contents, offset, wants_data).await {
                Ok(found) if offset >= contents.size() || (wants_data && found == contents.size()) => {
                    return Err(Errno::ENXIO);
                }
                Ok(found) => return Ok(found),
                Err(DataFailure::Stale | DataFailure::SessionLost) => backoff.wait().await,
                Err(failure) => return Err(failure.into()),
            }
        }
        Err(Errno::EIO)
    }

    /// The first byte from `offset` on that is data, or that is not. The size if there is none.
    pub(super) async fn find(
        &self,
        contents: &FileBytes,
        mut offset: u64,
        wants_data: bool,
    ) -> Result<u64, DataFailure> {
        let size = contents.size();
        let mut reach =
            if let FileBytes::Chunks(view) = contents { view.chunk_size.max(1).into() } else { size };
        while offset < size {
            let stored = self.stored(contents, offset..size.min(offset.saturating_add(reach))).await?;
            if let Some(found) = first_in(&stored, offset, wants_data) {
                return Ok(found);
            }
            (offset, reach) = (stored.until, reach.saturating_mul(GROWTH));
        }
        Ok(size)
    }

    /// The contents with every write that has returned.
    pub(super) async fn contents(&self, node: &Node) -> Result<FileBytes, Errno> {
        self.files.settle_returned(node.inode).await;
        if let Some((size, bytes)) = self.meta.read_leased(node.inode, 0, u32::MAX) {
            return Ok(FileBytes::Inline(size, bytes));
        }
        let view = self.files.fetch_view(node, 0).await?;
        Ok(match &view.layout {
            Layout::Inline(bytes) => FileBytes::Inline(view.attr.size, Bytes::copy_from_slice(bytes)),
            Layout::Chunks => FileBytes::Chunks(view),
        })
    }

    /// Where there is data in `bytes`, or in a first part of them. They are below the size, and not empty.
    pub(super) async fn stored(
        &self,
        contents: &FileBytes,
        bytes: Range<u64>,
    ) -> Result<Stored, DataFailure> {
        let view = match contents {
            FileBytes::Inline(_, stored) => return Ok(filled(bytes, stored.len() as u64)),
            FileBytes::Chunks(view) => view,
        };
        // After a truncation to another size than 0 the count of blocks is an upper bound.
        let is_counted = view.truncations.iter().all(|truncation| truncation.size == 0);
        if is_counted && view.attr.blocks.saturating_mul(512) >= view.attr.size {
            return Ok(filled(bytes, view.attr.size));
        }
        self.data.survey(self.meta.generation(), view, bytes).await
    }
}

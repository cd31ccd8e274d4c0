//! Reading through the [block cache](crate::core::blocks).

use super::Contents;
use crate::core::blocks::Direction;
use crate::engine::files::{Node, OpenFile};
use crate::meta::CacheKind;
use bytes::Bytes;
use protocol::{Errno, FileView, Layout};
use std::rc::Rc;

/// Read-ahead does not pay for shorter reads of a file that this session may write: confirming its bytes takes as long.
const SEQUENCE_BYTES_MIN: u32 = 64 << 10;
/// Such reads are widened instead, up to this length.
const WIDENED_BYTES_MAX: u64 = 512 << 10;

/// What a read does with the block cache.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Caching {
    Fill,
    /// The reader caches what it gets.
    Use,
    Bypass,
}

impl Contents {
    /// The bytes in this range, up to the end of the file. Reads in sequence start a read-ahead.
    pub(crate) async fn read(
        self: &Rc<Self>,
        file: &OpenFile,
        offset: u64,
        size: u32,
        caching: Caching,
    ) -> Result<Vec<Bytes>, Errno> {
        file.check_read()?;
        if crate::engine::is_alias(file.inode()) {
            return Box::pin(self.snapshots.read(file.inode(), offset, size)).await;
        }
        let run = file.note_read(offset, size);
        if caching != Caching::Bypass
            && let Some(parts) = self.read_cached(&file.node, offset, size)
        {
            return Ok(parts);
        }
        Box::pin(self.read_missing(&file.node, (offset, size), run, caching)).await
    }

    fn read_cached(&self, node: &Node, offset: u64, size: u32) -> Option<Vec<Bytes>> {
        let view = node.view().filter(|view| view.layout == Layout::Chunks)?;
        let range = offset..offset.saturating_add(size.into());
        let is_current = self.is_leased(node, &view) || self.files.is_surely_held(node, &view);
        if !(is_current && self.files.is_at_rest(node, &view, &range) && self.files.observe_blocks(&view)) {
            return None;
        }
        let parts = self.data.blocks().read(node.inode, offset..range.end.min(view.attr.size))?;
        self.meta.counts.hit(CacheKind::Blocks);
        Some(parts)
    }

    /// `run` bytes were read in sequence before.
    async fn read_missing(
        self: &Rc<Self>,
        node: &Node,
        (offset, size): (u64, u32),
        run: u64,
        caching: Caching,
    ) -> Result<Vec<Bytes>, Errno> {
        let end = offset.saturating_add(size.into());
        if caching != Caching::Bypass {
            // Its buffered writes enter the cache as they land.
            self.files.drain(node.inode).await;
            if node.view().is_none() && self.data.blocks().has_blocks(node.inode) {
                self.files.fetch_view(node, 0).await?;
            }
            if let Some(parts) = self.read_cached(node, offset, size) {
                return Ok(parts);
            }
        }
        let reads_ahead = run > 0 && (size >= SEQUENCE_BYTES_MIN || node.writers.get() == 0);
        if reads_ahead {
            self.read_ahead(node, (end, size), run).await;
        }
        let view = node.view().filter(|view| view.layout == Layout::Chunks && caching != Caching::Bypass);
        view.iter().for_each(|_| self.meta.counts.miss_of(CacheKind::Blocks));
        let fills = |view: &Rc<FileView>| {
            caching == Caching::Fill
                && self.data.is_worth_caching(size, view.attr.size)
                && self.files.observe_blocks(view)
        };
        let Some(view) = view.filter(fills) else { return self.read_node(node, offset, size).await };
        let chunk_size = u64::from(view.chunk_size.max(1));
        let widened = run
            .min(WIDENED_BYTES_MAX)
            .min(chunk_size - offset % chunk_size)
            .min(view.attr.size.saturating_sub(offset)) as u32;
        // An error may be that of bytes which nobody has asked for.
        if !reads_ahead
            && widened > size
            && let Ok(parts) = self.fill(node, &view, offset, widened).await
        {
            return Ok(first_bytes(parts, size as usize));
        }
        self.fill(node, &view, offset, size).await
    }

    async fn fill(
        self: &Rc<Self>,
        node: &Node,
        view: &FileView,
        offset: u64,
        size: u32,
    ) -> Result<Vec<Bytes>, Errno> {
        let range = offset..offset.saturating_add(size.into());
        let mut transfer =
            self.data.begin_transfer((node.inode, view.truncate_seq()), range, Direction::Read);
        transfer.carried = self.read_node(node, offset, size).await?;
        Ok(transfer.carried.clone())
    }
}

fn first_bytes(mut parts: Vec<Bytes>, mut count: usize) -> Vec<Bytes> {
    parts.retain_mut(|part| {
        part.truncate(count);
        count -= part.len();
        !part.is_empty()
    });
    parts
}

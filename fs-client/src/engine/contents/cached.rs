//! Reading through the [block cache](crate::core::blocks).

use super::Contents;
use crate::core::blocks::Direction;
use crate::engine::files::Node;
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

#[derive(Clone, Copy)]
pub(super) struct CachedRead<'a> {
    pub(super) contents: &'a Rc<Contents>,
    pub(super) node: &'a Node,
    pub(super) offset: u64,
    pub(super) size: u32,
    pub(super) caching: Caching,
}

impl CachedRead<'_> {
    /// `run` bytes were read in sequence before.
    pub(super) async fn run(self, run: u64) -> Result<Vec<Bytes>, Errno> {
        if self.caching != Caching::Bypass
            && let Some(parts) = self.hit()
        {
            return Ok(parts);
        }
        Box::pin(self.miss(run)).await
    }

    fn hit(self) -> Option<Vec<Bytes>> {
        let Self { contents, node, offset, size, .. } = self;
        // Looking would have later writes fill the cache.
        if self.caching == Caching::Use && !contents.data.blocks().has_blocks(node.inode) {
            return None;
        }
        let view = node.view().filter(|view| view.layout == Layout::Chunks)?;
        let range = offset..offset.saturating_add(size.into());
        let is_current = contents.is_leased(node, &view) || contents.files.is_surely_held(node, &view);
        if !(is_current
            && contents.files.is_at_rest(node, &view, &range)
            && contents.files.observe_blocks(&view))
        {
            return None;
        }
        let parts = contents.data.blocks().read(node.inode, offset..range.end.min(view.attr.size))?;
        contents.meta.counts.hit(CacheKind::Blocks);
        Some(parts)
    }

    async fn miss(self, run: u64) -> Result<Vec<Bytes>, Errno> {
        let Self { contents, node, offset, size, caching } = self;
        let end = offset.saturating_add(size.into());
        if caching != Caching::Bypass {
            // Its buffered writes enter the cache as they land.
            contents.files.drain(node.inode).await;
            if node.view().is_none() && contents.data.blocks().has_blocks(node.inode) {
                contents.files.fetch_view(node, 0).await?;
            }
            if let Some(parts) = self.hit() {
                return Ok(parts);
            }
        }
        let reads_ahead = run > 0 && (size >= SEQUENCE_BYTES_MIN || node.writers.get() == 0);
        if reads_ahead {
            contents.read_ahead(node, (end, size), run).await;
        }
        let view = node.view().filter(|view| view.layout == Layout::Chunks && caching != Caching::Bypass);
        view.iter().for_each(|_| contents.meta.counts.miss_of(CacheKind::Blocks));
        let fills = |view: &Rc<FileView>| {
            caching == Caching::Fill
                && contents.data.is_worth_caching(size, view.attr.size)
                && contents.files.observe_blocks(view)
        };
        let Some(view) = view.filter(fills) else { return contents.read_node(node, offset, size).await };
        let chunk_size = u64::from(view.chunk_size.max(1));
        let widened = run
            .min(WIDENED_BYTES_MAX)
            .min(chunk_size - offset % chunk_size)
            .min(view.attr.size.saturating_sub(offset)) as u32;
        // An error may be that of bytes which nobody has asked for.
        if !reads_ahead
            && widened > size
            && let Ok(parts) = self.fill(&view, widened).await
        {
            return Ok(first_bytes(parts, size as usize));
        }
        self.fill(&view, size).await
    }

    async fn fill(self, view: &FileView, size: u32) -> Result<Vec<Bytes>, Errno> {
        let Self { contents, node, offset, .. } = self;
        let range = offset..offset.saturating_add(size.into());
        let mut transfer =
            contents.data.begin_transfer((node.inode, view.truncate_seq()), range, Direction::Read);
        transfer.carried = contents.read_node(node, offset, size).await?;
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

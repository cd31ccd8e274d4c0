//! Ties the [block cache](crate::core::blocks) to the leases and the memory of the session.

use super::{Files, Node};
use crate::core::blocks::Cover;
use protocol::{FileView, InodeId};
use std::ops::Range;
use std::rc::{Rc, Weak};
use std::time::Duration;

const REVIEW_EVERY: Duration = Duration::from_secs(1);

impl Files {
    fn cover(&self, inode: InodeId) -> Cover {
        let Some(cover) = self.meta.cover(inode) else { return Cover::default() };
        let exclusive =
            self.nodes.find(inode).and_then(|node| Some((node.number, node.lease.get().exclusive_tenure()?)));
        Cover { exclusive, upsets: self.data.upsets(), ..cover }
    }

    /// Comes before a file's blocks are read or filled. Returns whether they may be.
    pub(in crate::engine) fn observe_blocks(self: &Rc<Self>, view: &FileView) -> bool {
        self.size_blocks();
        let is_cached =
            self.data.blocks().observe(view.attr.inode, self.cover(view.attr.inode), view.truncate_seq());
        if is_cached && !self.is_reviewing.replace(true) {
            tokio::task::spawn_local(Self::review_regularly(Rc::downgrade(self)));
        }
        is_cached
    }

    /// The front end caches what is written to the file, so that does not start to fill its blocks.
    pub(crate) fn spare_blocks(&self, inode: InodeId) {
        self.nodes.find(inode).inspect(|node| node.is_upload.set(true));
    }

    /// Changes whenever bytes that this session has written may have been lost.
    pub(crate) fn mishaps(&self) -> u64 {
        self.losses().wrapping_add(self.data.upsets())
    }

    pub(crate) fn block_bytes(&self) -> usize {
        self.data.blocks().bytes()
    }

    /// Blocks get what metadata leaves, less a quarter for the allocator.
    fn size_blocks(&self) {
        let usage = self.meta.cache_usage();
        let left = usage.bytes_max.saturating_sub(usage.bytes) / 4 * 3;
        self.data.blocks().set_bytes_max(left.min(self.block_bytes_max.get()));
    }

    /// Comes before a lease ends, so that another one can take its blocks over.
    pub(super) fn review_blocks(&self, inode: InodeId) {
        self.data.blocks().review(inode, self.cover(inode));
    }

    async fn review_regularly(this: Weak<Self>) {
        loop {
            tokio::time::sleep(REVIEW_EVERY).await;
            let Some(files) = this.upgrade() else { return };
            files.size_blocks();
            let cached = files.data.blocks().files();
            if cached.is_empty() {
                return files.is_reviewing.set(false);
            }
            cached.into_iter().for_each(|inode| files.review_blocks(inode));
        }
    }

    /// Whether the view and the data servers show all that this session has done to a range, and no part of a write.
    pub(in crate::engine) fn is_at_rest(&self, node: &Node, view: &FileView, range: &Range<u64>) -> bool {
        let shows_end = range.end > view.attr.size;
        let shown = if shows_end { range.start.min(view.attr.size)..u64::MAX } else { range.clone() };
        node.resizes.get() == 0
            && node.lease.get().wholes().is_some()
            && (!shows_end || node.gate.try_read().is_ok())
            && !self.buffers.borrow().overlaps(node.inode, &shown)
    }
}

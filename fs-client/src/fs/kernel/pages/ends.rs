//! Reads that fill the page cache, and may meet the end of the file.
//!
//! The kernel pads a short answer with zeros, and shows them as the file's bytes up to the size that it has. It lowers that
//! size only if no attributes of the inode arrived or were invalidated during the READ. So before the mount answers short of a
//! size that the kernel may believe, it [corrects](super::corrections) that.

use super::FilePages;
use super::corrections::{CORRECTIONS_MAX, patience};
use crate::fs::{Answer, ZabFs};
use crate::fuse::{Interrupt, Reply, RequestHeader};
use crate::simulation::{Race, note_race};
use bytes::Bytes;
use protocol::Errno;
use std::rc::Rc;
use tokio::time::timeout;

impl ZabFs {
    /// A READ that fills the kernel's page cache.
    pub(in crate::fs) async fn read_pages(
        self: &Rc<Self>,
        request: RequestHeader,
        handle: u64,
        offset: u64,
        size: u32,
        caller: &Interrupt,
    ) -> Answer {
        let (node, end) = (self.pages.get(self.inode(request.node)), offset.saturating_add(size.into()));
        node.padding().begin_fill(offset..end);
        let answer = self.fill((request, caller), node.clone(), (handle, offset, size)).await;
        node.padding().end_fill(&(offset..end));
        self.note_reading(&node, request.pid);
        answer
    }

    async fn fill(
        self: &Rc<Self>,
        (request, caller): (RequestHeader, &Interrupt),
        node: Rc<FilePages>,
        (handle, offset, size): (u64, u64, u32),
    ) -> Answer {
        self.begin_fill(&node, request.pid).await;
        let is_leased = self.lease_for_fill(&node).await?;
        // An invalidation that began during the wait does not cover the lease's end.
        self.note_fill(&node);
        if !is_leased {
            node.cached_pages.unleased.set(node.cached_pages.fills());
        }
        let parts = self.read_to_fill((request, caller), &node, (handle, offset, size)).await;
        self.forget_unused_pages(&node);
        let parts = parts?;
        // Otherwise the kernel never gets these bytes, and may have newer ones by now.
        if !caller.is_abandoned() {
            self.finish_fill(&node, offset, size, &parts);
        }
        Ok(Reply::DataParts(parts))
    }

    /// A truncation does not wait for a fill, so that must not bring back bytes which the kernel is about to zero.
    async fn read_after_cuts(
        &self,
        node: &FilePages,
        (handle, offset, size): (u64, u64, u32),
    ) -> Result<Vec<Bytes>, Errno> {
        let mut parts = Vec::new();
        for _ in 0..CORRECTIONS_MAX {
            let cuts = node.grace.cuts.get();
            parts = self
                .read(self.node_id(node.inode), handle, offset, size, crate::engine::Caching::Use)
                .await?;
            if node.grace.cuts.get() == cuts || !node.is_guarded() {
                break;
            }
        }
        Ok(parts)
    }

    /// The bytes for a fill, at a moment when the kernel would show no others.
    async fn read_to_fill(
        self: &Rc<Self>,
        (request, caller): (RequestHeader, &Interrupt),
        node: &Rc<FilePages>,
        (handle, offset, size): (u64, u64, u32),
    ) -> Result<Vec<Bytes>, Errno> {
        let id = request.node;
        let may_exceed = |end: u64| self.known_sizes().may_exceed(id, end);
        // Only a mapping may show zeros after the end.
        let may_fail = async || {
            self.reads_pages(handle)
                || self.kernel.callers().survives_failed_fill(request.pid, node.inode).await
        };
        let padded = async |parts, end, is_doomed: bool| {
            if (is_doomed || !node.turns().may_pad(end)) && may_fail().await {
                return Err(node.openers.refusal());
            }
            node.padding().note(end);
            Ok(parts)
        };
        // One at a time: during a correction, `size_max` says nothing.
        let (mut correcting, mut last_end) = (None, None);
        for round in 0..CORRECTIONS_MAX {
            let filling = self.note_filler(request);
            let parts = self.read_after_cuts(node, (handle, offset, size)).await?;
            drop(filling);
            let end = match parts.iter().map(Bytes::len).sum::<usize>() as u64 {
                length if length == u64::from(size) => return Ok(parts),
                0 => self.attr(id).await?.size.min(offset),
                length => offset + length,
            };
            self.sizes().note_cut(id, end);
            if correcting.is_none() {
                correcting = Some(node.cached_pages.correction.lock().await);
            }
            // A write or an extension may be later than the read.
            let is_moving = last_end.replace(end) != Some(end) && round < CORRECTIONS_MAX / 2;
            if is_moving && (self.untaken_end(id) > end || !node.turns().may_pad(end)) {
                continue;
            }
            if !may_exceed(end) || caller.is_abandoned() {
                return padded(parts, end, false).await;
            }
            // A writer that waits for these pages raises the size as soon as it has them.
            if self.untaken_end(id) > end && !self.outwait_growth(node, end).await {
                return padded(parts, end, true).await;
            }
            let believed = self.lower_size(request, node, end, round).await;
            if believed.is_none() && self.reads_pages(handle) && !self.kernel.callers().sees(request.pid) {
                tracing::warn!(inode = %node.inode, "the kernel keeps an old size; a read fails instead of returning zeros");
                return Err(Errno::EIO);
            }
            // A file that cannot be reached has no descriptor in the reader: it is a mapping's page, where zeros follow the end.
            if believed.is_none() || !may_exceed(end) {
                return padded(parts, end, false).await;
            }
            note_race(Race::FillDuringResize, || node.is_resizing());
            node.outwait_resizes().await;
            let _ = timeout(patience(round), self.pages.truncations.wait(id, request.pid)).await;
            self.outwait_forced(node).await;
        }
        // The kernel takes no size from the start of a truncation, whose caller may be starved before it sends the request.
        Err(node.openers.refusal())
    }
}

//! Reads through the page cache that meet the end of the file.
//!
//! The kernel pads a short answer with zeros, and shows them as the file's bytes up to the size that it has. It lowers that
//! size only if no attributes of the inode arrived or were invalidated during the READ. So before the mount answers short of a
//! size that the kernel may believe, it has the kernel ask for the real one, and watches until that is in place.
//!
//! Likewise the kernel may discard the larger size that it asks for before a `read`, which would then end early. So the mount
//! answers that request only once the size is in place.

use super::FilePages;
use crate::backoff::Backoff;
use crate::fs::{Answer, ZabFs};
use crate::fuse::{Interrupt, Reply, RequestHeader};
use crate::os;
use bytes::Bytes;
use protocol::{Attr, Errno, mutant};
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

/// How long the first correction may take. Each further one gets twice as long, up to the second value.
const PATIENCE_MIN: Duration = Duration::from_millis(20);
const PATIENCE_MAX: Duration = Duration::from_secs(1);
/// After this many the fill fails. That frees its pages for a call which keeps the kernel from taking sizes.
const CORRECTIONS_MAX: u32 = 10;

fn patience(round: u32) -> Duration {
    Backoff::new(PATIENCE_MIN, PATIENCE_MAX).nth(round)
}

impl ZabFs {
    /// The attributes for a call on a descriptor, at a moment when the kernel would not take the file for shorter.
    pub(in crate::fs) async fn stat_to_read(
        self: &Rc<Self>,
        request: RequestHeader,
        handle: u64,
    ) -> Result<Attr, Errno> {
        let (id, mut attr) = (request.node, self.stat(request).await?);
        if !self.handles.file(handle).is_ok_and(|file| file.reads_pages.get()) {
            return Ok(attr);
        }
        let node = self.pages.get(attr.inode);
        // If the kernel discards this answer and the file grows, the read would end at a size from before a truncation.
        for round in 0..CORRECTIONS_MAX {
            let exceeds = |size| self.names.lending.given(id).is_some_and(|given| given.size_max > size);
            if !exceeds(attr.size) || self.untaken_end(id) > attr.size {
                break;
            }
            let correcting = node.cached_pages.correction.lock().await;
            let believed = self.lower_size(request, &node, attr.size, round).await;
            drop(correcting);
            attr = self.stat(request).await?;
            if believed.is_none() {
                break;
            }
        }
        let is_known = node.cached_pages.raising.try_lock().is_ok()
            && self.names.lending.given(id).is_none_or(|given| given.size_min >= attr.size);
        if !is_known && !mutant!("reads-end-at-an-old-size") {
            attr = self.raise_size(request, &node, attr.size).await?;
        }
        self.admit_reader(request, &node.cached_pages.padding, attr.size).await;
        Ok(attr)
    }

    /// Returns the attributes when the kernel believes at least `size`, or the file is no longer that large.
    async fn raise_size(
        self: &Rc<Self>,
        request: RequestHeader,
        node: &FilePages,
        mut size: u64,
    ) -> Result<Attr, Errno> {
        let id = request.node;
        let size_min = || self.names.lending.given(id).map_or(u64::MAX, |given| given.size_min);
        for round in 0..CORRECTIONS_MAX {
            // One at a time: meanwhile `size_min` says nothing.
            let raising = node.cached_pages.raising.lock().await;
            let before = size_min();
            self.names.lending.amend(id, |given| given.size_min = u64::MAX);
            let believed = match before >= size {
                true => None,
                false => {
                    self.kernel.correct_size(node.inode, request.pid, size..=u64::MAX, patience(round)).await
                }
            };
            self.names
                .lending
                .amend(id, |given| given.size_min = given.size_min.min(believed.unwrap_or(before)));
            drop(raising);
            let attr = self.stat(request).await?;
            size = size.min(attr.size);
            if believed.is_none() && before < size && !self.kernel.sees(request.pid) {
                break;
            }
            if believed.is_none_or(|believed| believed >= size) {
                return Ok(attr);
            }
        }
        tracing::warn!(inode = %node.inode, "the kernel keeps an old size; a read fails instead of ending early");
        Err(Errno::EIO)
    }

    /// One attempt to have the kernel believe at most `end`, under the lock `correction`. Returns what it believes.
    async fn lower_size(
        &self,
        request: RequestHeader,
        node: &FilePages,
        end: u64,
        round: u32,
    ) -> Option<u64> {
        let id = request.node;
        let before = self.names.lending.given(id).map_or(0, |given| given.size_max);
        // The kernel discards the attributes that are on their way to it.
        let untaken = self.untaken_end(id);
        self.names.lending.amend(id, |given| given.size_max = untaken);
        self.kernel.invalidate_attributes(id);
        let believed = self.kernel.correct_size(node.inode, request.pid, 0..=end, patience(round)).await;
        self.names.lending.amend(id, |given| given.size_max = given.size_max.max(believed.unwrap_or(before)));
        believed
    }

    /// An append has taken effect, which the kernel takes to end at `end`. If other mounts have appended too, that is a size
    /// which the file never had, and cached reads would end there.
    pub(in crate::fs) async fn correct_append(self: &Rc<Self>, request: RequestHeader, end: u64) {
        let node = self.pages.get(self.inode(request.node));
        let (committed, size) = self.engine.files.last_sizes(node.inode);
        let is_read =
            || self.handles.files().iter().any(|file| file.inode() == node.inode && file.reads_pages.get());
        if size > end && node.opened.get() > node.writers.get() && is_read() {
            // The bytes are written, whatever becomes of this.
            let _ = self.raise_size(request, &node, size).await;
        } else if committed.is_some() && size < end && node.opened.get() > node.writers.get() && is_read() {
            // The file was cut. No fill may reach up to the pages that the writer drops when it wakes, unless it ends there.
            let correcting = node.cached_pages.correction.lock().await;
            self.kernel.correct_size(node.inode, request.pid, 0..=size, PATIENCE_MIN).await;
            drop(correcting);
            node.cached_pages.padding.note(size, 0);
        }
    }

    /// A write at `offset` has this answer. Those of dirty pages have no offset, as they change no size.
    pub(in crate::fs) fn note_written(&self, node: u64, offset: Option<u64>, reply: &Reply) {
        if let (Some(offset), Reply::Written(length @ 1..)) = (offset, reply) {
            let end = offset.saturating_add((*length).into());
            self.names.lending.amend(node, |given| given.written_end = given.written_end.max(end));
        }
    }

    /// A READ that fills the kernel's page cache.
    pub(in crate::fs) async fn read_pages(
        self: &Rc<Self>,
        request: RequestHeader,
        handle: u64,
        offset: u64,
        size: u32,
        caller: &Interrupt,
    ) -> Answer {
        let node = self.pages.get(self.inode(request.node));
        self.begin_fill(&node).await;
        let (known, recalls) = (self.engine.files.data_revision(node.inode), node.cached_pages.recalls());
        let is_leased =
            self.meta.lease_pages(node.inode, known, || node.cached_pages.recalls() != recalls).await?;
        // An invalidation that began during the wait does not cover the lease's end.
        self.note_fill(&node);
        if !is_leased {
            node.cached_pages.unleased.set(node.cached_pages.fills());
        }
        let parts = self.read_to_fill((request, caller), &node, (handle, offset, size)).await;
        if node.opened.get() == 0 {
            self.meta.forget_pages(node.inode);
        }
        let parts = parts?;
        // Otherwise the kernel never gets these bytes, and may have newer ones by now.
        if !caller.is_abandoned() {
            self.finish_fill(&node, offset, size, &parts);
        }
        Ok(Reply::DataParts(parts))
    }

    /// The bytes for a fill, at a moment when the kernel would show no others.
    async fn read_to_fill(
        self: &Rc<Self>,
        (request, caller): (RequestHeader, &Interrupt),
        node: &FilePages,
        (handle, offset, size): (u64, u64, u32),
    ) -> Result<Vec<Bytes>, Errno> {
        let (id, fill) = (request.node, node.cached_pages.fills());
        let may_exceed = |end: u64| self.names.lending.given(id).is_some_and(|given| given.size_max > end);
        let has_waited_in_vain = Cell::new(false);
        let padded = |parts, end| {
            if has_waited_in_vain.get() {
                self.extend_growth(id);
            }
            node.cached_pages.padding.note(end, fill);
            Ok(parts)
        };
        // One at a time: during a correction, `size_max` says nothing.
        let mut correcting = None;
        for round in 0..CORRECTIONS_MAX {
            let parts = self.read(id, handle, offset, size).await?;
            let end = match parts.iter().map(Bytes::len).sum::<usize>() as u64 {
                length if length == u64::from(size) || mutant!("short-fills-become-zeros") => {
                    return Ok(parts);
                }
                0 => self.attr(id).await?.size.min(offset),
                length => offset + length,
            };
            self.names.lending.amend(id, |given| {
                (given.size_min, given.written_end) = (given.size_min.min(end), given.written_end.min(end));
            });
            if correcting.is_none() {
                correcting = Some(node.cached_pages.correction.lock().await);
            }
            if !may_exceed(end) || caller.is_abandoned() {
                return padded(parts, end);
            }
            if self.untaken_end(id) > end {
                // The write may be later than the read.
                if round == 0 {
                    continue;
                }
                has_waited_in_vain.set(!self.outwait_growth(request, end).await);
            }
            let believed = self.lower_size(request, node, end, round).await;
            let reads_pages = || self.handles.file(handle).is_ok_and(|file| file.reads_pages.get());
            if believed.is_none() && reads_pages() && !self.kernel.sees(request.pid) {
                break;
            }
            // A file that cannot be reached has no descriptor in the reader: it is a mapping's page, where zeros follow the end.
            if believed.is_none() || !may_exceed(end) {
                return padded(parts, end);
            }
        }
        tracing::warn!(inode = %node.inode, "the kernel keeps an old size; a read fails instead of returning zeros");
        Err(Errno::EIO)
    }

    /// Whether a GETATTR is that of a correction. It must not wait for pages, which wait for it.
    pub(in crate::fs) fn is_correcting_size(&self, request: RequestHeader) -> bool {
        self.pages
            .find(self.inode(request.node))
            .is_some_and(|node| node.cached_pages.correction.try_lock().is_err())
            && os::is_own(request.pid)
    }
}

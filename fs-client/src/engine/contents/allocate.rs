//! Changing a file without writing: truncations, extensions and holes.

use super::commit::Commit;
use super::holes::FileBytes;
use super::recount::Count;
use super::write::{Job, Round, pieces_of};
use super::{Contents, Position, ROUNDS_MAX};
use crate::core::write_lease::Need;
use crate::data::{Basis, DataFailure, WriteData};
use crate::engine::files::{Node, OpenFile};
use crate::engine::{Change, expect_attr};
use protocol::meta::{self, MetaReply, ReadOp, WriteOp};
use protocol::ranges::Stored;
use protocol::{Attr, Errno, FileView, InodeId, Layout};
use std::collections::VecDeque;
use std::ops;
use std::rc::Rc;
use std::time::Duration;
use tokio::task::JoinSet;

/// Pieces zeroed at once.
const ZEROING_MAX: usize = 64;
/// Bytes of data that are zeroed at a time: who waits for the file gets it in between.
const WINDOW_BYTES: u64 = 1 << 30;
/// Up to this length a range is zeroed without asking where it has data. Holes below the second are not skipped.
const UNASKED_BYTES_MAX: u64 = 16 << 20;
const HOLE_BYTES_MIN: u64 = 1 << 20;
/// How long the leader has to say that an allocation does not fit.
const SPACE_TIMEOUT: Duration = Duration::from_secs(1);

/// What to do with a range of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Allocation {
    /// Make its bytes zero, and free their space. Otherwise check that it would fit.
    pub(crate) zero: bool,
    /// Raise the size to its end.
    pub(crate) extend: bool,
}

/// Bytes at most that `offset..end` needs beside what the file has: what lies behind its end, and its holes.
fn missing(attr: &Attr, offset: u64, end: u64) -> u64 {
    let holes = attr.size.saturating_sub(attr.blocks * 512);
    let inside = end.min(attr.size).saturating_sub(offset);
    end.saturating_sub(attr.size.max(offset)) + inside.min(holes)
}

impl Contents {
    /// Changes the size, and whatever else `wanted` sets, when no write of this session is on its way. It is not sent once the
    /// caller is gone: it would cut what others have written since.
    pub(in crate::engine) async fn truncate(
        &self,
        change: Change<'_>,
        inode: InodeId,
        wanted: meta::SetAttr,
    ) -> Result<Attr, Errno> {
        if wanted.size.is_some_and(|size| size > i64::MAX as u64) {
            return Err(Errno::EFBIG);
        }
        let node = self.files.node(inode);
        if let Some(size) = wanted.size
            && self.has_lost(&node, size..u64::MAX).await
        {
            // Writes would fail from then on, because they save the cut bytes for the snapshot first.
            let _gate = node.gate.read().await;
            let _using = self.files.use_lease(&node, Need::Overwrite, change.generation).await?;
            if self.data.stamp_of(change.generation, inode).is_some() {
                return Err(Errno::EIO);
            }
        }
        let _resizing = self.files.begin_resize(&node).await;
        let _gate = node.gate.write().await;
        drop(self.files.use_lease(&node, Need::Truncate, change.generation).await?);
        let is_abandoned = || change.caller.is_abandoned();
        if is_abandoned() {
            return Err(Errno::EINTR);
        }
        if wanted.size == Some(0) {
            self.data.emptied_at.set(Some(tokio::time::Instant::now()));
        }
        let op = WriteOp::Setattr { inode, change: wanted };
        let answer =
            self.meta.write_unless(Some(change.generation), change.request(op, None), is_abandoned).await;
        node.forget_view();
        expect_attr(answer?.ok_or(Errno::EINTR)?, "a setattr")
    }

    async fn has_lost(&self, node: &Node, bytes: ops::Range<u64>) -> bool {
        let may_have = |view: Rc<FileView>| view.layout == Layout::Chunks && bytes.start < view.attr.size;
        if !node.view().is_none_or(may_have) || !self.losses.exist().await {
            return false;
        }
        let Ok(view) = self.files.fetch_view(node, 0).await else { return false };
        self.losses.include(&view, bytes).await
    }

    /// fallocate(2). `keeps_set_id` is asked only if the file has setuid or setgid.
    pub(crate) async fn allocate(
        self: &Rc<Self>,
        change: Change<'_>,
        file: &OpenFile,
        (offset, length): (u64, u64),
        allocation: Allocation,
        keeps_set_id: impl FnOnce() -> bool,
    ) -> Result<(), Errno> {
        let node = &file.node;
        let size = if allocation.extend { offset.saturating_add(length) } else { 0 };
        self.files.drain_before_extending(file, size).await?;
        self.check_change(file, false).await?;
        let end = offset.checked_add(length).filter(|end| *end <= i64::MAX as u64).ok_or(Errno::EFBIG)?;
        if !allocation.zero {
            self.check_space(node.inode, missing(&self.meta.attr(node.inode).await?, offset, end)).await?;
        }
        if allocation.zero && self.has_lost(node, offset..end).await {
            return Err(Errno::EIO);
        }
        self.drop_set_id(change, node.inode, keeps_set_id).await?;
        file.dirty.set(true);
        if allocation.zero {
            self.zero(change, node, offset..end).await?;
        }
        if allocation.extend && self.files.fetch_view(node, 0).await?.attr.size < end {
            self.extend(node, end, change.generation).await?;
        }
        Ok(())
    }

    /// Raises the size to `size` at least, without regard to free space.
    pub(crate) async fn grow(
        self: &Rc<Self>,
        change: Change<'_>,
        file: &OpenFile,
        size: u64,
    ) -> Result<(), Errno> {
        if size > i64::MAX as u64 {
            return Err(Errno::EFBIG);
        }
        self.files.drain_before_extending(file, size).await?;
        self.check_change(file, false).await?;
        self.extend(&file.node, size, change.generation).await
    }

    /// Whether `bytes` more would surely not fit.
    async fn check_space(&self, inode: InodeId, bytes: u64) -> Result<(), Errno> {
        let asked = tokio::time::timeout(SPACE_TIMEOUT, self.meta.read(ReadOp::StatfsAt(inode))).await;
        match asked {
            Ok(Ok(MetaReply::Statfs(space))) if space.total > 0 && bytes > space.free => Err(Errno::ENOSPC),
            _ => Ok(()),
        }
    }

    pub(super) async fn drop_set_id(
        &self,
        change: Change<'_>,
        inode: InodeId,
        keeps: impl FnOnce() -> bool,
    ) -> Result<(), Errno> {
        if self.meta.attr(inode).await?.mode & (libc::S_ISUID | libc::S_ISGID) != 0 && !keeps() {
            let cleared = meta::SetAttr { kill_privileges: true, ..meta::SetAttr::default() };
            self.meta.write_in(Some(change.generation), WriteOp::Setattr { inode, change: cleared }).await?;
        }
        Ok(())
    }

    /// Makes the part of `bytes` below the size zero, unless the caller is gone first.
    pub(super) async fn zero(
        self: &Rc<Self>,
        change: Change<'_>,
        node: &Node,
        mut bytes: ops::Range<u64>,
    ) -> Result<(), Errno> {
        while !bytes.is_empty() {
            if change.caller.is_abandoned() {
                return Err(Errno::EINTR);
            }
            bytes.start = self.zero_range(node, bytes.start, bytes.end, change.generation).await?;
        }
        Ok(())
    }

    /// Raises the size to `end` at least, and never lowers it.
    pub(super) async fn extend(self: &Rc<Self>, node: &Node, end: u64, generation: u64) -> Result<(), Errno> {
        let _resizing = self.files.begin_resize(node).await;
        let _gate = node.gate.write().await;
        // Under the lease nobody raises it further in between.
        let (_using, view) = self.files.use_size(node, Need::Extend, generation).await?;
        if view.attr.size >= end {
            return Ok(());
        }
        let change = meta::SetAttr { size: Some(end), ..meta::SetAttr::default() };
        let answer =
            self.meta.write_in(Some(generation), WriteOp::Setattr { inode: node.inode, change }).await;
        node.forget_view();
        answer?;
        Ok(())
    }

    /// Zeroes a first part of the range. Returns where to go on.
    async fn zero_range(
        self: &Rc<Self>,
        node: &Node,
        offset: u64,
        range_end: u64,
        generation: u64,
    ) -> Result<u64, Errno> {
        let mut allocated = 0;
        for _ in 0..ROUNDS_MAX {
            let gate = node.gate.read().await;
            let view = self.files.fetch_view(node, 0).await?;
            let mut end = range_end.min(view.attr.size);
            if offset >= end {
                return Ok(range_end);
            }
            let mut job =
                Job { allocated, ..Job::new(Position::At(offset), WriteData::default(), generation) };
            job.range.length = end - offset;
            let round = match &view.layout {
                Layout::Inline(_) => {
                    drop(gate);
                    self.zero_inline(node, &job).await?
                }
                Layout::Chunks => {
                    let using = self.files.use_lease(node, Need::Overwrite, generation).await?;
                    if node.view().is_some_and(|now| now.truncate_seq() != view.truncate_seq()) {
                        // It was cut before the lease came.
                        continue;
                    }
                    node.lease.note_overwrite();
                    match self.zero_chunks(&view, &mut job).await {
                        Ok(until) => {
                            end = until;
                            let is_miscounted =
                                Count { contents: self, node, cause: &job }.is_overdrawn(&view).await?;
                            if is_miscounted {
                                // Until the correction, too many blocks are safer than none.
                                job.allocated = 0;
                            }
                            let round = self.commit(node, &job, Commit::Chunks { view: &view, end }).await?;
                            drop((using, gate));
                            if is_miscounted {
                                Count { contents: self, node, cause: &job }.correct().await?;
                            } else if round == Round::Done && std::mem::take(&mut job.allocated) < 0 {
                                Count { contents: self, node, cause: &job }.check_punch().await?;
                            }
                            round
                        }
                        Err(failure) => self.fail_overwrite(node, &view, &job, failure).await?,
                    }
                }
            };
            match round {
                Round::Done if end == view.attr.size => return Ok(range_end),
                Round::Done => return Ok(end),
                Round::Again => node.forget_view(),
            }
            allocated = job.allocated;
        }
        Err(Errno::EIO)
    }

    /// Under the hold, as zeros written where the file has ended meanwhile would make it longer.
    async fn zero_inline(self: &Rc<Self>, node: &Node, job: &Job) -> Result<Round, Errno> {
        let _gate = node.gate.write().await;
        let (_using, view) = self.files.use_size(node, Need::Extend, job.generation).await?;
        let Layout::Inline(bytes) = &view.layout else { return Ok(Round::Again) };
        let (range, have) = (job.range, bytes.len() as u64);
        // Beyond the bytes at hand it is zero already.
        let end = (range.offset + range.length).min(have);
        if range.offset >= end {
            return Ok(Round::Done);
        }
        let data = vec![0; (end - range.offset) as usize];
        let round = self.commit(node, job, Commit::Inline { offset: Some(range.offset), data }).await;
        node.forget_view();
        round
    }

    /// Zeroes the data in a first part of the job's range. Returns where that ends.
    async fn zero_chunks(self: &Rc<Self>, view: &Rc<FileView>, job: &mut Job) -> Result<u64, DataFailure> {
        let bytes = job.range.offset..job.range.offset + job.range.length;
        let stored = match job.range.length {
            ..=UNASKED_BYTES_MAX => Stored { spans: vec![bytes.clone()], until: bytes.end },
            _ => self.stored(&FileBytes::Chunks(view.clone()), bytes).await?,
        };
        let Stored { spans, until, .. } = stored.bridged(HOLE_BYTES_MIN - 1).limited(WINDOW_BYTES);
        self.files.note_unsynced(view.attr.inode);
        let basis = Basis::new(job.generation, view);
        let file = self.data.chunked(view).await;
        let mut pieces = VecDeque::new();
        for span in spans {
            pieces.extend(pieces_of(&file, span.start, span.end - span.start)?);
        }
        let mut zeroing = JoinSet::new();
        let mut result = Ok(until);
        while (!pieces.is_empty() && result.is_ok()) || !zeroing.is_empty() {
            while let Some(piece) = pieces.pop_front_if(|_| result.is_ok() && zeroing.len() < ZEROING_MAX) {
                let (client, basis) = (self.data.clone(), basis.clone());
                zeroing.spawn_local(async move { client.zero(&basis, piece).await });
            }
            match zeroing.join_next().await {
                Some(Ok(Ok(allocated))) => job.allocated += allocated,
                Some(Ok(Err(failure))) => result = Err(failure),
                Some(Err(error)) => result = Err(DataFailure::Rejected(error.to_string())),
                None => {}
            }
        }
        // Again: an fsync that began meanwhile does not cover it.
        self.files.note_unsynced(view.attr.inode);
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::testing::attr;

    #[test]
    fn what_a_file_has_needs_no_more_space() {
        let full = Attr { blocks: 8, ..attr(1, 4096) };
        assert_eq!(missing(&full, 0, 4096), 0);
        assert_eq!(missing(&full, 4000, 5096), 1000);
        assert_eq!(missing(&full, 9000, 10_000), 1000);
        let sparse = Attr { blocks: 0, ..attr(1, 4096) };
        assert_eq!(missing(&sparse, 96, 5096), 5000);
    }
}

//! FALLOCATE: sizes without writing, holes, zeros.

use super::holes::Contents;
use super::node::Node;
use super::write::{Job, Round, pieces_of};
use super::write_plan::Range;
use super::{Answer, ZabFs};
use crate::core::write_lease::Need;
use crate::data::{Basis, DataFailure, WriteData};
use crate::fuse::{Interrupt, Reply, RequestHeader};
use protocol::meta::{self, MetaReply, WriteOp};
use protocol::ranges::Stored;
use protocol::{Attr, Errno, FileView, Layout};
use std::collections::VecDeque;
use std::ops;
use std::rc::Rc;
use tokio::task::JoinSet;

/// Truncations met in a row before it fails with EIO.
const ROUNDS_MAX: u32 = 1000;
/// Pieces zeroed at once.
const ZEROING_MAX: usize = 64;
/// Bytes of data that are zeroed at a time: who waits for the file gets it in between.
const WINDOW_BYTES: u64 = 1 << 30;
/// Up to this length a range is zeroed without asking where it has data. Holes below the second are not skipped.
const UNASKED_BYTES_MAX: u64 = 16 << 20;
const HOLE_BYTES_MIN: u64 = 1 << 20;

/// What a call asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Wish {
    zero: bool,
    extend: bool,
}

impl Wish {
    fn of(mode: u32) -> Result<Self, Errno> {
        const KEEP: i32 = libc::FALLOC_FL_KEEP_SIZE;
        const PUNCH: i32 = libc::FALLOC_FL_PUNCH_HOLE | KEEP;
        const ZERO: i32 = libc::FALLOC_FL_ZERO_RANGE;
        const ZERO_KEEP: i32 = ZERO | KEEP;
        match mode as i32 {
            0 => Ok(Self { zero: false, extend: true }),
            KEEP => Ok(Self { zero: false, extend: false }),
            PUNCH | ZERO_KEEP => Ok(Self { zero: true, extend: false }),
            ZERO => Ok(Self { zero: true, extend: true }),
            _ => Err(Errno::EOPNOTSUPP),
        }
    }
}

/// Bytes at most that `offset..end` needs beside what the file has: what lies behind its end, and its holes.
fn missing(attr: &Attr, offset: u64, end: u64) -> u64 {
    let holes = attr.size.saturating_sub(attr.blocks * 512);
    let inside = end.min(attr.size).saturating_sub(offset);
    end.saturating_sub(attr.size.max(offset)) + inside.min(holes)
}

impl ZabFs {
    pub(super) async fn fallocate(
        self: &Rc<Self>,
        request: RequestHeader,
        handle: u64,
        offset: u64,
        length: u64,
        mode: u32,
        caller: &Interrupt,
    ) -> Answer {
        self.check_writable()?;
        let (id, generation) = (request.node, self.meta.generation());
        self.outlast_changes(id).await;
        self.drain_inode(self.inode(id)).await;
        let file = self.handles.file(handle)?;
        file.check_change()?;
        self.check_flags(&file.node, false).await?;
        let wish = Wish::of(mode)?;
        let end = offset.checked_add(length).filter(|end| *end <= i64::MAX as u64).ok_or(Errno::EFBIG)?;
        if !wish.zero {
            let attr = self.meta.attr(self.inode(id)).await?;
            self.check_space(self.inode(id), missing(&attr, offset, end)).await?;
        }
        self.drop_set_id(request, self.inode(id), generation).await?;
        file.dirty.set(true);
        let node = self.nodes.get(self.inode(id));
        if wish.zero {
            self.zero(request.unique, &node, offset..end, generation).await?;
            // The kernel zeroes parts of pages in place, and their baselines would not know.
            self.refresh_pages(&node, offset..end, caller).await;
        }
        if wish.extend && self.fetch_view(&node, 0).await?.attr.size < end {
            self.extend(&node, end, generation).await?;
        }
        Ok(Reply::Done)
    }

    /// Makes the part of `bytes` below the size zero, unless the caller of the request `unique` is gone first.
    pub(super) async fn zero(
        self: &Rc<Self>,
        unique: u64,
        node: &Node,
        mut bytes: ops::Range<u64>,
        generation: u64,
    ) -> Result<(), Errno> {
        while !bytes.is_empty() {
            if self.waiting.goes_on(&[unique]) {
                // It was killed.
                return Err(Errno::EINTR);
            }
            bytes.start = self.zero_range(node, bytes.start, bytes.end, generation).await?;
        }
        Ok(())
    }

    /// Raises the size to `end` at least, and never lowers it.
    pub(super) async fn extend(self: &Rc<Self>, node: &Node, end: u64, generation: u64) -> Result<(), Errno> {
        let _gate = node.gate.write().await;
        // Under the lease nobody raises it further in between.
        let (_using, view) = self.use_size(node, Need::Extend, generation).await?;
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
            let view = self.fetch_view(node, 0).await?;
            let mut end = range_end.min(view.attr.size);
            if offset >= end {
                return Ok(range_end);
            }
            let mut job = Job {
                range: Range { offset, length: end - offset, append: false },
                data: WriteData::default(),
                kill_privileges: false,
                generation,
                allocated,
                reached_chunks: true,
                from_cache: false,
            };
            let round = match &view.layout {
                Layout::Inline(_) => {
                    drop(gate);
                    self.zero_inline(node, &job).await?
                }
                Layout::Chunks => {
                    let _using = self.use_lease(node, Need::Overwrite, generation).await?;
                    let zeroed = self.zero_chunks(&view, &mut job).await.map(|until| end = until);
                    self.commit(node, &view, end, zeroed, &job).await?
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
        let (_using, view) = self.use_size(node, Need::Extend, job.generation).await?;
        let Layout::Inline(bytes) = &view.layout else { return Ok(Round::Again) };
        let (range, have) = (job.range, bytes.len() as u64);
        // Beyond the bytes at hand it is zero already.
        let end = (range.offset + range.length).min(have);
        if range.offset >= end {
            return Ok(Round::Done);
        }
        let data = vec![0; (end - range.offset) as usize];
        let op = WriteOp::WriteInline {
            inode: node.inode,
            offset: Some(range.offset),
            data,
            kill_privileges: false,
        };
        let answer = self.meta.write_in(Some(job.generation), op).await;
        node.forget_view();
        match answer {
            Ok(MetaReply::Written { .. }) => Ok(Round::Done),
            Err(crate::meta::MetaFailure::Respill) => Ok(Round::Again),
            Ok(_) => Err(crate::meta::MetaFailure::Unexpected("a write").into()),
            Err(failure) => Err(failure.into()),
        }
    }

    /// Zeroes the data in a first part of the job's range. Returns where that ends.
    async fn zero_chunks(self: &Rc<Self>, view: &Rc<FileView>, job: &mut Job) -> Result<u64, DataFailure> {
        let bytes = job.range.offset..job.range.offset + job.range.length;
        let stored = match job.range.length {
            ..=UNASKED_BYTES_MAX => Stored::new(vec![bytes.clone()], bytes.end),
            _ => self.stored(&Contents::Chunks(view.clone()), bytes).await?,
        };
        let Stored { spans, until, .. } = stored.bridged(HOLE_BYTES_MIN - 1).limited(WINDOW_BYTES);
        self.note_unsynced(view.attr.inode);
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
        self.note_unsynced(view.attr.inode);
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fs::testing::attr;

    #[test]
    fn what_a_file_has_needs_no_more_space() {
        let full = Attr { blocks: 8, ..attr(1, 4096) };
        assert_eq!(missing(&full, 0, 4096), 0);
        assert_eq!(missing(&full, 4000, 5096), 1000);
        assert_eq!(missing(&full, 9000, 10_000), 1000);
        let sparse = Attr { blocks: 0, ..attr(1, 4096) };
        assert_eq!(missing(&sparse, 96, 5096), 5000);
    }

    #[test]
    fn modes_that_move_bytes_are_refused() {
        assert_eq!(Wish::of(0), Ok(Wish { zero: false, extend: true }));
        let punch = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
        assert_eq!(Wish::of(punch as u32), Ok(Wish { zero: true, extend: false }));
        for mode in [libc::FALLOC_FL_COLLAPSE_RANGE, libc::FALLOC_FL_INSERT_RANGE, libc::FALLOC_FL_PUNCH_HOLE]
        {
            assert_eq!(Wish::of(mode as u32), Err(Errno::EOPNOTSUPP));
        }
    }
}

//! FALLOCATE: sizes without writing, holes, zeros.

use super::node::Node;
use super::write::{Job, Round, pieces_of};
use super::write_plan::Range;
use super::{Answer, ZabFs};
use crate::core::write_lease::Need;
use crate::data::{Basis, DataFailure, WriteData};
use crate::fuse::{Interrupt, Reply, RequestHeader};
use protocol::meta::{self, MetaReply, WriteOp};
use protocol::{Attr, Errno, FileView, Layout};
use std::rc::Rc;
use tokio::task::JoinSet;

/// Truncations met in a row before it fails with EIO.
const ROUNDS_MAX: u32 = 1000;
/// Pieces zeroed at once.
const ZEROING_MAX: usize = 64;
/// Bytes of a hole that are made at a time: who waits for the file gets it in between.
const WINDOW_BYTES: u64 = 1 << 30;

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
        let wish = Wish::of(mode)?;
        let end = offset.checked_add(length).filter(|end| *end <= i64::MAX as u64).ok_or(Errno::EFBIG)?;
        if !wish.zero {
            let attr = self.meta.attr(self.inode(id)).await?;
            self.check_space(self.inode(id), missing(&attr, offset, end)).await?;
        }
        file.dirty.set(true);
        let node = self.nodes.get(self.inode(id));
        let mut position = offset;
        while wish.zero && position < end {
            if self.waiting.goes_on(&[request.unique]) {
                // It was killed.
                return Err(Errno::EINTR);
            }
            let window_end = end.min((position / WINDOW_BYTES + 1) * WINDOW_BYTES);
            position = if self.zero_range(&node, position, window_end, generation).await? {
                window_end
            } else {
                end
            };
        }
        if wish.zero {
            // The kernel zeroes parts of pages in place, and their baselines would not know.
            self.refresh_pages(&node, offset..end, caller).await;
        }
        if wish.extend && self.fetch_view(&node, 0).await?.attr.size < end {
            self.extend(&node, end, generation).await?;
        }
        Ok(Reply::Done)
    }

    /// Raises the size to `end` at least, and never lowers it.
    async fn extend(self: &Rc<Self>, node: &Node, end: u64, generation: u64) -> Result<(), Errno> {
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

    /// Makes the part of the range below the size zero. Whether the file goes on behind it.
    async fn zero_range(
        self: &Rc<Self>,
        node: &Node,
        offset: u64,
        end: u64,
        generation: u64,
    ) -> Result<bool, Errno> {
        let mut allocated = 0;
        for _ in 0..ROUNDS_MAX {
            let gate = node.gate.read().await;
            let view = self.fetch_view(node, 0).await?;
            let goes_on = end < view.attr.size;
            let end = end.min(view.attr.size);
            if offset >= end {
                return Ok(false);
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
                    let zeroed = self.zero_chunks(&view, &mut job).await;
                    self.commit(node, &view, end, zeroed, &job).await?
                }
            };
            match round {
                Round::Done => return Ok(goes_on),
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

    async fn zero_chunks(self: &Rc<Self>, view: &FileView, job: &mut Job) -> Result<(), DataFailure> {
        self.note_unsynced(view.attr.inode);
        let basis = Basis::new(job.generation, view);
        let file = self.data.chunked(view).await;
        let (mut position, end) = (job.range.offset, job.range.offset + job.range.length);
        let mut zeroing = JoinSet::new();
        let mut result = Ok(());
        // A hole can be as long as a file: its pieces are made as they are needed.
        while (position < end && result.is_ok()) || !zeroing.is_empty() {
            while position < end && result.is_ok() && zeroing.len() < ZEROING_MAX {
                let stripe = (end - position).min(u64::from(file.chunk_size));
                for piece in pieces_of(&file, position, stripe)? {
                    let (client, basis) = (self.data.clone(), basis.clone());
                    zeroing.spawn_local(async move { client.zero(&basis, piece).await });
                }
                position += stripe;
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

//! COPY_FILE_RANGE.
//!
//! Data in chunks takes the [write path](super::write) as a description of its source, and the data servers fetch the bytes.
//! Holes are punched or skipped. Only inline bytes, which the mount has anyway, are written by the mount.

use super::holes::{Contents, ROUNDS_MAX};
use super::write::Job;
use super::{Answer, FileHandle, ZabFs, write_plan};
use crate::backoff::Backoff;
use crate::data::{CopySource, DataFailure};
use crate::fuse::operation::Write;
use crate::fuse::{Interrupt, Reply, RequestHeader};
use crate::special;
use protocol::Errno;
use std::cell::Cell;
use std::ops::Range;
use std::rc::Rc;
use tokio::time::Instant;

/// Bytes that are copied in parallel and committed together.
const WRITE_BYTES: u64 = 8 << 20;
/// Smaller holes are filled: skipping one costs several round trips.
const HOLE_BYTES_MIN: u64 = 64 << 10;
/// What one reply can report if the kernel asks in 32 bits.
const SHORT_REPLY_MAX: u64 = 1 << 31;

/// A position in an open file.
#[derive(Clone, Copy)]
pub(super) struct Cursor {
    pub(super) node: u64,
    pub(super) handle: u64,
    pub(super) offset: u64,
}

/// A copy in progress.
struct Copying<'a> {
    request: RequestHeader,
    caller: &'a Interrupt,
    generation: u64,
    target: Rc<FileHandle>,
    to: Cursor,
    /// What is asked for of the source, and how far that is copied.
    bytes: Range<u64>,
    position: u64,
    /// It returns short after this, so that it does not meet `-o timeout`.
    deadline: Option<Instant>,
    is_outdated: Rc<Cell<bool>>,
}

impl Copying<'_> {
    /// Where the source's bytes from the position up to `end` go.
    fn destination(&self, end: u64) -> Range<u64> {
        let moved = |offset: u64| self.to.offset + (offset - self.bytes.start);
        moved(self.position)..moved(end)
    }

    fn must_stop(&self) -> bool {
        let is_late = self.deadline.is_some_and(|deadline| Instant::now() >= deadline);
        self.caller.is_abandoned() || (is_late && self.position > self.bytes.start)
    }
}

impl ZabFs {
    pub(super) async fn copy_range(
        self: &Rc<Self>,
        request: RequestHeader,
        (from, to): (Cursor, Cursor),
        length: u64,
        caller: &Interrupt,
    ) -> Answer {
        if special::is_local(to.node) {
            // The kernel then reads and writes.
            return Err(Errno::EOPNOTSUPP);
        }
        self.check_writable()?;
        let generation = self.meta.generation();
        let (source, target) = (self.handles.file(from.handle)?, self.handles.file(to.handle)?);
        source.check_read()?;
        target.check_change()?;
        self.check_flags(&target.node, false).await?;
        let length = if length <= u32::MAX.into() { length.min(SHORT_REPLY_MAX) } else { length };
        let end =
            to.offset.checked_add(length).and(from.offset.checked_add(length)).ok_or(Errno::EOVERFLOW)?;
        self.outlast_changes(from.node).await;
        self.outlast_changes(to.node).await;
        self.drop_set_id(request, target.inode(), generation).await?;
        let mut copy = Copying {
            request,
            caller,
            generation,
            target,
            to,
            bytes: from.offset..end,
            position: from.offset,
            deadline: self.behavior.get().timeout.map(|timeout| Instant::now() + timeout / 4),
            is_outdated: Rc::default(),
        };
        let result = self.copy_all(&source, &mut copy).await;
        let copied = copy.position - from.offset;
        if copied == 0 {
            return result.map(|()| Reply::Copied(0));
        }
        self.refresh_pages(&copy.target.node, to.offset..to.offset + copied, caller).await;
        if copy.target.flags & libc::O_DSYNC != 0 {
            self.sync_through(&copy.target, &copy.target.node, generation).await?;
        }
        // The next call meets the error, if there was one.
        Ok(Reply::Copied(copied))
    }

    async fn copy_all(self: &Rc<Self>, source: &FileHandle, copy: &mut Copying<'_>) -> Result<(), Errno> {
        let mut backoff = Backoff::short();
        for _ in 0..ROUNDS_MAX {
            let contents = self.contents(&source.node).await?;
            match self.copy_contents(&contents, copy).await {
                Err(_) if copy.is_outdated.take() => copy.target.node.forget_view(),
                result => return result,
            }
            backoff.wait().await;
        }
        Err(Errno::EIO)
    }

    async fn copy_contents(
        self: &Rc<Self>,
        contents: &Contents,
        copy: &mut Copying<'_>,
    ) -> Result<(), Errno> {
        let end = copy.bytes.end.min(contents.size());
        while copy.position < end {
            let stored = self.stored(contents, copy.position..end).await;
            copy.is_outdated.set(stored == Err(DataFailure::Stale));
            let stored = stored?.bridged(HOLE_BYTES_MIN - 1);
            // The empty span ends a last hole.
            for span in stored.spans.into_iter().chain(std::iter::once(stored.until..stored.until)) {
                while copy.position < span.end {
                    if copy.must_stop() {
                        return Ok(());
                    }
                    if copy.position < span.start {
                        self.copy_hole(copy, span.start).await?;
                    } else {
                        self.copy_data(contents, copy, span.end.min(copy.position + WRITE_BYTES)).await?;
                    }
                }
            }
        }
        Ok(())
    }

    async fn copy_hole(self: &Rc<Self>, copy: &mut Copying<'_>, end: u64) -> Result<(), Errno> {
        let (node, destination) = (&copy.target.node, copy.destination(end));
        self.drain(node).await;
        copy.target.dirty.set(true);
        self.zero(copy.request.unique, node, destination.clone(), copy.generation).await?;
        self.extend(node, destination.end, copy.generation).await?;
        copy.position = end;
        Ok(())
    }

    async fn copy_data(
        self: &Rc<Self>,
        contents: &Contents,
        copy: &mut Copying<'_>,
        end: u64,
    ) -> Result<(), Errno> {
        let (offset, kill_privileges) = (copy.destination(end).start, copy.request.uid != 0);
        match contents {
            Contents::Inline(_, bytes) => {
                let write = Write {
                    handle: copy.to.handle,
                    offset,
                    data: bytes.slice(copy.position as usize..end as usize),
                    flags: (copy.target.flags & libc::O_DIRECT) as u32,
                    lock_owner: None,
                    from_cache: false,
                    kill_suid_gid: kill_privileges,
                };
                self.write(copy.to.node, write, copy.caller).await?;
            }
            Contents::Chunks(view) => {
                let is_outdated = copy.is_outdated.clone();
                let mut job = Job {
                    range: write_plan::Range { offset, length: end - copy.position, append: false },
                    data: CopySource { view: view.clone(), bytes: copy.position..end, is_outdated }.into(),
                    kill_privileges,
                    generation: copy.generation,
                    allocated: 0,
                    reached_chunks: false,
                    from_cache: false,
                };
                self.drain(&copy.target.node).await;
                let written = self.write_node(&copy.target.node, &mut job).await;
                copy.target.dirty.set(copy.target.dirty.get() || job.reached_chunks);
                written?;
            }
        }
        copy.position = end;
        Ok(())
    }
}

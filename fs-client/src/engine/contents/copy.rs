//! Copying a range of one file into another.
//!
//! Data in chunks takes the [write path](super::write) as a description of its source, and the data servers fetch the bytes.
//! Holes are punched or skipped. Only inline bytes, which the client has anyway, are written by the client.

use super::holes::FileBytes;
use super::write::Job;
use super::{Contents, Position, ROUNDS_MAX, Write};
use crate::backoff::Backoff;
use crate::data::{CopySource, DataFailure};
use crate::engine::{Change, OpenFile};
use protocol::Errno;
use std::cell::Cell;
use std::ops::Range;
use std::rc::Rc;
use tokio::time::Instant;

/// Bytes that are copied in parallel and committed together.
const WRITE_BYTES: u64 = 16 << 20;
/// The same for those that pass through the client.
const READ_BYTES: u64 = 8 << 20;
/// Smaller holes are filled: skipping one costs several round trips.
const HOLE_BYTES_MIN: u64 = 64 << 10;

/// A copy as it is asked for.
#[derive(Clone, Copy)]
pub(crate) struct CopyRange<'a> {
    pub(crate) source: &'a OpenFile,
    pub(crate) source_offset: u64,
    pub(crate) target: &'a OpenFile,
    pub(crate) target_offset: u64,
    pub(crate) length: u64,
    /// It returns short after this.
    pub(crate) deadline: Option<Instant>,
    /// Or once this is set: another call waits for it.
    pub(crate) is_awaited: &'a Cell<bool>,
    /// As in a [`Write`].
    pub(crate) kill_privileges: bool,
    pub(crate) may_buffer: bool,
}

/// A copy in progress.
struct Copying<'a> {
    asked: CopyRange<'a>,
    change: Change<'a>,
    /// What is asked for of the source, and how far that is copied.
    bytes: Range<u64>,
    position: u64,
    is_outdated: Rc<Cell<bool>>,
}

impl Copying<'_> {
    /// Where the source's bytes from the position up to `end` go.
    fn destination(&self, end: u64) -> Range<u64> {
        let moved = |offset: u64| self.asked.target_offset + (offset - self.bytes.start);
        moved(self.position)..moved(end)
    }

    fn must_stop(&self) -> bool {
        let is_late = self.asked.deadline.is_some_and(|deadline| Instant::now() >= deadline);
        let is_due = is_late || self.asked.is_awaited.get();
        self.change.caller.is_abandoned() || (is_due && self.position > self.bytes.start)
    }
}

impl Contents {
    /// Returns how many bytes were copied. After a part, the next call meets the error if there was one.
    pub(crate) async fn copy(
        self: &Rc<Self>,
        change: Change<'_>,
        asked: CopyRange<'_>,
        keeps_set_id: impl FnOnce() -> bool,
    ) -> Result<u64, Errno> {
        let CopyRange { source, source_offset: start, target, target_offset, length, .. } = asked;
        source.check_read()?;
        self.check_change(target, false).await?;
        let end = target_offset.checked_add(length).and(start.checked_add(length)).ok_or(Errno::EOVERFLOW)?;
        self.drop_set_id(change, target.inode(), keeps_set_id).await?;
        let mut copy =
            Copying { asked, change, bytes: start..end, position: start, is_outdated: Rc::default() };
        let result = self.copy_all(source, &mut copy).await;
        assert!(copy.position <= end, "a copy stays within its range");
        if copy.position == start { result.map(|()| 0) } else { Ok(copy.position - start) }
    }

    async fn copy_all(self: &Rc<Self>, source: &OpenFile, copy: &mut Copying<'_>) -> Result<(), Errno> {
        if crate::engine::is_alias(source.inode()) {
            return Box::pin(self.copy_from_snapshot(source, copy)).await;
        }
        let mut backoff = Backoff::short();
        for _ in 0..ROUNDS_MAX {
            let contents = self.contents(&source.node).await?;
            match self.copy_contents(&contents, copy).await {
                Err(_) if copy.is_outdated.take() => copy.asked.target.node.forget_view(),
                result => return result,
            }
            backoff.wait().await;
        }
        Err(Errno::EIO)
    }

    /// The bytes of a snapshot pass through the client.
    async fn copy_from_snapshot(
        self: &Rc<Self>,
        source: &OpenFile,
        copy: &mut Copying<'_>,
    ) -> Result<(), Errno> {
        let end = copy.bytes.end.min(self.snapshots.attr(source.inode()).await?.size);
        while copy.position < end && !copy.must_stop() {
            let data = match self.seek(source, copy.position, true).await {
                Err(Errno::ENXIO) => end,
                found => found?.min(end),
            };
            if data > copy.position {
                self.copy_hole(copy, data).await?;
                continue;
            }
            let CopyRange { target, kill_privileges, may_buffer, .. } = copy.asked;
            for data in
                self.read(source, data, (end - data).min(READ_BYTES) as u32, super::Caching::Use).await?
            {
                let (position, length) = (Position::At(copy.destination(end).start), data.len() as u64);
                self.write(copy.change, target, Write { position, data, kill_privileges, may_buffer })
                    .await?;
                copy.position += length;
            }
        }
        Ok(())
    }

    async fn copy_contents(
        self: &Rc<Self>,
        contents: &FileBytes,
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
        let (node, destination) = (&copy.asked.target.node, copy.destination(end));
        self.files.drain_before_extending(copy.asked.target, destination.end).await?;
        copy.asked.target.dirty.set(true);
        self.zero(copy.change, node, destination.clone()).await?;
        self.extend(node, destination.end, copy.change.generation).await?;
        copy.position = end;
        Ok(())
    }

    async fn copy_data(
        self: &Rc<Self>,
        contents: &FileBytes,
        copy: &mut Copying<'_>,
        end: u64,
    ) -> Result<(), Errno> {
        let (CopyRange { target, kill_privileges, may_buffer, .. }, change) = (copy.asked, copy.change);
        let position = Position::At(copy.destination(end).start);
        match contents {
            FileBytes::Inline(_, bytes) => {
                let data = bytes.slice(copy.position as usize..end as usize);
                self.write(change, target, Write { position, data, kill_privileges, may_buffer }).await?;
            }
            FileBytes::Chunks(view) => {
                let is_outdated = copy.is_outdated.clone();
                let source = CopySource { view: view.clone(), bytes: copy.position..end, is_outdated };
                self.write_through(
                    target,
                    Job { kill_privileges, ..Job::new(position, source, change.generation) },
                )
                .await?;
            }
        }
        copy.position = end;
        Ok(())
    }
}

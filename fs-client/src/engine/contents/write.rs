//! Writing.
//!
//! The ways ([`write_plan`](super::write_plan)): into the znode; over chunk bytes below the size, under any
//! write lease; past the size, under the extending one. Chunk bytes go to the data servers first, all pieces
//! at once, then the metadata leader commits size, times and space: bytes beyond the committed size are never shown.
//! Whatever finds the file truncated or spilled meanwhile is done again under a fresh view, as new data operations.
//!
//! Under the exclusive lease, overwrites and appends leave their commit for later.
//!
//! Others see all of a write or nothing: it is one operation on one object, or behind the committed size, or it is made
//! under the exclusive lease, which readers wait for.

use super::commit::Commit;
use super::recount::Count;
use super::write_plan::{Range, Way, way};
use super::{Contents, Position, ROUNDS_MAX};
use crate::backoff::Backoff;
use crate::core::write_lease::Need;
use crate::data::{Basis, ChunkedFile, DataFailure, Piece, Shape, WriteData};
use crate::engine::files::{Node, Resizing};
use bytes::Bytes;
use protocol::data::IO_MAX;
use protocol::lease::Appended;
use protocol::{Errno, FileView, Layout};
use std::rc::Rc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Times that were committed so long before the bytes were there are committed again.
const TIMES_AHEAD: Duration = Duration::from_millis(50);

/// A write on its way.
pub(super) struct Job {
    pub(super) range: Range,
    pub(super) data: WriteData,
    /// Further bytes, which follow `data` without a gap and are not copied behind it.
    pub(super) rest: Vec<Bytes>,
    pub(super) kill_privileges: bool,
    /// Of the session when it began.
    pub(super) generation: u64,
    /// Space that earlier rounds allocated and that is not committed yet.
    pub(super) allocated: i64,
    /// Bytes went to data servers: they need an fsync. What is in a znode is durable when the write returns.
    pub(super) reached_chunks: bool,
    /// It writes cached pages back, which never make a file longer.
    pub(super) never_extends: bool,
    /// It fails if it ends beyond the size.
    pub(super) must_fit: bool,
    /// It has returned already, and belongs to a round of the file's buffer.
    pub(super) is_buffered: bool,
}

impl Job {
    pub(super) fn new(position: Position, data: impl Into<WriteData>, generation: u64) -> Self {
        let data = data.into();
        let range = Range {
            offset: position.offset(0),
            length: data.len() as u64,
            append: position == Position::End,
        };
        Self {
            range,
            data,
            rest: Vec::new(),
            kill_privileges: false,
            generation,
            allocated: 0,
            reached_chunks: false,
            never_extends: false,
            must_fit: false,
            is_buffered: false,
        }
    }

    /// The runs of a file's buffer from `offset` on.
    pub(super) fn buffered(offset: u64, first: Bytes, rest: Vec<Bytes>, generation: u64) -> Self {
        let job = Self::new(Position::At(offset), first, generation);
        let length = job.range.length + rest.iter().map(|run| run.len() as u64).sum::<u64>();
        Self { range: Range { length, ..job.range }, rest, is_buffered: true, ..job }
    }

    /// Takes on the buffered job that follows it.
    pub(super) fn append(&mut self, next: Self) {
        (self.range.length, self.allocated) =
            (self.range.length + next.range.length, self.allocated + next.allocated);
        self.rest.extend([next.data.bytes].into_iter().chain(next.rest));
    }

    /// Only a write beyond the end takes its bytes in parts.
    fn prepare_for(&mut self, way: Way) {
        if way != Way::Hold && !self.rest.is_empty() {
            self.rest.insert(0, self.data.bytes.clone());
            self.data = Bytes::from(std::mem::take(&mut self.rest).concat()).into();
        }
    }

    /// Whether the metadata leader may have privileges to take from the file.
    pub(super) fn takes_privileges(&self, node: &Node) -> bool {
        !node.privileges.are_gone(node.lease.get().exclusive_tenure(), self.kill_privileges)
    }
}

/// How a round ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Round {
    Done,
    /// The view was outdated.
    Again,
}

impl Round {
    /// The end of a round in which a data operation failed.
    pub(super) fn after(failure: DataFailure) -> Result<Self, Errno> {
        if failure == DataFailure::Stale { Ok(Self::Again) } else { Err(failure.into()) }
    }
}

impl Contents {
    pub(super) async fn write_node(self: &Rc<Self>, node: &Node, job: &mut Job) -> Result<(), Errno> {
        if job.data.is_empty() {
            return Ok(());
        }
        let mut backoff = Backoff::short();
        for round in 0..ROUNDS_MAX {
            if round > 1 {
                backoff.wait().await;
            }
            if job.never_extends && !self.crop(node, job).await? {
                return Ok(());
            }
            let way = self.next_way(node, job.range).await?;
            if job.must_fit
                && way != Way::Overwrite
                && job.range.end(0) > self.files.fetch_view(node, 0).await?.attr.size
            {
                return Err(Errno::ENXIO);
            }
            job.prepare_for(way);
            let _resizing = if way == Way::Overwrite { None } else { self.begin_resize(node, job).await };
            let done = match way {
                Way::Inline if !job.never_extends => {
                    let _gate = node.gate.read().await;
                    self.write_inline(node, job).await?
                }
                Way::Overwrite => {
                    let _gate = node.gate.read().await;
                    let _using = self.files.use_lease(node, Need::Overwrite, job.generation).await?;
                    job.reached_chunks = true;
                    node.lease.note_overwrite();
                    self.overwrite(node, job).await?
                }
                // Pages of a mapping must not make a file longer that another client cuts at this moment.
                Way::Hold | Way::Whole | Way::Inline => {
                    let _gate = node.gate.write().await;
                    job.reached_chunks = true;
                    self.write_owning_size(node, job).await?
                }
            };
            match done {
                Round::Done if way == Way::Overwrite => {
                    return Count { contents: self, node, cause: job }.check_overwrite().await;
                }
                Round::Done => return Ok(()),
                Round::Again => node.forget_view(),
            }
        }
        tracing::error!(inode = %node.inode, "a write met {ROUNDS_MAX} truncations in a row and fails with EIO");
        Err(Errno::EIO)
    }

    /// Before a job takes the exclusive gate. Rounds and write-backs must not wait for the file's buffer.
    pub(super) async fn begin_resize<'a>(&self, node: &'a Node, job: &Job) -> Option<Resizing<'a>> {
        if job.is_buffered || job.never_extends { None } else { Some(self.files.begin_resize(node).await) }
    }

    /// Leaves out what lies behind the end of the file, which another client may have cut since the pages were read. False if
    /// nothing is left.
    async fn crop(&self, node: &Node, job: &mut Job) -> Result<bool, Errno> {
        let size =
            match node.view().filter(|view| node.resizes.get() == 0 && self.files.is_surely_held(node, view))
            {
                Some(view) => view.attr.size,
                None => self.files.fetch_view(node, 0).await?.attr.size,
            };
        job.range.length = job.range.length.min(size.saturating_sub(job.range.offset));
        job.data = job.data.slice(0..job.range.length as usize);
        Ok(!job.data.is_empty())
    }

    async fn next_way(&self, node: &Node, range: Range) -> Result<Way, Errno> {
        if let Some(view) = node.view() {
            return Ok(self.way(node, &view, range).await);
        }
        // Small writes one after the other: the leader refuses what does not fit into the znode any more.
        if let Some((pool, size)) = node.last_inline()
            && range.end(size)
                <= u64::from(node.inline_limit.get().unwrap_or(self.data.inline_limit(pool).await))
        {
            return Ok(Way::Inline);
        }
        let view = self.files.fetch_view(node, 0).await?;
        Ok(self.way(node, &view, range).await)
    }

    async fn way(&self, node: &Node, view: &FileView, range: Range) -> Way {
        way(view, range, self.shape(node, view).await)
    }

    async fn shape(&self, node: &Node, view: &FileView) -> Shape {
        let shape = self.data.shape(view).await;
        Shape { inline_limit: node.inline_limit.get().unwrap_or(shape.inline_limit), ..shape }
    }

    async fn write_inline(self: &Rc<Self>, node: &Node, job: &Job) -> Result<Round, Errno> {
        let data = match (job.data.mask(), job.data.source()) {
            (None, None) => job.data.bytes.clone(),
            (_, Some(source)) => self.read_source(source).await?,
            (Some(mask), _) => {
                // Only write-backs have masks, and they have the exclusive gate and the extending lease: nobody else writes meanwhile.
                let view = self.files.fetch_view(node, 0).await?;
                let Layout::Inline(bytes) = &view.layout else { return Ok(Round::Again) };
                mask.merge(bytes.get(job.range.offset as usize..).unwrap_or_default(), &job.data.bytes)
            }
        };
        let offset = (!job.range.append).then_some(job.range.offset);
        self.commit(node, job, Commit::Inline { offset, data: data.to_vec() }).await
    }

    /// Under the shared gate: no write of this session changes the size meanwhile.
    ///
    /// Bytes and times go out together, as on a local disk; a crash in between leaves a time without a change. Whoever sees
    /// the new time too early, and reads what was there before, sees another one afterwards.
    async fn overwrite(self: &Rc<Self>, node: &Node, job: &mut Job) -> Result<Round, Errno> {
        // What was decided before the gate was passed may not hold behind it.
        let Some(view) = node.view() else { return Ok(Round::Again) };
        if self.way(node, &view, job.range).await != Way::Overwrite {
            return Ok(Round::Again);
        }
        let end = job.range.offset + job.range.length;
        if !job.takes_privileges(node) && job.allocated == 0 && self.files.may_defer(node, &view) {
            return self.overwrite_deferring(node, &view, end, job).await;
        }
        let committed_space = std::mem::take(&mut job.allocated);
        let commit = |allocated| Commit::Overwrite { view: &view, end, allocated };
        let ((allocated, written), (committed, committed_at)) = tokio::join!(
            self.write_chunks(&view, job.range.offset, job.data.clone(), job.generation),
            async { (self.commit(node, job, commit(committed_space)).await, Instant::now()) }
        );
        if let Round::Again = committed? {
            job.allocated = committed_space + allocated;
            return Ok(Round::Again);
        }
        job.allocated = allocated;
        match written {
            // Nothing that was not there before, and nothing that has to be undone.
            Err(failure) => Round::after(failure),
            Ok(()) if allocated == 0 && committed_at.elapsed() < TIMES_AHEAD => Ok(Round::Done),
            // A reader had the time to see the new times with the old bytes, or a hole was filled, whose space is known only now.
            Ok(()) => self.commit(node, job, commit(allocated)).await,
        }
    }

    /// Ends a round that may have changed some bytes below the size. Without new times, backups and restores would take the
    /// file for unchanged.
    pub(super) async fn fail_overwrite(
        self: &Rc<Self>,
        node: &Node,
        view: &FileView,
        job: &Job,
        failure: DataFailure,
    ) -> Result<Round, Errno> {
        if failure != DataFailure::Stale && view.layout == Layout::Chunks {
            _ = self.commit(node, job, Commit::Chunks { view, end: 0 }).await;
        }
        Round::after(failure)
    }

    /// An overwrite that leaves its times for later, if that is still allowed when the data servers have it.
    async fn overwrite_deferring(
        self: &Rc<Self>,
        node: &Node,
        view: &FileView,
        end: u64,
        job: &mut Job,
    ) -> Result<Round, Errno> {
        let (allocated, written) =
            self.write_chunks(view, job.range.offset, job.data.clone(), job.generation).await;
        job.allocated = allocated;
        if let Err(failure) = written {
            return self.fail_overwrite(node, view, job, failure).await;
        }
        // A crash may leave too few blocks counted, but never none: `tar --sparse` would take the file for one hole.
        let may_count_later =
            allocated == 0 || allocated > 0 && node.view().is_some_and(|now| now.attr.blocks > 0);
        if may_count_later && self.files.may_defer(node, view) {
            self.files.defer(
                node,
                (allocated > 0).then(|| Appended { truncate_seq: view.truncate_seq(), end: 0, allocated }),
            );
            return Ok(Round::Done);
        }
        self.commit(node, job, Commit::Chunks { view, end }).await
    }

    /// Under the exclusive gate.
    async fn write_owning_size(self: &Rc<Self>, node: &Node, job: &mut Job) -> Result<Round, Errno> {
        let mut need = match node.view() {
            Some(view) => self.need_of(node, &view, job).await,
            None => Need::Extend,
        };
        loop {
            let (using, view) = self.files.use_size(node, need, job.generation).await?;
            // Another client may have changed the size before this one had the lease.
            let needed = self.need_of(node, &view, job).await;
            if needed > need {
                need = needed;
                continue;
            }
            let written = self.write_leased(node, &view, job, need).await;
            if written.is_err() {
                // What an extension left past the committed size is cut before the next one begins.
                node.lease.change(|lease, _| lease.discard());
                self.data.blocks().forget(node.inode);
                drop(using);
                node.lease.left().await;
                node.forget_view();
            }
            return written;
        }
    }

    async fn need_of(&self, node: &Node, view: &FileView, job: &Job) -> Need {
        let (start, shape) = (job.range.start(view), self.shape(node, view).await);
        let is_append = view.layout == Layout::Chunks
            && start == view.attr.size
            && job.rest.is_empty()
            && is_one_operation(start, job.range.length, shape);
        match way(view, job.range, shape) {
            Way::Whole => Need::Whole,
            Way::Hold if is_append => Need::Append,
            _ => Need::Extend,
        }
    }

    async fn write_leased(
        self: &Rc<Self>,
        node: &Node,
        view: &FileView,
        job: &mut Job,
        need: Need,
    ) -> Result<Round, Errno> {
        if job.never_extends && job.range.end(view.attr.size) > view.attr.size {
            return Ok(Round::Again);
        }
        let way = self.way(node, view, job.range).await;
        job.prepare_for(way);
        if way == Way::Inline {
            // Of a mapping, or the file was cut to nothing while this waited.
            return self.write_inline(node, job).await;
        }
        let start = job.range.start(view);
        let end = start.checked_add(job.range.length).ok_or(Errno::EFBIG)?;
        if end > self.data.chunked(view).await.size_max() {
            return Err(Errno::EFBIG);
        }
        debug_assert!(node.gate.try_read().is_err(), "the size changes under the exclusive gate only");
        if start < view.attr.size {
            node.lease.note_overwrite();
        }
        if need == Need::Append {
            node.lease.change(|lease, _| lease.begin_append(end));
        }
        // Before the new bytes, which may overlap: two overlapping writes are never in flight at once.
        match self.spill(view, job).await {
            Ok(()) => {}
            // What was lost may be of any file, whose fsync will say so.
            Err(DataFailure::Stale | DataFailure::LostWrites) => return Ok(Round::Again),
            Err(failure) => return Err(failure.into()),
        }
        let (data, generation) = (job.data.clone(), job.generation);
        let (allocated, written) = match way {
            Way::Whole => self.write_backwards(view, start, data, generation).await,
            _ => self.write_parts(view, start, (data, &job.rest), generation).await,
        };
        job.allocated += allocated;
        match written {
            Err(failure) if start < view.attr.size => {
                // What it has allocated may lie beyond the end, which is cut.
                job.allocated *= i64::from(failure == DataFailure::Stale);
                return self.fail_overwrite(node, view, job, failure).await;
            }
            Err(failure) => return Round::after(failure),
            Ok(()) => {}
        }
        let may_defer = need == Need::Append && !job.takes_privileges(node) && self.meta.is_session_valid();
        if may_defer && node.lease.get().may_defer_append(end) {
            self.files.defer(
                node,
                Some(Appended {
                    truncate_seq: view.truncate_seq(),
                    end,
                    allocated: std::mem::take(&mut job.allocated),
                }),
            );
            node.grow(end);
            return Ok(Round::Done);
        }
        self.files.sync_ahead(node, view, start..end, job.generation).await;
        if job.is_buffered && need == Need::Extend && way == Way::Hold {
            return self.commit_stream(node, view, job).await;
        }
        self.commit(node, job, Commit::Chunks { view, end }).await
    }

    /// Copies what a file has in its znode to stable storage of data servers. It is durable where it is, so any mount's
    /// fsync may have returned for it, and the commit that follows deletes it there.
    async fn spill(self: &Rc<Self>, view: &FileView, job: &mut Job) -> Result<(), DataFailure> {
        let bytes = match &view.layout {
            Layout::Inline(bytes) if !bytes.is_empty() => Bytes::copy_from_slice(bytes),
            _ => return Ok(()),
        };
        let length = bytes.len() as u64;
        let (allocated, written) = self.write_chunks(view, 0, bytes, job.generation).await;
        job.allocated += allocated;
        written?;
        let groups = self.data.groups_of(&self.data.chunked(view).await, 0..length);
        self.data.sync(job.generation, groups).await
    }

    /// Writes the last chunk first: it may need space, and if there is none, nothing that others see has changed.
    async fn write_backwards(
        self: &Rc<Self>,
        view: &FileView,
        start: u64,
        data: WriteData,
        generation: u64,
    ) -> (i64, Result<(), DataFailure>) {
        let chunk_size = u64::from(self.data.shape(view).await.chunk_size);
        let end = start + data.len() as u64;
        let border = ((end - 1) / chunk_size * chunk_size).max(start);
        let split = (border - start) as usize;
        let (data, last) = (data.slice(0..split), data.slice(split..data.len()));
        let (allocated, written) = self.write_chunks(view, border, last, generation).await;
        if written.is_err() || data.is_empty() {
            return (allocated, written);
        }
        let (before, written) = self.write_chunks(view, start, data, generation).await;
        (allocated + before, written)
    }

    /// Writes bytes to chunk objects, all pieces at once. Returns the change of allocated bytes in any case.
    pub(super) async fn write_chunks(
        self: &Rc<Self>,
        view: &FileView,
        offset: u64,
        data: impl Into<WriteData>,
        generation: u64,
    ) -> (i64, Result<(), DataFailure>) {
        self.write_parts(view, offset, (data.into(), &[]), generation).await
    }

    /// The same for bytes in several parts, one behind the other.
    pub(super) async fn write_parts(
        self: &Rc<Self>,
        view: &FileView,
        offset: u64,
        parts: (WriteData, &[Bytes]),
        generation: u64,
    ) -> (i64, Result<(), DataFailure>) {
        self.files.note_unsynced(view.attr.inode);
        if !self.files.node(view.attr.inode).is_upload.get() {
            self.files.observe_blocks(view);
        }
        let written = self.write_pieces(view, offset, parts, generation).await;
        // Again: an fsync that began meanwhile does not cover it.
        self.files.note_unsynced(view.attr.inode);
        written
    }

    async fn write_pieces(
        self: &Rc<Self>,
        view: &FileView,
        mut offset: u64,
        (first, rest): (WriteData, &[Bytes]),
        generation: u64,
    ) -> (i64, Result<(), DataFailure>) {
        let basis = Basis::new(generation, view);
        let file = self.data.chunked(view).await;
        let mut pieces = Vec::new();
        for part in [first].into_iter().chain(rest.iter().cloned().map(WriteData::from)) {
            match pieces_of(&file, offset, part.len() as u64) {
                Ok(cut) => pieces.extend(cut.into_iter().map(|piece| {
                    (piece, part.slice(piece.at as usize..piece.at as usize + piece.length as usize))
                })),
                Err(failure) => return (0, Err(failure)),
            }
            offset += part.len() as u64;
        }
        if let [(piece, data)] = pieces.as_slice() {
            return match self.data.write_data(&basis, *piece, data.clone()).await {
                Ok(allocated) => (allocated, Ok(())),
                Err(failure) => (0, Err(failure)),
            };
        }
        let mut writing = JoinSet::new();
        for (piece, bytes) in pieces {
            let (client, basis) = (self.data.clone(), basis.clone());
            writing.spawn_local(async move { client.write_data(&basis, piece, bytes).await });
        }
        // All of them, also after a failure: what goes on behind a redone write could undo it.
        let (mut allocated, mut result) = (0, Ok(()));
        while let Some(ended) = writing.join_next().await {
            match ended.unwrap_or_else(|error| Err(DataFailure::Rejected(error.to_string()))) {
                Ok(bytes) => allocated += bytes,
                Err(failure) => result = Err(failure),
            }
        }
        (allocated, result)
    }
}

/// The pieces of a range that a program may name.
pub(super) fn pieces_of(file: &ChunkedFile, offset: u64, length: u64) -> Result<Vec<Piece>, DataFailure> {
    file.pieces(offset, length, IO_MAX).map_err(|error| DataFailure::Rejected(error.to_string()))
}

/// Whether a write is one data operation.
fn is_one_operation(start: u64, length: u64, shape: Shape) -> bool {
    let chunk_size = u64::from(shape.chunk_size);
    length <= u64::from(IO_MAX) && start / chunk_size == start.saturating_add(length - 1) / chunk_size
}

#[cfg(test)]
#[path = "write_tests.rs"]
mod tests;

//! Buffered writes (`cache=full`): a write returns when the engine has the bytes, under a write-behind lease.
//!
//! A round goes into the stream of deferred changes if the file stays inline or is staged, and otherwise through the ordinary
//! write path.
//! Whatever reads the file, changes it in another way or gives it a name drains it first.

use super::gaps::Gap;
use super::{Files, Node, OpenFile};
use crate::core::behind::Staged;
use crate::core::write_buffers::Runs;
use crate::engine::Position;
use crate::os;
use crate::simulation::{LocalFuture, Race, note_race};
use bytes::Bytes;
use protocol::{Errno, InodeId, ObjectId, PoolId, Timestamp};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;
use tokio::task::spawn_local;
use tokio::time::sleep;

const CHECK_EVERY: Duration = Duration::from_millis(50);
/// Every pool allows files of this size. Writes beyond it are synchronous, for the sake of EFBIG.
const END_MAX: u64 = 1 << 44;

/// The write path, as the buffers see it.
pub(in crate::engine) trait RoundWriter {
    /// Writes the runs of one round as part of the session `generation`.
    fn write_round(
        self: Rc<Self>,
        node: Rc<Node>,
        runs: Runs,
        generation: u64,
    ) -> LocalFuture<Result<(), Errno>>;

    /// Writes the chunk of a staged file.
    fn write_staged(self: Rc<Self>, staged: Staged, generation: u64) -> LocalFuture<Result<(), String>>;
}

/// No write to the file is buffered until this is dropped.
pub(in crate::engine) struct Resizing<'a>(&'a Node);

impl Drop for Resizing<'_> {
    fn drop(&mut self) {
        self.0.resizes.update(|resizes| resizes - 1);
    }
}

/// No overwrite of these bytes is buffered until this is dropped.
pub(in crate::engine) struct Reading<'a>(&'a Node, Range<u64>);

impl Drop for Reading<'_> {
    fn drop(&mut self) {
        let mut reads = self.0.reads.borrow_mut();
        let index = reads.iter().position(|read| *read == self.1).expect("was entered");
        reads.swap_remove(index);
    }
}

impl Files {
    /// Bytes of writes that have returned and are only in this process.
    pub(crate) fn buffered_bytes(&self) -> usize {
        self.buffers.borrow().bytes()
    }

    /// The modification time that a commit of the file's bytes has to set, if they were buffered.
    pub(in crate::engine) fn time_of_round(&self, inode: InodeId) -> Option<Timestamp> {
        self.buffers.borrow().time_of_round(inode)
    }

    /// Buffers a write, if a lease and the free space allow that.
    pub(in crate::engine) async fn buffer(
        self: &Rc<Self>,
        file: &OpenFile,
        (position, data): (Position, &Bytes),
        generation: u64,
    ) -> Result<bool, Errno> {
        let node = &file.node;
        let (inode, length, buffers) = (node.inode, data.len() as u64, || self.buffers.borrow());
        if !self.meta.writes_behind() || data.is_empty() || buffers().is_paused(os::boottime()) {
            return Ok(false);
        }
        let has_room = || buffers().has_room(data.len());
        let is_in_round = || buffers().is_in_round(inode);
        while (!has_room() || buffers().is_ahead(inode, data.len())) && is_in_round() {
            node.round_ended.notified().await;
        }
        let place = |committed| {
            let size = self.size(inode, committed);
            (size, position.offset(size).saturating_add(length))
        };
        while has_room()
            && let Some(size) = self.meta.may_buffer(generation, inode, place).await?
            && node.resizes.get() == 0
            && !self.has_gap(file)
            && has_room()
        {
            let size = self.size(inode, size);
            let offset = position.offset(size);
            // Appends land in the order in which they were made.
            let is_read = |read: &Range<u64>| offset < read.end.min(size) && read.start < offset + length;
            if offset.saturating_add(length) > END_MAX || node.reads.borrow().iter().any(is_read) {
                break;
            }
            // A round that cannot enter the stream is sent run by run, and a crash could keep the later write alone.
            let is_apart = buffers().is_apart(inode, offset, length);
            let end = buffers().size(inode, offset + length);
            if !is_apart || !self.meta.stays_inline(inode, end) {
                self.push(inode, offset, data);
                return Ok(true);
            }
            note_race(Race::DisjointInlineWrite, || true);
            self.drain(inode).await;
        }
        Ok(false)
    }

    fn push(self: &Rc<Self>, inode: InodeId, offset: u64, data: &Bytes) {
        let (now, written_at) = (os::boottime(), self.meta.write_time());
        if self.buffers.borrow_mut().push(now, inode, (offset, data), written_at) {
            self.meta.set_buffered(inode, Some(now));
        }
        self.begin_round(inode);
        if !self.is_timed.replace(true) {
            spawn_local(self.clone().drain_old_buffers());
        }
    }

    async fn drain_old_buffers(self: Rc<Self>) {
        while !self.buffers.borrow().is_empty() {
            sleep(CHECK_EVERY).await;
            let overdue = self.buffers.borrow().overdue(os::boottime());
            overdue.into_iter().for_each(|inode| _ = self.request_drain(inode));
        }
        self.is_timed.set(false);
    }

    /// Drains the file's buffer in the background. Returns the mark of its writes so far, if it has any.
    pub(in crate::engine) fn request_drain(self: &Rc<Self>, inode: InodeId) -> Option<u64> {
        let mark = self.buffers.borrow_mut().flush(inode)?;
        self.begin_round(inode);
        Some(mark)
    }

    async fn drained(&self, inode: InodeId, mark: u64) {
        let node = self.nodes.get(inode);
        while !self.buffers.borrow().is_drained(inode, mark) {
            node.round_ended.notified().await;
        }
    }

    /// Returns when the file's writes so far have left the buffer, or failed. `false` if they had already.
    pub(in crate::engine) async fn drain(self: &Rc<Self>, inode: InodeId) -> bool {
        let Some(mark) = self.request_drain(inode) else { return false };
        self.drained(inode, mark).await;
        true
    }

    /// Drains the file, and buffers no write to it while the result lives. Whoever changes the size under the gate needs that:
    /// the leader may hold that change until the lease is returned, and a round would wait for the gate.
    pub(in crate::engine) async fn begin_resize<'a>(self: &Rc<Self>, node: &'a Node) -> Resizing<'a> {
        node.resizes.update(|resizes| resizes + 1);
        let resizing = Resizing(node);
        self.drain(node.inode).await;
        resizing
    }

    /// Drains the file for a read of `bytes`, which then sees later writes whole and in their order.
    pub(in crate::engine) async fn begin_read<'a>(
        self: &Rc<Self>,
        node: &'a Node,
        bytes: Range<u64>,
    ) -> Reading<'a> {
        node.reads.borrow_mut().push(bytes.clone());
        let reading = Reading(node, bytes);
        self.drain(node.inode).await;
        reading
    }

    /// As [`drain`](Self::drain), and first waits for the writes that the front end has acknowledged by itself.
    pub(in crate::engine) async fn settle_returned(self: &Rc<Self>, inode: InodeId) {
        self.observer.wait_for_writes(inode).await;
        self.drain(inode).await;
    }

    pub(in crate::engine) async fn drain_all(self: &Rc<Self>) {
        let files = self.buffers.borrow().files();
        let marks: Vec<_> =
            files.into_iter().filter_map(|inode| Some((inode, self.request_drain(inode)?))).collect();
        for (inode, mark) in marks {
            self.drained(inode, mark).await;
        }
    }

    /// Sends the writes that have returned, as close(2) does. Fails if some are lost, until a sync has said so.
    pub(crate) async fn flush(self: &Rc<Self>, file: &OpenFile) -> Result<(), Errno> {
        if file.may_write() {
            self.drain(file.inode()).await;
        }
        let error = file.late_error.get().or(file.lost_bytes.get().then_some(Errno::EIO));
        error.inspect(|_| self.ledger.borrow_mut().hear(file.inode())).map_or(Ok(()), Err)
    }

    /// Whether [`drain_before_naming`](Self::drain_before_naming) can have anything to do.
    pub(in crate::engine) fn may_lack_bytes(&self) -> bool {
        self.meta.writes_behind()
            && (!self.buffers.borrow().is_empty() || self.ledger.borrow().has_unreported())
    }

    /// A file must have its bytes before it gets another name. Fails if some were lost and no call has said so.
    pub(in crate::engine) async fn drain_before_naming(self: &Rc<Self>, inode: InodeId) -> Result<(), Errno> {
        self.drain(inode).await;
        let has_lost = self.meta.writes_behind() && self.ledger.borrow_mut().take_loss(inode);
        if has_lost { Err(Errno::EIO) } else { Ok(()) }
    }

    fn begin_round(self: &Rc<Self>, inode: InodeId) {
        let whole = self.meta.stageable_bytes(inode);
        let Some((mut extents, written_at)) = self.buffers.borrow_mut().begin_round(inode, whole) else {
            return;
        };
        let node = self.nodes.get(inode);
        if self.meta.defer_inline(inode, &mut extents, written_at) {
            node.forget_view();
            return self.end_round(&node);
        }
        if let Some(staged) =
            self.meta.stage(inode, (&mut extents, written_at), |pool| self.is_served(pool, inode))
        {
            node.forget_view();
            self.write_staged(staged);
            return self.end_round(&node);
        }
        let runs = self.buffers.borrow_mut().send_round(inode, extents);
        let (files, generation) = (self.clone(), self.meta.generation());
        spawn_local(async move {
            let Some(writer) = files.writer.upgrade() else { return };
            // A lost session has been reported.
            if let Err(errno) = writer.write_round(node.clone(), runs, generation).await
                && files.meta.generation() == generation
            {
                files.fail_round(inode, errno);
            }
            files.end_round(&node);
        });
    }

    /// Whether the group of a file's first chunk takes writes. One that does not would hold up every later change.
    fn is_served(&self, pool: PoolId, inode: InodeId) -> bool {
        let map = self.data.map();
        let group = map.locate(ObjectId { pool, inode, chunk: 0 }).zip(map.pools.get(&pool));
        group.is_some_and(|((_, group), pool)| {
            group.primary.is_some() && group.in_sync.len() >= pool.min_size as usize
        })
    }

    fn write_staged(&self, staged: Staged) {
        let Some(writer) = self.writer.upgrade() else { return };
        let (meta, generation, batch) = (self.meta.clone(), self.meta.generation(), staged.batch);
        spawn_local(async move {
            meta.end_staged_write(generation, batch, writer.write_staged(staged, generation).await);
        });
    }

    /// The runs that go on from the `end` of the file's running round, to be written while that commits.
    pub(in crate::engine) fn continue_round(&self, node: &Node, end: u64) -> Option<Vec<Bytes>> {
        let runs = self.buffers.borrow_mut().continue_round(node.inode, end)?;
        node.round_ended.notify_waiters();
        Some(runs)
    }

    /// The round that was continued is committed.
    pub(in crate::engine) fn advance_round(&self, node: &Node) {
        let since = self.buffers.borrow_mut().advance_round(node.inode);
        since.into_iter().for_each(|since| self.meta.set_buffered(node.inode, Some(since)));
        node.round_ended.notify_waiters();
    }

    fn end_round(self: &Rc<Self>, node: &Node) {
        self.buffers.borrow_mut().end_round(node.inode);
        let since = self.buffers.borrow().since(node.inode);
        self.meta.set_buffered(node.inode, since);
        self.begin_round(node.inode);
        node.round_ended.notify_waiters();
    }

    /// Tells the handles that may write, or else the file's next sync.
    fn fail_round(&self, inode: InodeId, errno: Errno) {
        self.buffers.borrow_mut().fail_round(os::boottime(), inode);
        self.lose_buffered(inode, errno);
        let meta = self.meta.clone();
        spawn_local(async move {
            let path = meta.describe(inode).await;
            tracing::error!("buffered writes to {path} failed: {errno}; write, close and fsync say so");
        });
    }

    pub(in crate::engine) fn lose_buffered(&self, inode: InodeId, errno: Errno) {
        self.ledger.borrow_mut().note_refusal(inode, errno);
        for file in self.open_files(|file| file.inode() == inode && file.may_write()) {
            file.late_error.set(Some(errno));
            file.gap.set(Some(Gap::Untold(errno)));
        }
    }

    /// The session is lost.
    pub(super) fn discard_buffers(&self) {
        let files = self.buffers.borrow().files();
        for inode in files {
            self.buffers.borrow_mut().lose(inode);
            self.meta.set_buffered(inode, None);
            self.nodes.get(inode).round_ended.notify_waiters();
        }
    }
}

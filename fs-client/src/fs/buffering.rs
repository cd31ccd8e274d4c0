//! Buffered writes (`cache=full`): WRITE returns when the mount has the bytes, under a write-behind lease.
//!
//! A buffer is drained in *rounds*, one at a time per file. A round takes everything that is buffered: into the stream if
//! the file stays inline, otherwise through the [ordinary write path](super::write). Whatever reads the file, changes it in
//! another way or gives it a name drains it first.

use super::node::Node;
use super::write::Job;
use super::write_plan::Range;
use super::{FileHandle, ZabFs};
use crate::core::behind::Extents;
use crate::fuse::operation::Write;
use crate::os;
use bytes::Bytes;
use protocol::{EntryName, Errno, InodeId, Timestamp};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::task::{JoinSet, spawn_local};
use tokio::time::sleep;

/// Most bytes that are buffered or in rounds, over all files.
const BYTES_MAX: usize = 32 << 20;
/// A round begins from this many bytes on, and this long after the first write.
const ROUND_BYTES: usize = 1 << 20;
const LINGER: Duration = Duration::from_millis(150);
const CHECK_EVERY: Duration = Duration::from_millis(50);
/// Overwrites of one file that are in flight at once.
const PARALLEL_MAX: usize = 32;
/// After a round has failed, writes are synchronous for this long, so that they meet the error themselves.
const PAUSE: Duration = Duration::from_secs(5);
/// Every pool allows files of this size. Writes beyond it are synchronous, for the sake of EFBIG.
const END_MAX: u64 = 1 << 44;

/// One file's buffer.
#[derive(Default)]
pub(crate) struct Buffer {
    extents: RefCell<Extents>,
    /// When the first of them was written.
    since: Cell<Option<Duration>>,
    /// Where the buffered bytes and those of the running round end.
    end: Cell<u64>,
    /// Counts of writes: buffered, awaited by somebody, and out of the buffer.
    written: Cell<u64>,
    wanted: Cell<u64>,
    drained: Cell<u64>,
    is_in_round: Cell<bool>,
    /// The runs of the running round.
    sent: RefCell<Vec<(u64, Bytes)>>,
    /// The cluster's time at the last write, and at the last one of the running round.
    written_at: Cell<Option<Timestamp>>,
    round_written_at: Cell<Option<Timestamp>>,
    round_ended: Notify,
    /// Truncations that are under way. The end of the file is not known meanwhile.
    resizes: Cell<u32>,
}

/// Writes to a file are synchronous until this is dropped.
pub(super) struct Resizing<'a>(&'a Buffer);

impl Drop for Resizing<'_> {
    fn drop(&mut self) {
        self.0.resizes.set(self.0.resizes.get() - 1);
    }
}

impl Buffer {
    /// The time that a commit of the file's bytes has to give them, if they were buffered.
    pub(super) fn time_of_round(&self) -> Option<Timestamp> {
        self.round_written_at.get().filter(|_| self.is_in_round.get())
    }

    /// Everything that no server is known to have, oldest first.
    pub(super) fn runs(&self) -> Vec<(u64, Bytes)> {
        self.sent.borrow().iter().cloned().chain(self.extents.borrow().runs()).collect()
    }

    pub(super) fn begin_resize(&self) -> Resizing<'_> {
        self.resizes.set(self.resizes.get() + 1);
        Resizing(self)
    }

    /// The size of the file, of which `drained` bytes are outside the buffer.
    pub(super) fn size(&self, drained: u64) -> u64 {
        drained.max(self.end.get())
    }
}

/// The buffers of one mount.
#[derive(Default)]
pub(super) struct Buffers {
    /// Files with buffered bytes or a running round.
    files: RefCell<BTreeMap<InodeId, Rc<Node>>>,
    bytes: Cell<usize>,
    is_timed: Cell<bool>,
    paused_until: Cell<Duration>,
}

impl Buffers {
    pub(super) fn bytes(&self) -> usize {
        self.bytes.get()
    }

    fn nodes(&self) -> Vec<Rc<Node>> {
        self.files.borrow().values().cloned().collect()
    }
}

impl ZabFs {
    /// Buffers a write if it may. Otherwise the file's earlier ones are drained.
    pub(super) async fn buffer(
        self: &Rc<Self>,
        file: &FileHandle,
        write: &Write,
        generation: u64,
    ) -> Result<bool, Errno> {
        let (node, flags, length) = (&file.node, write.flags as i32, write.data.len());
        let may = self.meta.writes_behind()
            && flags & (libc::O_DIRECT | libc::O_DSYNC) == 0
            && length > 0
            && !file.is_cached.get()
            && os::boottime() >= self.buffers.paused_until.get();
        let has_room = || self.buffers.bytes() + length <= BYTES_MAX;
        while may && !has_room() && node.buffer.is_in_round.get() {
            node.buffer.round_ended.notified().await;
        }
        while may
            && has_room()
            && let Some(size) = self.meta.may_buffer(generation, node.inode).await?
            && node.buffer.resizes.get() == 0
        {
            let size = node.buffer.size(node.lease.get().size(size));
            let offset = if flags & libc::O_APPEND != 0 { size } else { write.offset };
            if offset.saturating_add(length as u64) > END_MAX {
                break;
            }
            // A round that cannot enter the stream is sent run by run, and a crash could keep the later write alone.
            let is_apart = node.buffer.extents.borrow().is_apart(offset, length as u64);
            if !is_apart || !self.meta.stays_inline(node.inode, node.buffer.size(offset + length as u64)) {
                self.add_to_buffer(node, offset, &write.data);
                return Ok(true);
            }
            self.drain(node).await;
        }
        self.drain(node).await;
        Ok(false)
    }

    fn add_to_buffer(self: &Rc<Self>, node: &Rc<Node>, offset: u64, data: &[u8]) {
        let (buffer, buffers) = (&node.buffer, &self.buffers);
        let before = buffer.extents.borrow().cost();
        buffer.extents.borrow_mut().write(offset, data);
        let cost = buffer.extents.borrow().cost();
        buffers.bytes.set(buffers.bytes() + cost - before);
        buffer.end.set(buffer.size(offset + data.len() as u64));
        buffer.written.set(buffer.written.get() + 1);
        buffer.written_at.set(self.meta.write_time());
        if buffer.since.get().is_none() {
            buffer.since.set(Some(os::boottime()));
            if buffers.files.borrow_mut().insert(node.inode, node.clone()).is_none() {
                self.meta.set_buffered(node.inode, buffer.since.get());
            }
        }
        if cost >= ROUND_BYTES {
            self.begin_round(node);
        }
        if !buffers.is_timed.replace(true) {
            spawn_local(self.clone().drain_old_buffers());
        }
    }

    async fn drain_old_buffers(self: Rc<Self>) {
        while !self.buffers.files.borrow().is_empty() {
            sleep(CHECK_EVERY).await;
            let now = os::boottime();
            let is_old =
                |node: &&Rc<Node>| node.buffer.since.get().is_some_and(|since| now >= since + LINGER);
            self.buffers.nodes().iter().filter(is_old).for_each(|node| _ = self.request_drain(node));
        }
        self.buffers.is_timed.set(false);
    }

    /// Has what is buffered now drained in the background. Returns the count of those writes.
    pub(super) fn request_drain(self: &Rc<Self>, node: &Rc<Node>) -> u64 {
        node.buffer.wanted.set(node.buffer.written.get());
        self.begin_round(node);
        node.buffer.written.get()
    }

    /// Returns when the writes so far have left the buffer, or failed. `false` if they had already.
    pub(super) async fn drain(self: &Rc<Self>, node: &Rc<Node>) -> bool {
        let was_buffered = node.buffer.drained.get() < node.buffer.written.get();
        if was_buffered {
            let writes = self.request_drain(node);
            while node.buffer.drained.get() < writes {
                node.buffer.round_ended.notified().await;
            }
        }
        was_buffered
    }

    pub(super) async fn drain_inode(self: &Rc<Self>, inode: InodeId) -> bool {
        let node = self.buffers.files.borrow().get(&inode).cloned();
        if let Some(node) = node { self.drain(&node).await } else { false }
    }

    pub(super) async fn drain_all(self: &Rc<Self>) {
        let writes: Vec<_> =
            self.buffers.nodes().into_iter().map(|node| (self.request_drain(&node), node)).collect();
        for (writes, node) in writes {
            while node.buffer.drained.get() < writes {
                node.buffer.round_ended.notified().await;
            }
        }
    }

    /// Before a file gets another name. It must have its bytes by then, so this fails if some were lost and nobody knows.
    pub(super) async fn drain_before_naming(self: &Rc<Self>, inode: InodeId) -> Result<(), Errno> {
        let binding = self.binding();
        self.drain_inode(inode).await;
        let has_lost = self.meta.writes_behind() && self.untold_losses.borrow_mut().remove(&inode);
        if has_lost { Err(Errno::EIO) } else { self.check_binding(binding) }
    }

    /// Likewise for the file that has this name now.
    pub(super) async fn drain_before_moving(
        self: &Rc<Self>,
        parent: InodeId,
        name: &EntryName,
    ) -> Result<(), Errno> {
        let is_needless = self.buffers.files.borrow().is_empty() && self.untold_losses.borrow().is_empty();
        if is_needless || !self.meta.writes_behind() {
            return Ok(());
        }
        let binding = self.binding();
        let found = self.meta.lookup(parent, name.clone()).await;
        self.check_binding(binding)?;
        match found {
            Ok(attr) => self.drain_before_naming(attr.inode).await,
            // The rename meets the same error.
            Err(_) => Ok(()),
        }
    }

    /// A caller that may have held a lock must not go on in the next session.
    pub(super) fn check_binding(&self, binding: Option<u64>) -> Result<(), Errno> {
        if binding.is_some_and(|generation| generation != self.meta.generation()) {
            Err(Errno::EIO)
        } else {
            Ok(())
        }
    }

    fn begin_round(self: &Rc<Self>, node: &Rc<Node>) {
        let buffer = &node.buffer;
        if buffer.is_in_round.get() || buffer.since.take().is_none() {
            return;
        }
        let (mut extents, writes) = (buffer.extents.take(), buffer.written.get());
        let cost = extents.cost();
        if self.meta.defer_inline(node.inode, &mut extents, buffer.written_at.get()) {
            node.forget_view();
            return self.end_round(node, writes, cost);
        }
        buffer.is_in_round.set(true);
        buffer.round_written_at.set(buffer.written_at.get());
        let runs: Vec<_> = extents.into_runs().map(|(offset, run)| (offset, Bytes::from(run))).collect();
        buffer.sent.replace(runs.clone());
        let (fs, node, generation) = (self.clone(), node.clone(), self.meta.generation());
        spawn_local(async move {
            let written = fs.write_extents(&node, runs, generation).await;
            // A lost session has been reported.
            if let Err(errno) = written
                && fs.meta.generation() == generation
            {
                // Later writes would leave a hole where these are missing.
                fs.discard_buffer(&node);
                fs.fail_writes(node.inode, errno);
            }
            node.buffer.is_in_round.set(false);
            node.buffer.sent.take();
            fs.end_round(&node, writes, cost);
        });
    }

    fn end_round(self: &Rc<Self>, node: &Rc<Node>, writes: u64, cost: usize) {
        let buffer = &node.buffer;
        self.buffers.bytes.set(self.buffers.bytes() - cost);
        buffer.end.set(buffer.extents.borrow().end());
        buffer.drained.set(if buffer.since.get().is_some() { writes } else { buffer.written.get() });
        self.meta.set_buffered(node.inode, buffer.since.get());
        if buffer.since.get().is_none() {
            self.buffers.files.borrow_mut().remove(&node.inode);
        } else if buffer.wanted.get() > writes || buffer.extents.borrow().cost() >= ROUND_BYTES {
            self.begin_round(node);
        }
        buffer.round_ended.notify_waiters();
    }

    /// Overwrites go in parallel. Extensions go in order, so that the file never has a hole that its writer did not make.
    async fn write_extents(
        self: &Rc<Self>,
        node: &Rc<Node>,
        runs: Vec<(u64, Bytes)>,
        generation: u64,
    ) -> Result<(), Errno> {
        let size = node
            .view()
            .filter(|view| view.layout == protocol::Layout::Chunks)
            .map_or(0, |view| view.attr.size);
        let (mut running, mut written) = (JoinSet::new(), Ok(()));
        let mut runs = runs.into_iter().peekable();
        while (runs.peek().is_some() && written.is_ok()) || !running.is_empty() {
            let may_begin = |(offset, run): &(u64, Bytes)| {
                let is_overwrite = offset + run.len() as u64 <= size;
                written.is_ok() && running.len() < if is_overwrite { PARALLEL_MAX } else { 1 }
            };
            if let Some((offset, run)) = runs.next_if(may_begin) {
                let mut job = Job {
                    range: Range { offset, length: run.len() as u64, append: false },
                    data: run.into(),
                    kill_privileges: false,
                    generation,
                    allocated: 0,
                    reached_chunks: false,
                    from_cache: false,
                };
                let (fs, node) = (self.clone(), node.clone());
                running.spawn_local(async move { fs.write_node(&node, &mut job).await });
            } else if let Some(ended) = running.join_next().await {
                written = written.and(ended.unwrap_or(Err(Errno::EIO)));
            }
        }
        written
    }

    /// Drops the writes that are not in a round.
    fn discard_buffer(&self, node: &Node) {
        self.buffers.bytes.set(self.buffers.bytes() - node.buffer.extents.take().cost());
        node.buffer.since.set(None);
    }

    /// A round has failed. The descriptors that are open for writing are told, or else the file's next fsync.
    fn fail_writes(self: &Rc<Self>, inode: InodeId, errno: Errno) {
        self.buffers.paused_until.set(os::boottime() + PAUSE);
        self.note_losses([inode]);
        let files = self.handles.files();
        files
            .iter()
            .filter(|file| file.node.inode == inode && file.may_write())
            .for_each(|file| file.late_error.set(Some(errno)));
        let meta = self.meta.clone();
        spawn_local(async move {
            tracing::error!(
                "buffered writes to {} failed: {errno}; close and fsync say so",
                meta.describe(inode).await
            );
        });
    }

    /// The session is lost.
    pub(super) fn discard_buffers(self: &Rc<Self>) {
        for node in self.buffers.nodes() {
            self.discard_buffer(&node);
            if node.buffer.is_in_round.get() {
                node.buffer.end.set(0);
                node.buffer.sent.take();
                self.buffers.files.borrow_mut().remove(&node.inode);
            } else {
                self.end_round(&node, node.buffer.written.get(), 0);
            }
        }
    }
}

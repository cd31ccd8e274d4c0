//! Answers that change the size which the kernel has. None may raise it into a page's padding.
//!
//! Most are offers, which an invalidation voids. But a writer raises the size to the end of its write when it wakes, even if
//! another mount has cut the file meanwhile. Therefore such an operation is answered only when there is no padding below its
//! end, and no page is padded there until its caller has woken.

use super::FilePages;
use super::truncations::Truncating;
use crate::core::padding::{Sizing, Watch};
use crate::fs::ZabFs;
use crate::fs::kernel::cache::Given;
use crate::fuse::{Entry, Interrupt, Operation, Reply, RequestHeader};
use crate::os;
use protocol::{Attr, FileKind};
use std::cell::Cell;
use std::rc::Rc;

/// Rounds of dropping padded pages beside one for each reader. Only faults and `sendfile` bring them back more often.
const CLEARINGS_MAX: usize = 3;

/// An operation that forces a size on the kernel. It is kept until the operation is answered.
pub(in crate::fs) struct Growth<'a> {
    fs: &'a Rc<ZabFs>,
    node: u64,
    end: u64,
    thread: u32,
    sizing: Cell<Sizing>,
    is_append: bool,
}

impl ZabFs {
    /// A request shows what its thread has left behind.
    pub(in crate::fs) fn note_call(&self, request: RequestHeader, operation: &Operation) {
        let exclusive = match operation {
            // The kernel sends these in the background.
            Operation::Read { .. } | Operation::Release { .. } | Operation::ReleaseDir { .. } => return,
            Operation::Write(write) if write.from_cache => return,
            Operation::Write(write) => {
                Some(request.node).filter(|_| write.flags as i32 & libc::O_APPEND != 0)
            }
            Operation::Fallocate { .. } | Operation::SetAttr(_) => Some(request.node),
            Operation::CopyFileRange { target_node, .. } => Some(*target_node),
            _ => None,
        };
        let mut answers = self.pages.answers.borrow_mut();
        answers.note_call(request.pid);
        exclusive.into_iter().for_each(|node| answers.note_exclusive(node));
        if let Some(node) = self.pages.find(self.inode(request.node)) {
            node.padding().note_call(request.pid);
            node.turns.called.notify_waiters();
        }
    }

    pub(in crate::fs) fn note_growth(
        self: &Rc<Self>,
        request: RequestHeader,
        operation: &Operation,
    ) -> Option<Growth<'_>> {
        let (node, offset, length) = match operation {
            Operation::Write(write) if !write.from_cache => {
                (request.node, write.offset, write.data.len() as u64)
            }
            Operation::Fallocate { offset, length, mode, .. }
                if *mode as i32 & libc::FALLOC_FL_KEEP_SIZE == 0 =>
            {
                (request.node, *offset, *length)
            }
            Operation::CopyFileRange { target_node, target_offset, length, .. } => {
                (*target_node, *target_offset, *length)
            }
            _ => return None,
        };
        let is_append =
            matches!(operation, Operation::Write(write) if write.flags as i32 & libc::O_APPEND != 0);
        let (end, thread) = (offset.saturating_add(length), request.pid);
        let growth = Growth { fs: self, node, end, thread, sizing: Cell::new(Sizing::Raises), is_append };
        growth.note();
        Some(growth)
    }

    /// While the kernel extends a file for this operation, it takes no other size. So cached reads wait as for a truncation.
    pub(in crate::fs) fn suspend_sizes(&self, growth: Option<&Growth<'_>>) -> Option<Truncating> {
        let is_read = |node: Rc<FilePages>| node.readers.get() > 0;
        let growth = growth.filter(|growth| self.pages.find(self.inode(growth.node)).is_some_and(is_read))?;
        let is_inside =
            self.names.lending.given(growth.node).is_some_and(|given| growth.end <= given.size_min);
        (!is_inside).then(|| self.pages.truncations.begin(growth.node, growth.thread))
    }

    /// A write at `offset` has this answer.
    pub(in crate::fs) fn note_written(&self, node: u64, offset: u64, reply: &Reply) {
        if let Reply::Written(length @ 1..) = reply {
            let end = offset.saturating_add((*length).into());
            self.names.lending.amend(node, |given| given.written_end = given.written_end.max(end));
        }
    }

    /// The kernel has at least the size up to which it has written, if all writers have woken.
    pub(in crate::fs) fn note_writes_taken(&self, node: u64) {
        if self.untaken_end(node) == 0 {
            self.names.lending.amend(node, |given| given.size_min = given.size_min.max(given.written_end));
        }
    }

    /// The largest size that the kernel may yet take from an answered operation.
    pub(super) fn untaken_end(&self, node: u64) -> u64 {
        self.pages.answers.borrow().forced_size(node)
    }

    /// Whether the kernel is known to have exactly this size.
    pub(super) fn has_size(&self, node: u64, size: u64) -> bool {
        let is_exact =
            self.names.lending.given(node).is_none_or(|given| [given.size_min, given.size_max] == [size; 2]);
        is_exact && self.pages.find(self.inode(node)).is_none_or(|node| !node.cached_pages.is_corrected())
    }

    /// The thread is sent these attributes, in a reply that follows without a wait.
    pub(in crate::fs) fn note_offer(&self, thread: u32, attr: &Attr) {
        let node = self.node_id(attr.inode);
        if attr.kind == FileKind::File && !self.has_size(node, attr.size) {
            self.note_answer(thread, (node, attr.size), Sizing::Offers);
        }
    }

    /// The same for an entry, which cannot wait. If its size might show padding the kernel is made to discard it, and to ask.
    pub(in crate::fs) fn offer_entry(&self, thread: u32, entry: &Entry) {
        let is_early = |node: Rc<FilePages>| {
            let is_moving = node.turns.answering.get() > 0 || node.cached_pages.are_stale();
            node.readers.get() > 0
                && (node.padding().below(entry.attr.size).is_some()
                    || (is_moving && !self.has_size(entry.node, entry.attr.size)))
        };
        if self.pages.find(entry.attr.inode).is_some_and(is_early) {
            self.kernel.invalidate_attributes(entry.node);
        } else {
            self.note_offer(thread, &entry.attr);
        }
    }

    /// Returns the attributes for a reply that the kernel takes in any case, and that must follow without a wait.
    pub(in crate::fs) async fn impose_size(
        self: &Rc<Self>,
        thread: u32,
        mut attr: Attr,
        is_truncation: bool,
        caller: &Interrupt,
    ) -> Attr {
        let id = self.node_id(attr.inode);
        self.names.lending.note_size(id, attr.size);
        if attr.kind != FileKind::File || self.has_size(id, attr.size) && !is_truncation {
            return attr;
        }
        let mut growth = Growth {
            fs: self,
            node: id,
            end: attr.size,
            thread,
            sizing: Cell::new(Sizing::Sets),
            is_append: false,
        };
        let Some(node) = self.pages.find(attr.inode).filter(|node| node.readers.get() > 0) else {
            return attr;
        };
        if is_truncation {
            self.prepare_truncation(&node, attr.size).await;
            return attr;
        }
        let _turn = node.turns.lock.lock().await;
        // A `read` may have had a larger size put in place meanwhile.
        attr.size = self.attr(id).await.map_or(attr.size, |current| current.size);
        self.names.lending.note_size(id, attr.size);
        growth.end = attr.size;
        growth.drop_padding(caller).await;
        attr
    }

    /// Until it has the answer the kernel writes no page back and takes no size, so nothing here waits for a page for long.
    async fn prepare_truncation(self: &Rc<Self>, node: &Rc<FilePages>, size: u64) {
        let (id, _answering) = (self.node_id(node.inode), Answering::begin(node));
        node.turns.cuts.update(|cuts| cuts + 1);
        node.turns.unpadded_end.update(|end| end.max(size));
        if node.padding().below(size).is_some() {
            // Once other mounts' changes are out of the cache, padding is what an extension adds.
            node.cached_pages.wait_fresh().await;
            self.outwait_holders(node).await;
        }
        if node.cached_pages.is_corrected()
            || self.names.lending.given(id).is_some_and(|given| given.size_max > size)
        {
            self.drop_end(node, size).await;
        }
    }

    /// The last writable descriptor of the file was released.
    pub(in crate::fs) fn note_writers_gone(&self, node: &FilePages) {
        let id = self.node_id(node.inode);
        self.pages.answers.borrow_mut().note_closed(id);
        self.note_writes_taken(id);
    }

    /// A cached descriptor is about to be returned. Its file may have padding from a time when the mount did not care.
    pub(in crate::fs) async fn note_cached_open(&self, thread: u32, node: &FilePages, keeps_pages: bool) {
        let id = self.node_id(node.inode);
        if keeps_pages && let Some(Given { size_min, .. }) = self.names.lending.given(id) {
            let size = match self.has_size(id, size_min) {
                true => size_min,
                false => self.engine.namespace.attr(node.inode).await.map_or(0, |attr| attr.size),
            };
            node.padding().note(size);
        }
        if node.padding().watch() != Watch::Off {
            node.padding().adopt(thread);
        }
        let zeroing: Vec<_> = self.pages.answers.borrow().of(id).filter(|answer| answer.zeroes()).collect();
        for answer in zeroing {
            if answer.is_taken(self.kernel.activity(answer.thread), os::boottime()) {
                self.pages.answers.borrow_mut().take(&answer);
            } else {
                node.padding().note(answer.size);
                self.kernel.invalidate_attributes(id);
            }
        }
    }

    fn note_answer(&self, thread: u32, (id, size): (u64, u64), sizing: Sizing) {
        if sizing.zeroes()
            && let Some(node) = self.pages.find(self.inode(id)).filter(|node| node.readers.get() > 0)
        {
            node.padding().note(size);
        }
        let now = os::boottime();
        let others = self.pages.answers.borrow_mut().note(now, thread, (id, size), sizing);
        // This thread sleeps until it has the reply.
        for other in others.iter().filter(|other| other.thread != thread || thread == 0) {
            let activity = self.kernel.activity(other.thread);
            if other.is_taken(activity, now) {
                self.pages.answers.borrow_mut().take(other);
            }
        }
    }
}

impl Growth<'_> {
    fn note(&self) {
        self.fs.names.lending.amend(self.node, |given| given.size_max = given.size_max.max(self.end));
    }

    /// As [`drop_padding`](Self::drop_padding) for a write, which takes turns with cached reads if it may change the size.
    pub(in crate::fs) async fn await_turn(&self, caller: &Interrupt) {
        let Some(node) = self.fs.pages.find(self.fs.inode(self.node)) else { return };
        let is_inside =
            self.fs.names.lending.given(self.node).is_some_and(|given| self.end <= given.size_min);
        let is_contested = node.turns.is_contested.get();
        let is_read = node.padding().watch() != Watch::Off || node.cached_pages.is_corrected();
        let is_padded = node.padding().below(self.end).is_some();
        if !(is_padded || is_contested || is_read && (self.is_append || !is_inside)) {
            self.sizing.set(Sizing::Overwrites);
            return;
        }
        let waiting = async {
            let turn = node.turns.lock.lock().await;
            let _answering = Answering::begin(&node);
            // A short fill that is under way would wait for this writer, and the writer for its page.
            drop(node.cached_pages.correction.lock().await);
            if node.readers.get() > 0 {
                self.fs.watch_reads(&node).await;
                self.fs.outwait_reads(&node).await;
            }
            self.clear(&node).await;
            drop(turn);
        };
        tokio::select! {
            biased;
            () = waiting => {}
            () = caller.abandoned() => {}
        }
    }

    /// Returns when no reader has a padded page below the end. The reply must follow without a wait.
    pub(in crate::fs) async fn drop_padding(&self, caller: &Interrupt) {
        let Some(node) = self.fs.pages.find(self.fs.inode(self.node)) else { return };
        let _answering = Answering::begin(&node);
        tokio::select! {
            biased;
            () = self.clear(&node) => {}
            () = caller.abandoned() => {}
        }
    }

    async fn clear(&self, node: &Rc<FilePages>) {
        let (mut round, mut is_last) = (0, false);
        while !is_last && node.padding().below(self.end).is_some() {
            round += 1;
            is_last = round >= CLEARINGS_MAX + node.padding().readers().count();
            if is_last {
                node.turns.unpadded_end.update(|end| end.max(self.end));
            }
            self.fs.clear_padding(node, self.end).await;
        }
    }
}

impl Drop for Growth<'_> {
    fn drop(&mut self) {
        // Again, as a correction may have come in between.
        self.note();
        self.fs.note_answer(self.thread, (self.node, self.end), self.sizing.get());
    }
}

/// Counts an operation that is about to be answered.
struct Answering<'a>(&'a FilePages);

impl<'a> Answering<'a> {
    fn begin(node: &'a FilePages) -> Self {
        node.turns.answering.update(|count| count + 1);
        Self(node)
    }
}

impl Drop for Answering<'_> {
    fn drop(&mut self) {
        let turns = &self.0.turns;
        turns.answering.update(|count| count - 1);
        if turns.answering.get() == 0 {
            turns.unpadded_end.set(0);
        }
    }
}

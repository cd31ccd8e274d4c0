//! Answers that change the size which the kernel has. None may raise it into a page's padding.
//!
//! Most are offers, which an invalidation voids. But a writer raises the size to the end of its write when it wakes, even if
//! another mount has cut the file meanwhile. Therefore such an operation is answered only when there is no padding below its
//! end, and no page is padded there until its caller has woken.

use super::FilePages;
use super::truncations::Truncating;
use crate::core::padding::{Extent, Sizing, Untaken, Verdict};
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
        let locked = match operation {
            // The kernel sends these in the background.
            Operation::Read { .. } | Operation::Release { .. } | Operation::ReleaseDir { .. } => return,
            Operation::Write(write) if write.from_cache => return,
            Operation::Write(write) => {
                let end = write.offset.saturating_add(write.data.len() as u64);
                let is_append = write.flags as i32 & libc::O_APPEND != 0;
                Some((request.node, is_append || request.pid == 0 && self.is_beyond_size(request.node, end)))
            }
            Operation::Fallocate { .. } | Operation::SetAttr(_) | Operation::RemoveXattr { .. } => {
                Some((request.node, true))
            }
            Operation::CopyFileRange { target_node: node, .. } | Operation::Link { source: node, .. } => {
                Some((*node, true))
            }
            _ => None,
        };
        let mut answers = self.pages.answers.borrow_mut();
        answers.note_call(request.pid);
        if let Some((node, is_exclusive)) = locked {
            answers.note_lock(node, is_exclusive);
        }
        if let Some(node) = self.pages.find(self.inode(request.node)) {
            node.padding().note_call(request.pid);
            node.grace.called.notify_waiters();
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

    /// Whether the kernel is known to have a smaller size than `end`.
    fn is_beyond_size(&self, node: u64, end: u64) -> bool {
        self.names.lending.given(node).is_some_and(|given| given.size_max < end) && !self.is_corrected(node)
    }

    fn is_corrected(&self, node: u64) -> bool {
        self.pages.find(self.inode(node)).is_some_and(|node| node.cached_pages.is_corrected())
    }

    /// Whether the kernel is known to have exactly this size.
    pub(super) fn has_size(&self, node: u64, size: u64) -> bool {
        let is_exact =
            self.names.lending.given(node).is_none_or(|given| [given.size_min, given.size_max] == [size; 2]);
        is_exact && !self.is_corrected(node)
    }

    /// The thread is sent these attributes, in a reply that follows without a wait.
    pub(in crate::fs) fn note_offer(&self, thread: u32, attr: &Attr) {
        let node = self.node_id(attr.inode);
        if attr.kind != FileKind::File || self.has_size(node, attr.size) {
            return;
        }
        // A correction may have found a larger size since these attributes were fetched.
        self.names.lending.note_size(node, attr.size);
        // Its zeros might come after a writer has raised the size above them.
        let is_outrun = self.untaken_end(node) > attr.size;
        let is_unseen = self.is_unseen_user(thread, attr.inode);
        if (is_unseen || is_outrun) && self.is_guarded(attr.inode) {
            self.kernel.invalidate_attributes(node);
        } else if !is_unseen {
            self.note_answer(thread, (node, attr.size), Sizing::Offers);
        }
    }

    /// The same for an entry, which cannot wait. If its size might show padding the kernel is made to discard it, and to ask.
    pub(in crate::fs) fn offer_entry(&self, thread: u32, entry: &Entry) {
        let is_early = |node: Rc<FilePages>| {
            let is_moving = node.turns().is_answering() || node.cached_pages.are_stale();
            node.is_guarded()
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
        if attr.kind != FileKind::File {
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
        let Some(node) = self.pages.find(attr.inode).filter(|node| node.is_guarded()) else {
            return attr;
        };
        if is_truncation {
            self.prepare_truncation(&node, attr.size).await;
            return attr;
        }
        if self.has_size(id, attr.size) && !node.turns().is_answering() {
            return attr;
        }
        let _turn = node.grace.turn.lock().await;
        let _answering = self.await_reads(&node).await;
        // A `read` may have had a larger size put in place meanwhile.
        attr.size = self.attr(id).await.map_or(attr.size, |current| current.size);
        self.names.lending.note_size(id, attr.size);
        growth.end = attr.size;
        growth.drop_padding(caller).await;
        attr
    }

    /// For an operation that has the turn. A short fill that is under way would wait for its caller, and that for the page.
    async fn await_reads<'a>(self: &Rc<Self>, node: &'a Rc<FilePages>) -> Answering<'a> {
        let answering = Answering::begin(node);
        drop(node.cached_pages.correction.lock().await);
        if node.readers.get() > 0 {
            self.outwait_reads(node).await;
        }
        answering
    }

    /// Until it has the answer the kernel writes no page back and takes no size, so nothing here waits for a page for long.
    async fn prepare_truncation(self: &Rc<Self>, node: &Rc<FilePages>, size: u64) {
        let (id, _answering) = (self.node_id(node.inode), Answering::begin(node));
        node.grace.cuts.update(|cuts| cuts + 1);
        node.turns().forbid_padding(size);
        if node.padding().below(size).is_some() {
            // Once other mounts' changes are out of the cache, padding is what an extension adds.
            node.cached_pages.wait_fresh().await;
            self.outwait_holders(node).await;
        }
        let is_cut = node.cached_pages.is_corrected()
            || self.names.lending.given(id).is_some_and(|given| given.size_max > size);
        if is_cut && node.readers.get() > 0 {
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
    pub(in crate::fs) async fn note_cached_open(&self, node: &FilePages, keeps_pages: bool) {
        let id = self.node_id(node.inode);
        if keeps_pages && let Some(Given { size_min, .. }) = self.names.lending.given(id) {
            let size = match self.has_size(id, size_min) {
                true => size_min,
                false => self.engine.namespace.attr(node.inode).await.map_or(0, |attr| attr.size),
            };
            node.padding().note(size);
        }
        self.adopt_answers(node);
    }

    /// The file is about to have pages, which the callers of earlier answers may yet zero.
    pub(super) fn adopt_answers(&self, node: &FilePages) {
        let id = self.node_id(node.inode);
        let is_meant = |answer: &Untaken| answer.zeroes() && self.kernel.sees_threads(answer.thread);
        let zeroing: Vec<_> = self.pages.answers.borrow().of(id).filter(is_meant).collect();
        for answer in zeroing {
            if !self.sweep(&answer) {
                node.padding().note(answer.size);
                self.kernel.invalidate_attributes(id);
            }
        }
    }

    fn note_answer(&self, thread: u32, (id, size): (u64, u64), sizing: Sizing) {
        let others = self.pages.answers.borrow_mut().note(os::boottime(), thread, (id, size), sizing);
        match self.pages.find(self.inode(id)).filter(|node| node.is_guarded()) {
            Some(node) if sizing.zeroes() => node.padding().note(size),
            Some(_) => {}
            None => self.pages.answers.borrow_mut().overtake(id, size),
        }
        // This thread sleeps until it has the reply.
        for other in others.iter().filter(|other| other.thread != thread || thread == 0) {
            self.sweep(other);
        }
    }

    /// Forgets an answer if one look shows that it is taken, and says so.
    fn sweep(&self, answer: &Untaken) -> bool {
        let verdict = answer.judge(self.kernel.activity(answer.thread), os::boottime());
        let is_taken = verdict.unless_guarded(self.is_guarded(self.inode(answer.node))) == Verdict::Passed;
        if is_taken {
            self.pages.answers.borrow_mut().take(answer);
        }
        is_taken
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
        let extent = if is_inside && !self.is_append { Extent::Inside } else { Extent::Beyond };
        let is_padded = node.padding().below(self.end).is_some();
        if !(is_padded || node.turns().holds_up(extent, node.cached_pages.is_corrected())) {
            self.sizing.set(Sizing::Overwrites);
            return;
        }
        let waiting = async {
            let turn = node.grace.turn.lock().await;
            let _answering = self.fs.await_reads(&node).await;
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
                node.turns().forbid_padding(self.end);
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
        let inode = self.fs.inode(self.node);
        if self.fs.is_unseen_user(self.thread, inode)
            && let Some(node) = self.fs.pages.find(inode).filter(|node| node.is_guarded())
        {
            self.fs.knock_soon(&node);
        }
    }
}

/// Counts an operation that is about to be answered.
struct Answering<'a>(&'a FilePages);

impl<'a> Answering<'a> {
    fn begin(node: &'a FilePages) -> Self {
        node.turns().begin_answer();
        Self(node)
    }
}

impl Drop for Answering<'_> {
    fn drop(&mut self) {
        self.0.turns().end_answer();
    }
}

//! Answers that change the size which the kernel has. None may raise it into a page's padding.
//!
//! Most are offers, which an invalidation voids. But a writer raises the size to the end of its write when it wakes, even if
//! another mount has cut the file meanwhile. Therefore such an operation is answered only when there is no padding below its
//! end, and no page is padded there until its caller has woken.

use super::{FilePages, Truncating};
use crate::core::padding::{Extent, Sizing};
use crate::fs::ZabFs;
use crate::fuse::{Interrupt, Operation, RequestHeader};
use crate::simulation::{Race, note_race};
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
    /// Its caller drops the pages that it adds to the file.
    drops_added: bool,
}

impl ZabFs {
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
        let (sizing, drops_added) =
            (Cell::new(Sizing::Raises), matches!(operation, Operation::Fallocate { .. }));
        let growth = Growth { fs: self, node, end, thread, sizing, is_append, drops_added };
        growth.note();
        Some(growth)
    }

    /// While the kernel extends a file for this operation, it takes no other size. So cached reads wait as for a truncation.
    pub(in crate::fs) fn suspend_sizes(&self, growth: Option<&Growth<'_>>) -> Option<Truncating> {
        let is_read = |node: Rc<FilePages>| node.readers.get() > 0;
        let growth = growth.filter(|growth| self.pages.find(self.inode(growth.node)).is_some_and(is_read))?;
        let is_inside = self.bounds(growth.node).is_some_and(|given| growth.end <= given.size_min);
        (!is_inside).then(|| self.pages.truncations.begin(growth.node, growth.thread))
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
        self.sizes().note_size(id, attr.size);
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
            drops_added: true,
        };
        let node = self.pages.get(attr.inode);
        // A truncation has been admitted.
        if !node.is_guarded() && !is_truncation {
            let _answering = Answering::begin(&node);
            loop {
                self.outwait_zeroing(&node, attr.size).await;
                // A `stat` may have been given a later size meanwhile. A correction hides that.
                if node.cached_pages.is_corrected() || self.known_sizes().may_exceed(id, attr.size) {
                    attr.size = self.attr(id).await.map_or(attr.size, |current| current.size);
                    self.sizes().note_size(id, attr.size);
                    growth.end = attr.size;
                }
                if self.zeroing_below(&node, attr.size).is_empty() {
                    break;
                }
            }
        }
        if !node.is_guarded() {
            return attr;
        }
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
        self.sizes().note_size(id, attr.size);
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
        let is_cut = node.cached_pages.is_corrected() || self.known_sizes().may_exceed(id, size);
        if is_cut && node.readers.get() > 0 {
            self.drop_end(node, size).await;
        }
    }
}

impl Growth<'_> {
    fn note(&self) {
        self.fs.sizes().amend(self.node, |given| given.size_max = given.size_max.max(self.end));
    }

    /// As [`drop_padding`](Self::drop_padding) for a write, which takes turns with cached reads if it may change the size.
    pub(in crate::fs) async fn await_turn(&self, caller: &Interrupt) {
        let Some(node) = self.fs.pages.find(self.fs.inode(self.node)) else { return };
        let is_inside = self.fs.bounds(self.node).is_some_and(|given| self.end <= given.size_min);
        let extent = if is_inside && !self.is_append { Extent::Inside } else { Extent::Beyond };
        let is_padded =
            node.padding().below(self.end).is_some() || !self.fs.zeroing_below(&node, self.end).is_empty();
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

    /// A write through the page cache waits for no page once it is answered, so reads need not wait for it.
    pub(in crate::fs) fn skip_turn(&self) {
        let is_contested = |node: Rc<FilePages>| node.turns().is_contested();
        if !self.fs.pages.find(self.fs.inode(self.node)).is_some_and(is_contested) {
            self.sizing.set(Sizing::Overwrites);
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
        self.fs.outwait_zeroing(node, self.end).await;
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
        let is_corrected = || self.fs.bounds(self.node).is_some_and(|given| given.size_max < self.end);
        note_race(Race::CorrectionDuringGrowth, is_corrected);
        self.note();
        let extends = self.drops_added && self.fs.falls_short(self.node, self.end);
        self.fs.note_answer(self.thread, (self.node, self.end), self.sizing.get());
        if extends {
            let thread = if self.fs.kernel.callers().sees_threads(self.thread) { self.thread } else { 0 };
            self.fs.sizes().answers.note_extension(thread, self.node);
        }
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

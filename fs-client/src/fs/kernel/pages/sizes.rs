//! Which sizes the kernel has, and which it has been sent and may yet take.

use super::FilePages;
use super::write_through::Mtimes;
use crate::core::padding::{Activity, Bounds, Holds, Sizes, Sizing, Untaken, Verdict};
use crate::fs::{ROOT_NODE, ZabFs};
use crate::fuse::notify::Known;
use crate::fuse::{Entry, Operation, Reply, RequestHeader};
use crate::os;
use crate::simulation::{Race, note_race};
use protocol::{Attr, FileKind, InodeId};
use std::cell::{Ref, RefMut};
use std::rc::Rc;
use std::time::Duration;
use tokio::task::spawn_local;

/// A busy thread settles its answer with its next call, which costs less than confirming a sleep.
const NEXT_CALL_EXPECTED: Duration = Duration::from_millis(100);

/// A call that extends a file without a write: its node, and the end that it asks for or the offset that it copies to.
pub(in crate::fs) fn extension(node: u64, operation: &Operation) -> Option<(u64, u64)> {
    match operation {
        Operation::SetAttr(change) => Some((node, change.size?)),
        Operation::Fallocate { offset, length, mode, .. }
            if *mode as i32 & libc::FALLOC_FL_KEEP_SIZE == 0 =>
        {
            Some((node, offset.saturating_add(*length)))
        }
        Operation::CopyFileRange { target_node, target_offset, .. } => Some((*target_node, *target_offset)),
        _ => None,
    }
}

impl ZabFs {
    pub(in crate::fs) fn sizes(&self) -> RefMut<'_, Sizes> {
        self.pages.sizes.borrow_mut()
    }

    pub(super) fn known_sizes(&self) -> Ref<'_, Sizes> {
        self.pages.sizes.borrow()
    }

    pub(in crate::fs) fn bounds(&self, node: u64) -> Option<Bounds> {
        self.known_sizes().of(node)
    }

    pub(in crate::fs) fn note_entry_size(&self, node: u64, attr: &Attr) {
        if attr.kind == FileKind::File {
            self.sizes().note_entry(node, attr.size);
        }
    }

    /// A request shows what its thread has left behind.
    pub(in crate::fs) fn note_call(self: &Rc<Self>, request: RequestHeader, operation: &Operation) {
        let is_unseen = !self.kernel.callers().sees_threads(request.pid);
        let file = self.pages.find(self.inode(request.node));
        let holds = matches!(operation, Operation::Flush { .. }).then_some(Holds::Unknown);
        file.iter().for_each(|node| self.note_user(node, request.pid, holds));
        let locked = match operation {
            // The kernel sends these in the background.
            Operation::Read { .. } | Operation::Release { .. } | Operation::ReleaseDir { .. } => return,
            Operation::Write(write) if write.from_cache => return,
            Operation::Write(write) => {
                self.sizes().creations.note_used(request.node);
                let end = write.offset.saturating_add(write.data.len() as u64);
                let is_append = write.flags as i32 & libc::O_APPEND != 0;
                Some((request.node, is_append || is_unseen && self.is_beyond_size(request.node, end)))
            }
            // With a direct descriptor, only `lseek` asks for the size.
            Operation::GetAttr { handle: Some(handle) } if !self.reads_pages(*handle) => {
                Some((request.node, true))
            }
            Operation::Fallocate { .. }
            | Operation::SetAttr(_)
            | Operation::RemoveXattr { .. }
            | Operation::Create { .. }
            | Operation::MkDir { .. }
            | Operation::Unlink { .. }
            | Operation::RmDir { .. }
            | Operation::Rename { .. } => Some((request.node, true)),
            Operation::CopyFileRange { target_node: node, .. } | Operation::Link { source: node, .. } => {
                Some((*node, true))
            }
            _ => None,
        };
        self.sizes().answers.note_call(request.pid);
        if let Some((node, is_exclusive)) = locked {
            self.sizes().answers.note_lock(node, is_exclusive);
            if is_unseen || matches!(operation, Operation::SetAttr(_)) {
                self.sizes().note_writes_taken(node);
            }
        }
        if let Some(node) = file {
            node.padding().note_call(request.pid);
            node.grace.called.notify_waiters();
        }
    }

    /// A write at `offset` has this answer.
    pub(in crate::fs) fn note_written(&self, node: u64, offset: u64, reply: &Reply) {
        if let Reply::Written(length @ 1..) = reply {
            let end = offset.saturating_add((*length).into());
            self.sizes().note_end(node, end, false);
        }
    }

    /// An [`extension`] has this answer.
    pub(in crate::fs) fn note_extended(&self, (node, offset): (u64, u64), reply: &Reply) {
        let end = match reply {
            Reply::Copied(0) => return,
            Reply::Copied(length) => offset.saturating_add(*length),
            Reply::Attributes(attr, _) => attr.size,
            _ => offset,
        };
        self.sizes().note_end(node, end, true);
    }

    /// Whether the kernel may have a smaller size during an extension that runs now or later.
    pub(super) fn falls_short(&self, node: u64, size: u64) -> bool {
        let is_raising = |node: Rc<FilePages>| node.cached_pages.raising.try_lock().is_err();
        self.known_sizes().falls_short(node, size)
            || self.pages.find(self.inode(node)).is_some_and(is_raising)
    }

    /// The largest size that the kernel may yet take from an answered operation.
    pub(super) fn untaken_end(&self, node: u64) -> u64 {
        self.known_sizes().answers.forced_size(node)
    }

    /// Whether the kernel is known to have a smaller size than `end`.
    fn is_beyond_size(&self, node: u64, end: u64) -> bool {
        self.bounds(node).is_some_and(|given| given.size_max < end) && !self.is_corrected(node)
    }

    fn is_corrected(&self, node: u64) -> bool {
        self.pages.find(self.inode(node)).is_some_and(|node| node.cached_pages.is_corrected())
    }

    /// Whether the kernel is known to have exactly this size.
    pub(super) fn has_size(&self, node: u64, size: u64) -> bool {
        self.known_sizes().is_exact(node, size) && !self.is_corrected(node)
    }

    /// The thread is sent these attributes, in a reply that follows without a wait.
    pub(in crate::fs) fn note_offer(self: &Rc<Self>, thread: u32, attr: &Attr) {
        let node = self.node_id(attr.inode);
        if attr.kind != FileKind::File {
            return;
        }
        if self.has_size(node, attr.size) {
            return Mtimes(self).hide(attr);
        }
        // A correction may have found a larger size since these attributes were fetched.
        self.sizes().note_size(node, attr.size);
        // Its zeros might come after a writer has raised the size above them.
        let is_written = self.pages.find(attr.inode).is_some_and(|pages| pages.is_written_beyond(attr.size));
        let is_outrun = self.untaken_end(node) > attr.size || is_written;
        let is_unseen = self.is_unseen_user(thread, attr.inode);
        note_race(Race::SizeBesideCachedWrite, || is_written && !is_unseen && self.is_guarded(attr.inode));
        if is_unseen || is_outrun && self.is_guarded(attr.inode) {
            self.kernel.invalidate_attributes(node);
        } else {
            self.note_answer(thread, (node, attr.size), Sizing::Offers);
        }
    }

    /// The same for an entry, which cannot wait. If its size might show padding the kernel is made to discard it, and to ask.
    pub(in crate::fs) fn offer_entry(self: &Rc<Self>, thread: u32, directory: u64, entry: &Entry) {
        if entry.attr.kind == FileKind::File
            && !self.has_size(entry.node, entry.attr.size)
            && self.is_unseen_user(thread, entry.attr.inode)
        {
            // Two first lookups with different sizes: the kernel has no inode yet that could discard this one.
            if self.kernel.invalidate_attributes(entry.node) == Known::No {
                let creations = &mut self.sizes().creations;
                creations.note(entry.node, directory);
                creations.note_found(entry.node);
            }
            return;
        }
        let is_early = |node: Rc<FilePages>| {
            let is_moving = node.turns().is_answering() || node.cached_pages.are_stale();
            node.is_guarded()
                && (node.padding().below(entry.attr.size).is_some()
                    || (is_moving && !self.has_size(entry.node, entry.attr.size)))
        };
        if self.pages.find(entry.attr.inode).is_some_and(is_early)
            || self.is_racing(&entry.attr)
            || !self.rivals(&entry.attr).is_empty()
        {
            self.kernel.invalidate_attributes(entry.node);
        } else {
            self.note_offer(thread, &entry.attr);
        }
    }

    /// The last writable descriptor of the file was released.
    pub(in crate::fs) fn note_writers_gone(&self, node: &FilePages) {
        let id = self.node_id(node.inode);
        self.sizes().answers.note_closed(id);
        self.sizes().note_writes_taken(id);
    }

    /// A cached descriptor is about to be returned. Its file may have padding from a time when the mount did not care.
    pub(in crate::fs) async fn note_cached_open(self: &Rc<Self>, node: &Rc<FilePages>, keeps_pages: bool) {
        let id = self.node_id(node.inode);
        if keeps_pages && let Some(Bounds { size_min, .. }) = self.bounds(id) {
            let size = match self.has_size(id, size_min) {
                true => size_min,
                false => self.engine.namespace.attr(node.inode).await.map_or(0, |attr| attr.size),
            };
            node.padding().note(size);
        }
        self.adopt_answers(node);
    }

    /// The file is about to have pages, which the callers of earlier answers may yet zero.
    pub(super) fn adopt_answers(self: &Rc<Self>, node: &Rc<FilePages>) {
        let id = self.node_id(node.inode);
        let zeroing: Vec<_> = self.known_sizes().answers.of(id).filter(Untaken::zeroes).collect();
        self.knock_soon(node);
        for answer in zeroing {
            if !self.sweep(&answer) {
                node.padding().note_zeroer(answer.size, answer.thread, answer.sizing);
                self.kernel.invalidate_attributes(id);
            }
        }
    }

    pub(in crate::fs) fn note_answer(self: &Rc<Self>, thread: u32, (id, size): (u64, u64), sizing: Sizing) {
        let thread = if self.kernel.callers().sees_threads(thread) { thread } else { 0 };
        let others = self.sizes().answers.note(os::boottime(), thread, (id, size), sizing);
        if let Some(node) =
            self.pages.find(self.inode(id)).filter(|node| sizing.zeroes() && node.is_guarded())
        {
            node.padding().note_zeroer(size, thread, sizing);
        }
        // This thread sleeps until it has the reply.
        for other in others.iter().filter(|other| other.thread != thread || thread == 0) {
            self.sweep(other);
        }
    }

    pub(in crate::fs) fn untaken_setters(&self, node: u64) -> Vec<Untaken> {
        self.known_sizes().answers.setters(node).collect()
    }

    pub(super) fn is_in_kernel(&self, node: u64) -> bool {
        node == ROOT_NODE || self.names.lending.is_known(node) || self.special.node(node).is_some()
    }

    /// The file of a node, which may be in a view.
    pub(in crate::fs) fn file_of(&self, node: u64) -> InodeId {
        self.inode(self.outside(node).1)
    }

    /// Whether one look ends the wait for an answer. A sleep is confirmed in the background.
    fn sweep(self: &Rc<Self>, answer: &Untaken) -> bool {
        let (activity, now) = (self.kernel.callers().activity(answer.thread), os::boottime());
        if activity == Activity::MaySleep && now >= answer.sent + NEXT_CALL_EXPECTED {
            let (fs, answer) = (self.clone(), *answer);
            spawn_local(async move {
                let activity = fs.kernel.callers().examine(answer.thread).await;
                fs.settle_answer(&answer, answer.judge(activity, now));
            });
        }
        self.settle_answer(answer, answer.judge(activity, now))
    }

    pub(super) fn settle_answer(&self, answer: &Untaken, verdict: Verdict) -> bool {
        let needs_proof = self.pages.find(self.inode(answer.node)).is_some_and(|node| node.has_seen_user());
        let answers = &mut self.sizes().answers;
        let is_over = answers.settle(answer, verdict, needs_proof);
        if is_over && !self.is_in_kernel(answer.node) {
            answers.take(answer);
        }
        is_over
    }
}

//! Sizes that the kernel takes by itself: when a writer wakes with its reply, it raises the size to the end of the write.
//!
//! Another mount may have cut the file before that, so that the end lies in a page's padding. Therefore such a write is
//! answered only when the kernel has no padded page below its end, and no `read` is under way. The next one
//! begins when the writer has woken.

use super::FilePages;
use crate::backoff::Backoff;
use crate::fs::ZabFs;
use crate::fuse::{Interrupt, Operation, RequestHeader};
use crate::{os, processes};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

/// A writer that gives no other sign has woken so long after its reply.
const WAKING_MAX: Duration = Duration::from_millis(250);
/// How long an operation waits for the reads under way. The faults of a mapping may never pause.
const READS_END_MAX: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The smallest size of a page.
const PAGE_BYTES_MIN: u64 = 4096;

/// Answered operations whose callers may still be asleep.
#[derive(Clone, Copy, Default)]
pub(in crate::fs) struct Untaken {
    end: u64,
    until: Duration,
    /// The caller, or 0 for several and unknown ones.
    thread: u32,
    /// It is one append, so only its caller gives the kernel this very size.
    is_append: bool,
    /// It has had more time, because its caller may have waited for the page of a fill.
    is_extended: bool,
}

/// The padded pages of one file.
#[derive(Default)]
pub(in crate::fs) struct Padding {
    /// Short fills whose pages the kernel may have: the lowest end, and the number of the last.
    fills: Cell<Option<(u64, u64)>>,
    /// Operations that are about to be answered. No `read` begins until then.
    answering: Cell<u32>,
    /// Fills that are not answered.
    filling: Cell<u32>,
    /// Threads that were lately answered within a `read` and have made no call since: when, and until when they may be in it.
    readers: RefCell<BTreeMap<u32, (Duration, Duration)>>,
}

impl Padding {
    pub(in crate::fs) fn note(&self, end: u64, fill: u64) {
        let (lowest, last) = self.fills.get().unwrap_or((end, fill));
        self.fills.set(Some((lowest.min(end), last.max(fill))));
    }

    fn note_reader(&self, thread: u32, now: Duration) {
        self.forget_readers(now);
        self.readers.borrow_mut().insert(thread, (now, now + WAKING_MAX));
    }

    /// While a fill is under way, any of them may be waiting for its page.
    fn forget_readers(&self, now: Duration) {
        let is_filling = self.filling.get() > 0;
        let may_read = |(since, until)| now < until || (is_filling && now < since + READS_END_MAX);
        self.readers.borrow_mut().retain(|_, times| may_read(*times));
    }

    fn end_fill(&self, now: Duration) {
        self.filling.set(self.filling.get() - 1);
        for (since, until) in self.readers.borrow_mut().values_mut() {
            *until = now.min(*since + READS_END_MAX) + WAKING_MAX;
        }
    }

    /// One that sleeps is not forgotten: it may hold a page that another's fill has locked, and wake without a call.
    fn has_reader(&self, now: Duration, is_meant: impl Fn(u32) -> bool) -> bool {
        self.forget_readers(now);
        self.readers.borrow().keys().copied().any(is_meant)
    }

    /// A reader keeps its page although that is dropped, and looks at the size only when it gets a processor again.
    fn has_runnable_reader(&self) -> bool {
        self.has_reader(os::boottime(), processes::is_runnable)
    }

    /// Returns when no reader may be about to copy from a page that was dropped.
    pub(in crate::fs) async fn outwait_readers(&self) {
        let until = os::boottime() + WAKING_MAX;
        while self.has_runnable_reader() && os::boottime() < until {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// An invalidation from `start` on has ended, which began after `fills` fills had.
    pub(in crate::fs) fn dropped(&self, start: u64, fills: u64) {
        self.fills.set(self.fills.get().filter(|(lowest, last)| *lowest < start || *last > fills));
    }

    fn below(&self, end: u64) -> Option<u64> {
        self.fills.get().map(|(lowest, _)| lowest).filter(|lowest| *lowest < end)
    }
}

impl FilePages {
    /// Whether a write of this mount may extend the file into a page that is being read. The mount must then know every
    /// reader, and one that has the attributes of another's `read` would make no call.
    pub(in crate::fs) fn may_expose_padding(&self, size: u64) -> bool {
        (1..self.opened.get()).contains(&self.writers.get()) && !size.is_multiple_of(PAGE_BYTES_MIN)
    }
}

/// An operation after which the kernel raises the size. It is kept until the operation is answered.
pub(in crate::fs) struct Growth<'a> {
    fs: &'a Rc<ZabFs>,
    node: u64,
    end: u64,
    thread: u32,
    is_append: bool,
}

impl ZabFs {
    pub(in crate::fs) fn note_growth(
        self: &Rc<Self>,
        request: RequestHeader,
        operation: &Operation,
    ) -> Option<Growth<'_>> {
        let id = request.node;
        // An exclusive lock of the inode shows that earlier writers have woken, and so does their next call.
        let (range, is_exclusive) = match operation {
            Operation::Write(write) if !write.from_cache => {
                (Some((id, write.offset, write.data.len() as u64)), write.flags as i32 & libc::O_APPEND != 0)
            }
            Operation::Fallocate { offset, length, .. } => (Some((id, *offset, *length)), true),
            Operation::CopyFileRange { target_node, target_offset, length, .. } => {
                (Some((*target_node, *target_offset, *length)), true)
            }
            Operation::SetAttr(_) => (None, true),
            Operation::Flush { .. } | Operation::Read { .. } | Operation::GetAttr { .. } => {
                if let Some(node) = self.pages.find(self.inode(id)) {
                    node.cached_pages.padding.readers.borrow_mut().remove(&request.pid);
                }
                (None, false)
            }
            _ => return None,
        };
        self.names.lending.amend(range.map_or(id, |(node, ..)| node), |given| {
            if is_exclusive || (request.pid != 0 && given.untaken.thread == request.pid) {
                given.untaken = Untaken::default();
            }
        });
        let (node, offset, length) = range?;
        let is_append = is_exclusive && matches!(operation, Operation::Write(_));
        let growth =
            Growth { fs: self, node, end: offset.saturating_add(length), thread: request.pid, is_append };
        growth.note();
        Some(growth)
    }

    fn untaken(&self, node: u64) -> Option<Untaken> {
        self.names
            .lending
            .given(node)
            .map(|given| given.untaken)
            .filter(|untaken| os::boottime() < untaken.until)
    }

    /// The largest size that the kernel may yet take from an answered operation.
    pub(in crate::fs) fn untaken_end(&self, node: u64) -> u64 {
        self.untaken(node).map_or(0, |untaken| untaken.end)
    }

    /// Returns when the operations that are answered by now raise the size above `end` no more. False if only time says so.
    pub(in crate::fs) async fn outwait_growth(&self, request: RequestHeader, end: u64) -> bool {
        let (id, mut backoff) =
            (request.node, Backoff::new(Duration::from_millis(1), Duration::from_millis(20)));
        let Some(awaited) = self.untaken(id).filter(|untaken| untaken.end > end) else { return true };
        let is_awaited = |untaken: Untaken| (untaken.end, untaken.until) == (awaited.end, awaited.until);
        while os::boottime() < awaited.until {
            let believed =
                self.kernel.correct_size(self.inode(id), request.pid, 0..=u64::MAX, Duration::ZERO).await;
            self.names.lending.amend(id, |given| {
                if is_awaited(given.untaken) && awaited.is_append && believed == Some(awaited.end) {
                    given.untaken = Untaken::default();
                }
            });
            if self.names.lending.given(id).is_none_or(|given| given.untaken.end <= end) {
                return true;
            }
            backoff.wait().await;
        }
        false
    }

    /// Runs a fill for this caller.
    pub(in crate::fs) async fn count_fill<T>(
        &self,
        request: RequestHeader,
        fill: impl Future<Output = T>,
    ) -> T {
        let node = self.pages.get(self.inode(request.node));
        let padding = &node.cached_pages.padding;
        padding.forget_readers(os::boottime());
        padding.filling.set(padding.filling.get() + 1);
        let answer = fill.await;
        padding.end_fill(os::boottime());
        if self.kernel.device().is_some() {
            padding.note_reader(request.pid, os::boottime());
        }
        answer
    }

    /// Returns when a `read` of a file of `size` may begin. Here the reader holds no page that a writer could wait for.
    pub(in crate::fs) async fn admit_reader(&self, request: RequestHeader, padding: &Padding, size: u64) {
        let until = os::boottime() + 2 * READS_END_MAX;
        while os::boottime() < until {
            if padding.answering.get() > 0 {
                tokio::time::sleep(POLL_INTERVAL).await;
            } else if self.untaken_end(request.node) > size {
                self.outwait_growth(request, size).await;
            } else {
                break;
            }
        }
        if self.kernel.device().is_some() {
            padding.note_reader(request.pid, os::boottime());
        }
    }

    /// A fill ends that has waited in vain. Before it raises the size, a writer drops its pages, and may have waited for that.
    pub(in crate::fs) fn extend_growth(&self, node: u64) {
        self.names.lending.amend(node, |given| {
            if !std::mem::replace(&mut given.untaken.is_extended, true) {
                given.untaken.until = os::boottime() + WAKING_MAX;
            }
            given.size_max = given.size_max.max(given.untaken.end);
        });
    }
}

impl Growth<'_> {
    fn note(&self) {
        self.fs.names.lending.amend(self.node, |given| given.size_max = given.size_max.max(self.end));
    }

    /// Returns when no reader has a padded page below the end. The reply must follow without a wait.
    pub(in crate::fs) async fn drop_padding(&self, is_write: bool, caller: &Interrupt) {
        let Some(node) = self.fs.pages.find(self.fs.inode(self.node)) else { return };
        let padding = &node.cached_pages.padding;
        // The other operations keep the kernel from taking the size that a fill may wait for.
        let is_read = || (is_write && padding.filling.get() > 0) || padding.has_runnable_reader();
        if padding.below(self.end).is_none() && padding.readers.borrow().is_empty() && !is_read() {
            return;
        }
        // From here on every `read` asks for attributes first.
        self.fs.kernel.invalidate_attributes(self.node);
        padding.answering.set(padding.answering.get() + 1);
        let until = os::boottime() + READS_END_MAX;
        while os::boottime() < until && !caller.is_abandoned() {
            // A reader that sleeps may have just asked for a page.
            let was_read = is_read();
            self.fs.kernel.drain_requests().await;
            match padding.below(self.end) {
                _ if was_read || is_read() => tokio::time::sleep(POLL_INTERVAL).await,
                Some(start) => tokio::select! {
                    biased;
                    _ = self.fs.invalidate(node.clone(), start..u64::MAX) => {}
                    () = caller.abandoned() => {}
                },
                None => break,
            }
        }
        padding.answering.set(padding.answering.get() - 1);
    }
}

impl Drop for Growth<'_> {
    fn drop(&mut self) {
        // Again, as a correction may have come in between.
        self.note();
        let now = os::boottime();
        self.fs.names.lending.amend(self.node, |given| {
            let Self { end, thread, is_append, .. } = *self;
            let own = Untaken { end, until: now + WAKING_MAX, thread, is_append, is_extended: false };
            given.untaken = match now < given.untaken.until {
                true => Untaken { end: given.untaken.end.max(end), thread: 0, is_append: false, ..own },
                false => own,
            };
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reader_that_sleeps_through_the_fill_of_another_counts_when_it_wakes() {
        let (padding, late) = (Padding::default(), 4 * WAKING_MAX);
        padding.note_reader(7, Duration::ZERO);
        padding.filling.set(1);
        assert!(!padding.has_reader(late, |_| false));
        padding.end_fill(late);
        assert!(padding.has_reader(late, |thread| thread == 7));
        assert!(!padding.has_reader(late + WAKING_MAX, |_| true));
    }
}

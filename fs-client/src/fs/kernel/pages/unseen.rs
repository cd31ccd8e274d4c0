//! Callers whose progress `/proc` does not show: those in another pid namespace, which all have the number 0.
//!
//! They get no cached descriptor, but may change the size beside others who have one.
//!
//! | their answer | what keeps it from coming late |
//! |---|---|
//! | offers a size | the mount puts that in place itself, or else has the kernel discard the answer |
//! | forces one | they keep the inode's lock until they have taken it, so the mount *knocks*: it makes a call that needs the lock |

use super::FilePages;
use super::grace::pauses;
use crate::core::padding::{Handover, Holds, Untaken};
use crate::fs::ZabFs;
use crate::fuse::RequestHeader;
use crate::os;
use protocol::{Attr, Errno, InodeId};
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};

/// How long after an answer the mount knocks although nobody waits.
const KNOCK_DELAY: Duration = Duration::from_millis(20);

/// Who has opened one file.
#[derive(Default)]
pub(in crate::fs) struct Openers {
    /// Descriptors of threads that the mount can see, and through which it reaches the file.
    seen: Cell<u32>,
    /// One was opened by another user, whose descriptors may be hidden.
    pub(super) has_stranger: Cell<bool>,
    is_knocking: Cell<bool>,
    is_knock_due: Cell<bool>,
    /// The last knock was refused: the mount reaches the file only through a read-only bind mount, or not at all.
    is_out_of_reach: Cell<bool>,
}

impl Openers {
    pub(in crate::fs) fn note_closed(&self) {
        self.seen.update(|count| count - 1);
    }

    /// The error of a read that could only show padding. Programs repeat it at once after `EINTR`.
    pub(super) fn refusal(&self) -> Errno {
        if self.is_out_of_reach.get() { Errno::EIO } else { Errno::EINTR }
    }
}

impl FilePages {
    /// Whether the mount keeps the size from rising into padding: a thread that it can see may be using the pages.
    pub(super) fn is_guarded(&self) -> bool {
        self.readers.get() > 0 || self.cached_pages.fills() > 0 && self.openers.seen.get() > 0
    }

    /// Whether that may come about without another OPEN.
    pub(super) fn has_seen_user(&self) -> bool {
        self.readers.get() > 0 || self.openers.seen.get() > 0
    }
}

impl ZabFs {
    /// Counts a new descriptor. Returns whether its thread is seen.
    pub(in crate::fs) fn note_opener(self: &Rc<Self>, node: &Rc<FilePages>, request: RequestHeader) -> bool {
        let is_seen = self.kernel.callers().sees_threads(request.pid)
            && self.kernel.self_calls.reaches_files_of(request.pid);
        self.note_user(node, request.pid, Some(Holds::Yes));
        let was_guarded = node.is_guarded();
        node.openers.seen.update(|count| count + u32::from(is_seen));
        node.openers.has_stranger.update(|has| has || request.uid != os::own_ids().0);
        if is_seen {
            self.sizes().answers.unpark(self.node_id(node.inode));
        }
        if node.is_guarded() && !was_guarded {
            self.adopt_answers(node);
        }
        is_seen
    }

    pub(in crate::fs) fn is_guarded(&self, inode: InodeId) -> bool {
        self.pages.find(inode).is_some_and(|node| node.is_guarded())
    }

    /// The thread is about to get a size. If it is unseen, the file gets no cached descriptor until the kernel forgets it.
    pub(in crate::fs) fn is_unseen_user(&self, thread: u32, inode: InodeId) -> bool {
        let is_unseen = !self.kernel.callers().sees_threads(thread);
        if is_unseen {
            self.sizes().amend(self.node_id(inode), |given| given.has_unseen_user = true);
        }
        is_unseen
    }

    /// What becomes of a size that the mount has tried to put in place.
    pub(super) async fn hand_over(&self, thread: u32, node: &FilePages, attr: &Attr) -> Handover {
        let id = self.node_id(attr.inode);
        let is_up_to_caller = node.readers.get() == 0
            && !self.has_size(id, attr.size)
            && self.is_unseen_user(thread, attr.inode)
            && !self.kernel.self_calls.reaches((id, self.file_of(id))).await;
        if !is_up_to_caller {
            return Handover::Discard;
        }
        // Another caller's attempt hides the bounds.
        drop(node.cached_pages.raising.lock().await);
        let sizes = self.bounds(id).map_or(attr.size..=attr.size, |given| given.sizes());
        let handover = Handover::of(attr.size, sizes, node.mappers.get() > 0);
        if handover == Handover::Leave {
            self.note_loose_size(id);
        }
        handover
    }

    /// An unseen caller has a size, and nothing will show that it has taken it.
    pub(super) fn note_loose_size(&self, id: u64) {
        self.sizes().amend(id, |given| given.has_loose_size = true);
    }

    pub(in crate::fs) fn has_loose_size(&self, id: u64) -> bool {
        self.bounds(id).is_some_and(|given| given.has_loose_size)
    }

    /// The error of a call after which a store to a mapping of the file might be dropped.
    pub(in crate::fs) fn refuse_stores(&self, id: u64) -> Errno {
        tracing::warn!(
            inode = %self.file_of(id),
            "a call on a resized file fails: the mount can neither see its callers nor reach the file; mount again"
        );
        Errno::ESTALE
    }

    /// The largest size that an unseen caller may yet force on the kernel.
    pub(super) fn unproven_end(&self, node: &FilePages) -> Option<u64> {
        let answers = &self.known_sizes().answers;
        let unseen = answers.of(self.node_id(node.inode)).filter(|answer| answer.thread == 0);
        unseen.map(|answer| answer.size).max()
    }

    /// Gets the proof ahead of need: the next holder of the lock may be waiting for a fill.
    pub(super) fn knock_soon(self: &Rc<Self>, node: &Rc<FilePages>) {
        if self.unproven_end(node).is_none() || node.openers.is_knock_due.replace(true) {
            return;
        }
        let (fs, node) = (self.clone(), node.clone());
        spawn_local(async move {
            sleep(KNOCK_DELAY).await;
            while node.openers.is_knocking.get() {
                sleep(KNOCK_DELAY).await;
            }
            node.openers.is_knock_due.set(false);
            if node.is_guarded() && fs.unproven_end(&node).is_some() {
                fs.knock(&node);
            }
        });
    }

    /// Returns when the unseen callers among these have taken their answers. False if the file cannot be reached.
    pub(super) async fn outwait_unseen(self: &Rc<Self>, node: &Rc<FilePages>, answers: &[Untaken]) -> bool {
        let Some(answer) = answers.iter().find(|answer| answer.thread == 0) else { return true };
        let (is_untaken, mut backoff) = (|| self.known_sizes().answers.is_untaken(answer), pauses());
        while is_untaken() {
            self.knock(node);
            while node.openers.is_knocking.get() && is_untaken() {
                let _ = timeout(backoff.step(), node.grace.called.notified()).await;
            }
            if node.openers.is_out_of_reach.get() {
                break;
            }
        }
        !is_untaken()
    }

    /// Has a request arrive as soon as the file's lock is free.
    pub(super) fn knock(self: &Rc<Self>, node: &Rc<FilePages>) {
        if !node.openers.is_knocking.replace(true) {
            let (fs, node) = (self.clone(), node.clone());
            spawn_local(async move {
                node.openers
                    .is_out_of_reach
                    .set(!fs.kernel.self_calls.knock((node.inode.0, fs.file_of(node.inode.0))).await);
                node.openers.is_knocking.set(false);
            });
        }
    }
}

//! Keeps one size from overtaking another, in files that no grace period covers.
//!
//! A caller that takes a size drops the pages after it, even dirty ones, and zeroes the rest of the last. That must be over
//! before the file grows. A fill cannot wait for it, because it has locked such a page. So the wait comes earlier:
//!
//! | request | waits for |
//! |---|---|
//! | GETATTR | its [rivals](crate::core::padding::Answers::rivals); a LOOKUP cannot, so its size is discarded |
//! | one that forces a size | those with a smaller one, if the file is open for reading |
//! | OPEN for reading | those that were overtaken before |
//!
//! Since 2026, a caller that raises the size with SETATTR or FALLOCATE afterwards drops the pages that it has added. So in any
//! file, whoever may map it for writing waits for such a caller: at OPEN, in `stat`, and with a lock.

use super::FilePages;
use crate::core::padding::{Sizing, Untaken};
use crate::fs::ZabFs;
use crate::fuse::RequestHeader;
use crate::simulation::{Race, note_race};
use crate::special;
use protocol::{Attr, FileKind, InodeId};
use std::rc::Rc;
use std::time::Duration;
use tokio::task::spawn_local;
use tokio::time::timeout;

/// How long a GETATTR waits for a lock, which its own caller may hold.
pub(super) const PROOF_TIMEOUT: Duration = Duration::from_secs(1);

impl ZabFs {
    /// Whether the file can be mapped or sent through one of its descriptors.
    fn is_readable(&self, inode: InodeId) -> bool {
        self.pages.find(inode).is_some_and(|node| node.readable.get() > 0)
    }

    /// An offer that comes late cannot change the size, so it matters only to pages.
    pub(in crate::fs) fn rivals(&self, attr: &Attr) -> Vec<Untaken> {
        let id = self.node_id(attr.inode);
        if attr.kind != FileKind::File || self.has_size(id, attr.size) || self.is_guarded(attr.inode) {
            return Vec::new();
        }
        let is_meant = |answer: &Untaken| answer.is_forced() || self.is_readable(attr.inode);
        self.known_sizes().answers.rivals(id, attr.size).filter(is_meant).collect()
    }

    /// Whether the kernel must discard this size, although no grace period covers the file.
    pub(super) fn is_racing(&self, attr: &Attr) -> bool {
        let is_exposed = |node: &Rc<FilePages>| node.readable.get() > 0 && !node.is_guarded();
        self.pages.find(attr.inode).filter(is_exposed).is_some_and(|node| {
            let is_answering = node.turns().is_answering();
            is_answering && !self.has_size(self.node_id(attr.inode), attr.size)
                || !self.rivals(attr).is_empty()
        })
    }

    /// Returns when these answers are taken, or an unseen caller has yet to show that.
    pub(super) async fn outwait_rivals(self: &Rc<Self>, inode: InodeId, rivals: &[Untaken]) {
        let node = self.pages.get(inode);
        self.outwait_seen(&node, rivals).await;
        let _ = timeout(PROOF_TIMEOUT, self.outwait_unseen(&node, rivals)).await;
    }

    /// Returns when no earlier caller will drop pages that it has added, or an unseen one has yet to show that.
    pub(in crate::fs) async fn outwait_extenders(self: &Rc<Self>, id: u64) {
        let extenders: Vec<_> = self.known_sizes().answers.extenders(id).collect();
        if !extenders.is_empty() {
            Box::pin(self.outwait_rivals(self.inode(id), &extenders)).await;
        }
    }

    /// Returns when the visible callers have woken that force a size, and those that are rivals of this one.
    pub(in crate::fs) async fn outwait_takers(self: &Rc<Self>, id: u64, size: Option<u64>) {
        let node = self.pages.get(self.inode(id));
        let forced: Vec<_> = self.known_sizes().answers.of(id).filter(Untaken::is_forced).collect();
        self.outwait_visible(&node, &forced).await;
        if let Some(size) = size {
            let rivals: Vec<_> = self.known_sizes().answers.rivals(id, size).collect();
            note_race(Race::ModeBesideUntakenSize, || !rivals.is_empty());
            self.outwait_seen(&node, &rivals).await;
        }
    }

    /// The rivals of an operation that forces `end`. It has the file's lock, which no unseen one has any more.
    pub(super) fn zeroing_below(&self, node: &FilePages, end: u64) -> Vec<Untaken> {
        if node.readable.get() == 0 || node.is_guarded() {
            return Vec::new();
        }
        let is_meant = |answer: &Untaken| answer.size < end && answer.thread != 0;
        self.known_sizes().answers.rivals(self.node_id(node.inode), end).filter(is_meant).collect()
    }

    /// The visible callers that may yet zero bytes below this size.
    pub(super) fn overtaken_by(&self, attr: &Attr) -> Vec<Untaken> {
        self.pages.find(attr.inode).map_or_else(Vec::new, |node| self.zeroing_below(&node, attr.size))
    }

    /// Returns when there are none. While the operation counts as being answered, only a correction adds one.
    pub(super) async fn outwait_zeroing(self: &Rc<Self>, node: &Rc<FilePages>, end: u64) {
        while let zeroing @ [_, ..] = &self.zeroing_below(node, end)[..] {
            note_race(Race::RivalInView, || special::is_local(self.node_id(node.inode)));
            self.outwait_seen(node, zeroing).await;
        }
    }

    /// The file has got a descriptor for reading. Returns when no earlier caller will zero its bytes. False if the mount
    /// cannot find that out.
    pub(in crate::fs) async fn outwait_overtaken(self: &Rc<Self>, id: u64) -> bool {
        self.outwait_creator(id).await;
        let size = self.bounds(id).map_or(0, |given| given.size_max);
        let overtaken: Vec<_> =
            self.known_sizes().answers.rivals(id, size).filter(|answer| answer.size < size).collect();
        if overtaken.is_empty() {
            return !self.has_loose_size(id);
        }
        let node = self.pages.get(self.inode(id));
        self.outwait_seen(&node, &overtaken).await;
        self.outwait_unseen(&node, &overtaken).await && !self.has_loose_size(id)
    }

    /// Whether an unseen creator may yet force its size on a file that others can reach.
    pub(super) fn awaits_creator(&self, id: u64) -> bool {
        self.known_sizes().creations.awaited_directory(id).is_some()
    }

    /// Returns when that is over. The proof goes on if this is dropped.
    pub(super) async fn outwait_creator(self: &Rc<Self>, id: u64) {
        if !self.awaits_creator(id) {
            return;
        }
        let fs = self.clone();
        let proving = spawn_local(async move {
            let awaited = || fs.known_sizes().creations.awaited_directory(id);
            while let Some(directory) = awaited() {
                // A directory that the kernel has forgotten is not locked.
                let is_known = || fs.is_in_kernel(directory);
                if is_known() && !fs.knock_at_directory(fs.inode(directory)).await && is_known() {
                    fs.note_loose_size(id);
                }
                fs.sizes().creations.note_proven(id, directory);
                fs.sizes().note_size(id, 0);
            }
        });
        let _ = proving.await;
    }

    /// The caller has created this, in the directory of its request. It forces the size when it wakes.
    pub(in crate::fs) fn note_creation(self: &Rc<Self>, request: RequestHeader, attr: &Attr) {
        if attr.kind == FileKind::File {
            self.note_creator(request.pid, request.node, (self.node_id(attr.inode), attr.size));
        }
    }

    pub(super) fn note_creator(self: &Rc<Self>, thread: u32, directory: u64, (id, size): (u64, u64)) {
        if self.kernel.callers().sees_threads(thread) {
            self.note_answer(thread, (id, size), Sizing::Creates);
        } else {
            self.sizes().creations.note(id, directory);
        }
    }
}

//! Keeping the kernel from dropping a file's pages for this mount's own writes.
//!
//! With `FUSE_AUTO_INVAL_DATA` it drops them all when a GETATTR or LOOKUP brings a new mtime. So it is made to discard such a
//! reply; `stat` takes its result from the reply all the same. Each cached `read` then asks again. The reply to a SETATTR drops
//! nothing, so after some of those questions the mount calls `utimensat`, and answers that without a change.

use super::{FilePages, Scope};
use crate::callers;
use crate::fs::ZabFs;
use crate::fuse::RequestHeader;
use crate::fuse::operation::{SetAttr, TimeOrNow};
use protocol::{Attr, Timestamp};
use std::cell::Cell;
use std::rc::Rc;
use tokio::task::spawn_local;

/// So many GETATTRs cost about as much as a commit of the times and a self-call.
const QUESTIONS_MAX: u32 = 64;

/// The kernel's mtime of one file.
#[derive(Default)]
pub(in crate::fs) struct KernelMtime {
    /// What the self-call was answered with, unless the file was written since. The kernel has it once that call has returned.
    placed: Cell<Option<Timestamp>>,
    /// The GETATTRs since the last write or self-call.
    questions: Cell<u32>,
    is_calling: Cell<bool>,
    /// A self-call has failed, as an ordinary user's does on another's file.
    is_out_of_reach: Cell<bool>,
}

impl KernelMtime {
    pub(in crate::fs) fn note_write(&self) {
        self.placed.set(None);
        self.questions.set(0);
    }

    /// A SETATTR has this answer.
    pub(in crate::fs) fn note_set(&self, attr: &Attr, is_own_call: bool) {
        self.placed.set(is_own_call.then_some(attr.mtime));
    }

    /// Whether a SETATTR is that of the self-call.
    pub(in crate::fs) fn is_own_call(&self, request: RequestHeader, change: &SetAttr) -> bool {
        self.is_calling.get()
            && (change.atime, change.mtime, change.size) == (Some(TimeOrNow::Now), None, None)
            && callers::is_own(request.pid)
    }

    fn is_in_place(&self, attr: &Attr) -> bool {
        !self.is_calling.get() && self.placed.get() == Some(attr.mtime)
    }
}

/// The mtimes that one mount shows its kernel.
pub(in crate::fs) struct Mtimes<'a>(pub(in crate::fs) &'a ZabFs);

impl Mtimes<'_> {
    fn places_mtime(&self, node: &FilePages) -> bool {
        self.0.pages.writes_through.get() == Scope::All && !node.mtime.is_out_of_reach.get()
    }

    /// The kernel is about to be offered these attributes, and has their size. It is made to discard them if it would only drop
    /// current pages.
    pub(in crate::fs) fn hide(&self, attr: &Attr) {
        let Some(node) = self.0.pages.find(attr.inode).filter(|node| !node.mtime.is_in_place(attr)) else {
            return;
        };
        let is_worthwhile = node.readers.get() == 0 || node.pinned.is_likely() || self.places_mtime(&node);
        let id = self.0.node_id(attr.inode);
        if has_pages_to_keep(&node)
            && is_worthwhile
            && self.0.is_current(&node)
            && self.0.begin_attempt(id, attr).is_none()
        {
            self.0.kernel.invalidate_attributes(id);
        } else {
            node.mtime.placed.set(None);
        }
    }

    /// A `stat` or cached `read` is about to get these attributes.
    pub(in crate::fs) fn note_question(fs: &Rc<ZabFs>, attr: &Attr) {
        let Some(node) = fs.pages.find(attr.inode).filter(|node| Mtimes(fs).places_mtime(node)) else {
            return;
        };
        let is_of_use = has_pages_to_keep(&node) && fs.is_current(&node) && !node.turns().is_watched();
        if is_of_use && !node.mtime.is_calling.get() && !node.mtime.is_in_place(attr) {
            node.mtime.questions.update(|count| count + 1);
            if node.mtime.questions.get() >= QUESTIONS_MAX {
                node.mtime.is_calling.set(true);
                spawn_local(place(fs.clone(), node));
            }
        }
    }
}

fn has_pages_to_keep(node: &FilePages) -> bool {
    node.may_be_dirty() || node.retention.is_closed() && node.cached_pages.are_there()
}

async fn place(fs: Rc<ZabFs>, node: Rc<FilePages>) {
    let id = fs.node_id(node.inode);
    // The times are committed before the call takes the file's lock.
    if fs.attr(id).await.is_ok() {
        let is_placed = fs.kernel.self_calls.touch((id, fs.file_of(id))).await;
        node.mtime.is_out_of_reach.set(!is_placed);
        node.mtime.placed.update(|placed| placed.filter(|_| is_placed));
    }
    node.mtime.questions.set(0);
    node.mtime.is_calling.set(false);
}

//! With `write_through=always`, a file's pages outlast its last writable descriptor.
//!
//! Databases close and reopen their files all the time. For the files that were closed last, the mount goes on as if a read-only
//! descriptor were open: it keeps their lease, baselines and checksums, and a recall drops their pages.

use super::{FilePages, Scope};
use crate::fs::kernel::pages::exclusion::Keeper;
use crate::fs::{FileHandle, ZabFs};
use protocol::InodeId;
use std::cell::Cell;
use std::rc::Rc;

/// Each has a read lease that cannot be evicted.
const FILES_MAX: usize = 256;

/// What decides whether the pages of one file are kept.
#[derive(Default)]
pub(in crate::fs) struct Retention {
    is_closed: Cell<bool>,
    /// The engine's count of mishaps when an `open` last dropped the pages. `None` after a failed write: they may have its bytes.
    mishaps: Cell<Option<u64>>,
}

impl Retention {
    pub(in crate::fs) fn is_closed(&self) -> bool {
        self.is_closed.get()
    }

    /// Bytes that are in the pages have not reached the file.
    pub(in crate::fs) fn note_failure(&self) {
        self.mishaps.set(None);
    }
}

/// Those of one mount.
pub(in crate::fs) struct ClosedFiles<'a>(pub(in crate::fs) &'a ZabFs);

impl ClosedFiles<'_> {
    fn are_sound(&self, node: &FilePages) -> bool {
        node.retention.mishaps.get() == Some(self.0.engine.files.mishaps())
            && node.cached_pages.are_there()
            && self.0.is_current(node)
    }

    /// The descriptor is released, and no longer counted.
    pub(in crate::fs) fn note_release(&self, file: &FileHandle) {
        let (fs, node) = (self.0, &file.pages);
        if !file.may_map() {
            return;
        }
        if file.open.check_change().is_err() || !file.tainted_by.borrow().is_empty() {
            node.retention.note_failure();
        }
        let is_worthwhile = fs.pages.writes_through.get() == Scope::All && file.writes_through.get();
        if node.mappers.get() == 0 && is_worthwhile && self.are_sound(node) {
            assert!(!node.retention.is_closed.replace(true), "its open has taken it off the list");
            fs.pages.closed.borrow_mut().push_back(node.clone());
            let oldest = fs.pages.closed.borrow().iter().rev().nth(FILES_MAX).map(|node| node.inode);
            oldest.into_iter().for_each(|inode| self.forget(inode));
        }
    }

    /// The descriptor is new, and counted. Returns whether it may keep the pages of a closed file.
    pub(in crate::fs) fn note_open(&self, file: &FileHandle) -> bool {
        let (fs, node) = (self.0, &file.pages);
        if !file.may_map() || node.mappers.get() > 1 {
            return false;
        }
        let keeps = self.take(node) && file.writes_through.get() && self.are_sound(node);
        if keeps {
            fs.note_fill(node);
        } else {
            fs.pages.mappings.baselines.borrow_mut().forget(node.inode);
            node.retention.mishaps.set(Some(fs.engine.files.mishaps()));
        }
        keeps
    }

    /// Returns when a mapping may store into the pages that were kept.
    pub(in crate::fs) async fn admit_stores(fs: &Rc<ZabFs>, node: &Rc<FilePages>) {
        Keeper::ensure(fs, node).await;
    }

    /// The file's pages are no longer kept.
    pub(in crate::fs) fn forget(&self, inode: InodeId) {
        if let Some(node) = self.0.pages.find(inode).filter(|node| self.take(node)) {
            self.0.release_pages(&node);
        }
    }

    fn take(&self, node: &FilePages) -> bool {
        if node.retention.is_closed() {
            self.0.pages.closed.borrow_mut().retain(|other| other.inode != node.inode);
        }
        node.retention.is_closed.take()
    }
}

//! Pages that a `read` into a mapping has pinned.
//!
//! On a direct descriptor the kernel pins the buffer's pages, and then sends the READ. If they are dropped from the page cache
//! meanwhile, the bytes land in pages that belong to no file, and nobody hears of it. The READ does not say where its buffer is.
//! So pages that may be dirty are never dropped while they are current:
//!
//! | who would drop them | instead |
//! |---|---|
//! | the mount, to have them written back | it [flushes](super::flush) them |
//! | the mount, to free their baselines | they become [bare](super::bare) |
//! | the kernel, at an `open` | it is told to keep them |
//! | the kernel, when it takes a new mtime | it is made to [discard that](super::write_through::Mtimes) |
//!
//! Where dropping them has a purpose, a guess decides: a thread that has faulted pages in and sends READs may be reading into them.

use super::{FilePages, PageCache};
use crate::os;
use protocol::InodeId;
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

/// Most pairs of a thread and a file that are remembered.
const FAULTS_MAX: usize = 4096;
/// For so long after a READ, its thread is expected to pin pages for the next one.
const EXPECTED_FOR: Duration = Duration::from_secs(60);

/// The threads of one mount that have faulted in pages of a file which can be mapped for writing.
#[derive(Default)]
pub(in crate::fs) struct Pins(RefCell<BTreeSet<(u32, InodeId)>>);

impl Pins {
    pub(super) fn note_fault(&self, thread: u32, inode: InodeId) {
        let mut faults = self.0.borrow_mut();
        if faults.insert((thread, inode)) && faults.len() > FAULTS_MAX {
            faults.pop_first();
        }
    }

    pub(super) fn forget(&self, inode: InodeId) {
        self.0.borrow_mut().retain(|(_, other)| *other != inode);
    }
}

/// The READs that may have pinned pages of one file.
#[derive(Default)]
pub(super) struct Pinned {
    running: Cell<u32>,
    expected_until: Cell<Duration>,
}

impl Pinned {
    pub(super) fn is_likely(&self) -> bool {
        self.running.get() > 0 || os::boottime() < self.expected_until.get()
    }
}

/// A READ that may have pinned pages of these files.
pub(in crate::fs) struct Pinning(Vec<Rc<FilePages>>);

impl PageCache {
    /// To be kept until the READ is answered.
    pub(in crate::fs) fn note_direct_read(&self, thread: u32) -> Pinning {
        let faults = self.pins.0.borrow();
        let faulted = faults.range((thread, InodeId(0))..=(thread, InodeId(u64::MAX)));
        let nodes: Vec<_> = faulted.filter_map(|(_, inode)| self.find(*inode)).collect();
        nodes.iter().for_each(|node| node.pinned.running.update(|count| count + 1));
        Pinning(nodes)
    }
}

impl Drop for Pinning {
    fn drop(&mut self) {
        for node in &self.0 {
            node.pinned.running.update(|count| count - 1);
            node.pinned.expected_until.set(os::boottime() + EXPECTED_FOR);
        }
    }
}

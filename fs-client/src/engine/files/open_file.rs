//! One handle of a regular file.

use super::Node;
use super::gaps::Gap;
use protocol::{Errno, InodeId};
use std::cell::Cell;
use std::rc::Rc;

/// What the loss of a session, or of writes, did to an open file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lost {
    Nothing,
    /// What it wrote and did not sync: changes fail with EIO until it is opened anew.
    Writes,
    /// Locks it relied on: changes fail with ESTALE.
    Locks,
    /// The file itself, whose last name was gone: everything fails with ESTALE.
    File,
}

/// An open regular file.
pub(crate) struct OpenFile {
    number: u64,
    pub(in crate::engine) node: Rc<Node>,
    writes: bool,
    is_open: Cell<bool>,
    /// It wrote something that was not synced since.
    pub(in crate::engine) dirty: Cell<bool>,
    pub(super) lost: Cell<Lost>,
    /// Bytes that were written through it may be lost: every sync and flush says so.
    pub(super) lost_bytes: Cell<bool>,
    /// Why writes failed after they had returned: flushes say so, until a sync has.
    pub(super) late_error: Cell<Option<Errno>>,
    pub(super) gap: Cell<Option<Gap>>,
    /// Where reads that followed each other began, and where the last one ended.
    sequence: Cell<(u64, u64)>,
}

impl OpenFile {
    pub(super) fn new(number: u64, node: Rc<Node>, writes: bool) -> Rc<Self> {
        node.opened.update(|opened| opened + 1);
        node.writers.update(|writers| writers + u32::from(writes));
        Rc::new(Self {
            number,
            node,
            writes,
            is_open: Cell::new(true),
            dirty: Cell::new(false),
            lost: Cell::new(Lost::Nothing),
            lost_bytes: Cell::new(false),
            late_error: Cell::new(None),
            gap: Cell::new(None),
            sequence: Cell::default(),
        })
    }

    pub(super) fn close(&self) {
        self.is_open.set(false);
        self.node.opened.update(|opened| opened - 1);
        self.node.writers.update(|writers| writers - u32::from(self.writes));
        assert!(self.node.writers.get() <= self.node.opened.get(), "every writer is an open handle");
    }

    /// The handle's number, which the leader knows too.
    pub(crate) fn number(&self) -> u64 {
        self.number
    }

    pub(crate) fn inode(&self) -> InodeId {
        self.node.inode
    }

    pub(crate) fn may_write(&self) -> bool {
        self.writes
    }

    /// What is written through it will not be read back before its lease ends.
    pub(crate) fn into_upload(self: Rc<Self>) -> Rc<Self> {
        self.node.is_upload.update(|is_upload| is_upload || self.writes);
        self
    }

    pub(crate) fn is_open(&self) -> bool {
        self.is_open.get()
    }

    pub(crate) fn lost(&self) -> Lost {
        self.lost.get()
    }

    /// Whether it may still change the file.
    pub(crate) fn check_change(&self) -> Result<(), Errno> {
        match self.lost.get() {
            Lost::Nothing => Ok(()),
            Lost::Writes => Err(Errno::EIO),
            Lost::Locks | Lost::File => Err(Errno::ESTALE),
        }
    }

    /// Whether it may still read the file.
    pub(crate) fn check_read(&self) -> Result<(), Errno> {
        if self.lost.get() == Lost::File { Err(Errno::ESTALE) } else { Ok(()) }
    }

    /// Notes a read. Bytes that were read in sequence before it.
    pub(in crate::engine) fn note_read(&self, offset: u64, size: u32) -> u64 {
        let (from, to) = self.sequence.get();
        let from = if to == offset { from } else { offset };
        self.sequence.set((from, offset.saturating_add(size.into())));
        offset - from
    }

    /// Writes that were not synced are lost, perhaps some of this file.
    pub(in crate::engine) fn lose_writes(&self) {
        match self.lost.get() {
            Lost::Nothing => self.lost.set(Lost::Writes),
            Lost::Locks => self.lost_bytes.set(true),
            Lost::Writes | Lost::File => {}
        }
    }

    /// The locks that were held through this handle went with the session.
    pub(in crate::engine) fn lose_locks(&self) {
        if matches!(self.lost.get(), Lost::Nothing | Lost::Writes) {
            self.lost_bytes.set(self.lost.replace(Lost::Locks) == Lost::Writes || self.lost_bytes.get());
        }
    }
}

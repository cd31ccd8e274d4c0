//! Open files, directories and special files of one mount.

use super::fence::{Loss, LostHandles};
use super::node::Node;
use crate::core::cache::Listed;
use crate::special::SpecialHandle;
use protocol::{Errno, InodeId, mutant};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

/// Shorter READs of a file that this mount may write to gain nothing by it that their bytes are here: asking whether those
/// are right takes as long.
const SEQUENCE_BYTES_MIN: u32 = 64 << 10;

/// Anything that is open.
#[derive(Clone)]
pub(crate) enum Handle {
    File(Rc<FileHandle>),
    Directory(Rc<DirectoryHandle>),
    Special(Rc<SpecialHandle>),
}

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
pub(crate) struct FileHandle {
    /// Its number, which the metadata cluster knows too.
    pub(crate) number: u64,
    pub(crate) node: Rc<Node>,
    /// `O_*` of open(2).
    pub(crate) flags: i32,
    /// It wrote something that was not synced since.
    pub(crate) dirty: Cell<bool>,
    pub(crate) lost: Cell<Lost>,
    /// Pages that a mapping changed were taken and could not be written, or it lost writes beside its locks: fsync and close
    /// say so.
    pub(crate) lost_bytes: Cell<bool>,
    /// Why buffered writes failed: close says so, until an fsync has.
    pub(crate) late_error: Cell<Option<Errno>>,
    pub(crate) flocked: Cell<bool>,
    /// The thread that opened it and the process that locked through it last. `flock(1)` locks a descriptor of its parent.
    pub(crate) users: Cell<[u32; 2]>,
    /// Reads and writes go through the kernel's page cache.
    pub(crate) is_cached: Cell<bool>,
    /// At least `read` goes through the page cache.
    pub(super) reads_pages: Cell<bool>,
    /// It was opened below `.zabfs/fenced`, where the file has pages of its own.
    pub(crate) is_in_view: Cell<bool>,
    /// The mount's count of filled pages when it was opened.
    pub(crate) opened_at_fill: Cell<u64>,
    /// Dirty pages were dropped because of a lost lock or session: close says EIO, until an fsync has.
    pub(crate) dropped_pages: Cell<bool>,
    /// Lost locks of processes that may have mapped the file through it.
    pub(crate) tainted_by: RefCell<LostHandles>,
    /// Owners of byte-range locks that were taken through it and that no FLUSH has named since. Those that are left
    /// when it is released own open-file-description locks: of those the kernel says nothing at their end.
    pub(crate) lock_owners: RefCell<BTreeSet<u64>>,
    /// When a READ last checked the access time.
    pub(super) accessed_at: Cell<Option<Duration>>,
    /// Where READs that followed each other began, and where the last one ended.
    sequence: Cell<(u64, u64)>,
}

impl FileHandle {
    pub(crate) fn new(number: u64, node: Rc<Node>, flags: u32) -> Rc<Self> {
        let handle = Self {
            number,
            node,
            flags: flags as i32,
            dirty: Cell::new(false),
            lost: Cell::new(Lost::Nothing),
            lost_bytes: Cell::new(false),
            late_error: Cell::new(None),
            flocked: Cell::new(false),
            users: Cell::default(),
            is_cached: Cell::new(false),
            reads_pages: Cell::new(false),
            is_in_view: Cell::new(false),
            opened_at_fill: Cell::new(0),
            dropped_pages: Cell::new(false),
            tainted_by: RefCell::default(),
            lock_owners: RefCell::default(),
            accessed_at: Cell::default(),
            sequence: Cell::default(),
        };
        handle.node.opened.set(handle.node.opened.get() + 1);
        if handle.may_write() {
            handle.node.writers.set(handle.node.writers.get() + 1);
        }
        if handle.may_map() {
            handle.node.mappers.set(handle.node.mappers.get() + 1);
        }
        Rc::new(handle)
    }

    pub(crate) fn inode(&self) -> InodeId {
        self.node.inode
    }

    /// Whether the file can be mapped for writing through it.
    pub(crate) fn may_map(&self) -> bool {
        self.flags & libc::O_ACCMODE == libc::O_RDWR
    }

    pub(crate) fn may_write(&self) -> bool {
        self.flags & libc::O_ACCMODE != libc::O_RDONLY
    }

    /// Whether it may still change the file.
    pub(crate) fn check_change(&self) -> Result<(), Errno> {
        match self.lost.get() {
            Lost::Nothing => Ok(()),
            Lost::Writes => Err(Errno::EIO),
            Lost::Locks if mutant!("writes-go-on-without-their-lock") => Ok(()),
            Lost::Locks | Lost::File => Err(Errno::ESTALE),
        }
    }

    /// Whether it may still read the file.
    pub(crate) fn check_read(&self) -> Result<(), Errno> {
        if self.lost.get() == Lost::File { Err(Errno::ESTALE) } else { Ok(()) }
    }

    /// Notes a READ. Bytes that were read in sequence before it; 0 if more of them ahead are of no use.
    pub(crate) fn note_read(&self, offset: u64, size: u32) -> u64 {
        let (from, to) = self.sequence.get();
        let from = if to == offset { from } else { offset };
        self.sequence.set((from, offset.saturating_add(size.into())));
        let is_of_use = size >= SEQUENCE_BYTES_MIN || self.node.writers.get() == 0;
        if is_of_use { offset - from } else { 0 }
    }

    /// Writes that were not synced are lost, perhaps some of this file.
    pub(crate) fn lose_writes(&self) {
        match self.lost.get() {
            Lost::Nothing => self.lost.set(Lost::Writes),
            Lost::Locks => self.lost_bytes.set(true),
            Lost::Writes | Lost::File => {}
        }
    }

    /// The session is lost, and with it the locks that were held through this handle, if any.
    pub(crate) fn lose_session(&self) -> Option<Loss> {
        let owners = self.lock_owners.take();
        let locked =
            self.flocked.replace(false) || owners.iter().any(|owner| self.node.posix_owners.holds(*owner));
        match self.lost.get() {
            Lost::Nothing | Lost::Writes if locked => {
                self.lost_bytes.set(self.lost.replace(Lost::Locks) == Lost::Writes || self.lost_bytes.get());
            }
            _ => {}
        }
        locked.then(|| Loss { handle: self.number, inode: self.node.inode, users: self.users.get().to_vec() })
    }
}

/// An open directory.
pub(crate) struct DirectoryHandle {
    pub(crate) inode: InodeId,
    /// Deferred changes of it were dropped, and no fsync through this handle has said so.
    pub(crate) has_lost: Cell<bool>,
    /// It was opened with `O_NOATIME`.
    pub(crate) keeps_atime: bool,
    /// Entries that were fetched and did not fit into the last answer.
    pub(crate) ahead: RefCell<Option<Ahead>>,
    pub(super) course: RefCell<super::directory::Course>,
}

/// Entries to be answered next.
pub(crate) struct Ahead {
    /// The kernel's offset before the first of them.
    pub(crate) offset: u64,
    pub(crate) entries: std::collections::VecDeque<Listed>,
}

/// The table of what is open. Numbers are never used again while the process lives.
pub(crate) struct Handles {
    table: RefCell<BTreeMap<u64, Handle>>,
    next: Cell<u64>,
}

impl Default for Handles {
    fn default() -> Self {
        Self { table: RefCell::default(), next: Cell::new(1) }
    }
}

impl Handles {
    /// A number for something to be opened.
    pub(crate) fn number(&self) -> u64 {
        let number = self.next.get();
        self.next.set(number + 1);
        number
    }

    pub(crate) fn insert(&self, number: u64, handle: Handle) {
        self.table.borrow_mut().insert(number, handle);
    }

    pub(super) fn count(&self) -> usize {
        self.table.borrow().len()
    }

    pub(crate) fn get(&self, number: u64) -> Option<Handle> {
        self.table.borrow().get(&number).cloned()
    }

    pub(crate) fn remove(&self, number: u64) -> Option<Handle> {
        self.table.borrow_mut().remove(&number)
    }

    pub(crate) fn file(&self, number: u64) -> Result<Rc<FileHandle>, Errno> {
        match self.get(number) {
            Some(Handle::File(file)) => Ok(file),
            _ => Err(Errno::EBADF),
        }
    }

    /// Every open regular file.
    pub(crate) fn files(&self) -> Vec<Rc<FileHandle>> {
        let file = |handle: &Handle| match handle {
            Handle::File(file) => Some(file.clone()),
            _ => None,
        };
        self.table.borrow().values().filter_map(file).collect()
    }

    /// Every open directory.
    pub(crate) fn directories(&self) -> Vec<Rc<DirectoryHandle>> {
        let directory = |handle: &Handle| match handle {
            Handle::Directory(directory) => Some(directory.clone()),
            _ => None,
        };
        self.table.borrow().values().filter_map(directory).collect()
    }

    /// Every open regular or special file, with its inode.
    pub(crate) fn inodes(&self) -> Vec<(u64, InodeId)> {
        let inode = |(number, handle): (&u64, &Handle)| match handle {
            Handle::File(file) => Some((*number, file.node.inode)),
            Handle::Special(special) => Some((*number, special.inode)),
            Handle::Directory(_) => None,
        };
        self.table.borrow().iter().filter_map(inode).collect()
    }

    /// Whether a program that lost a lock, or the file itself, may have mapped the file: pages that it changed may lie in
    /// the kernel's cache, and nobody knows which they are.
    pub(crate) fn has_lost_locks(&self, inode: InodeId) -> bool {
        let is_lost = |file: &FileHandle| match file.lost.get() {
            Lost::File => true,
            lost => file.may_map() && (lost == Lost::Locks || !file.tainted_by.borrow().is_empty()),
        };
        self.table
            .borrow()
            .values()
            .any(|handle| matches!(handle, Handle::File(file) if file.node.inode == inode && is_lost(file)))
    }

    /// Every open special file.
    pub(crate) fn specials(&self) -> Vec<Rc<SpecialHandle>> {
        let special = |handle: &Handle| match handle {
            Handle::Special(special) => Some(special.clone()),
            _ => None,
        };
        self.table.borrow().values().filter_map(special).collect()
    }
}

//! Open files, directories and special files of one mount.

use super::kernel::fence::LostHandles;
use super::kernel::pages::FilePages;
use crate::core::write_calls::WriteCall;
use crate::engine::{Listing, Lost, OpenFile};
use crate::special::SpecialHandle;
use protocol::{Errno, InodeId};
use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

/// Anything that is open.
#[derive(Clone)]
pub(crate) enum Handle {
    File(Rc<FileHandle>),
    Directory(Rc<DirectoryHandle>),
    Special(Rc<SpecialHandle>),
}

/// An open regular file: the engine's handle, and what the kernel does with it.
pub(crate) struct FileHandle {
    pub(crate) open: Rc<OpenFile>,
    pub(super) pages: Rc<FilePages>,
    /// `O_*` of open(2).
    pub(crate) flags: i32,
    /// The thread that opened it and the process that locked through it last. `flock(1)` locks a descriptor of its parent.
    pub(crate) users: Cell<[u32; 2]>,
    /// Reads and writes go through the kernel's page cache.
    pub(crate) is_cached: Cell<bool>,
    /// That is due to `-o write_through`, so other mounts may use the file.
    pub(super) writes_through: Cell<bool>,
    /// At least `read` goes through the page cache.
    pub(super) reads_pages: Cell<bool>,
    /// The kernel has to treat it as cached, or io_uring would not advance its position.
    pub(super) saves_position: Cell<bool>,
    /// A WRITE has come through it.
    pub(super) has_written: Cell<bool>,
    pub(super) write_call: Cell<WriteCall>,
    /// It counts among the file's cached readers.
    is_reader: Cell<bool>,
    /// The mount can see the thread that opened it, and reach the file.
    pub(super) is_seen: Cell<bool>,
    /// If it was opened in a view, where the file has pages of its own.
    pub(super) view_pages: OnceCell<Rc<FilePages>>,
    /// The mount's count of filled pages when it was opened.
    pub(crate) opened_at_fill: Cell<u64>,
    /// Dirty pages were dropped because of a lost lock or session, and no fsync has made the mappings show the file again.
    pub(crate) dropped_pages: Cell<bool>,
    /// Lost locks of processes that may have mapped the file through it.
    pub(crate) tainted_by: RefCell<LostHandles>,
    /// When a READ last checked the access time.
    pub(super) accessed_at: Cell<Option<Duration>>,
}

impl FileHandle {
    pub(super) fn new(open: Rc<OpenFile>, pages: Rc<FilePages>, flags: u32) -> Rc<Self> {
        let handle = Self {
            open,
            pages,
            flags: flags as i32,
            users: Cell::default(),
            is_cached: Cell::new(false),
            writes_through: Cell::new(false),
            reads_pages: Cell::new(false),
            saves_position: Cell::new(false),
            has_written: Cell::new(false),
            write_call: Cell::default(),
            is_reader: Cell::new(false),
            is_seen: Cell::new(false),
            view_pages: OnceCell::new(),
            opened_at_fill: Cell::new(0),
            dropped_pages: Cell::new(false),
            tainted_by: RefCell::default(),
            accessed_at: Cell::default(),
        };
        handle.count(&handle.pages, 1);
        Rc::new(handle)
    }

    /// Adds it to the file's counts of descriptors, or takes it out.
    pub(super) fn count(&self, pages: &FilePages, step: i32) {
        for (count, applies) in [
            (&pages.opened, true),
            (&pages.readable, self.flags & libc::O_ACCMODE != libc::O_WRONLY),
            (&pages.writers, self.open.may_write()),
            (&pages.appenders, self.open.may_write() && self.flags & libc::O_APPEND != 0),
            (&pages.mappers, self.may_map()),
        ] {
            count.update(|count| count.strict_add_signed(step * i32::from(applies)));
        }
    }

    /// Brings the file's count of cached readers up to date.
    pub(super) fn count_reader(&self) {
        let is_reader = self.reads_pages.get() && (!self.is_cached.get() || self.writes_through.get());
        let step = i32::from(is_reader) - i32::from(self.is_reader.replace(is_reader));
        self.pages.readers.update(|count| count.strict_add_signed(step));
    }

    pub(crate) fn is_in_view(&self) -> bool {
        self.view_pages.get().is_some()
    }

    pub(crate) fn inode(&self) -> InodeId {
        self.open.inode()
    }

    /// Whether the file can be mapped for writing through it.
    pub(crate) fn may_map(&self) -> bool {
        self.flags & libc::O_ACCMODE == libc::O_RDWR
    }
}

/// An open directory.
pub(crate) struct DirectoryHandle {
    pub(super) listing: Listing,
    /// It was opened with `O_NOATIME`.
    pub(super) keeps_atime: bool,
}

/// The table of what is open, by the engine's handle numbers.
#[derive(Default)]
pub(crate) struct Handles {
    table: RefCell<BTreeMap<u64, Handle>>,
}

impl Handles {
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

    /// Every open regular or special file, with its inode.
    pub(crate) fn inodes(&self) -> Vec<(u64, InodeId)> {
        let inode = |(number, handle): (&u64, &Handle)| match handle {
            Handle::File(file) => Some((*number, file.inode())),
            Handle::Special(special) => Some((*number, special.inode)),
            Handle::Directory(_) => None,
        };
        self.table.borrow().iter().filter_map(inode).collect()
    }

    /// Whether a program that lost a lock, or the file itself, may have mapped the file: pages that it changed may lie in
    /// the kernel's cache, and nobody knows which they are.
    pub(crate) fn has_lost_locks(&self, inode: InodeId) -> bool {
        let is_lost = |file: &FileHandle| match file.open.lost() {
            Lost::File => true,
            lost => file.may_map() && (lost == Lost::Locks || !file.tainted_by.borrow().is_empty()),
        };
        self.table
            .borrow()
            .values()
            .any(|handle| matches!(handle, Handle::File(file) if file.inode() == inode && is_lost(file)))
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

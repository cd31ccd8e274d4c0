//! `-o write_through`: descriptors for reading and writing that use the page cache.
//!
//! The kernel copies such a `write` into its pages, and then sends it. It may keep the last page locked until the answer. So the
//! answer never waits for an invalidation: pages that may be wrong are dropped behind it, and reads wait for that.

mod advice;
mod closed;
mod mtimes;

pub(in crate::fs) use advice::Advice;
pub(in crate::fs) use closed::{ClosedFiles, Retention};
pub(super) use mtimes::{KernelMtime, Mtimes};

use super::FilePages;
use super::sharing::Usage;
use crate::core::blocks::Cover;
use crate::engine::LockClass;
use crate::fs::{Answer, FileHandle, ZabFs};
use crate::fuse::mount::PAGE_BYTES;
use crate::fuse::{Interrupt, Operation};
use crate::os;
use bytes::Bytes;
use protocol::meta::LockRequest;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;
use tokio::task::{JoinHandle, spawn_local};

/// The log names the option this often at most.
const ADVISE_EVERY: Duration = Duration::from_secs(60);

/// Which descriptors for reading and writing use the page cache.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Scope {
    #[default]
    None,
    /// `-o write_through`: those for which that is fast and loses no promise about sizes.
    Suitable,
    /// `-o write_through=always`
    All,
}

impl Scope {
    pub(in crate::fs) fn is_on(self) -> bool {
        self != Self::None
    }

    /// A line of the mount's status.
    pub(crate) fn describe(self) -> &'static str {
        match self {
            Self::None => "",
            Self::Suitable => "  write_through\n",
            Self::All => "  write_through=always\n",
        }
    }
}

/// A write whose bytes are in the page cache already.
pub(in crate::fs) struct WriteThrough<'a> {
    fs: &'a Rc<ZabFs>,
    node: Rc<FilePages>,
    range: Range<u64>,
    data: Bytes,
    /// `fcntl` has set `O_APPEND`, so the bytes may belong elsewhere.
    is_append: bool,
}

impl<'a> WriteThrough<'a> {
    /// Whether a new descriptor uses the page cache for both directions.
    pub(in crate::fs) fn suits(fs: &ZabFs, file: &FileHandle) -> bool {
        match fs.pages.writes_through.get() {
            _ if !file.may_map() || file.flags & libc::O_APPEND != 0 => false,
            Scope::None => false,
            Scope::Suitable => Self::is_suitable(fs, file),
            // The kernel honours `O_DIRECT` on a cached descriptor too.
            Scope::All => {
                !file.pages.sharing.usage.get().is_on_one_machine()
                    && (file.flags & libc::O_DIRECT == 0 || fs.kernel.limitations().no_shared_mappings)
            }
        }
    }

    /// Whether a new descriptor has to use the page cache, because io_uring would not advance its position otherwise.
    /// An opener that the mount cannot see may be a thread of io_uring.
    pub(in crate::fs) fn saves_position(fs: &ZabFs, file: &FileHandle, opener: u32) -> bool {
        // The cached follower of a log would slow each append down, on this mount or another.
        let is_contended = |cover: Cover| cover.read.is_none() && cover.write_behind.is_none();
        let is_follower = !file.open.may_write()
            && (file.pages.appenders.get() > 0 || fs.meta.cover(file.inode()).is_some_and(is_contended));
        let is_always =
            fs.pages.writes_through.get() == Scope::All && file.flags & libc::O_APPEND == 0 && !is_follower;
        // An append needs no position, and is atomic only if it is direct.
        let only_appends = file.flags & (libc::O_ACCMODE | libc::O_APPEND) == libc::O_WRONLY | libc::O_APPEND;
        fs.kernel.limitations().loses_positions
            && file.flags & libc::O_DIRECT == 0
            && !only_appends
            && (is_always || opener == 0 || fs.kernel.loses_position_of(opener))
    }

    /// Names the option in the log if a descriptor that is released may have been opened for a mapping which the kernel refused.
    pub(in crate::fs) fn advise(fs: &ZabFs, file: &FileHandle) {
        let is_refused =
            fs.kernel.limitations().no_shared_mappings && file.may_map() && !file.is_cached.get();
        if !is_refused || file.has_written.get() || file.is_in_view() {
            return;
        }
        let now = os::boottime();
        if fs.pages.advised_at.get().is_none_or(|at| now >= at + ADVISE_EVERY) {
            fs.pages.advised_at.set(Some(now));
            tracing::warn!(
                inode = %file.inode(),
                "a program opened a file for reading and writing, and wrote nothing; if its mmap failed with ENODEV (No such \
                 device), it needs Linux 6.6, or a mount with -o write_through=always and a descriptor without O_APPEND"
            );
        }
    }

    fn is_suitable(fs: &ZabFs, file: &FileHandle) -> bool {
        file.flags & (libc::O_DIRECT | libc::O_DSYNC) == 0
            && file.pages.sharing.usage.get() == Usage::Ordinary
            && fs.meta.writes_behind()
            && !fs.names.lending.is_off()
            && file.is_seen.get()
            && !fs.bounds(fs.node_id(file.inode())).is_some_and(|given| given.has_unseen_user)
            && fs
                .meta
                .cover(file.inode())
                .is_some_and(|cover| cover.read.is_some() || cover.write_behind.is_some())
    }

    pub(in crate::fs) fn of(fs: &'a Rc<ZabFs>, operation: &Operation) -> Option<Self> {
        let Operation::Write(write) = operation else { return None };
        let file = fs.handles.file(write.handle).ok()?;
        (file.writes_through.get() && !write.from_cache).then(|| Self {
            fs,
            data: write.data.clone(),
            node: file.pages.clone(),
            range: write.offset..write.offset.saturating_add(write.data.len() as u64),
            is_append: write.flags as i32 & libc::O_APPEND != 0,
        })
    }

    /// Whether the kernel caches all of it in any case.
    fn is_in_whole_pages(&self) -> bool {
        [self.range.start, self.range.end].iter().all(|at| at.is_multiple_of(PAGE_BYTES as u64))
    }

    /// Runs the engine's part. Returns when the caller may raise the size.
    pub(in crate::fs) async fn run(
        self,
        writing: impl Future<Output = Answer>,
        (thread, caller): (u32, &Interrupt),
    ) -> Answer {
        let Self { fs, node, range, is_append, .. } = &self;
        if node.cached_pages.fills() == 0 {
            fs.adopt_answers(node);
            node.padding().note_first_pages(thread);
        }
        let is_leased = fs.meta.use_pages(node.inode);
        if self.is_in_whole_pages() && fs.pages.writes_through.get() == Scope::All {
            fs.engine.files.spare_blocks(node.inode);
        }
        let written = writing.await;
        let is_refilled = self.is_refilled().await;
        if node.padding().below(range.end).is_some() {
            tokio::select! {
                biased;
                _ = self.drop_pages() => {}
                () = fs.outwait_holders(node) => {}
                () = caller.abandoned() => {}
            }
        } else if is_refilled || *is_append || !is_leased || node.bare.lacks_checksum.take() {
            self.drop_pages();
        } else if written.is_ok() && self.is_in_whole_pages() {
            fs.pages.evict_needless(node, range);
        }
        written
    }

    /// A page that was dropped after the copy comes back without it. Only the kernel knows whether a fill was before the copy.
    async fn is_refilled(&self) -> bool {
        let Self { fs, node, range, data, .. } = self;
        let was_filled = node.padding().take_fills(range);
        let is_filling = node.padding().is_filling(range.clone());
        is_filling
            || was_filled
                && fs.kernel.retrieve(fs.node_id(node.inode), range.clone()).await.as_ref() != Some(data)
    }

    /// In the background.
    pub(in crate::fs) fn drop_pages(&self) -> JoinHandle<()> {
        let (fs, node, end) = (self.fs.clone(), self.node.clone(), self.range.end);
        let start = node.padding().below(self.range.start).unwrap_or(self.range.start);
        let dropping = fs.invalidate(node.clone(), start..if self.is_append { u64::MAX } else { end });
        node.cached_pages.stale.update(|count| count + 1);
        spawn_local(async move {
            let _ = dropping.await;
            node.cached_pages.end_stale();
            fs.clear_padding(&node, end).await;
        })
    }
}

/// The owners that may hold an exclusive lock on one file. The others have stored nothing under their locks.
#[derive(Default)]
pub(in crate::fs) struct ExclusiveOwners(RefCell<BTreeSet<(LockClass, u64)>>);

impl ExclusiveOwners {
    pub(in crate::fs) fn note_grant(&self, class: LockClass, request: LockRequest) {
        if request.exclusive {
            self.0.borrow_mut().insert((class, request.owner));
        }
    }

    /// Returns whether an exclusive lock may end.
    pub(in crate::fs) fn note_release(&self, class: LockClass, request: LockRequest) -> bool {
        match (request.start, request.end) {
            (0, u64::MAX) => self.0.borrow_mut().remove(&(class, request.owner)),
            _ => self.contains(class, request.owner),
        }
    }

    pub(in crate::fs) fn contains(&self, class: LockClass, owner: u64) -> bool {
        self.0.borrow().contains(&(class, owner))
    }
}

//! The kernel's page cache, which mappings, `sendfile` and cached descriptors use: what is in it, and when it is flushed and dropped.
//!
//! | event | what becomes of pages |
//! |---|---|
//! | a lock is released, a time is set, or the mount syncs | dirty ones are [written back](flush), and stay |
//! | a lock is granted | those of the locked file, and of every file that the process maps shared, are dropped unless they are leased |
//! | the file's read lease is recalled, or lost | all of the file's are dropped |
//! | this mount writes or zeroes a range | that range is dropped: a fault may have read the old bytes meanwhile |
//!
//! Pages are dropped only if they may be stale, because a `read` into a mapping [loses its bytes](pins) with them.
//!
//! An invalidation writes dirty pages back before it drops them. It blocks on READs and WRITEs that this thread serves, so it
//! runs on another one, and no READ or write-back may ever wait for it without a timeout.

mod bare;
mod baselines;
mod blocked;
mod corrections;
mod ends;
mod exclusion;
mod flush;
mod gather;
mod grace;
mod pins;
mod recalls;
mod resizes;
mod rivals;
mod sharing;
mod sizes;
mod unseen;
mod views;
mod write_back;
mod write_through;

pub(in crate::fs) use bare::OwnChange;
pub(in crate::fs) use flush::Flush;
pub(in crate::fs) use sharing::{CLAIM, Claimant};
pub(in crate::fs) use sizes::extension;
pub(in crate::fs) use views::ViewMappings;
pub(crate) use write_back::PATIENCE as PAGES_PATIENCE;
pub(crate) use write_through::Scope as WriteThroughScope;
pub(in crate::fs) use write_through::{ClosedFiles, WriteThrough};

use crate::callers;
use crate::core::padding::Sizes;
use crate::fs::ZabFs;
use crate::fuse::Interrupt;
use crate::weak_table::InodeTable;
use baselines::{Baselines, Rollback};
use bytes::Bytes;
use protocol::InodeId;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::{Notify, Semaphore};
use tokio::task::{JoinHandle, spawn_blocking, spawn_local};
use tokio::time::timeout;

/// Threads that invalidate at once; more invalidations wait.
const THREADS_MAX: usize = 32;
/// How long the release of a lock without a caller waits for the next page to be written: others wait for the lock.
const UNLOCK_TIMEOUT: Duration = Duration::from_secs(10);

/// `/proc` does not show a process during its `exec`, which may be waiting for this very unlock.
const PROC_TIMEOUT: Duration = Duration::from_millis(250);

/// A `stat` waits this long for stale pages to be dropped, which may be waiting for data servers.
const STALE_TIMEOUT: Duration = Duration::from_secs(2);

pub(in crate::fs) const WHOLE_FILE: Range<u64> = 0..u64::MAX;

/// What the mount knows about the kernel's page cache.
#[derive(Default)]
pub(in crate::fs) struct PageCache {
    files: InodeTable<FilePages>,
    mappings: Mappings,
    page_room: write_back::PageRoom,
    sizes: RefCell<Sizes>,
    grace_periods: Cell<u64>,
    /// `-o write_through`
    pub(in crate::fs) writes_through: Cell<WriteThroughScope>,
    /// Memory for baselines, if it is not the default.
    baseline_bytes_max: Cell<Option<usize>>,
    /// When the log last named that option.
    advised_at: Cell<Option<Duration>>,
    pub(in crate::fs) advice: write_through::Advice,
    /// The [closed files](ClosedFiles) whose pages are kept, oldest first.
    closed: RefCell<VecDeque<Rc<FilePages>>>,
    pub(in crate::fs) pins: pins::Pins,
    pub(in crate::fs) usages: sharing::Usages,
    pub(in crate::fs) truncations: resizes::Truncations,
}

impl PageCache {
    pub(in crate::fs) fn get(&self, inode: InodeId) -> Rc<FilePages> {
        self.files.get_or(inode, || Rc::new(FilePages { inode, ..FilePages::default() }))
    }

    pub(in crate::fs) fn find(&self, inode: InodeId) -> Option<Rc<FilePages>> {
        self.files.find(inode)
    }

    pub(in crate::fs) fn all(&self) -> Vec<Rc<FilePages>> {
        self.files.all()
    }
}

/// The pages of one file, for as long as it is open or some are on their way.
#[derive(Default)]
pub(crate) struct FilePages {
    pub(in crate::fs) inode: InodeId,
    /// The kernel's descriptors: all, those that may read, that may write, that append, and through which the file can be mapped
    /// for writing.
    pub(in crate::fs) opened: Cell<u32>,
    pub(in crate::fs) readable: Cell<u32>,
    pub(in crate::fs) writers: Cell<u32>,
    pub(in crate::fs) appenders: Cell<u32>,
    pub(in crate::fs) mappers: Cell<u32>,
    /// Those that read through the page cache beside writers that bypass it.
    pub(in crate::fs) readers: Cell<u32>,
    pub(in crate::fs) openers: unseen::Openers,
    grace: grace::Grace,
    pub(in crate::fs) resizes: resizes::Resizes,
    pub(in crate::fs) cached_pages: CachedPages,
    pub(in crate::fs) write_backs: write_back::WriteBacks,
    pub(in crate::fs) sharing: sharing::Sharing,
    pub(in crate::fs) exclusive_owners: write_through::ExclusiveOwners,
    pub(in crate::fs) mtime: write_through::KernelMtime,
    pub(in crate::fs) retention: write_through::Retention,
    bare: bare::BarePages,
    exclusion: exclusion::Exclusion,
    pinned: pins::Pinned,
}

impl FilePages {
    /// Whether the kernel may have stores that it has not written back.
    pub(in crate::fs) fn may_be_dirty(&self) -> bool {
        self.mappers.get() > 0 && (self.cached_pages.are_there() || self.cached_pages.are_being_invalidated())
    }

    /// Whether its pages may be mapped for writing, now or after the next `open`.
    fn needs_baselines(&self) -> bool {
        self.mappers.get() > 0 || self.retention.is_closed()
    }
}

/// The mapped pages of one mount.
struct Mappings {
    baselines: RefCell<Baselines>,
    /// Open files that were read into the page cache.
    files: RefCell<BTreeSet<InodeId>>,
    /// The same for the nodes of views.
    views: RefCell<BTreeSet<InodeId>>,
    threads: Semaphore,
}

impl Default for Mappings {
    fn default() -> Self {
        Self {
            baselines: RefCell::default(),
            files: RefCell::default(),
            views: RefCell::default(),
            threads: Semaphore::new(THREADS_MAX),
        }
    }
}

/// The release of a lock, as far as it concerns pages.
pub(crate) struct Unlocking {
    /// Processes that relied on the lock.
    users: Vec<u32>,
    /// The session generation in which the release began.
    generation: u64,
    /// The request that waits for the release. There is none if a descriptor was closed.
    caller: Option<Interrupt>,
    /// The lock may have been exclusive.
    pub(in crate::fs) is_exclusive: bool,
}

/// The session generations in which some running calls began.
#[derive(Default)]
struct Generations(RefCell<Vec<u64>>);

impl Generations {
    fn begin(&self, generation: u64) {
        self.0.borrow_mut().push(generation);
    }

    fn end(&self, generation: u64) {
        let mut running = self.0.borrow_mut();
        if let Some(index) = running.iter().position(|other| *other == generation) {
            running.swap_remove(index);
        }
    }

    fn oldest(&self) -> Option<u64> {
        self.0.borrow().iter().copied().min()
    }
}

/// Whether the kernel may have pages of one file.
#[derive(Default)]
pub(crate) struct CachedPages {
    /// Requests that filled pages, and how many of them had begun before the last invalidation of the whole file.
    fills: Cell<u64>,
    dropped: Cell<u64>,
    /// The last of them that has begun to read, and the last that had no lease.
    begun: Cell<u64>,
    unleased: Cell<u64>,
    /// The session generation in which each running invalidation began, and each running flush.
    invalidations: Generations,
    flushes: Generations,
    /// Invalidations after a recall: those that have not ended, and all.
    stale: Cell<u32>,
    recalls: Cell<u64>,
    /// Their number when a lock last brought the kernel's size up to date.
    sized_at: Cell<Option<u64>>,
    /// Recalls whose own invalidation has not returned.
    recalling: Cell<u32>,
    fresh: Notify,
    /// Held by the fill that corrects the size which the kernel has.
    correction: tokio::sync::Mutex<()>,
    /// Held by the `read` or `stat` that raises it.
    raising: tokio::sync::Mutex<()>,
}

impl CachedPages {
    pub(in crate::fs) fn are_there(&self) -> bool {
        self.fills.get() > self.dropped.get()
    }

    pub(in crate::fs) fn fills(&self) -> u64 {
        self.fills.get()
    }

    pub(in crate::fs) fn are_being_invalidated(&self) -> bool {
        self.invalidations.oldest().is_some()
    }

    /// Whether another mount may have changed pages that the kernel still has.
    pub(in crate::fs) fn are_stale(&self) -> bool {
        self.stale.get() > 0
    }

    /// Whether all were filled under a lease, and it has not been recalled.
    pub(in crate::fs) fn are_leased(&self) -> bool {
        !self.are_stale() && self.unleased.get() <= self.dropped.get()
    }

    fn begin_stale(&self) {
        self.stale.set(self.stale.get() + 1);
        self.recalls.set(self.recalls.get() + 1);
    }

    /// If this changes during a READ, an invalidation waits for its pages.
    pub(in crate::fs) fn recalls(&self) -> u64 {
        self.recalls.get()
    }

    /// Whether the mount may be asking the kernel for its size. The bounds of that say nothing meanwhile.
    fn is_corrected(&self) -> bool {
        self.correction.try_lock().is_err() || self.raising.try_lock().is_err()
    }

    fn end_stale(&self) {
        self.stale.set(self.stale.get() - 1);
        if !self.are_stale() {
            self.fresh.notify_waiters();
        }
    }

    /// Size and mtime do not tell the kernel that pages are stale: a program may have restored both.
    pub(in crate::fs) async fn wait_fresh(&self) {
        if self.are_stale() {
            let _ = timeout(STALE_TIMEOUT, self.fresh.notified()).await;
        }
    }

    /// The generation that a write-back belongs to. Pages that an unlock flushes must not outlive the lock's session.
    pub(in crate::fs) fn generation(&self, current: u64) -> u64 {
        self.invalidations.oldest().into_iter().chain(self.flushes.oldest()).fold(current, u64::min)
    }
}

impl ZabFs {
    /// The kernel is about to fill pages of the file.
    pub(in crate::fs) async fn begin_fill(self: &Rc<Self>, node: &Rc<FilePages>, thread: u32) {
        if node.cached_pages.fills() == 0 {
            self.adopt_answers(node);
        }
        if node.mappers.get() > 0 && !node.cached_pages.are_there() {
            // The file counts as having blocks from now on.
            self.kernel.invalidate_attributes(self.node_id(node.inode));
        }
        self.count_fill(node);
        if node.mappers.get() > 0 {
            self.pages.pins.note_fault(thread, node.inode);
            exclusion::Keeper::ensure(self, node).await;
        }
    }

    /// A file whose pages may be dirty has a block at least: `tar --sparse` takes one without any for a single hole.
    pub(in crate::fs) fn count_mapped_blocks(&self, attr: &mut protocol::Attr) {
        let may_be_dirty = |node: Rc<FilePages>| {
            (node.mappers.get() > 0 && node.cached_pages.are_there())
                || node.write_backs.finished() < node.write_backs.begun()
        };
        if attr.blocks == 0 && attr.size > 0 && self.pages.find(attr.inode).is_some_and(may_be_dirty) {
            attr.blocks = 1;
        }
    }

    /// Pages get bytes that are current now.
    pub(in crate::fs) fn note_fill(&self, node: &FilePages) {
        self.count_fill(node);
        node.cached_pages.begun.set(node.cached_pages.fills());
    }

    fn count_fill(&self, node: &FilePages) {
        node.cached_pages.fills.set(node.cached_pages.fills.get() + 1);
        if node.opened.get() > 0 {
            self.pages.mappings.files.borrow_mut().insert(node.inode);
        }
    }

    /// The kernel gets `parts` for `length` bytes of its pages. Pages that were filled before the file was opened for reading
    /// and writing need no baseline: that open drops them.
    pub(in crate::fs) fn finish_fill(&self, node: &FilePages, offset: u64, length: u32, parts: &[Bytes]) {
        if node.needs_baselines() {
            self.pages.record_fill(node, offset, length, parts);
        }
    }

    /// A `write` on a descriptor that uses the page cache.
    pub(in crate::fs) fn note_write_through(self: &Rc<Self>, node: &Rc<FilePages>, offset: u64, data: &[u8]) {
        self.send_gathered(node);
        self.note_fill(node);
        node.mtime.note_write();
        if node.needs_baselines() {
            let is_whole = self.pages.mappings.baselines.borrow_mut().write_through(node.inode, offset, data);
            node.bare.lacks_checksum.set(!is_whole);
            self.pages.evict_baselines();
        }
        if node.mappers.get() > 0 {
            exclusion::Keeper::start(self, node);
        }
    }

    /// Changes could not be written. The program may store the same bytes again.
    fn roll_back_changes(&self, rollback: Rollback) {
        self.pages.mappings.baselines.borrow_mut().roll_back(rollback);
    }

    /// Makes mappings show the file again after their changes were dropped.
    pub(in crate::fs) async fn revert_pages(self: &Rc<Self>, node: &Rc<FilePages>) {
        let _ = timeout(UNLOCK_TIMEOUT, self.invalidate(node.clone(), WHOLE_FILE)).await;
    }

    /// Moves with every page that is filled.
    pub(in crate::fs) fn fill_clock(&self) -> u64 {
        self.pages.mappings.baselines.borrow().clock()
    }

    /// The descriptors through which these pages can have been dirtied are those that were opened before this moment of the
    /// [`fill_clock`](Self::fill_clock): every open drops the file's pages.
    pub(in crate::fs) fn last_fill(&self, inode: InodeId, range: Range<u64>) -> u64 {
        self.pages.mappings.baselines.borrow().last_fill(inode, range)
    }

    /// A descriptor of the file was released. A mapping keeps its descriptor open, and writes its pages back when it ends.
    pub(in crate::fs) fn release_pages(&self, node: &FilePages) {
        if node.mappers.get() == 0 {
            self.pages.pins.forget(node.inode);
            node.exclusion.note_unmapped();
        }
        if node.opened.get() == 0 {
            self.pages.mappings.files.borrow_mut().remove(&node.inode);
        }
        if !node.needs_baselines() {
            self.pages.mappings.baselines.borrow_mut().forget(node.inode);
        }
        self.forget_unused_pages(node);
    }

    /// Ends the recalls of pages that nobody can use.
    fn forget_unused_pages(&self, node: &FilePages) {
        if node.opened.get() == 0 && !node.retention.is_closed() {
            self.meta.forget_pages(node.inode);
        }
    }

    /// Returns when the kernel has written back and dropped its pages in `range`, or the caller is gone.
    pub(in crate::fs) async fn refresh_pages(
        self: &Rc<Self>,
        node: &Rc<FilePages>,
        range: Range<u64>,
        caller: &Interrupt,
    ) {
        if node.cached_pages.are_there() {
            tokio::select! {
                biased;
                _ = self.invalidate(node.clone(), range) => {}
                () = caller.abandoned() => {}
            }
        }
    }

    /// After a grant: mappings show what earlier holders wrote. `locked` is `None` for a named lock.
    pub(crate) async fn refresh_after_locking(
        self: &Rc<Self>,
        locked: Option<&Rc<FilePages>>,
        users: &[u32],
        caller: &Interrupt,
    ) {
        let refreshing = async {
            let stale = self.covered_by_lock(locked, users, |node| !self.is_current(node)).await;
            let running: Vec<_> = stale.into_iter().map(|node| self.invalidate(node, WHOLE_FILE)).collect();
            for invalidation in running {
                let _ = invalidation.await;
            }
            for node in ViewMappings(self).refresh(locked, users).await {
                let _ = Box::pin(self.show_growth(&node, users)).await;
            }
            self.refresh_sizes(locked, users).await;
        };
        tokio::select! {
            biased;
            () = refreshing => {}
            () = caller.abandoned() => {}
        }
    }

    /// Nothing else makes the kernel ask for the size of a mapped file. Beyond the one that it has, a load gets SIGBUS and a store
    /// is lost.
    async fn refresh_sizes(self: &Rc<Self>, locked: Option<&Rc<FilePages>>, users: &[u32]) {
        let may_have_grown = |node: &FilePages| {
            let is_unchanged = node.cached_pages.sized_at.get() == Some(node.cached_pages.recalls())
                || self
                    .engine
                    .files
                    .leased_size(node.inode)
                    .is_some_and(|size| !self.falls_short(self.node_id(node.inode), size));
            let is_meant = node.mappers.get() > 0 || locked.is_some_and(|locked| locked.inode == node.inode);
            is_meant && !(is_unchanged && self.meta.has_current_pages(node.inode))
        };
        for node in self.covered_by_lock(locked, users, may_have_grown).await {
            let recalls = node.cached_pages.recalls();
            if Box::pin(self.show_growth(&node, users)).await.is_ok() {
                node.cached_pages.sized_at.set(Some(recalls));
            }
        }
    }

    /// Begins the release of a lock that the processes `users` relied on.
    pub(crate) fn unlocking(&self, users: &[u32], caller: Option<&Interrupt>) -> Unlocking {
        Unlocking {
            users: users.to_vec(),
            generation: self.meta.generation(),
            caller: caller.cloned(),
            is_exclusive: true,
        }
    }

    /// Before a release: what was stored under the lock is in the files, and so are all pages that are on their way.
    ///
    /// The wait for the covered files has no limit while the caller lives or pages get written.
    pub(crate) async fn flush_before_unlocking(
        self: &Rc<Self>,
        locked: Option<&Rc<FilePages>>,
        unlocking: &Unlocking,
    ) {
        // Under a shared lock, a descriptor that writes through the page cache has stored nothing.
        let is_spared = |node: &FilePages| {
            !unlocking.is_exclusive && node.readers.get() > 0 && self.pages.writes_through.get().is_on()
        };
        let has_stores = |node: &FilePages| {
            node.may_be_dirty() && !is_spared(node) || node.write_backs.finished() < node.write_backs.begun()
        };
        let covered = self.covered_by_lock(locked, &unlocking.users, has_stores).await;
        let is_flushed = Cell::new(false);
        let mut flushing = pin!(async {
            let caller = unlocking.users.last().copied().unwrap_or_default();
            Flush::new(self).by(caller).in_generation(unlocking.generation).run(&covered).await;
            ViewMappings(self).refresh(locked, &unlocking.users).await;
            is_flushed.set(true);
            self.settle_pages().await;
        });
        let finished = || covered.iter().map(|node| node.write_backs.finished()).sum::<u64>();
        loop {
            let before = finished();
            if timeout(UNLOCK_TIMEOUT, &mut flushing).await.is_ok() || is_flushed.get() {
                return;
            }
            if finished() == before && unlocking.caller.as_ref().is_none_or(Interrupt::is_abandoned) {
                return;
            }
        }
    }

    /// Waits for the write-backs of pages that were just invalidated. Kernels that write back from a copy of the page may still
    /// have some queued then, and queue more as those are answered.
    pub(in crate::fs) async fn settle_invalidated(&self, node: &FilePages) {
        for _ in 0..2 {
            self.kernel.drain_requests().await;
            node.write_backs.settle(WHOLE_FILE).await;
        }
    }

    /// Whether a lease says that nobody else has changed the file since the kernel's pages were filled. Those that wait
    /// for the lease have no bytes yet.
    pub(in crate::fs) fn is_current(&self, node: &FilePages) -> bool {
        let pages = &node.cached_pages;
        pages.begun.get() <= pages.dropped.get()
            || pages.are_leased() && self.meta.has_current_pages(node.inode)
    }

    /// The cached files that a lock may protect, if they are meant: `locked` and those that the processes `users` map shared.
    async fn covered_by_lock(
        &self,
        locked: Option<&Rc<FilePages>>,
        users: &[u32],
        is_meant: impl Fn(&FilePages) -> bool,
    ) -> Vec<Rc<FilePages>> {
        if locked.is_some_and(|node| node.sharing.is_claimed()) {
            return Vec::new();
        }
        let nodes: Vec<_> =
            self.pages.mappings.files.borrow().iter().filter_map(|inode| self.pages.find(*inode)).collect();
        let (mut covered, mut others): (Vec<_>, Vec<_>) = nodes
            .into_iter()
            .filter(|node| !node.sharing.is_claimed() && is_meant(node))
            .partition(|node| locked.is_some_and(|locked| Rc::ptr_eq(locked, node)));
        if !others.is_empty() {
            if let Some(mapped) = self.mapped_by(users).await {
                others.retain(|node| mapped.contains(&node.inode));
            }
            covered.extend(others);
        }
        covered
    }

    /// Files of this mount that these processes map shared; `None` if one of them cannot be seen.
    async fn mapped_by(&self, users: &[u32]) -> Option<BTreeSet<InodeId>> {
        let (device, users) = (self.kernel.callers().device()?, BTreeSet::from_iter(users.iter().copied()));
        let read = move || {
            let each = users.into_iter().map(|pid| callers::files::shared_mappings(pid, device));
            each.collect::<Option<Vec<_>>>().map(|sets| sets.into_iter().flatten().collect())
        };
        timeout(PROC_TIMEOUT, spawn_blocking(read)).await.ok()?.ok()?
    }

    /// Has the kernel write back and drop the pages that touch `range`. It goes on if the handle is dropped. False if
    /// the kernel refused.
    pub(in crate::fs) fn invalidate(
        self: &Rc<Self>,
        node: Rc<FilePages>,
        range: Range<u64>,
    ) -> JoinHandle<bool> {
        self.invalidate_in(self.meta.generation(), node, range)
    }

    fn invalidate_in(
        self: &Rc<Self>,
        generation: u64,
        node: Rc<FilePages>,
        range: Range<u64>,
    ) -> JoinHandle<bool> {
        let fs = self.clone();
        node.cached_pages.invalidations.begin(generation);
        spawn_local(async move {
            let (pages, _thread) = (&node.cached_pages, fs.pages.mappings.threads.acquire().await);
            let fills = pages.fills.get();
            let result = fs.kernel.invalidate(fs.node_id(node.inode), range.clone()).await;
            match &result {
                Ok(()) if range == WHOLE_FILE => pages.dropped.set(pages.dropped.get().max(fills)),
                Ok(()) => {}
                Err(error) => tracing::debug!(inode = %node.inode, %error, "pages were not invalidated"),
            }
            pages.invalidations.end(generation);
            result.is_ok()
        })
    }
}

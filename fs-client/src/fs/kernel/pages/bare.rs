//! Pages without [baselines](super::baselines). When those are evicted the pages stay, so nothing that is
//! [pinned](super::pins) is lost. With `write_through=always` most pages never get one, because few are mapped.
//!
//! The servers have the bytes with which such a page was last clean, for as long as nobody changes them. So a bare page that is
//! written back is compared with those, and whoever changes the file comes after that:
//!
//! * this mount drops the range before it changes it, and evicts no baseline there meanwhile;
//! * another mount waits for the recall of the pages, which is acknowledged when all dirty ones are compared.
//!
//! The leader does not wait for a silent mount. Stores to a bare page that another mount changes then are lost, and reported.

use super::baselines::{BareRun, Baselines};
use super::{FilePages, Flush, PageCache, WriteThroughScope};
use crate::data::WriteData;
use crate::fs::ZabFs;
use crate::fuse::Interrupt;
use crate::fuse::mount::PAGE_BYTES;
use bytes::Bytes;
use protocol::lease::HORIZON_MS;
use protocol::{Errno, InodeId};
use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::timeout;

/// Memory for the baselines of one mount, unless it has `write_through=always`.
const BASELINE_BYTES_MAX: usize = 224 << 20;
/// So many of a file's first bytes get baselines in any case. A small mapping then never depends on checksums.
const COPIED_BYTES_MIN: u64 = 4 << 20;
/// What one step of an eviction looks at, and how many steps one fill pays for.
const STEP_BYTES: usize = 1 << 20;
const STEPS_MAX: usize = 16;

/// Those of one file.
#[derive(Default)]
pub(super) struct BarePages {
    /// The file's count of fills at the last eviction.
    evicted_at_fill: Cell<u64>,
    /// The bytes that were put into its pages.
    cached_bytes: Cell<u64>,
    /// The ranges of this mount's [`OwnChange`]s.
    changing: RefCell<Vec<Range<u64>>>,
    /// The running write has changed a part of a page that is still bare, which must be dropped.
    pub(super) lacks_checksum: Cell<bool>,
    comparisons: Cell<u32>,
    compared: Notify,
}

impl FilePages {
    pub(super) fn has_bare_pages(&self) -> bool {
        self.mappers.get() > 0 && self.bare.evicted_at_fill.get() > self.cached_pages.dropped.get()
            || self.bare.comparisons.get() > 0
    }

    /// Whether an [`OwnChange`] runs. One through the page cache may keep a page locked.
    pub(super) fn has_own_change(&self) -> bool {
        !self.bare.changing.borrow().is_empty()
    }

    /// Whether the servers' bytes in `range` are about to change.
    fn is_changing(&self, range: &Range<u64>) -> bool {
        let touches = |other: &Range<u64>| other.start < range.end && range.start < other.end;
        self.write_backs.touches(range) || self.bare.changing.borrow().iter().any(touches)
    }
}

impl PageCache {
    /// This mount is about to truncate a file.
    pub(in crate::fs) fn note_truncation(&self, inode: InodeId, size: u64) {
        self.mappings.baselines.borrow_mut().note_cut(inode, size);
    }

    /// Sets the memory for baselines.
    pub(in crate::fs) fn limit_baselines(&self, bytes: usize) {
        self.baseline_bytes_max.set(Some(bytes));
    }

    pub(in crate::fs) fn baseline_bytes(&self) -> usize {
        self.mappings.baselines.borrow().all_bytes()
    }

    /// Counts new pages in `range`. Returns whether they stay bare: the file is large, no mapping has stored into it, and no other
    /// mount has changed it.
    fn stay_bare(&self, node: &FilePages, range: &Range<u64>) -> bool {
        node.bare.cached_bytes.update(|bytes| bytes.saturating_add(range.end - range.start));
        let is_needless = self.writes_through.get() == WriteThroughScope::All
            && node.bare.cached_bytes.get() > COPIED_BYTES_MIN
            && node.write_backs.begun() == 0
            && node.cached_pages.recalls() == 0
            && node.cached_pages.are_leased()
            && node.readers.get() + u32::from(node.retention.is_closed()) > 0
            && !node.is_changing(range);
        if is_needless {
            node.bare.evicted_at_fill.set(node.cached_pages.fills());
        }
        is_needless
    }

    /// The kernel gets `parts` for `length` bytes of its pages.
    pub(super) fn record_fill(&self, node: &FilePages, offset: u64, length: u32, parts: &[Bytes]) {
        let fill = match self.stay_bare(node, &(offset..offset.saturating_add(length.into()))) {
            true => Baselines::fill_bare,
            false => Baselines::fill,
        };
        fill(&mut self.mappings.baselines.borrow_mut(), node.inode, offset, length as usize, parts);
        self.evict_baselines();
    }

    /// A write of whole pages through the page cache has taken effect, so the servers' bytes can stand in for its baselines.
    pub(super) fn evict_needless(&self, node: &FilePages, range: &Range<u64>) {
        if self.stay_bare(node, range) {
            self.mappings.baselines.borrow_mut().evict(node.inode, range, u64::MAX);
        }
    }

    /// Brings the baselines towards their limit.
    pub(super) fn evict_baselines(&self) {
        let mut baselines = self.mappings.baselines.borrow_mut();
        let bytes_max = self.baseline_bytes_max.get().unwrap_or(BASELINE_BYTES_MAX);
        // The youngest stay: their pages are the likeliest to be dirty.
        let old = baselines.clock().saturating_sub((bytes_max / 2 / PAGE_BYTES) as u64);
        for _ in 0..STEPS_MAX {
            if baselines.bytes() <= bytes_max {
                return;
            }
            let Some((inode, range)) = baselines.next_victims(STEP_BYTES) else { return };
            let node = self.get(inode);
            if !node.is_changing(&range) {
                baselines.evict(inode, &range, old);
                node.bare.evicted_at_fill.set(node.cached_pages.fills());
            }
        }
    }
}

/// A write-back that has bare pages, until they are compared with the servers' bytes.
pub(super) struct Comparison(Rc<FilePages>);

impl Comparison {
    pub(super) fn begin(node: &Rc<FilePages>) -> Self {
        node.bare.comparisons.update(|count| count + 1);
        Self(node.clone())
    }

    /// What a mapping changed in these runs of pages.
    pub(super) async fn run(self, fs: &Rc<ZabFs>, runs: &[BareRun]) -> Result<Vec<(u64, WriteData)>, Errno> {
        let (inode, mut writes) = (fs.file_of(fs.node_id(self.0.inode)), Vec::new());
        for run in runs {
            let stored = fs.engine.contents.read_inode(inode, run.offset, run.length() as u32).await?;
            let (changes, has_conflict) = run.compare(stored.concat());
            writes.extend(changes);
            if has_conflict {
                tracing::error!(
                    %inode,
                    offset = run.offset,
                    "stores to a large mapping are lost: another mount has changed the same page without waiting for this one; \
                     msync and close say EIO"
                );
                fs.engine.files.lose_bytes(inode);
                fs.invalidate(self.0.clone(), run.offset..run.offset + run.length() as u64);
            }
        }
        Ok(writes)
    }

    /// During a recall: returns when no dirty page of the file is bare, or the leader no longer waits.
    pub(super) async fn outwait_all(fs: &Rc<ZabFs>, node: &Rc<FilePages>) {
        let comparing = async {
            // The recall's invalidation may be held up by a fill that waits for the other mount.
            let _ = Flush::new(fs).start(node).await;
            fs.outwait_recall(node).await;
            fs.kernel.drain_requests().await;
            fs.send_gathered(node);
            while node.bare.comparisons.get() > 0 {
                node.bare.compared.notified().await;
            }
        };
        let _ = timeout(Duration::from_millis(HORIZON_MS), comparing).await;
    }
}

impl Drop for Comparison {
    fn drop(&mut self) {
        self.0.bare.comparisons.update(|count| count - 1);
        self.0.bare.compared.notify_waiters();
    }
}

/// A change of a file's bytes by this mount. No baseline in its range is evicted until it is dropped.
pub(in crate::fs) struct OwnChange<'a> {
    fs: &'a Rc<ZabFs>,
    node: &'a Rc<FilePages>,
    range: Range<u64>,
    /// Where the change has ended.
    end: u64,
}

impl<'a> OwnChange<'a> {
    /// One that the kernel has made in its pages too. A bare page that it changes in part gets its baseline back, because no
    /// new checksum can be computed without the other bytes.
    pub(in crate::fs) async fn cached(fs: &'a Rc<ZabFs>, node: &'a Rc<FilePages>, range: Range<u64>) -> Self {
        let (change, page) = (Self::begin(fs, node, range), PAGE_BYTES as u64);
        let baselines = &fs.pages.mappings.baselines;
        for edge in [change.range.start, change.range.end].into_iter().filter(|at| !at.is_multiple_of(page)) {
            let start = edge / page * page;
            if baselines.borrow().is_bare(node.inode, start)
                && let Ok(stored) =
                    Box::pin(fs.engine.contents.read_inode(node.inode, start, page as u32)).await
            {
                baselines.borrow_mut().restore(node.inode, start, stored.concat().into());
            }
        }
        change
    }

    fn begin(fs: &'a Rc<ZabFs>, node: &'a Rc<FilePages>, range: Range<u64>) -> Self {
        node.bare.changing.borrow_mut().push(range.clone());
        Self { fs, node, end: range.end, range }
    }

    /// One that bypasses the pages, and has to [finish](Self::finish). Returns when every page in `range` has a baseline.
    pub(in crate::fs) async fn direct(
        fs: &'a Rc<ZabFs>,
        node: &'a Rc<FilePages>,
        range: Range<u64>,
        caller: &Interrupt,
    ) -> Self {
        let change = Self::begin(fs, node, range);
        if node.has_bare_pages() {
            let dropping = async {
                let _ = fs.invalidate(node.clone(), change.range.clone()).await;
                fs.settle_invalidated(node).await;
            };
            tokio::select! {
                biased;
                () = Box::pin(dropping) => {}
                () = caller.abandoned() => {}
            }
        }
        change
    }

    /// The change has ended early.
    pub(in crate::fs) fn up_to(mut self, end: u64) -> Self {
        self.end = end;
        self
    }

    /// Drops the pages that may show the old bytes.
    pub(in crate::fs) async fn finish(self, caller: &Interrupt) {
        self.fs.refresh_pages(self.node, self.range.start..self.end, caller).await;
    }
}

impl Drop for OwnChange<'_> {
    fn drop(&mut self) {
        let mut changing = self.node.bare.changing.borrow_mut();
        if let Some(index) = changing.iter().position(|range| *range == self.range) {
            changing.swap_remove(index);
        }
    }
}

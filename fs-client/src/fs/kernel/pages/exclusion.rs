//! Keeping other mounts away from a mapped file, on kernels whose `munmap` does not wait for its pages.
//!
//! Before Linux 6.16 the kernel writes a page back from a copy, and calls it clean before the mount has heard of it. A program
//! can then exit, and another mount read or write the file, while its stores are still queued. So a file has the exclusive write
//! lease for as long as it may have dirty pages. When that is recalled, the pages are written back and dropped first; the next
//! fault takes it again.

use super::sharing::Usage;
use super::{FilePages, Flush, WHOLE_FILE, WriteThroughScope};
use crate::fs::ZabFs;
use std::cell::Cell;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};

/// A recall waits this long for the fills that the lease was taken for, and then lets their programs run. Otherwise two mounts
/// could take pages from each other forever.
const FILLS_TIMEOUT: Duration = Duration::from_secs(1);
const TENURE_MIN: Duration = Duration::from_millis(20);
/// Pages that may be pinned are only written back, and are then without the lease for this long.
const PAUSE: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Off,
    Acquiring,
    Held,
    /// The pages are about to be dropped, with those that are filled meanwhile.
    Ending,
    /// They are dropped, and being written.
    Draining,
    /// Fills go ahead without the lease.
    Paused,
}

/// The lease of one file.
#[derive(Default)]
pub(super) struct Exclusion {
    stage: Cell<Stage>,
    /// Fills that wait for it.
    waiting: Cell<u32>,
    changed: Notify,
}

impl Exclusion {
    pub(super) fn is_held(&self) -> bool {
        matches!(self.stage.get(), Stage::Held | Stage::Ending)
    }

    /// Resolves when the pages that are being filled will be dropped.
    pub(super) async fn ending(&self) {
        self.until(|| self.stage.get() == Stage::Ending).await;
    }

    /// No descriptor is left through which the file can be mapped for writing.
    pub(super) fn note_unmapped(&self) {
        self.changed.notify_waiters();
    }

    fn set(&self, stage: Stage) {
        self.stage.set(stage);
        self.changed.notify_waiters();
    }

    async fn until(&self, is_reached: impl Fn() -> bool) {
        while !is_reached() {
            self.changed.notified().await;
        }
    }
}

/// The task that has a file's lease.
pub(super) struct Keeper {
    fs: Rc<ZabFs>,
    node: Rc<FilePages>,
}

impl Keeper {
    /// Takes the lease in the background, if the kernel and the file need one.
    pub(super) fn start(fs: &Rc<ZabFs>, node: &Rc<FilePages>) {
        // Shared memory has a claim instead.
        let is_needed =
            fs.kernel.limitations().copies_pages && node.sharing.usage.get() != Usage::SharedMemory;
        if is_needed && node.exclusion.stage.get() == Stage::Off {
            node.exclusion.set(Stage::Acquiring);
            spawn_local(Self { fs: fs.clone(), node: node.clone() }.run());
        }
    }

    /// Returns when a fill may go ahead. If the lease is refused, so are the write-backs.
    pub(super) async fn ensure(fs: &Rc<ZabFs>, node: &Rc<FilePages>) {
        Self::start(fs, node);
        let exclusion = &node.exclusion;
        exclusion.waiting.update(|count| count + 1);
        exclusion.until(|| !matches!(exclusion.stage.get(), Stage::Acquiring | Stage::Draining)).await;
        exclusion.waiting.update(|count| count - 1);
    }

    async fn run(self) {
        let (node, exclusion) = (&self.node, &self.node.exclusion);
        while self
            .fs
            .engine
            .files
            .hold_for_pages(self.fs.file_of(self.fs.node_id(node.inode)), async |recalled| {
                self.hold(recalled).await
            })
            .await
            .is_ok()
        {
            if exclusion.stage.get() == Stage::Paused {
                sleep(PAUSE).await;
            }
            let is_wanted = node.cached_pages.are_there() || exclusion.waiting.get() > 0;
            if node.mappers.get() == 0 || !is_wanted {
                break;
            }
            exclusion.set(Stage::Acquiring);
        }
        exclusion.set(Stage::Off);
    }

    /// Returns when the lease may end.
    async fn hold(&self, recalled: Pin<&mut dyn Future<Output = ()>>) {
        let (fs, node, exclusion) = (&self.fs, &self.node, &self.node.exclusion);
        exclusion.set(Stage::Held);
        let tenure = async {
            recalled.await;
            let _ = timeout(FILLS_TIMEOUT, self.outwait_faults()).await;
        };
        tokio::select! {
            biased;
            () = exclusion.until(|| node.mappers.get() == 0) => exclusion.set(Stage::Draining),
            () = tenure => self.give_way().await,
        }
        fs.settle_invalidated(node).await;
    }

    /// The kernel faults in the buffer of a `read` before it sends the READ, so a run of faults may have pinned its pages.
    async fn outwait_faults(&self) {
        let (node, pages) = (&self.node, &self.node.cached_pages);
        loop {
            let fills = pages.fills();
            sleep(TENURE_MIN).await;
            let goes_on = pages.fills() > fills || node.padding().is_filling(WHOLE_FILE);
            if !goes_on || node.pinned.is_likely() || !self.fs.is_current(node) {
                return;
            }
        }
    }

    async fn give_way(&self) {
        let (fs, node, exclusion) = (&self.fs, &self.node, &self.node.exclusion);
        // Few files of such a mount are mapped. One that has never had a store keeps its pages through another mount's `stat`.
        let is_unmapped =
            || fs.pages.writes_through.get() == WriteThroughScope::All && node.write_backs.begun() == 0;
        let is_pinned = node.pinned.is_likely();
        if (is_pinned || is_unmapped()) && fs.is_current(node) {
            exclusion.set(Stage::Paused);
            let _ = Flush::new(fs).start(node).await;
            fs.settle_invalidated(node).await;
        }
        if exclusion.stage.get() != Stage::Paused || !(is_pinned || is_unmapped()) {
            exclusion.set(Stage::Ending);
            let _ = fs.drop_recalled_pages(node.clone()).await;
            exclusion.set(Stage::Draining);
        }
    }
}

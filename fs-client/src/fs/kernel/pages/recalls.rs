//! Dropping a file's pages when their lease ends.

use super::bare::Comparison;
use super::{FilePages, WHOLE_FILE};
use crate::fs::ZabFs;
use protocol::Errno;
use std::rc::Rc;
use std::time::Duration;
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::timeout;

/// How often a recall looks whether it waits for itself.
const RECALL_POLL: Duration = Duration::from_millis(5);
/// How long a recall waits for cached pages to be dropped.
const PAGES_TIMEOUT: Duration = Duration::from_millis(500);

impl ZabFs {
    /// Drops all pages in the background, because their lease has ended. The result resolves when they are gone.
    pub(in crate::fs) fn drop_recalled_pages(self: &Rc<Self>, node: Rc<FilePages>) -> JoinHandle<()> {
        self.note_contest(&node);
        node.cached_pages.begin_stale();
        node.cached_pages.recalling.update(|count| count + 1);
        let (fs, dropping) = (self.clone(), self.invalidate(node.clone(), WHOLE_FILE));
        spawn_local(async move {
            let _ = dropping.await;
            node.cached_pages.recalling.update(|count| count - 1);
            spawn_local(async move {
                fs.outwait_users(&node).await;
                node.cached_pages.end_stale();
            });
        })
    }

    /// Returns when the recall of pages that are being dropped may be acknowledged.
    pub(in crate::fs) async fn finish_recall(self: &Rc<Self>, node: &Rc<FilePages>) {
        if node.has_bare_pages() {
            Comparison::outwait_all(self, node).await;
        }
        if self.meta.writes_behind() || node.readers.get() > 0 {
            // The kernel discards the reply to a GETATTR that an invalidation overtakes, and a cached read would go on
            // with the old size. One that lasts longer has begun, which is all that counts.
            let _ = timeout(PAGES_TIMEOUT, self.outwait_recall(node)).await;
        }
    }

    /// Returns when recalled pages are dropped, or that waits for a fill or a write which waits for the other mount.
    pub(super) async fn outwait_recall(&self, node: &FilePages) {
        let is_queued = || self.meta.lease_waits().iter().any(|wait| wait.subject == node.inode);
        while timeout(RECALL_POLL, node.cached_pages.wait_fresh()).await.is_err() {
            if (node.padding().is_filling(WHOLE_FILE) || node.has_own_change()) && is_queued() {
                self.kernel.invalidate_attributes(self.node_id(node.inode));
                return;
            }
        }
    }

    /// Returns whether the pages that are about to be filled will be dropped when they become stale.
    pub(super) async fn lease_for_fill(self: &Rc<Self>, node: &Rc<FilePages>) -> Result<bool, Errno> {
        let (fs, file, recalls) = (self.clone(), node.clone(), node.cached_pages.recalls());
        let leasing = async move {
            let is_dropped = || file.cached_pages.recalls() != recalls || fs.join_recall(&file);
            Ok(fs.meta.lease_pages(file.inode, fs.engine.files.data_revision(file.inode), is_dropped).await?)
        };
        if !node.exclusion.is_held() || self.meta.use_pages(node.inode) {
            return leasing.await;
        }
        // The lease may be queued behind a mount that waits for these pages to be dropped.
        tokio::select! {
            biased;
            () = node.exclusion.ending() => {
                self.join_recall(node);
                Ok(true)
            }
            leased = spawn_local(leasing) => leased.unwrap_or(Err(Errno::EIO)),
        }
    }

    /// Has the pages of a fill dropped as part of a recall, if there is one. That may be waiting for them, and a lease for it.
    fn join_recall(self: &Rc<Self>, node: &Rc<FilePages>) -> bool {
        let is_awaited = node.readers.get() > 0 || node.has_bare_pages() || node.exclusion.is_held();
        if !is_awaited || node.cached_pages.recalling.get() == 0 {
            return false;
        }
        node.cached_pages.stale.update(|count| count + 1);
        let (node, dropping) = (node.clone(), self.invalidate(node.clone(), WHOLE_FILE));
        spawn_local(async move {
            let _ = dropping.await;
            node.cached_pages.end_stale();
        });
        true
    }
}

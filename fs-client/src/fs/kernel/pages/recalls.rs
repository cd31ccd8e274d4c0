//! Dropping a file's pages when their lease ends.

use super::{FilePages, WHOLE_FILE};
use crate::fs::ZabFs;
use std::rc::Rc;
use std::time::Duration;
use tokio::task::spawn_local;
use tokio::time::timeout;

/// How often a recall looks whether it waits for itself.
const RECALL_POLL: Duration = Duration::from_millis(5);

impl ZabFs {
    /// Drops all pages in the background, because their lease has ended.
    pub(in crate::fs) fn drop_recalled_pages(self: &Rc<Self>, node: Rc<FilePages>) {
        self.note_contest(&node);
        node.cached_pages.begin_stale();
        node.cached_pages.recalling.update(|count| count + 1);
        let (fs, dropping) = (self.clone(), self.invalidate(node.clone(), WHOLE_FILE));
        spawn_local(async move {
            let _ = dropping.await;
            node.cached_pages.recalling.update(|count| count - 1);
            fs.outwait_users(&node).await;
            node.cached_pages.end_stale();
        });
    }

    /// Returns when recalled pages are dropped, or that waits for a fill which waits for the other mount.
    pub(in crate::fs) async fn outwait_recall(&self, node: &FilePages) {
        let is_queued = || self.meta.lease_waits().iter().any(|wait| wait.subject == node.inode);
        while timeout(RECALL_POLL, node.cached_pages.wait_fresh()).await.is_err() {
            if node.padding().is_filling(WHOLE_FILE) && is_queued() {
                self.kernel.invalidate_attributes(self.node_id(node.inode));
                return;
            }
        }
    }

    /// Has the pages of a fill dropped as part of a recall, if there is one. That may be waiting for them, and a lease for it.
    pub(super) fn join_recall(self: &Rc<Self>, node: &Rc<FilePages>) -> bool {
        if node.readers.get() == 0 || node.cached_pages.recalling.get() == 0 {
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

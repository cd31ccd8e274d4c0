//! Keeps the mount within `-o memory`.
//!
//! Half of that is shared by the cache and by the tables that have a row for each inode which the kernel knows or a program has
//! open. The cache gets what the tables leave, and the kernel is asked to forget inodes when they take too much.

use super::cache::Given;
use crate::callers;
use crate::fs::{WriteThroughScope, ZabFs};
use std::rc::Rc;
use std::time::Duration;
use tokio::time::sleep;

const CHECK_EVERY: Duration = Duration::from_millis(100);
/// After a sweep that freed too little: the inodes are in use.
const REST: Duration = Duration::from_secs(2);
/// Nodes in one notification.
const PRUNED_AT_ONCE: usize = 1024;
/// Estimated bytes for an inode that the kernel knows, for a directory beyond that and its name, and for an open file.
const KNOWN_BYTES: usize = size_of::<Given>() + 32;
const DIRECTORY_BYTES: usize = 360;
const OPEN_BYTES: usize = 1600;

/// The bytes for the cache and the tables. They make up for the program's code where that takes more than a quarter of the whole.
fn share(half: usize, code: usize) -> usize {
    half.saturating_sub(code.saturating_sub(half / 2)).max(half / 4)
}

impl ZabFs {
    /// What the kernel can free by forgetting inodes.
    fn known_bytes(&self) -> usize {
        let (directories, name_bytes) = self.names.moves.size();
        self.names.lending.count() * KNOWN_BYTES
            + directories * DIRECTORY_BYTES
            + name_bytes
            + self.sizes().bytes()
    }

    /// Never ends.
    pub(crate) async fn keep_within(self: Rc<Self>, half: usize) {
        let code = callers::status_field(std::process::id(), "RssFile:");
        let code_kib = code.and_then(|text| text.trim_end_matches(" kB").parse::<usize>().ok());
        let budget = share(half, code_kib.unwrap_or(0) << 10);
        // Nearly every page of such a mount could be mapped, and few are.
        let counts_baselines = self.pages.writes_through.get() == WriteThroughScope::All;
        if counts_baselines {
            self.pages.limit_baselines(budget / 4);
        }
        let (mut next, mut can_prune) = (0, true);
        loop {
            sleep(CHECK_EVERY).await;
            let open = self.handles.count() * OPEN_BYTES + self.engine.files.inline_bytes();
            let baselines = if counts_baselines { self.pages.baseline_bytes() } else { 0 };
            let taken = self.known_bytes() + open + baselines;
            self.meta.set_cache_bytes(budget.saturating_sub(taken).max(budget / 8));
            let mut rounds = self.names.lending.count().div_ceil(PRUNED_AT_ONCE) + 1;
            while can_prune && self.known_bytes() > budget / 2 {
                if rounds == 0 {
                    sleep(REST).await;
                    break;
                }
                let nodes = self.names.lending.nodes_from(next, PRUNED_AT_ONCE);
                (next, rounds) = (nodes.get(PRUNED_AT_ONCE - 1).map_or(0, |last| last + 1), rounds - 1);
                can_prune = self.kernel.prune(nodes).await.is_ok();
            }
        }
    }
}

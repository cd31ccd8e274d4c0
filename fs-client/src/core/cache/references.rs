//! Handles that are opened and closed by releases, so that nobody waits for the leader.

use super::Cache;
use protocol::InodeId;

/// Most handles that are announced at once for their age.
const LASTING_MAX: usize = 4096;

impl Cache {
    /// Has the leader told of the inode's local handles with the next release.
    pub(crate) fn announce_local(&mut self, inode: InodeId) {
        self.announcements.push(inode);
    }

    /// Announces the local handles that were open at the last call too. A stale session keeps only the files that the leader
    /// knows to be open.
    pub(crate) fn announce_lasting(&mut self) {
        let before = std::mem::replace(&mut self.lasting, self.local_handles.clone());
        self.announcements
            .extend(before.intersection(&self.local_handles).take(LASTING_MAX).map(|(inode, _)| *inode));
    }

    /// Has the leader told with the next release that these handles are closed.
    pub(crate) fn close_announced(&mut self, handles: Vec<(InodeId, u64)>) {
        self.closed.extend(handles);
    }

    /// The kernel has forgotten an inode. If its names are gone too, the lease is of no use.
    pub(crate) fn forget_nameless(&mut self, inode: InodeId) {
        let is_idle = !self.changing_inodes.contains_key(&inode);
        let entry = self.entries.get(&inode).filter(|_| is_idle);
        if entry.is_some_and(|entry| entry.links.is_empty() && entry.recalls == 0) {
            self.release(inode);
        }
    }

    /// Changes whenever leases were given up to make room.
    pub(crate) fn evictions(&self) -> u64 {
        self.evictions
    }
}

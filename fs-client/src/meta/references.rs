//! Handles that nobody waits for the leader to know, and what the mount knows of names without asking.

use super::MetaClient;
use crate::os;
use protocol::{EntryName, InodeId};

impl MetaClient {
    /// Opens a handle that the leader hears of before the inode's name lease ends, or this session removes the name.
    pub(crate) fn open_locally(&self, inode: InodeId, handle: u64) {
        self.cover_handle(inode, handle);
    }

    /// Tells the leader now of the inode's handles that it does not know.
    pub(crate) fn announce(&self, inode: InodeId) {
        self.cache.borrow_mut().announce_local(inode);
        self.send_releases();
    }

    /// Closes a handle. Returns whether [`report_closed`](Self::report_closed) has to follow.
    pub(crate) fn close_locally(&self, inode: InodeId, handle: u64) -> bool {
        let was_open = self.state.borrow_mut().handles.remove(&handle).is_some();
        !self.cache.borrow_mut().close(inode, handle) && was_open
    }

    /// Tells the leader of closed handles. It frees their files in one transaction.
    pub(crate) fn report_closed(&self, handles: Vec<(InodeId, u64)>) {
        self.cache.borrow_mut().close_announced(handles);
        self.send_releases();
    }

    /// The kernel has forgotten an inode that may have lost its last name.
    pub(crate) fn forget_nameless(&self, inode: InodeId) {
        self.cache.borrow_mut().forget_nameless(inode);
    }

    /// The inode that a name refers to, if a lease makes the leader say when that ends.
    pub(crate) fn leased_target(&self, parent: InodeId, name: &EntryName) -> Option<InodeId> {
        self.cache.borrow().target(os::boottime(), parent, name)
    }

    /// An inode's number of links, if that is known without asking.
    pub(crate) fn known_links(&self, inode: InodeId) -> Option<u32> {
        let copy = self.copies().and_then(|copies| copies.attr(inode));
        copy.or_else(|| self.cache.borrow_mut().attr(os::boottime(), inode)).map(|(attr, _)| attr.nlink)
    }

    /// Changes whenever name leases may have ended without a recall.
    pub(crate) fn lease_losses(&self) -> (u64, u64) {
        (self.attachments(), self.cache.borrow().evictions())
    }
}

//! What the mount does when the engine reports a recalled lease or a lost session.

use super::fence::Loss;
use super::pages::WHOLE_FILE;
use crate::core::cache::{Name, StaleName};
use crate::engine::Observer;
use crate::fs::ZabFs;
use crate::fuse::notify::Known;
use crate::meta::CacheObserver;
use crate::simulation::LocalFuture;
use protocol::{EntryName, InodeId};
use std::rc::Rc;
use tokio::task::spawn_local;

impl ZabFs {
    /// These names were removed or moved for a caller that was gone by then, so the kernel does not know.
    pub(in crate::fs) fn drop_names(self: &Rc<Self>, names: Vec<Name>) {
        for name in names {
            spawn_local(self.clone().drop_name(name));
        }
    }
}

impl Observer for ZabFs {
    fn session_lost(self: Rc<Self>, unlocked: &[u64]) {
        let files = unlocked.iter().filter_map(|handle| self.handles.file(*handle).ok());
        let mut losses: Vec<_> = files
            .map(|file| Loss {
                handle: file.open.number(),
                inode: file.inode(),
                users: file.users.get().to_vec(),
            })
            .collect();
        losses.extend(self.handles.specials().iter().filter_map(|special| special.lose()));
        self.fence_off(losses);
        self.pages.all().iter().for_each(|pages| pages.sharing.lose());
        self.special.lose_session();
        self.names.references.lose();
        self.register_instances_again();
    }

    fn changes_lost(&self) {
        self.refuse_removals();
    }

    fn named_lock_recalled(self: Rc<Self>, name: EntryName) {
        spawn_local(self.answer_for_named(name));
    }

    fn pending_writes(&self, inode: InodeId) -> Option<LocalFuture<()>> {
        let pages = self
            .pages
            .find(inode)
            .filter(|pages| pages.write_backs.finished() < pages.write_backs.begun())?;
        Some(Box::pin(async move { pages.write_backs.settle(WHOLE_FILE).await }))
    }

    fn pending_unlocks(self: Rc<Self>) -> LocalFuture<()> {
        Box::pin(async move { self.kernel.drain_requests().await })
    }
}

impl CacheObserver for ZabFs {
    fn drop_attributes(&self, inode: InodeId) -> bool {
        let node = self.node_id(inode);
        // A node that the kernel was given and does not know is in a reply that its caller has not consumed.
        self.kernel.invalidate_attributes(node) == Known::Yes || !self.names.lending.is_known(node)
    }

    fn drop_name(self: Rc<Self>, (parent, name): Name) -> LocalFuture<()> {
        Box::pin(async move {
            if let Err(error) = self.kernel.invalidate_entry(self.node_id(parent), name.as_bytes()).await {
                tracing::debug!(%parent, %error, "a name was not invalidated");
            }
        })
    }

    fn expire_names(self: Rc<Self>, names: Vec<StaleName>) {
        for ((parent, name), inode, timeout) in names {
            if self.names.lending.is_known(self.node_id(inode)) {
                self.expire((self.node_id(parent), name), inode, timeout);
            }
        }
    }

    fn name_recalled(self: Rc<Self>, inode: InodeId) {
        if self.names.moves.is_directory(inode) {
            self.suspect_move(inode, false);
        } else if self.kernel.callers().device().is_some() {
            self.keep_referenced(inode);
        }
    }

    fn may_have_dirty_pages(&self, inode: InodeId) -> bool {
        self.pages.find(inode).is_some_and(|node| node.mappers.get() > 0)
    }

    fn pages_dropped(self: Rc<Self>, inode: InodeId) -> LocalFuture<()> {
        Box::pin(async move {
            if let Some(node) = self.pages.find(inode) {
                self.finish_recall(&node).await;
            }
        })
    }

    fn drop_pages(self: Rc<Self>, inode: InodeId) {
        if let Some(node) = self.pages.find(inode).filter(|node| node.cached_pages.are_there()) {
            self.drop_recalled_pages(node);
        }
    }
}

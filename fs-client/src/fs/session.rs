//! What becomes of open files when a write lease is recalled or the session is lost.

use super::handles::Lost;
use super::{FileHandle, ZabFs};
use crate::core::write_lease::Recall;
use crate::meta::{MetaEvent, MetaFailure};
use protocol::Errno;
use std::rc::Rc;
use tokio::task::JoinSet;

/// Files opened anew at once after a session was lost.
const REOPENING_MAX: usize = 64;

impl ZabFs {
    pub(super) fn handle_event(self: &Rc<Self>, event: MetaEvent) {
        match event {
            MetaEvent::RecallHold(inode) => self.recall_lease(inode, Recall::Return),
            MetaEvent::Settle(inode) => self.recall_lease(inode, Recall::Downgrade),
            MetaEvent::ReturnLocks(resource) => self.return_for_others(&resource),
            MetaEvent::SessionLost(_) => self.lose_session(),
            MetaEvent::SessionOpened(generation) => {
                tokio::task::spawn_local(self.clone().reopen(generation));
            }
        }
    }

    fn lose_session(self: &Rc<Self>) {
        let mut losses: Vec<_> = self.handles.files().iter().filter_map(|file| file.lose_session()).collect();
        losses.extend(self.handles.specials().iter().filter_map(|special| special.lose()));
        self.lose_all_locks(losses);
        for node in self.nodes.all() {
            node.lease.lose();
            node.privileges.given();
            node.locks(false).lose();
            node.locks(true).lose();
            node.forget_view();
            node.posix_owners.clear();
            node.sharing.lose();
        }
        self.special.lose_session();
        self.references.lose();
        self.register_instances_again();
    }

    /// Opens files that are still good in the new session, so that they outlive their last name again.
    async fn reopen(self: Rc<Self>, generation: u64) {
        // The first session finds nothing open.
        let files = self.handles.files();
        let mut reopening = JoinSet::new();
        for file in files {
            while reopening.len() >= REOPENING_MAX {
                reopening.join_next().await;
            }
            if self.meta.generation() != generation {
                return;
            }
            reopening.spawn_local(reopen_file(self.clone(), file));
        }
        while reopening.join_next().await.is_some() {}
    }
}

async fn reopen_file(fs: Rc<ZabFs>, file: Rc<FileHandle>) {
    match fs.meta.open_file(file.node.inode, file.number).await {
        Ok(_) if fs.handles.get(file.number).is_some() => {}
        // Closed meanwhile: that closing went to the lost session.
        Ok(_) => fs.meta.close_file(file.node.inode, file.number, false).await,
        Err(MetaFailure::Errno(Errno::ENOENT | Errno::ESTALE)) => file.lost.set(Lost::File),
        Err(failure) => {
            tracing::warn!(inode = %file.node.inode, %failure, "an open file could not be opened in the new session");
        }
    }
}

//! What becomes of open files and deferred work when the session is lost.
//!
//! Deferred work is never sent again, which would defeat fencing. Programs go on believing in it, and their later changes may
//! build on it, as `rm -r a` does on `cp -r a b`. So the engine *stops*: it refuses changes and syncs until it is resumed.

use super::{Files, Lost, OpenFile};
use crate::core::behind::Dropped;
use crate::meta::MetaFailure;
use crate::mount_options::ErrorMode;
use crate::rescue::{Remains, Remnant, Rescues};
use protocol::Errno;
use protocol::presence::Stop;
use std::collections::BTreeSet;
use std::rc::Rc;
use tokio::task::JoinSet;

/// Files opened anew at once after a session was lost.
const REOPENING_MAX: usize = 64;

impl Files {
    pub(in crate::engine) fn set_error_mode(&self, mode: ErrorMode) {
        self.error_mode.set(mode);
    }

    pub(crate) fn rescues(&self) -> &Rescues {
        &self.rescues
    }

    /// The process is to end. From now on the local disk has a copy of its deferred work.
    pub(crate) fn take_precautions(self: &Rc<Self>) {
        let files = self.clone();
        tokio::task::spawn_local(async move {
            files.rescues.take_precautions(|| files.remains(files.unconfirmed())).await
        });
    }

    pub(in crate::engine) fn lose_session(&self) {
        for node in self.nodes.all() {
            node.lease.lose();
            node.privileges.given();
            node.forget_view();
        }
    }

    /// Opens the files in the new session, so that they outlive their last name again.
    pub(in crate::engine) async fn reopen(self: Rc<Self>, generation: u64) {
        let mut reopening = JoinSet::new();
        for file in self.open_files(|file| !crate::engine::is_alias(file.inode())) {
            while reopening.len() >= REOPENING_MAX {
                reopening.join_next().await;
            }
            if self.meta.generation() != generation {
                return;
            }
            reopening.spawn_local(self.clone().reopen_file(file));
        }
        while reopening.join_next().await.is_some() {}
    }

    async fn reopen_file(self: Rc<Self>, file: Rc<OpenFile>) {
        match self.meta.open_file(file.inode(), file.number()).await {
            Ok(_) if file.is_open() => {}
            // Closed meanwhile: that closing went to the lost session.
            Ok(_) => self.meta.close_file(file.inode(), file.number(), false).await,
            Err(MetaFailure::Errno(Errno::ENOENT | Errno::ESTALE)) => file.lost.set(Lost::File),
            Err(failure) => {
                tracing::warn!(inode = %file.inode(), %failure, "an open file could not be opened in the new session");
            }
        }
    }

    /// The session is lost, and with it these changes and everything that is buffered.
    pub(in crate::engine) fn lose_work(&self, dropped: Dropped) {
        let inodes: BTreeSet<_> = dropped.inodes.iter().map(|unsent| unsent.inode).collect();
        let written: BTreeSet<_> =
            dropped.inodes.iter().filter(|unsent| unsent.lacks_bytes).map(|unsent| unsent.inode).collect();
        for file in self.open_files(|file| file.may_write() && written.contains(&file.inode())) {
            file.late_error.set(Some(Errno::EIO));
            if file.dirty.get() {
                file.lose_writes();
            }
        }
        inodes.iter().for_each(|inode| self.ledger.borrow().fail_directory(*inode));
        let count = inodes.len();
        self.note_losses(inodes);
        let consequence = match self.error_mode.get() {
            ErrorMode::RemountRo => {
                self.meta.set_presence(Some(Stop::new(None)));
                format!("changes and fsync fail until {}", Stop::remedy(self.rescues.name()))
            }
            _ => {
                self.observer.get().inspect(|observer| observer.changes_lost());
                "fsync and .zabfs/sync say EIO".to_owned()
            }
        };
        tracing::error!(
            "deferred changes of {count} files and directories may be lost with the session; {consequence}"
        );
        self.rescues.start(self.remains(dropped));
        self.discard_buffers();
    }

    /// What the end of the process would lose now.
    fn unconfirmed(&self) -> Dropped {
        self.rescues
            .pages
            .join(self.meta.uncommitted(), |inode| self.nodes.get(inode).view().map(|view| view.attr))
    }

    /// To be called while the buffers are still there.
    fn remains(&self, dropped: Dropped) -> Remains {
        Remains::new(dropped, |inode, place, (size, inline)| {
            let node = self.nodes.get(inode);
            let size = node.lease.get().size(size);
            let runs = [self.buffers.borrow().unsent(inode), self.rescues.pages.of(inode)].concat();
            Remnant::new((inode, place), (size, inline), runs)
                .growing(node.lease.owns_size(), node.newest.get())
        })
    }

    /// The engine ends. Saves the work that no server has taken, and waits for that.
    pub(in crate::engine) async fn finish_rescues(&self) {
        let dropped = self.unconfirmed();
        if !dropped.inodes.is_empty() {
            self.rescues.start(self.remains(dropped));
        }
        self.rescues.finish().await;
    }

    /// Ends a stop. `false` if there was none.
    pub(crate) fn resume(&self) -> bool {
        let was_stopped = self.meta.is_stopped();
        if was_stopped {
            self.meta.set_presence(None);
            self.hear_losses();
        }
        was_stopped
    }
}

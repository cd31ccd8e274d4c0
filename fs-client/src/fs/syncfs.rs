//! Syncing everything that a mount has written: `.zabfs/sync`, SYNCFS, and DESTROY at the end of a `fuseblk` mount.

use super::{Answer, ZabFs};
use crate::fuse::Reply;
use crate::processes::{self, Intent};
use protocol::Errno;
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;
use tokio::task::spawn_local;
use tokio::time::timeout;

/// How long the kernel's requests wait for servers. Every `sync` of the machine shares that wait.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

/// Who has yet to hear that some file lost bytes.
#[derive(Default)]
pub(super) struct Untold {
    /// Readers of `.zabfs/sync`, and the exit status of the mount process.
    reader: Cell<bool>,
    /// Callers of syncfs(2).
    kernel: Cell<bool>,
}

impl Untold {
    pub(super) fn note(&self) {
        self.reader.set(true);
        self.kernel.set(true);
    }

    pub(super) fn clear(&self) {
        self.reader.set(false);
        self.kernel.set(false);
    }
}

impl ZabFs {
    /// Waits for as long as it takes.
    pub(crate) async fn syncfs(self: &Rc<Self>) -> Answer {
        let synced = self.sync_everything().await;
        let has_lost_some = self.untold.reader.take();
        self.allow_removals();
        synced?;
        if has_lost_some { Err(Errno::EIO) } else { Ok(Reply::Done) }
    }

    /// SYNCFS of a thread.
    pub(super) async fn sync_for_kernel(self: &Rc<Self>, thread: u32) -> Answer {
        self.sync_in_time().await?;
        // sync(2) returns no error, so it must not use one up.
        let has_lost_some = self.untold.kernel.get();
        if has_lost_some && self.settled_intent(thread).await != Intent::SyncAll {
            self.untold.kernel.set(false);
        }
        if has_lost_some { Err(Errno::EIO) } else { Ok(Reply::Done) }
    }

    /// For callers that cannot be killed, or may not see the error. So it is bounded, and logged.
    pub(super) async fn sync_in_time(self: &Rc<Self>) -> Result<(), Errno> {
        let fs = self.clone();
        // It goes on after the timeout.
        let syncing = spawn_local(async move { fs.sync_everything().await });
        let Ok(synced) = timeout(PATIENCE, syncing).await else {
            tracing::error!(
                "sync has failed: the servers have not confirmed this mount's writes within {PATIENCE:?}"
            );
            return Err(Errno::EIO);
        };
        synced.unwrap_or(Err(Errno::EIO)).inspect_err(|errno| tracing::error!("sync has failed: {errno}"))
    }

    /// It reports no earlier losses of single files.
    pub(crate) async fn sync_everything(self: &Rc<Self>) -> Result<(), Errno> {
        self.settle_pages().await;
        self.drain_all().await;
        let committed = self.meta.commit_deferred().await;
        self.tell_losses();
        let unsynced = self.unsynced.take();
        let (synced, ()) = tokio::join!(self.data.sync_all(self.meta.generation()), self.settle_all());
        if synced.is_err() {
            unsynced.into_iter().for_each(|inode| self.note_unsynced(inode));
        }
        self.tell_losses();
        synced?;
        committed?;
        self.check_unbroken()
    }

    /// What a thread that waits for this mount is doing, once it has gone to sleep.
    pub(super) async fn settled_intent(&self, thread: u32) -> Intent {
        const LOOKS_MAX: u32 = 50;
        for _ in 0..LOOKS_MAX {
            match self.kernel.device().filter(|_| thread != 0).and_then(|_| processes::visible_intent(thread))
            {
                Some(Intent::Unknown) => tokio::time::sleep(Duration::from_millis(1)).await,
                intent => return intent.unwrap_or(Intent::Unknown),
            }
        }
        Intent::Unknown
    }
}

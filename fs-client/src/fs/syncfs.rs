//! Syncing everything that a mount has written: `.zabfs/sync`, SYNCFS, and DESTROY at the end of a `fuseblk` mount.

use super::{Answer, ZabFs};
use crate::callers::progress::{self, Intent};
use crate::durable::LOSSES_BYTES_MAX;
use crate::engine::Unheard;
use crate::fuse::{Reply, RequestHeader};
use protocol::Errno;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;
use tokio::task::spawn_local;
use tokio::time::timeout;

/// How long the kernel's requests wait for servers. Every `sync` of the machine shares that wait.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);
/// Most files that a report of losses names.
const NAMED_MAX: usize = 8;

/// How many of the engine's losses each audience has heard of.
#[derive(Default)]
pub(super) struct Reported {
    /// Readers of `.zabfs/sync`, and the exit status of the mount process.
    reader: Cell<u64>,
    /// Callers of syncfs(2).
    kernel: Cell<u64>,
    /// What only the last failed read of `.zabfs/sync` has reported.
    unheard: RefCell<Unheard>,
}

impl ZabFs {
    /// Waits for as long as it takes.
    pub(crate) async fn syncfs(self: &Rc<Self>) -> Answer {
        Box::pin(self.flush_mappings()).await;
        let synced = self.sync_everything().await;
        let losses = self.engine.files.losses();
        let has_lost_some = self.state.reported.reader.replace(losses) != losses;
        self.fence.removals.allow();
        if has_lost_some || synced.is_err() {
            self.state.reported.unheard.replace(self.engine.files.hear_losses());
        }
        synced?;
        if has_lost_some { Err(Errno::EIO) } else { Ok(Reply::Done) }
    }

    /// The value of [`LOSSES_XATTR`](crate::durable::LOSSES_XATTR). Files that are gone have lost nothing.
    pub(super) async fn unheard_losses(&self, request: RequestHeader) -> Result<Vec<u8>, Errno> {
        const LOGGED: &str = "see the mount's log";
        if request.uid != 0 && request.uid != rustix::process::geteuid().as_raw() {
            return Err(Errno::EACCES);
        }
        let (unheard, mut lines) = (self.state.reported.unheard.borrow().clone(), Vec::new());
        let mut has_more = unheard.contains_key(&None);
        for (inode, refusal) in unheard.into_iter().filter_map(|(inode, refusal)| Some((inode?, refusal))) {
            match self.engine.namespace.attr(inode).await {
                Err(Errno::ENOENT) => continue,
                Ok(attr) if attr.nlink == 0 => continue,
                _ if lines.len() == NAMED_MAX => {
                    has_more = true;
                    break;
                }
                _ => {}
            }
            let cause = refusal.map_or(LOGGED.to_owned(), |errno| errno.to_string());
            lines.push(format!("{}: {cause}\n", self.meta.describe(inode).await));
        }
        lines.extend(has_more.then(|| format!("other writes: {LOGGED}\n")));
        Ok(lines.concat().bytes().take(LOSSES_BYTES_MAX).collect())
    }

    /// SYNCFS of a thread.
    pub(super) async fn sync_for_kernel(self: &Rc<Self>, request: RequestHeader) -> Answer {
        let synced = self.sync_in_time().await;
        let losses = self.engine.files.losses();
        if self.state.reported.kernel.get() == losses {
            return synced.map(|()| Reply::Done);
        }
        // sync(2) returns no error, so it must not use one up.
        if self.settled_intent(request).await != Intent::SyncAll {
            self.state.reported.kernel.set(losses);
            self.engine.files.hear_losses();
        }
        Err(Errno::EIO)
    }

    /// Somebody knows of the loss, and wants changes to go on.
    pub(crate) fn resume(&self) {
        if self.engine.files.resume() {
            tracing::warn!("the mount is resumed, and takes changes again");
            self.state.reported.reader.set(self.engine.files.losses());
            self.state.reported.kernel.set(self.engine.files.losses());
        }
    }

    /// The mount has ended. As [`Engine::shut_down`](crate::engine::Engine::shut_down).
    pub(crate) async fn shut_down(&self) -> Result<bool, String> {
        self.engine.shut_down(self.state.reported.reader.get()).await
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
        self.settle_lines().await;
        self.settle_pages().await;
        self.engine.files.sync_all().await
    }

    /// What a thread that waits for this mount is doing, once it has gone to sleep.
    async fn settled_intent(&self, RequestHeader { pid: thread, unique, .. }: RequestHeader) -> Intent {
        const LOOKS_MAX: u32 = 50;
        // A caller that was let go may be in `exec` by now, where this look would wait for the mount.
        for _ in (0..LOOKS_MAX).take_while(|_| !self.waiting.goes_on(&[unique])) {
            match self.kernel.callers().device().map_or(Intent::Unknown, |_| progress::intent(thread)) {
                Intent::Running => tokio::time::sleep(Duration::from_millis(1)).await,
                intent => return intent,
            }
        }
        Intent::Unknown
    }
}

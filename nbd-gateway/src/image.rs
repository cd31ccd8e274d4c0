//! An open image, which outlasts the server's sessions for as long as no other client has used it.

use crate::tenure::{Claim, Tenure, Writer};
use fs_client::client::Error;
use protocol::claim::Step;
use protocol::text::escape_path;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use tokio::sync::RwLock;

/// Why an image takes no more changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// Another client may have locked or written the file.
    Fenced,
    /// The file was removed, or another one has its path.
    Replaced,
    /// Data servers have lost writes that were not flushed.
    LostWrites,
}

pub(crate) struct Image {
    tenure: Mutex<Arc<Tenure>>,
    /// `None` if it is only read.
    pub(crate) writer: Option<Writer>,
    /// The cluster has recorded its claim, and so knows when it is fenced.
    pub(crate) is_claimed: AtomicBool,
    /// A guest was cut off, and nobody has written since. A client that only looks does not stand for it.
    pub(crate) awaits_guest: AtomicBool,
    end: OnceLock<End>,
    renewal: tokio::sync::Mutex<()>,
    /// Shared by the changes in progress.
    pub(crate) changes: RwLock<()>,
}

impl Image {
    pub(crate) fn new((tenure, claim): (Tenure, Claim), writer: Option<Writer>) -> Self {
        let (end, renewal, changes) = Default::default();
        let (is_claimed, awaits_guest) = ((claim != Claim::Unrecorded).into(), (claim == Claim::Kept).into());
        Self { tenure: Mutex::new(Arc::new(tenure)), writer, is_claimed, awaits_guest, end, renewal, changes }
    }

    pub(crate) fn tenure(&self) -> Arc<Tenure> {
        self.tenure.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn end(&self) -> Option<End> {
        self.end.get().copied()
    }

    /// Waits for the changes in progress. A client that has given up on some and reconnects must not be overtaken by them.
    pub(crate) async fn quiesce(&self) {
        drop(self.changes.write().await);
    }

    /// Records the claim if the cluster could not when the image was opened. The step is bound to the lock's session.
    pub(crate) async fn claim_late(&self) {
        let (Some(writer), tenure) = (&self.writer, self.tenure()) else { return };
        if !self.is_claimed.load(Relaxed) && !tenure.is_lost().await {
            let is_taken = writer.step(&tenure.file, Step::Take).await == Ok(true);
            self.is_claimed.fetch_or(is_taken && writer.reach(&tenure.file).await == Ok(true), Relaxed);
        }
    }

    /// Takes the lock again if it is lost. `false` if it is lost for good.
    pub(crate) async fn keep_lock(&self) -> bool {
        let _alone = self.renewal.lock().await;
        let (Some(writer), old) = (&self.writer, self.tenure()) else { return true };
        if !old.is_lost().await {
            return true;
        }
        if self.end().is_some() {
            return false;
        }
        let Some(new) = writer.resume().await else {
            let is_replaced = writer.is_replaced(&old.file).await == Ok(true);
            self.stop(if is_replaced { End::Replaced } else { End::Fenced }).await;
            return false;
        };
        // Only the old handle knows of losses among its writes.
        if old.file.sync().await.is_err() {
            self.stop(End::LostWrites).await;
        }
        tracing::info!(
            "the lock of '{}' was lost with a session, and is taken again",
            escape_path(&writer.path)
        );
        *self.tenure.lock().unwrap_or_else(PoisonError::into_inner) = Arc::new(new);
        true
    }

    /// If the image has an [end](Self::end) afterwards, its writes are of no use to the next connection.
    pub(crate) async fn flush(&self, tenure: &Tenure) -> Result<(), Error> {
        let Some(writer) = &self.writer else { return Ok(()) };
        let (synced, is_replaced) = tokio::join!(tenure.file.sync(), writer.is_replaced(&tenure.file));
        if is_replaced? {
            self.stop(End::Replaced).await;
        }
        synced
    }

    pub(crate) async fn stop(&self, end: End) {
        let (Some(writer), Ok(())) = (&self.writer, self.end.set(end)) else { return };
        let why = match end {
            End::Fenced => "another client may have locked or written it",
            End::Replaced => "it was removed or replaced",
            End::LostWrites => "writes that were not flushed may be lost",
        };
        tracing::warn!("'{}' takes no more writes, because {why}", escape_path(&writer.path));
        if end == End::Replaced
            && let Ok(successor) = writer.open().await
        {
            // So the fence outlasts this process. The next connection tries again.
            let _ = writer.step(&successor, Step::Inherit).await;
        }
    }
}

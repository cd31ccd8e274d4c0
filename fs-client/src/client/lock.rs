//! Locks on files.

use super::Result;
use super::error::Context;
use super::file::Handle;
use super::vfs::{Call, Order};
use crate::engine::LockClass;
use protocol::Errno;
use protocol::meta::LockRequest;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

/// Which lock to take. Without a range it is the lock of flock(2); with one, that of fcntl(2). The two do not exclude each other.
#[derive(Clone, Copy, Debug)]
#[must_use]
pub struct LockOptions {
    exclusive: bool,
    /// The first and the last byte; `Some(None)` for an empty range.
    range: Option<Option<(u64, u64)>>,
}

impl LockOptions {
    /// A lock that excludes every other.
    pub fn exclusive() -> Self {
        Self { exclusive: true, range: None }
    }

    /// A lock that excludes only exclusive ones.
    pub fn shared() -> Self {
        Self { exclusive: false, range: None }
    }

    /// Locks these bytes, which need not exist. An empty range gives `EINVAL`.
    pub fn range(self, bytes: impl RangeBounds<u64>) -> Self {
        let first = match bytes.start_bound() {
            Bound::Included(start) => Some(*start),
            Bound::Excluded(start) => start.checked_add(1),
            Bound::Unbounded => Some(0),
        };
        let last = match bytes.end_bound() {
            Bound::Included(end) => Some(*end),
            Bound::Excluded(end) => end.checked_sub(1),
            Bound::Unbounded => Some(u64::MAX),
        };
        Self { range: Some(first.zip(last).filter(|(first, last)| first <= last)), ..self }
    }
}

/// A lock that is held. Each is an owner of its own, so it also excludes other locks of the same client and file.
///
/// Dropping it releases it in the background. If the session expires the lock is lost, and its [`File`](super::File) refuses
/// changes with `ESTALE`.
#[derive(Debug)]
#[must_use = "dropping a lock releases it"]
pub struct Lock {
    handle: Arc<Handle>,
    class: LockClass,
    /// `None` once its release is queued.
    request: Option<LockRequest>,
    /// The session generation in which it was granted.
    generation: u64,
}

impl Lock {
    pub(super) async fn take(handle: &Arc<Handle>, options: LockOptions, waits: bool) -> Result<Self, Errno> {
        let (class, (start, end)) = match options.range {
            None => (LockClass::Flock, (0, u64::MAX)),
            Some(range) => (LockClass::Range, range.ok_or(Errno::EINVAL)?),
        };
        let (own, wish) = (
            handle.clone(),
            LockRequest { owner: 0, exclusive: options.exclusive, start, end, pid: std::process::id() },
        );
        let take = async move |call: Call<'_>| {
            let (request, generation) = call.lock(&call.file(own.number)?, class, wish, waits).await?;
            Ok(Self { handle: own, class, request: Some(request), generation })
        };
        handle.caller.call(Order::Lock(handle.inode), 0, take).await
    }

    /// Whether the lock is surely still held. `false` also while the cluster has not confirmed the session for its timeout.
    pub async fn is_held(&self) -> bool {
        let (generation, order) = (self.generation, Order::File { inode: self.handle.inode, changes: false });
        self.handle.caller.call(order, 0, async move |call| Ok(call.is_live(generation))).await == Ok(true)
    }

    /// Whether the lock is known to have ended with its session. That is final.
    pub async fn is_lost(&self) -> bool {
        // Like a close, it waits for no other call.
        let (generation, order) = (self.generation, Order::Close(self.handle.inode));
        self.handle.caller.call(order, 0, async move |call| Ok(call.meta().generation() != generation)).await
            != Ok(false)
    }

    /// Releases the lock, after the client's earlier changes. Any client can take it when this returns.
    ///
    /// # Errors
    /// `ESTALE` if it was lost before.
    pub async fn unlock(mut self) -> Result<()> {
        let Some(release) = self.release() else { return Ok(()) };
        self.handle
            .caller
            .call(Order::Unlock(self.handle.inode), 0, release)
            .await
            .at("unlock", &self.handle.path)
    }

    fn release(&mut self) -> Option<impl AsyncFnOnce(Call<'_>) -> Result<(), Errno> + Send + use<>> {
        let (handle, class, request, generation) =
            (self.handle.clone(), self.class, self.request.take()?, self.generation);
        Some(async move |call: Call<'_>| {
            call.unlock(&call.file(handle.number)?, class, request, generation).await
        })
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        if let Some(release) = self.release() {
            self.handle.caller.release(Order::Unlock(self.handle.inode), release);
        }
    }
}

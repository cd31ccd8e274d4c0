//! Locks, each with an owner of its own.

use super::Call;
use crate::engine::{LockClass, OpenFile};
use futures_util::future::LocalBoxFuture;
use protocol::Errno;
use protocol::meta::LockRequest;
use std::rc::Rc;

impl<'a> Call<'a> {
    /// Takes a lock for a new owner. Returns the request with that owner, and the session generation.
    pub(in crate::client) fn lock(
        self,
        file: &'a Rc<OpenFile>,
        class: LockClass,
        wish: LockRequest,
        waits: bool,
    ) -> LocalBoxFuture<'a, Result<(LockRequest, u64), Errno>> {
        Box::pin(async move {
            crate::engine::check_live(file.inode())?;
            let (locks, request) =
                (&self.vfs.engine.locks, LockRequest { owner: self.vfs.engine.files.next_number(), ..wish });
            let taken = async {
                let asked = locks.begin(file, (class, request.owner), waits, self.interrupt).await?;
                locks.acquire(&asked, request, self.vfs.holder.clone()).await?;
                if locks.is_unwanted(&asked) {
                    return locks.give_back(&asked, request).send().await.and(Err(Errno::EINTR));
                }
                locks.confirm(&asked, request)
            };
            // The owner holds nothing after a failure, so it is only forgotten.
            taken.await.inspect_err(|_| drop(locks.release_owner(file.inode(), request.owner)))?;
            Ok((request, self.vfs.meta.generation()))
        })
    }

    pub(in crate::client) fn unlock(
        self,
        file: &'a Rc<OpenFile>,
        class: LockClass,
        request: LockRequest,
        generation: u64,
    ) -> LocalBoxFuture<'a, Result<(), Errno>> {
        Box::pin(async move {
            let (locks, is_lost) = (&self.vfs.engine.locks, || self.vfs.meta.generation() != generation);
            if is_lost() {
                return Err(Errno::ESTALE);
            }
            let release = locks
                .release_owner(file.inode(), request.owner)
                .map_or_else(|| locks.unlock(file, class, request), |(release, _)| release);
            let released = release.send().await;
            if is_lost() { Err(Errno::ESTALE) } else { released }
        })
    }

    /// Whether the session of this generation has surely not expired.
    pub(in crate::client) fn is_live(self, generation: u64) -> bool {
        self.vfs.meta.generation() == generation && self.vfs.meta.is_session_valid()
    }
}

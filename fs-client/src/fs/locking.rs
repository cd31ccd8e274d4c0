//! flock and fcntl locks.

use super::kernel::pages::{CLAIM, Claimant, FilePages, Unlocking};
use super::{Answer, FileHandle, ZabFs};
use crate::callers;
use crate::engine::{LockClass, Release};
use crate::fuse::operation::{FileLock, LockKind, LockRequest as KernelRequest};
use crate::fuse::{Interrupt, Reply, RequestHeader};
use protocol::Errno;
use protocol::meta::{LockEntry, LockHolderInfo, LockRequest};
use std::rc::Rc;

/// The kernel's "to the end, wherever".
const KERNEL_END: u64 = i64::MAX as u64;

impl ZabFs {
    pub(super) async fn getlk(&self, node: u64, wanted: KernelRequest) -> Answer {
        let (pages, locks) = (self.pages.get(self.inode(node)), &self.engine.locks);
        locks.releases_finished(pages.inode, class(&wanted)).await;
        // SQLite tests a lock before it takes one, and gives up at once only if the test fails.
        let needs_claim = !wanted.flock && pages.sharing.is_shared_memory() && !pages.sharing.is_claimed();
        if needs_claim && locks.test(pages.inode, LockClass::Range, CLAIM).await?.is_some() {
            return Err(self.refuse_second_machine(&pages).await);
        }
        let conflict = locks.test(pages.inode, class(&wanted), request_on(&pages, &wanted)).await?;
        Ok(Reply::Lock(shown(conflict, wanted.lock)))
    }

    pub(super) async fn setlk(
        self: &Rc<Self>,
        header: RequestHeader,
        wanted: KernelRequest,
        wait: bool,
        interrupt: Interrupt,
    ) -> Answer {
        let file = self.handles.file(wanted.handle)?;
        if wanted.lock.kind == LockKind::Unlock {
            let release = self.engine.locks.unlock(&file.open, class(&wanted), request(&wanted));
            let unlocking = self.unlocking(&[file.users.get()[0], header.pid], Some(&interrupt));
            return self.unlock(&file.pages, release, unlocking).await.map(|()| Reply::Done);
        }
        let claimant = (!wanted.flock).then(|| Claimant::new(&file.pages));
        let taken =
            self.take_file_lock(&file, header.pid, &wanted, claimant.as_ref(), wait, &interrupt).await;
        drop(claimant);
        if taken.is_err() {
            self.release_idle_claim(&file.pages).await;
        }
        taken.map(|()| Reply::Done)
    }

    async fn take_file_lock(
        self: &Rc<Self>,
        file: &FileHandle,
        thread: u32,
        wanted: &KernelRequest,
        claimant: Option<&Claimant>,
        wait: bool,
        interrupt: &Interrupt,
    ) -> Result<(), Errno> {
        let (pages, locks, users) = (&file.pages, &self.engine.locks, [file.users.get()[0], wanted.lock.pid]);
        let claim = async || match claimant {
            Some(claimant) => self.claim(claimant, file, request(wanted), interrupt).await,
            None => Ok(()),
        };
        let asked = locks.begin(&file.open, (class(wanted), wanted.owner), wait, interrupt).await?;
        if wanted.lock.kind == LockKind::Read && asked.is_conversion {
            // It may replace an exclusive lock, and let readers in.
            let mut unlocking = self.unlocking(&users, Some(interrupt));
            unlocking.is_exclusive = pages.exclusive_owners.contains(class(wanted), wanted.owner);
            self.flush_before_unlocking(Some(pages), &unlocking).await;
        }
        claim().await?;
        let request = request_on(pages, wanted);
        locks.acquire(&asked, request, self.lock_holder(thread)).await?;
        // Again: the file may have become shared memory during the wait.
        let claimed = claim().await;
        if claimed.is_ok() {
            self.fence.lifts_finished().await;
            self.refresh_after_locking(Some(pages), &users, interrupt).await;
        }
        if claimed.is_err() || locks.is_unwanted(&asked) {
            self.unlock(pages, locks.give_back(&asked, request), self.unlocking(&users, None)).await?;
            return claimed.and(Err(Errno::EINTR));
        }
        locks.confirm(&asked, request)?;
        pages.exclusive_owners.note_grant(class(wanted), request);
        file.users.set(users);
        Ok(())
    }

    /// Ends a release, once nobody writes any more who may have relied on the lock.
    pub(super) async fn unlock(
        self: &Rc<Self>,
        pages: &Rc<FilePages>,
        release: Release,
        mut unlocking: Unlocking,
    ) -> Result<(), Errno> {
        unlocking.is_exclusive = pages.exclusive_owners.note_release(release.class, release.request);
        self.outlast_changes(self.node_id(pages.inode)).await;
        self.flush_before_unlocking(Some(pages), &unlocking).await;
        let released = release.send().await;
        if release.class == LockClass::Range {
            self.release_idle_claim(pages).await;
        }
        released
    }

    /// How others see a thread's lock.
    pub(crate) fn lock_holder(&self, thread: u32) -> LockHolderInfo {
        LockHolderInfo { host: self.config.host.clone(), command: callers::command_of(thread) }
    }
}

fn class(wanted: &KernelRequest) -> LockClass {
    if wanted.flock { LockClass::Flock } else { LockClass::Range }
}

/// On a file that is shared memory "to the end" leaves out the mount's [`CLAIM`].
fn request_on(node: &FilePages, wanted: &KernelRequest) -> LockRequest {
    let request = request(wanted);
    if node.sharing.is_shared_memory() {
        LockRequest { end: request.end.min(KERNEL_END), ..request }
    } else {
        request
    }
}

fn request(wanted: &KernelRequest) -> LockRequest {
    let FileLock { start, end, kind, pid } = wanted.lock;
    let (start, end) = if wanted.flock { (0, KERNEL_END) } else { (start, end) };
    let end = if end >= KERNEL_END { u64::MAX } else { end };
    LockRequest { owner: wanted.owner, exclusive: kind == LockKind::Write, start, end, pid }
}

pub(super) fn shown(conflict: Option<LockEntry>, asked: FileLock) -> FileLock {
    let Some(LockEntry { request, .. }) = conflict else {
        return FileLock { kind: LockKind::Unlock, ..asked };
    };
    let kind = if request.exclusive { LockKind::Write } else { LockKind::Read };
    FileLock { start: request.start, end: request.end.min(KERNEL_END), kind, pid: request.pid }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kernel(start: u64, end: u64, flock: bool) -> KernelRequest {
        let lock = FileLock { start, end, kind: LockKind::Write, pid: 7 };
        KernelRequest { handle: 1, owner: 99, lock, flock }
    }

    #[test]
    fn the_end_of_a_file_has_two_spellings() {
        assert_eq!(request(&kernel(5, KERNEL_END, false)).end, u64::MAX);
        assert_eq!(request(&kernel(5, 9, false)).end, 9);
        let whole = request(&kernel(3, 4, true));
        assert_eq!((whole.start, whole.end, whole.exclusive), (0, u64::MAX, true));
    }

    #[test]
    fn no_conflict_is_shown_as_unlocked() {
        let asked = kernel(0, 9, false).lock;
        assert_eq!(shown(None, asked).kind, LockKind::Unlock);
    }
}

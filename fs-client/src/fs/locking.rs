//! flock and fcntl locks.

use super::kept_locks::{Place, Refusal, UnderWay, resource_of};
use super::node::Node;
use super::sharing::{CLAIM, Claimant};
use super::{Answer, FileHandle, ZabFs};
use crate::fuse::operation::{FileLock, LockKind, LockRequest as KernelRequest};
use crate::fuse::{Interrupt, Reply, RequestHeader};
use crate::meta::{LockAsk, MetaFailure};
use crate::os;
use protocol::Errno;
use protocol::meta::{LockEntry, LockHolderInfo, LockRequest, MetaReply, ReadOp};
use std::rc::Rc;

/// The kernel's "to the end, wherever".
const KERNEL_END: u64 = i64::MAX as u64;

impl ZabFs {
    pub(super) async fn getlk(self: &Rc<Self>, node: u64, wanted: KernelRequest) -> Answer {
        let node = self.nodes.get(self.inode(node));
        node.locks(wanted.flock).releases_finished().await;
        // SQLite tests a lock before it takes one, and gives up at once only if the test fails.
        let needs_claim = !wanted.flock && node.sharing.is_shared_memory() && !node.sharing.is_claimed();
        if needs_claim && self.test_lock(&node, false, CLAIM).await?.is_some() {
            return Err(self.refuse_second_machine(&node).await);
        }
        let conflict = self.test_lock(&node, wanted.flock, request_on(&node, &wanted)).await?;
        Ok(Reply::Lock(shown(conflict, wanted.lock)))
    }

    async fn test_lock(
        self: &Rc<Self>,
        node: &Rc<Node>,
        flock: bool,
        request: LockRequest,
    ) -> Result<Option<LockEntry>, Errno> {
        let _remote = match self.lock_place(node, flock, false).await {
            Place::Here => {
                return Ok(node.locks(flock).conflict(&self.lock_entry(request, LockHolderInfo::default())));
            }
            Place::Cluster(remote) => remote,
        };
        match self.meta.read(ReadOp::TestLock { resource: resource_of(node.inode, flock), request }).await? {
            MetaReply::Conflict(conflict) => Ok(conflict),
            _ => Err(MetaFailure::Unexpected("a lock test").into()),
        }
    }

    pub(super) async fn setlk(
        self: &Rc<Self>,
        header: RequestHeader,
        wanted: KernelRequest,
        wait: bool,
        interrupt: Interrupt,
    ) -> Answer {
        let file = self.handles.file(wanted.handle)?;
        let node = &file.node;
        if wanted.lock.kind == LockKind::Unlock {
            let request = request(&wanted);
            note_unlocked(&file, &wanted, request);
            let unlocking = self.unlocking(&[file.users.get()[0], header.pid], Some(&interrupt));
            self.unlock(node, wanted.flock, request, &unlocking).await?;
            return Ok(Reply::Done);
        }
        file.check_read()?;
        let claimant = (!wanted.flock).then(|| Claimant::new(node));
        let taken =
            self.take_file_lock(&file, header.pid, &wanted, claimant.as_ref(), wait, &interrupt).await;
        drop(claimant);
        if taken.is_err() {
            self.release_idle_claim(node).await;
        }
        taken.map(|()| Reply::Done)
    }

    async fn take_file_lock(
        self: &Rc<Self>,
        file: &Rc<FileHandle>,
        thread: u32,
        wanted: &KernelRequest,
        claimant: Option<&Claimant>,
        wait: bool,
        interrupt: &Interrupt,
    ) -> Result<(), Errno> {
        let (node, flock, generation) = (&file.node, wanted.flock, self.meta.generation());
        let users = [file.users.get()[0], wanted.lock.pid];
        let claim = async || match claimant {
            Some(claimant) => self.claim(claimant, file, request(wanted), interrupt).await,
            None => Ok(()),
        };
        let had = if flock { file.flocked.get() } else { node.posix_owners.contains(wanted.owner) };
        if !flock {
            // Before it is held: the FLUSH or RELEASE of a process that dies meanwhile must find it.
            note_owner(file, wanted.owner);
        }
        let waiting = wait.then_some(interrupt);
        tokio::select! {
            biased;
            () = node.locks(flock).settled(wanted.owner) => {}
            () = signal(waiting) => return Err(Errno::EINTR),
        }
        let _under_way = UnderWay::new(node, flock, wanted.owner, Some(interrupt.clone()));
        if !wait {
            node.locks(flock).releases_finished().await;
        }
        if wanted.lock.kind == LockKind::Read
            && (if flock { had } else { node.posix_owners.holds(wanted.owner) })
        {
            // It may replace an exclusive lock, and let readers in.
            self.flush_before_unlocking(Some(node), &self.unlocking(&users, Some(interrupt))).await;
        }
        claim().await?;
        let request = request_on(node, wanted);
        let ask =
            LockAsk { generation: Some(generation), ..self.file_lock_ask(node, flock, request, thread) };
        self.acquire_lock(node, flock, ask, waiting).await?;
        // Again: the file may have become shared memory during the wait.
        let claimed = claim().await;
        if claimed.is_ok() {
            self.fence.lifts_finished().await;
            self.refresh_after_locking(Some(node), &users, interrupt).await;
        }
        if claimed.is_err() || (interrupt.is_abandoned() && !(had && self.will_release(file, wanted))) {
            self.unlock(node, flock, request, &self.unlocking(&users, None)).await?;
            return claimed.and(Err(Errno::EINTR));
        }
        if self.meta.generation() != generation {
            // Lost with its session before anybody heard of it.
            return Err(Errno::EIO);
        }
        file.users.set(users);
        note_locked(file, wanted, request);
        if self.handles.get(file.number).is_some() {
            self.fence.note_locked(file.number);
        }
        Ok(())
    }

    pub(super) fn file_lock_ask(
        &self,
        node: &Node,
        flock: bool,
        request: LockRequest,
        thread: u32,
    ) -> LockAsk {
        LockAsk {
            resource: resource_of(node.inode, flock),
            request,
            holder: LockHolderInfo { host: self.config.host.clone(), command: os::command_of(thread) },
            generation: Some(self.meta.generation()),
        }
    }

    /// Whether the end of a descriptor will release what this owner locks. If the caller has gone on without an answer, and had locks
    /// before, this one stays until then: it may have replaced one of them.
    fn will_release(&self, file: &Rc<FileHandle>, wanted: &KernelRequest) -> bool {
        let is_open = self.handles.file(wanted.handle).is_ok_and(|open| Rc::ptr_eq(&open, file));
        is_open && (wanted.flock || file.lock_owners.borrow().contains(&wanted.owner))
    }

    /// Takes a lock, here if its file's are kept. With `waiting` until it is free or a signal comes, else EAGAIN.
    pub(super) async fn acquire_lock(
        self: &Rc<Self>,
        node: &Rc<Node>,
        flock: bool,
        ask: LockAsk,
        waiting: Option<&Interrupt>,
    ) -> Result<(), Errno> {
        let locks = node.locks(flock);
        let mut may_keep = true;
        loop {
            let place = tokio::select! {
                biased;
                place = self.lock_place(node, flock, may_keep) => place,
                () = signal(waiting) => return Err(Errno::EINTR),
            };
            let Place::Cluster(_remote) = place else {
                if ask.generation != Some(self.meta.generation()) {
                    return Err(Errno::EIO);
                }
                match locks.take(&ask.resource, self.lock_entry(ask.request, ask.holder.clone())) {
                    Ok(()) => return Ok(()),
                    Err(Refusal::Held) if waiting.is_none() => return Err(Errno::EAGAIN),
                    // Queues are the cluster's, and the search for deadlocks too.
                    Err(Refusal::Held | Refusal::TooMany) => self.return_locks(node, flock),
                }
                may_keep = false;
                continue;
            };
            if waiting.is_none() {
                self.meta.try_lock(ask).await?;
            } else {
                let mut wait = self.meta.lock(ask);
                tokio::select! {
                    biased;
                    taken = &mut wait => taken?,
                    () = signal(waiting) => wait.stop().await.ok_or(Errno::EINTR)?,
                };
            }
            locks.note_granted();
            return Ok(());
        }
    }
}

/// A signal for who waits; who does not gets none.
async fn signal(waiting: Option<&Interrupt>) {
    match waiting {
        Some(interrupt) => interrupt.any_signal().await,
        None => std::future::pending().await,
    }
}

/// Whoever closes the file has to release what this owner locked.
fn note_owner(file: &FileHandle, owner: u64) {
    file.node.posix_owners.add(owner);
    file.lock_owners.borrow_mut().insert(owner);
}

fn note_locked(file: &FileHandle, wanted: &KernelRequest, request: LockRequest) {
    if wanted.flock {
        file.flocked.set(true);
    } else {
        // Again: another thread may have closed a descriptor of the file while this one waited.
        note_owner(file, request.owner);
        file.node.posix_owners.note_locked(request.owner, request.start, request.end);
    }
}

fn note_unlocked(file: &FileHandle, wanted: &KernelRequest, request: LockRequest) {
    if wanted.flock {
        file.flocked.set(false);
    } else {
        file.node.posix_owners.note_unlocked(request.owner, request.start, request.end);
    }
}

/// On a file that is shared memory "to the end" leaves out the mount's [`CLAIM`].
fn request_on(node: &Node, wanted: &KernelRequest) -> LockRequest {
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

fn shown(conflict: Option<LockEntry>, asked: FileLock) -> FileLock {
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

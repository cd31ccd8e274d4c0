//! Locks of a file that only this mount uses.
//!
//! After a few locks that nobody else was interested in, the mount asks the metadata cluster to keep the locks of the file
//! to itself (`WriteOp::KeepLocks`): from then on it decides alone, in memory, until
//!
//! * somebody else asks, or one of its own processes has to wait: then it tells the cluster who holds them
//!   (`WriteOp::ReturnLocks`), and the cluster decides again, with its queues and its search for deadlocks;
//! * the last descriptor is closed;
//! * the session ends, with which its locks end wherever they are.
//!
//! Nothing is granted here unless the session has surely not expired. While something is on its way to or from the cluster
//! nobody decides: whoever wants a lock waits for that.

use super::ZabFs;
use super::mappings::Unlocking;
use super::node::Node;
use crate::fuse::Interrupt;
use crate::os;
use protocol::locks::{KEPT_MAX, LockTable, conflict, cut, obstacle};
use protocol::meta::{LockEntry, LockHolderInfo, LockRequest, LockResource};
use protocol::{Errno, InodeId};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Locks that the cluster granted at once after which keeping them is worth a transaction.
const STREAK: u32 = 3;
/// After somebody else was interested, or a process waited, they are not asked for again for so long.
const PAUSE: Duration = Duration::from_secs(1);

/// A request that does not wait for a lock waits this long for a pending release, which may wait for data servers.
pub(crate) const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);

/// Who decides about the locks of one file, of one kind.
#[derive(Default)]
pub(crate) struct KeptLocks {
    decider: RefCell<Decider>,
    /// Requests at the cluster that are not answered.
    remote: Cell<u32>,
    streak: Cell<u32>,
    not_before: Cell<Option<Instant>>,
    /// How often the cluster asked for them: a grant that such a question overtook is returned at once.
    asked: Cell<u64>,
    /// Sessions lost: what was on its way then is about locks that are gone.
    lost: Cell<u64>,
    /// What is on its way for owners of locks.
    under_way: RefCell<Vec<(u64, Option<Interrupt>)>>,
    changed: Notify,
}

#[derive(Default)]
enum Decider {
    #[default]
    Cluster,
    /// Asked for, or being returned.
    Changing,
    /// The session of this generation keeps them.
    Mount(u64, LockTable),
}

/// Where a lock is decided about.
pub(super) enum Place {
    Here,
    /// Until this is dropped nothing is kept.
    Cluster(Remote),
}

/// A request at the cluster.
pub(super) struct Remote {
    node: Rc<Node>,
    flock: bool,
}

impl Drop for Remote {
    fn drop(&mut self) {
        let remote = &self.node.locks(self.flock).remote;
        remote.set(remote.get() - 1);
    }
}

/// A request for a lock, or the release of one, that is on its way for an owner.
pub(super) struct UnderWay {
    node: Rc<Node>,
    flock: bool,
    owner: u64,
    /// Its caller's, if that waits for a lock.
    caller: Option<Interrupt>,
}

impl UnderWay {
    pub(super) fn new(node: &Rc<Node>, flock: bool, owner: u64, caller: Option<Interrupt>) -> UnderWay {
        node.locks(flock).under_way.borrow_mut().push((owner, caller.clone()));
        UnderWay { node: node.clone(), flock, owner, caller }
    }
}

impl Drop for UnderWay {
    fn drop(&mut self) {
        let locks = self.node.locks(self.flock);
        let mut under_way = locks.under_way.borrow_mut();
        let is_this =
            |(owner, caller): &(u64, Option<Interrupt>)| *owner == self.owner && *caller == self.caller;
        if let Some(index) = under_way.iter().position(is_this) {
            under_way.swap_remove(index);
        }
        drop(under_way);
        locks.changed.notify_waiters();
    }
}

/// What keeps a lock from being granted here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Refusal {
    /// A process of this mount has it.
    Held,
    /// There are too many.
    TooMany,
}

impl KeptLocks {
    /// Whether something that its owner does not wait for could still take away what it locks now: a release behind a
    /// closing, or a request whose caller was told that it failed.
    fn may_lose(&self, owner: u64) -> bool {
        let under_way = self.under_way.borrow();
        under_way
            .iter()
            .any(|(other, caller)| *other == owner && caller.as_ref().is_none_or(Interrupt::is_abandoned))
    }

    /// Waits until nothing that was sent for this owner earlier can take away what it locks now.
    pub(super) async fn settled(&self, owner: u64) {
        self.wait_until(|| !self.may_lose(owner)).await;
    }

    /// Waits until the releases that are pending now have ended, for [`RELEASE_TIMEOUT`] at most.
    pub(super) async fn releases_finished(&self) {
        let mut owners: Vec<u64> = self.under_way.borrow().iter().map(|(owner, _)| *owner).collect();
        owners.retain(|owner| self.may_lose(*owner));
        if !owners.is_empty() {
            let finished = self.wait_until(|| {
                owners.retain(|owner| self.may_lose(*owner));
                owners.is_empty()
            });
            let _ = tokio::time::timeout(RELEASE_TIMEOUT, finished).await;
        }
    }

    async fn decided(&self) {
        self.wait_until(|| !matches!(&*self.decider.borrow(), Decider::Changing)).await;
    }

    async fn wait_until(&self, mut is_reached: impl FnMut() -> bool) {
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            if is_reached() {
                return;
            }
            changed.await;
        }
    }

    fn is_worth_keeping(&self) -> bool {
        let is_paused = self.not_before.get().is_some_and(|at| Instant::now() < at);
        self.streak.get() >= STREAK && self.remote.get() == 0 && !is_paused
    }

    fn pause(&self) {
        self.streak.set(0);
        self.not_before.set(Some(Instant::now() + PAUSE));
    }

    /// The cluster granted a lock without a wait.
    pub(super) fn note_granted(&self) {
        self.streak.set(self.streak.get().saturating_add(1));
    }

    /// The session is lost, and all locks with it.
    pub(super) fn lose(&self) {
        self.lost.set(self.lost.get() + 1);
        self.streak.set(0);
        self.decide(Decider::Cluster);
    }

    fn decide(&self, decider: Decider) {
        *self.decider.borrow_mut() = decider;
        self.changed.notify_waiters();
    }

    /// Takes a lock if nobody has it. Only where the place is [`Place::Here`].
    pub(super) fn take(&self, resource: &LockResource, entry: LockEntry) -> Result<(), Refusal> {
        let mut decider = self.decider.borrow_mut();
        let Decider::Mount(_, table) = &mut *decider else { return Err(Refusal::TooMany) };
        if obstacle(&table.holders, &[], &entry).is_some() {
            return Err(Refusal::Held);
        }
        if table.holders.len() >= KEPT_MAX {
            return Err(Refusal::TooMany);
        }
        table.grant(resource, entry);
        Ok(())
    }

    /// Releases what an owner has in a range, if the locks are kept.
    fn release(&self, entry: &LockEntry) -> bool {
        let mut decider = self.decider.borrow_mut();
        let Decider::Mount(_, table) = &mut *decider else { return false };
        let LockRequest { owner, start, end, .. } = entry.request;
        table.holders = cut(std::mem::take(&mut table.holders), entry.session, owner, (start, end));
        true
    }

    /// Whether there are more than may be kept: each release of a middle part makes two of one.
    fn are_many(&self) -> bool {
        matches!(&*self.decider.borrow(), Decider::Mount(_, table) if table.holders.len() > KEPT_MAX)
    }

    /// What is in the way of `wish`. Only where the place is [`Place::Here`].
    pub(super) fn conflict(&self, wish: &LockEntry) -> Option<LockEntry> {
        match &*self.decider.borrow() {
            Decider::Mount(_, table) => conflict(table, wish).cloned(),
            _ => None,
        }
    }
}

impl ZabFs {
    /// A lock of this mount, for the table.
    pub(super) fn lock_entry(&self, request: LockRequest, holder: LockHolderInfo) -> LockEntry {
        let session = self.meta.session().map(|session| session.id).unwrap_or_default();
        LockEntry { session, request, holder, token: 0, waiter: 0, since: Default::default() }
    }

    /// Where to decide now. What follows must not wait if it is here.
    pub(super) async fn lock_place(self: &Rc<Self>, node: &Rc<Node>, flock: bool, may_keep: bool) -> Place {
        let locks = node.locks(flock);
        let is_valid = || self.meta.session().is_some_and(|session| os::boottime() < session.valid_until);
        loop {
            let changed = locks.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            let kept_in = match &*locks.decider.borrow() {
                Decider::Cluster => Some(None),
                Decider::Changing => None,
                Decider::Mount(generation, _) => Some(Some(*generation)),
            };
            match kept_in {
                None => {}
                Some(Some(generation)) if generation == self.meta.generation() && is_valid() => {
                    return Place::Here;
                }
                // The cluster knows whether the session lives.
                Some(Some(_)) => self.return_locks(node, flock),
                Some(None) if may_keep && locks.is_worth_keeping() => self.keep_locks(node, flock),
                Some(None) => {
                    locks.remote.set(locks.remote.get() + 1);
                    return Place::Cluster(Remote { node: node.clone(), flock });
                }
            }
            changed.await;
        }
    }

    /// Releases what an owner has in a range, once nobody writes any more who may have relied on it.
    pub(super) async fn unlock(
        self: &Rc<Self>,
        node: &Rc<Node>,
        flock: bool,
        request: LockRequest,
        unlocking: &Unlocking,
    ) -> Result<(), Errno> {
        let _under_way = UnderWay::new(node, flock, request.owner, None);
        self.outlast_changes(self.node_id(node.inode)).await;
        self.flush_before_unlocking(Some(node), unlocking).await;
        let released = self.release_range(node, flock, request).await;
        if !flock {
            self.release_idle_claim(node).await;
        }
        released
    }

    pub(super) async fn release_range(
        self: &Rc<Self>,
        node: &Rc<Node>,
        flock: bool,
        request: LockRequest,
    ) -> Result<(), Errno> {
        loop {
            // Whatever the session: what is released here was taken here, and is gone with it.
            if node.locks(flock).release(&self.lock_entry(request, LockHolderInfo::default())) {
                if node.locks(flock).are_many() {
                    self.return_locks(node, flock);
                }
                return Ok(());
            }
            if let Place::Cluster(_remote) = self.lock_place(node, flock, false).await {
                return self.meta.unlock(resource_of(node.inode, flock), request).await;
            }
        }
    }

    fn keep_locks(self: &Rc<Self>, node: &Rc<Node>, flock: bool) {
        let locks = node.locks(flock);
        let (generation, asked, lost) = (self.meta.generation(), locks.asked.get(), locks.lost.get());
        locks.decide(Decider::Changing);
        let (fs, node) = (self.clone(), node.clone());
        tokio::task::spawn_local(async move {
            let kept = fs.meta.keep_locks(generation, resource_of(node.inode, flock)).await;
            let locks = node.locks(flock);
            if locks.lost.get() != lost {
                return;
            }
            let Ok(Some(holders)) = kept else {
                locks.pause();
                return locks.decide(Decider::Cluster);
            };
            locks.decide(Decider::Mount(generation, LockTable { holders, ..LockTable::default() }));
            if locks.asked.get() != asked {
                fs.return_locks(&node, flock);
            }
        });
    }

    /// Tells the cluster who holds the locks, if they are kept.
    pub(super) fn return_locks(self: &Rc<Self>, node: &Rc<Node>, flock: bool) {
        let locks = node.locks(flock);
        let (generation, holders) = match &mut *locks.decider.borrow_mut() {
            Decider::Mount(generation, table) => (*generation, std::mem::take(&mut table.holders)),
            _ => return,
        };
        locks.pause();
        self.send_locks(node, flock, generation, holders);
    }

    fn send_locks(self: &Rc<Self>, node: &Rc<Node>, flock: bool, generation: u64, holders: Vec<LockEntry>) {
        let locks = node.locks(flock);
        let lost = locks.lost.get();
        locks.decide(Decider::Changing);
        let (fs, node) = (self.clone(), node.clone());
        tokio::task::spawn_local(async move {
            let returned = fs.meta.return_locks(generation, resource_of(node.inode, flock), holders).await;
            if let Err(failure) = returned {
                tracing::warn!(inode = %node.inode, %failure, "locks that were kept were not returned");
            }
            if node.locks(flock).lost.get() == lost {
                node.locks(flock).decide(Decider::Cluster);
            }
        });
    }

    /// Waits until the locks are not kept any more: before the last descriptor's end is told.
    pub(super) async fn stop_keeping(self: &Rc<Self>, node: &Rc<Node>) {
        for flock in [false, true] {
            self.return_locks(node, flock);
            node.locks(flock).decided().await;
        }
    }

    /// The cluster asks for them, or wants to hear of pending releases before it refuses another mount.
    pub(super) fn return_for_others(self: &Rc<Self>, resource: &LockResource) {
        let (inode, flock) = match resource {
            LockResource::Posix(inode) => (*inode, false),
            LockResource::Flock(inode) => (*inode, true),
            LockResource::Named(name) => {
                tokio::task::spawn_local(self.clone().answer_for_named(name.clone()));
                return;
            }
        };
        let node = self.nodes.get(inode);
        let locks = node.locks(flock);
        locks.asked.set(locks.asked.get() + 1);
        locks.pause();
        if matches!(&*locks.decider.borrow(), Decider::Mount(..)) {
            return self.return_locks(&node, flock);
        }
        let fs = self.clone();
        tokio::task::spawn_local(async move {
            let locks = node.locks(flock);
            fs.kernel.drain_requests().await;
            locks.releases_finished().await;
            locks.decided().await;
            let is_cluster = matches!(&*locks.decider.borrow(), Decider::Cluster);
            match is_cluster {
                // An answer all the same, or the cluster would ask for ever.
                true => fs.send_locks(&node, flock, fs.meta.generation(), Vec::new()),
                false => fs.return_locks(&node, flock),
            }
        });
    }
}

/// The locks of a file, of one kind.
pub(super) fn resource_of(inode: InodeId, flock: bool) -> LockResource {
    if flock { LockResource::Flock(inode) } else { LockResource::Posix(inode) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use protocol::SessionId;

    const POSIX: LockResource = LockResource::Posix(InodeId(9));

    fn wish(owner: u64, start: u64) -> LockEntry {
        LockEntry {
            session: SessionId(1),
            request: LockRequest { owner, exclusive: true, start, end: start, pid: 1 },
            holder: LockHolderInfo::default(),
            token: 0,
            waiter: 0,
            since: Default::default(),
        }
    }

    fn kept() -> KeptLocks {
        let locks = KeptLocks::default();
        locks.decide(Decider::Mount(1, LockTable::default()));
        locks
    }

    #[test]
    fn what_is_kept_is_decided_here() {
        let locks = kept();
        assert_eq!(locks.take(&POSIX, wish(1, 5)), Ok(()));
        assert_eq!(locks.take(&POSIX, wish(2, 5)), Err(Refusal::Held));
        assert_eq!(locks.conflict(&wish(2, 5)).map(|held| held.request.owner), Some(1));
        assert_eq!(locks.conflict(&wish(2, 6)), None);
        assert!(locks.release(&wish(1, 5)));
        assert_eq!(locks.take(&POSIX, wish(2, 5)), Ok(()));
        locks.lose();
        assert!(!locks.release(&wish(2, 5)), "it is the cluster's to decide again");
    }

    #[test]
    fn more_than_are_kept_are_the_clusters() {
        let locks = kept();
        for number in 0..KEPT_MAX as u64 {
            assert_eq!(locks.take(&POSIX, wish(1, 2 * number)), Ok(()));
        }
        assert_eq!(locks.take(&POSIX, wish(1, 1_000_000)), Err(Refusal::TooMany));
    }

    #[test]
    fn pieces_that_are_left_of_a_lock_count() {
        let locks = kept();
        let mut whole = wish(1, 0);
        whole.request.end = u64::MAX;
        assert_eq!(locks.take(&POSIX, whole), Ok(()));
        for number in 0..KEPT_MAX as u64 {
            assert!(!locks.are_many());
            assert!(locks.release(&wish(1, 2 * number + 1)));
        }
        assert!(locks.are_many());
    }

    #[test]
    fn locks_are_worth_keeping_where_nobody_else_was_interested() {
        let locks = KeptLocks::default();
        (0..STREAK).for_each(|_| locks.note_granted());
        assert!(locks.is_worth_keeping());
        locks.remote.set(1);
        assert!(!locks.is_worth_keeping(), "a request at the cluster is not answered");
        locks.remote.set(0);
        locks.pause();
        (0..STREAK).for_each(|_| locks.note_granted());
        assert!(!locks.is_worth_keeping(), "somebody was just interested");
    }
}

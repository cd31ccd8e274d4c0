//! Lock delegation: the locks of a file that only this session uses.
//!
//! After a few locks that nobody else was interested in, the session asks the metadata cluster to keep the locks of the file
//! to itself (`WriteOp::KeepLocks`): from then on it decides alone, in memory, until
//!
//! * somebody else asks, or one of its own owners has to wait: then it tells the cluster who holds them
//!   (`WriteOp::ReturnLocks`), and the cluster decides again, with its queues and its search for deadlocks;
//! * the last descriptor is closed;
//! * the session ends, with which its locks end wherever they are.
//!
//! Nothing is granted here unless the session has surely not expired. While something is on its way to or from the cluster
//! nobody decides: whoever wants a lock waits for that.

use super::posix_owners::PosixOwners;
use crate::interrupt::Interrupt;
use crate::meta::{LockAsk, MetaClient};
use protocol::Errno;
use protocol::locks::{KEPT_MAX, LockTable, conflict, cut, obstacle};
use protocol::meta::{LockEntry, LockHolderInfo, LockRequest, LockResource, MetaReply, ReadOp};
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
struct KeptLocks {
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
    Session(u64, LockTable),
}

/// The locks of one class on one file.
pub(super) struct Delegation {
    meta: Rc<MetaClient>,
    resource: LockResource,
    kept: KeptLocks,
    /// Empty for flocks.
    pub(super) owners: PosixOwners,
}

/// Where a lock is decided about.
enum Place<'a> {
    Here,
    /// Until this is dropped nothing is delegated.
    Cluster(Remote<'a>),
}

/// A request at the cluster.
struct Remote<'a>(&'a KeptLocks);

impl Drop for Remote<'_> {
    fn drop(&mut self) {
        self.0.remote.update(|remote| remote - 1);
    }
}

/// A request for a lock, or the release of one, that is on its way for an owner.
pub(super) struct UnderWay {
    pub(super) locks: Rc<Delegation>,
    owner: u64,
    /// Its caller's, if that waits for a lock.
    caller: Option<Interrupt>,
}

impl Drop for UnderWay {
    fn drop(&mut self) {
        let mut under_way = self.locks.kept.under_way.borrow_mut();
        let index =
            under_way.iter().position(|(owner, caller)| *owner == self.owner && *caller == self.caller);
        under_way.swap_remove(index.expect("a request is listed until it ends"));
        drop(under_way);
        self.locks.kept.changed.notify_waiters();
    }
}

/// What keeps a lock from being granted here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Refusal {
    /// Another owner of this session has it.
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

    /// Waits until the releases that are pending now have ended, for [`RELEASE_TIMEOUT`] at most.
    async fn releases_finished(&self) {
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
    fn note_granted(&self) {
        self.streak.set(self.streak.get().saturating_add(1));
    }

    /// The session is lost, and all locks with it.
    fn lose(&self) {
        self.lost.set(self.lost.get() + 1);
        self.streak.set(0);
        self.decide(Decider::Cluster);
    }

    fn decide(&self, decider: Decider) {
        *self.decider.borrow_mut() = decider;
        self.changed.notify_waiters();
    }

    /// Takes a lock if nobody has it. Only where the place is [`Place::Here`].
    fn take(&self, resource: &LockResource, entry: LockEntry) -> Result<(), Refusal> {
        let mut decider = self.decider.borrow_mut();
        let Decider::Session(_, table) = &mut *decider else { return Err(Refusal::TooMany) };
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
        let Decider::Session(_, table) = &mut *decider else { return false };
        let LockRequest { owner, start, end, .. } = entry.request;
        table.holders = cut(std::mem::take(&mut table.holders), entry.session, owner, (start, end));
        true
    }

    /// Whether there are more than may be kept: each release of a middle part makes two of one.
    fn are_many(&self) -> bool {
        matches!(&*self.decider.borrow(), Decider::Session(_, table) if table.holders.len() > KEPT_MAX)
    }

    /// What is in the way of `wish`. Only where the place is [`Place::Here`].
    fn conflict(&self, wish: &LockEntry) -> Option<LockEntry> {
        match &*self.decider.borrow() {
            Decider::Session(_, table) => conflict(table, wish).cloned(),
            _ => None,
        }
    }
}

impl Delegation {
    pub(super) fn new(meta: Rc<MetaClient>, resource: LockResource) -> Rc<Self> {
        Rc::new(Self { meta, resource, kept: KeptLocks::default(), owners: PosixOwners::default() })
    }

    /// Lists a request of `owner` until the result is dropped. A release has no `caller`.
    pub(super) fn begin(self: &Rc<Self>, owner: u64, caller: Option<Interrupt>) -> UnderWay {
        self.kept.under_way.borrow_mut().push((owner, caller.clone()));
        UnderWay { locks: self.clone(), owner, caller }
    }

    /// Waits until nothing that was sent for this owner earlier can take away what it locks now.
    pub(super) async fn settled(&self, owner: u64) {
        self.kept.wait_until(|| !self.kept.may_lose(owner)).await;
    }

    pub(super) async fn releases_finished(&self) {
        self.kept.releases_finished().await;
    }

    /// The session is lost, and all locks with it.
    pub(super) fn lose(&self) {
        self.kept.lose();
        self.owners.clear();
    }

    fn entry(&self, request: LockRequest, holder: LockHolderInfo) -> LockEntry {
        let session = self.meta.session().map(|session| session.id).unwrap_or_default();
        LockEntry { session, request, holder, token: 0, waiter: 0, since: Default::default() }
    }

    /// Where to decide now. What follows must not wait if it is here.
    async fn place<'a>(self: &'a Rc<Self>, may_keep: bool) -> Place<'a> {
        let kept = &self.kept;
        loop {
            kept.decided().await;
            let kept_in = match &*kept.decider.borrow() {
                Decider::Session(generation, _) => Some(*generation),
                Decider::Cluster | Decider::Changing => None,
            };
            match kept_in {
                Some(generation) if generation == self.meta.generation() && self.meta.is_session_valid() => {
                    return Place::Here;
                }
                // The cluster knows whether the session lives.
                Some(_) => self.give_back(),
                None if may_keep && kept.is_worth_keeping() => self.ask_to_keep(),
                None => {
                    kept.remote.update(|remote| remote + 1);
                    return Place::Cluster(Remote(kept));
                }
            }
        }
    }

    /// The lock that is in the way of `request`, if any.
    pub(super) async fn test(self: &Rc<Self>, request: LockRequest) -> Result<Option<LockEntry>, Errno> {
        let Place::Cluster(_remote) = self.place(false).await else {
            return Ok(self.kept.conflict(&self.entry(request, LockHolderInfo::default())));
        };
        match self.meta.read(ReadOp::TestLock { resource: self.resource.clone(), request }).await? {
            MetaReply::Conflict(conflict) => Ok(conflict),
            _ => Err(crate::meta::MetaFailure::Unexpected("a lock test").into()),
        }
    }

    /// Takes a lock in the session `generation`. With `waiting` until it is free or a signal comes, else EAGAIN.
    pub(super) async fn acquire(
        self: &Rc<Self>,
        (request, holder): (LockRequest, LockHolderInfo),
        generation: u64,
        waiting: Option<&Interrupt>,
    ) -> Result<(), Errno> {
        let mut may_keep = true;
        let _remote = loop {
            let place = tokio::select! {
                biased;
                place = self.place(may_keep) => place,
                () = signal(waiting) => return Err(Errno::EINTR),
            };
            if let Place::Cluster(remote) = place {
                break remote;
            }
            if generation != self.meta.generation() {
                return Err(Errno::EIO);
            }
            match self.kept.take(&self.resource, self.entry(request, holder.clone())) {
                Ok(()) => return Ok(()),
                Err(Refusal::Held) if waiting.is_none() => return Err(Errno::EAGAIN),
                // Queues are the cluster's, and the search for deadlocks too.
                Err(Refusal::Held | Refusal::TooMany) => self.give_back(),
            }
            may_keep = false;
        };
        let ask = LockAsk { resource: self.resource.clone(), request, holder, generation: Some(generation) };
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
        self.kept.note_granted();
        Ok(())
    }

    /// Releases what an owner has in a range.
    pub(super) async fn release(self: &Rc<Self>, request: LockRequest) -> Result<(), Errno> {
        // Whatever the session: what is released here was taken here, and is gone with it.
        while !self.kept.release(&self.entry(request, LockHolderInfo::default())) {
            if let Place::Cluster(_remote) = self.place(false).await {
                return self.meta.unlock(self.resource.clone(), request).await;
            }
        }
        if self.kept.are_many() {
            self.give_back();
        }
        Ok(())
    }

    fn ask_to_keep(self: &Rc<Self>) {
        assert_eq!(self.kept.remote.get(), 0, "no request is at the cluster when a delegation begins");
        let (generation, asked, lost) = (self.meta.generation(), self.kept.asked.get(), self.kept.lost.get());
        self.kept.decide(Decider::Changing);
        let locks = self.clone();
        tokio::task::spawn_local(async move {
            let (granted, kept) =
                (locks.meta.keep_locks(generation, locks.resource.clone()).await, &locks.kept);
            if kept.lost.get() != lost {
                return;
            }
            let Ok(Some(holders)) = granted else {
                kept.pause();
                return kept.decide(Decider::Cluster);
            };
            kept.decide(Decider::Session(generation, LockTable { holders, ..LockTable::default() }));
            if kept.asked.get() != asked {
                locks.give_back();
            }
        });
    }

    /// Tells the cluster who holds the locks, if they are delegated.
    fn give_back(self: &Rc<Self>) {
        let (generation, holders) = match &mut *self.kept.decider.borrow_mut() {
            Decider::Session(generation, table) => (*generation, std::mem::take(&mut table.holders)),
            Decider::Cluster | Decider::Changing => return,
        };
        self.kept.pause();
        self.send(generation, holders);
    }

    fn send(self: &Rc<Self>, generation: u64, holders: Vec<LockEntry>) {
        let (locks, lost) = (self.clone(), self.kept.lost.get());
        self.kept.decide(Decider::Changing);
        tokio::task::spawn_local(async move {
            if let Err(failure) = locks.meta.return_locks(generation, locks.resource.clone(), holders).await {
                tracing::warn!(resource = ?locks.resource, %failure, "locks that were kept were not returned");
            }
            if locks.kept.lost.get() == lost {
                locks.kept.decide(Decider::Cluster);
            }
        });
    }

    /// Waits until the cluster decides again.
    pub(super) async fn end(self: &Rc<Self>) {
        self.give_back();
        self.kept.decided().await;
    }

    /// The cluster asks for the locks, or wants to hear of pending releases before it refuses another session. Those are all
    /// known once `unlocks` has resolved.
    pub(super) fn recall(self: &Rc<Self>, unlocks: impl Future<Output = ()> + 'static) {
        self.kept.asked.update(|asked| asked + 1);
        self.kept.pause();
        if matches!(&*self.kept.decider.borrow(), Decider::Session(..)) {
            return self.give_back();
        }
        let locks = self.clone();
        tokio::task::spawn_local(async move {
            unlocks.await;
            locks.kept.releases_finished().await;
            locks.kept.decided().await;
            let is_cluster = matches!(&*locks.kept.decider.borrow(), Decider::Cluster);
            // An answer in any case, or the cluster would ask for ever.
            if is_cluster { locks.send(locks.meta.generation(), Vec::new()) } else { locks.give_back() }
        });
    }
}

/// Resolves when a blocking caller is signalled.
pub(super) async fn signal(waiting: Option<&Interrupt>) {
    match waiting {
        Some(interrupt) => interrupt.any_signal().await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use protocol::{InodeId, SessionId};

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
        locks.decide(Decider::Session(1, LockTable::default()));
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

//! The driver of a file's [write lease](crate::core::write_lease): one task, for as long as there is a lease or a user.

use super::{Files, Node};
use crate::backoff::Backoff;
use crate::core::write_lease::{Need, Recall, Step, WriteLease};
use crate::meta::{Attempt, MetaFailure, Wait};
use crate::os;
use protocol::call::QueueTicket;
use protocol::lease::{Appended, LeaseChange, WriteMode};
use protocol::qualifier::Qualifier;
use protocol::{Errno, FileView, InodeId, Layout, MapEpoch};
use std::cell::{Cell, Ref, RefCell};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::sleep;

/// A file's write lease, and the tasks that wait for it.
pub(in crate::engine) struct Lease {
    core: RefCell<WriteLease>,
    /// Rung for users after every answer.
    progress: Notify,
    /// Rung for the driver when its plan may have changed.
    wake: Notify,
    /// Until when the driver sleeps; `None` if there is none.
    driven_until: Cell<Option<Duration>>,
    /// This session has asked for the file's attributes since it synced it last.
    is_observed: Cell<bool>,
    /// The time of the last write that returned without a commit.
    written_at: Cell<Option<protocol::Timestamp>>,
    has_overwritten: Cell<bool>,
}

/// An operation that relies on the lease until this is dropped.
pub(in crate::engine) struct Using<'a> {
    lease: &'a Lease,
    user: u64,
}

impl Drop for Using<'_> {
    fn drop(&mut self) {
        let was_whole = self.lease.get().wholes().is_none();
        self.lease.change(|core, now| core.leave(now, self.user));
        if was_whole {
            self.lease.progress.notify_waiters();
        }
    }
}

impl Lease {
    pub(super) fn new(inode: InodeId) -> Self {
        Self {
            core: RefCell::new(WriteLease::new(inode)),
            progress: Notify::new(),
            wake: Notify::new(),
            driven_until: Cell::new(None),
            is_observed: Cell::new(false),
            written_at: Cell::new(None),
            has_overwritten: Cell::new(false),
        }
    }

    /// Before any byte below the size is changed in a chunk.
    pub(in crate::engine) fn note_overwrite(&self) {
        self.has_overwritten.set(true);
    }

    /// For a commit of chunks that were written `at` that time.
    pub(in crate::engine) fn qualifier(&self, at: Option<protocol::Timestamp>) -> Option<Qualifier> {
        if self.has_overwritten.get() { at.map(Qualifier::Written) } else { Some(Qualifier::Appended(at)) }
    }

    pub(in crate::engine) fn get(&self) -> Ref<'_, WriteLease> {
        self.core.borrow()
    }

    /// Whether no other session can change the file's size or layout.
    pub(in crate::engine) fn owns_size(&self) -> bool {
        self.get().mode() >= WriteMode::Extending
    }

    /// Tells the core something, and wakes the driver if it has something to do sooner.
    pub(in crate::engine) fn change<T>(&self, change: impl FnOnce(&mut WriteLease, Duration) -> T) -> T {
        let (mut core, now) = (self.core.borrow_mut(), os::boottime());
        let result = change(&mut core, now);
        if let Some(until) = self.driven_until.get()
            && !matches!(core.plan(now, true), Step::Wait(at) if at >= until)
        {
            self.wake.notify_one();
        }
        result
    }

    async fn wait_for<T>(&self, found: impl Fn(&WriteLease) -> Option<T>) -> T {
        loop {
            let progress = self.progress.notified();
            if let Some(found) = found(&self.get()) {
                return found;
            }
            progress.await;
        }
    }

    /// Waits until no write in several parts runs. A read that begins then saw none if the number is the same in the end.
    pub(in crate::engine) async fn between_wholes(&self) -> u64 {
        self.wait_for(WriteLease::wholes).await
    }

    /// Returns when a lease that was closed or discarded is returned, or is in use again.
    pub(in crate::engine) async fn left(&self) {
        self.wait_for(|core| (!core.is_leaving()).then_some(())).await;
    }

    pub(super) fn lose(&self) {
        self.change(|core, _| core.lose());
        self.progress.notify_waiters();
    }

    /// As if the leader had granted `mode`.
    #[cfg(test)]
    pub(in crate::engine) fn assume(&self, inode: InodeId, mode: WriteMode) {
        self.change(|core, now| {
            core.sent(now, LeaseChange::new(inode, mode));
            core.granted(now, mode, 0);
        });
    }
}

/// A view that the metadata leader confirmed, and the map epoch that goes with it.
pub(in crate::engine) struct Confirmed {
    pub(in crate::engine) view: Rc<FileView>,
    pub(in crate::engine) map_epoch: MapEpoch,
}

impl Files {
    /// Whether nobody else can have changed the size or layout: this session's lease says so, and it has surely not
    /// expired.
    pub(in crate::engine) fn is_surely_held(&self, node: &Node, view: &FileView) -> bool {
        node.lease.owns_size()
            && view.layout == Layout::Chunks
            && node.view().is_some_and(|now| now.data_revision == view.data_revision)
            && self.meta.is_session_valid()
    }

    /// The view as of now; the one at hand if its number is `known` and still current.
    pub(in crate::engine) async fn fetch_view(&self, node: &Node, known: u64) -> Result<Rc<FileView>, Errno> {
        Ok(self.confirm_view(node, known).await?.view)
    }

    pub(in crate::engine) async fn confirm_view(&self, node: &Node, known: u64) -> Result<Confirmed, Errno> {
        loop {
            // Under `known` 0 the server always sends one.
            let at_hand = node.view().filter(|view| view.data_revision == known);
            let known = at_hand.as_ref().map_or(0, |view| view.data_revision);
            let (view, map_epoch) = self.meta.confirm(node.inode, known).await?;
            self.data.note_epoch(map_epoch);
            if let Some(view) = view.map(|view| node.note_view(view)).or(at_hand) {
                return Ok(Confirmed { view, map_epoch });
            }
        }
    }

    /// Waits until the lease covers `need`, acquiring it if necessary. `generation`: when the operation began.
    pub(in crate::engine) async fn use_lease<'a>(
        self: &Rc<Self>,
        node: &'a Node,
        need: Need,
        generation: u64,
    ) -> Result<Using<'a>, Errno> {
        let check = || if self.meta.generation() == generation { Ok(()) } else { Err(Errno::EIO) };
        check()?;
        if need != Need::Read && self.meta.is_stopped() {
            return Err(Errno::EROFS);
        }
        let lease = &node.lease;
        let using = Using { lease, user: lease.change(|core, now| core.enter(now, need)) };
        if node.writers.get() == 0 {
            // A reader, or pages of a file that is closed.
            lease.change(|core, _| core.close());
        }
        if need != Need::Truncate {
            self.drive_lease(node);
        }
        lease.wait_for(|core| core.admission(using.user)).await?;
        check().map(|()| using)
    }

    /// Keeps the exclusive lease while `work` runs. That is given a future which resolves when it has to end.
    pub(crate) async fn hold_for_pages<T>(
        self: &Rc<Self>,
        inode: InodeId,
        work: impl AsyncFnOnce(Pin<&mut dyn Future<Output = ()>>) -> T,
    ) -> Result<T, Errno> {
        let node = self.nodes.get(inode);
        let using = self.use_lease(&node, Need::Pages, self.meta.generation()).await?;
        let recalled = pin!(node.lease.wait_for(|core| core.wants_pages(using.user).then_some(())));
        Ok(work(recalled).await)
    }

    /// As [`use_lease`](Self::use_lease) for a need that includes the size, with the current view. Under the exclusive gate.
    pub(in crate::engine) async fn use_size<'a>(
        self: &Rc<Self>,
        node: &'a Node,
        need: Need,
        generation: u64,
    ) -> Result<(Using<'a>, Rc<FileView>), Errno> {
        let using = self.use_lease(node, need, generation).await?;
        match node.view() {
            Some(view) => Ok((using, view)),
            None => Ok((using, self.fetch_view(node, 0).await?)),
        }
    }

    /// Whether a write under `view` may leave its commit for later: asked before and after it.
    pub(in crate::engine) fn may_defer(&self, node: &Node, view: &FileView) -> bool {
        node.lease.get().mode() == WriteMode::Exclusive && self.is_surely_held(node, view)
    }

    /// A write returns now, without a commit.
    pub(in crate::engine) fn defer(&self, node: &Node, append: Option<Appended>) {
        node.lease.written_at.set(self.time_of_round(node.inode).or_else(|| self.meta.write_time()));
        node.lease.change(|core, now| core.defer(now, append));
    }

    /// Returns when every write that returned so far is committed. `false` if they all were.
    pub(in crate::engine) async fn settle_writes(&self, node: &Node) -> bool {
        let writes = node.lease.change(|core, _| core.flush());
        let is_open = !node.lease.get().is_committed(writes);
        node.lease.wait_for(|core| core.is_committed(writes).then_some(())).await;
        is_open
    }

    /// Before attributes are read or set: as [`settle_writes`](Self::settle_writes), for buffered writes too.
    pub(in crate::engine) async fn settle_inode(self: &Rc<Self>, inode: InodeId) -> bool {
        let Some(node) = self.nodes.find(inode) else { return false };
        node.lease.is_observed.set(true);
        self.drain(inode).await | self.settle_writes(&node).await
    }

    /// Whether the committed attributes show all that was written under the file's write lease.
    pub(crate) fn is_settled(&self, inode: InodeId) -> bool {
        self.nodes.find(inode).is_some_and(|node| node.lease.get().is_settled())
            && self.buffers.borrow().size(inode, 0) == 0
    }

    /// The file's size, if this session knows it without committing its writes.
    pub(crate) fn held_size(&self, inode: InodeId) -> Option<u64> {
        let node = self.nodes.find(inode).filter(|node| node.resizes.get() == 0)?;
        let view = node.view().filter(|view| self.may_defer(&node, view))?;
        Some(self.size(inode, view.attr.size))
    }

    /// The file's size, if a lease tells it.
    pub(crate) fn leased_size(&self, inode: InodeId) -> Option<u64> {
        let view =
            self.nodes.find(inode)?.view().filter(|view| self.meta.is_view_leased(inode, view.data_revision));
        self.held_size(inode).or(view.map(|view| self.size(inode, view.attr.size)))
    }

    /// The data is being synced. A program that calls `stat` between syncs will again: the commit is on its way by then.
    pub(super) fn settle_ahead(&self, node: &Node) {
        if node.lease.is_observed.take() {
            node.lease.change(|core, _| core.flush());
        }
    }

    /// The writes of every file.
    pub(in crate::engine) async fn settle_all(&self) {
        for node in self.nodes.all() {
            self.settle_writes(&node).await;
        }
    }

    pub(in crate::engine) fn recall_lease(self: &Rc<Self>, inode: InodeId, recall: Recall) {
        let node = self.nodes.get(inode);
        node.lease.change(|core, _| core.recall(recall));
        node.lease.progress.notify_waiters();
        self.drive_lease(&node);
    }

    fn drive_lease(self: &Rc<Self>, node: &Node) {
        if node.lease.driven_until.get().is_none() {
            node.lease.driven_until.set(Some(Duration::ZERO));
            tokio::task::spawn_local(self.clone().drive(self.nodes.get(node.inode)));
        }
    }

    async fn drive(self: Rc<Self>, node: Rc<Node>) {
        let (lease, mut backoff) = (&node.lease, Backoff::short());
        // An acquisition that the leader did not execute.
        let mut refused: Option<Refused> = None;
        let mut ticket = None;
        loop {
            let now = os::boottime();
            let step = lease.get().plan(now, refused.is_none());
            match step {
                Step::Rest => return lease.driven_until.set(None),
                Step::Send(change) => {
                    lease.driven_until.set(Some(Duration::ZERO));
                    if let Some(again) = self.exchange(&node, change, &mut ticket, &mut backoff).await {
                        refused = Some(again);
                    }
                    lease.progress.notify_waiters();
                }
                Step::Wait(until) => {
                    lease.driven_until.set(Some(until));
                    tokio::select! {
                        biased;
                        () = Refused::over(refused.as_ref()) => refused = None,
                        () = lease.wake.notified() => {}
                        () = sleep(until.saturating_sub(now)) => {}
                    }
                }
            }
        }
    }

    /// Sends one change. An acquisition is tried once, so that recalls are served while it waits.
    async fn exchange(
        self: &Rc<Self>,
        node: &Node,
        change: LeaseChange,
        ticket: &mut Option<QueueTicket>,
        backoff: &mut Backoff,
    ) -> Option<Refused> {
        let (lease, generation) = (&node.lease, self.meta.generation());
        let written_at = lease.written_at.get().filter(|_| change.written);
        let qualifier = lease.qualifier(written_at).filter(|_| change.written || change.appended.is_some());
        self.review_blocks(node.inode);
        let is_acquisition = lease.core.borrow_mut().sent(os::boottime(), change);
        // Users of an acquisition are still waiting, and a return leaves their place in the queue alone.
        let mut own_ticket = None;
        let ticket = if is_acquisition { ticket } else { &mut own_ticket };
        loop {
            let attempt = self.meta.change_lease(generation, (change, qualifier), ticket.take()).await;
            if self.meta.generation() != generation {
                return None;
            }
            let refused = match attempt {
                Ok(Attempt::Done((grant, stamp))) => {
                    self.data.set_stamp(generation, node.inode, stamp);
                    *backoff = Backoff::short();
                    node.inline_limit.set(grant.inline_limit);
                    grant.view.into_iter().for_each(|view| _ = node.note_view(view));
                    lease.core.borrow_mut().granted(os::boottime(), grant.mode, grant.reach);
                    return None;
                }
                Ok(Attempt::Queued(wait)) => {
                    *ticket = Some(wait.ticket);
                    Refused::Queued(wait)
                }
                Ok(Attempt::Busy) => Refused::Busy(tokio::time::Instant::now() + backoff.step()),
                Err(failure) => {
                    self.note_refusal(node, change, &failure);
                    lease.core.borrow_mut().refused(os::boottime(), Some(failure.into()));
                    return None;
                }
            };
            if is_acquisition {
                lease.core.borrow_mut().refused(os::boottime(), None);
                return Some(refused);
            }
            Refused::over(Some(&refused)).await;
        }
    }

    fn note_refusal(&self, node: &Node, change: LeaseChange, failure: &MetaFailure) {
        if change.written {
            tracing::warn!(inode = %node.inode, %failure, "times or the size were not committed");
        }
        if change.appended.is_some_and(|appended| appended.end > 0) {
            self.note_losses([node.inode]);
        }
    }
}

/// Why a change has to be repeated.
enum Refused {
    Queued(Wait),
    /// For something else than a lease, until then.
    Busy(tokio::time::Instant),
}

impl Refused {
    async fn over(refused: Option<&Self>) {
        match refused {
            Some(Self::Queued(wait)) => wait.woken().await,
            Some(Self::Busy(until)) => tokio::time::sleep_until(*until).await,
            None => std::future::pending().await,
        }
    }
}

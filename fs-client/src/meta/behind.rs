//! The driver of [write-behind](crate::core::behind): deferring changes, sending batches, and the barriers before everything else.

use super::tails::Tails;
use super::{Attempt, MetaClient, MetaFailure, Qualified};
use crate::backoff::Backoff;
use crate::core::behind::{Behind, Dropped, Extents, Prediction, Staged, Step, Usage, Verdict};
use crate::core::cache::{Order, Targets};
use crate::{os, simulation};
use bytes::Bytes;
use protocol::batch::{Batch, Batched};
use protocol::call::{Call, Reply, Request};
use protocol::handle::Purpose;
use protocol::meta::{MetaReply, ReadOp, WriteOp};
use protocol::terms::{Extras, Terms};
use protocol::{Attr, InodeId, PoolId, Timestamp};
use std::cell::{Cell, Ref, RefCell};
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::{Mutex, Notify};
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};

/// A change asks for leases this often at most: for its directories, then for its entries.
const ASKS_MAX: u32 = 2;
/// After this many obstacles a change is sent synchronously.
const TRIES_MAX: u32 = 8;
/// How long the log waits for the leader to name a path.
const PATH_TIMEOUT: Duration = Duration::from_secs(30);

/// The core, and the tasks that wait for it.
#[derive(Default)]
pub(super) struct Deferring {
    core: RefCell<Behind>,
    /// Rung when a batch or a synchronous change has ended.
    progress: Notify,
    /// Rung when the sender has something to do before `sleeps_until`.
    wake: Notify,
    sleeps_until: Cell<Duration>,
    /// Changes of locks pass their barriers one at a time, in order of arrival.
    lock_turn: Mutex<()>,
    pub(super) tails: Tails,
}

impl Deferring {
    pub(super) fn get(&self) -> Ref<'_, Behind> {
        self.core.borrow()
    }

    /// Tells the core something, and wakes the sender if it has something to do sooner.
    pub(super) fn change<T>(&self, change: impl FnOnce(&mut Behind) -> T) -> T {
        let mut core = self.core.borrow_mut();
        let result = change(&mut core);
        if core.is_due_before(self.sleeps_until.get()) {
            self.sleeps_until.set(Duration::ZERO);
            self.wake.notify_one();
        }
        result
    }

    pub(super) fn begin_change<'a>(&'a self, targets: &'a Targets) -> Changing<'a> {
        self.change(|core| core.begin_change(targets));
        Changing(self, targets)
    }
}

/// A synchronous change that keeps its inodes from being changed in the stream until this is dropped.
pub(super) struct Changing<'a>(&'a Deferring, &'a Targets);

impl Drop for Changing<'_> {
    fn drop(&mut self) {
        self.0.change(|core| core.end_change(self.1));
        self.0.progress.notify_waiters();
    }
}

impl MetaClient {
    /// From now on changes are deferred where leases allow.
    pub(crate) fn enable_write_behind(self: &Rc<Self>) {
        if !self.writes_behind() {
            self.behind.change(Behind::enable);
            spawn_local(self.clone().send_batches());
        }
    }

    pub(crate) fn writes_behind(&self) -> bool {
        self.behind.get().is_enabled()
    }

    pub(crate) fn behind_usage(&self) -> Option<Usage> {
        self.writes_behind().then(|| self.behind.get().usage())
    }

    /// The copies of leased inodes, unless the session may have expired or been evicted.
    pub(super) fn copies(&self) -> Option<Ref<'_, Behind>> {
        let end = |session: super::Session| session.valid_until.min(self.cache.borrow().horizon());
        let is_valid = || self.session().is_some_and(|session| os::boottime() < end(session));
        Some(self.behind.get()).filter(|core| core.is_enabled() && is_valid())
    }

    /// Waits for a batch. Fails if the session is lost first.
    pub(super) async fn commit_batch(&self, batch: u64) -> Result<(), MetaFailure> {
        let generation = self.generation();
        while !self.behind.get().is_committed(batch) {
            let progress = self.behind.progress.notified();
            self.behind.change(|core| core.hurry(batch));
            progress.await;
            if self.generation() != generation {
                return Err(MetaFailure::SessionLost);
            }
        }
        Ok(())
    }

    /// Waits for an inode's deferred changes without hurrying them.
    pub(crate) async fn outlast_deferred(&self, inode: InodeId) {
        let batch = self.behind.get().last_batch(inode);
        while !self.behind.get().is_committed(batch) {
            self.behind.progress.notified().await;
        }
    }

    /// Waits until every change that has returned is committed.
    pub(crate) async fn commit_deferred(&self) -> Result<(), MetaFailure> {
        let batch = self.behind.get().newest_batch();
        self.commit_batch(batch).await
    }

    /// The barrier before a synchronous change.
    pub(super) async fn before_change<'a>(
        &'a self,
        targets: &'a Targets,
    ) -> Result<Option<Changing<'a>>, MetaFailure> {
        if !self.writes_behind() || targets.order() == Order::None {
            return Ok(None);
        }
        let _turn = match targets.order() {
            Order::Locks | Order::Everything => Some(self.behind.lock_turn.lock().await),
            _ => None,
        };
        if let (Order::Everything, Some(buffers)) = (targets.order(), self.buffer_owner()) {
            buffers.drain_writes().await;
        }
        let changing = self.behind.begin_change(targets);
        self.commit_deferred().await?;
        if !targets.names().is_empty() {
            self.announce_leased_handles();
        }
        Ok(Some(changing))
    }

    /// This has to precede a change that may remove a name.
    pub(super) fn announce_leased_handles(&self) {
        self.announce_handles(|inode| {
            let core = self.behind.get();
            core.has_lease(inode) || core.is_creating(inode)
        });
    }

    /// Tells the leader of handles that were opened under write-behind leases.
    fn announce_handles(&self, is_meant: impl Fn(InodeId) -> bool) {
        for (handle, inode) in self.state.borrow().handles.iter().filter(|(_, inode)| is_meant(**inode)) {
            self.cache.borrow_mut().announce(*inode, *handle);
        }
        self.send_releases();
    }

    fn may_use_leases(&self, generation: Option<u64>) -> bool {
        self.copies().is_some()
            && !self.is_stopped()
            && generation.is_none_or(|generation| generation == self.generation())
    }

    /// Repeats `decide` while its obstacles can be removed. Nothing is awaited after it has succeeded.
    async fn clear_way<T>(
        &self,
        generation: Option<u64>,
        decide: impl Fn(&mut Behind, Duration, bool) -> Result<T, Verdict>,
    ) -> Result<Option<T>, MetaFailure> {
        let mut asks = 0;
        for _ in 0..TRIES_MAX {
            if !self.may_use_leases(generation) {
                break;
            }
            let progress = self.behind.progress.notified();
            match self.behind.change(|core| decide(core, os::boottime(), asks < ASKS_MAX)) {
                Ok(decided) => return Ok(Some(decided)),
                Err(Verdict::Synchronous) => break,
                Err(Verdict::Changing) => progress.await,
                Err(Verdict::Asked(batch)) => {
                    asks += 1;
                    self.commit_batch(batch).await?;
                }
                // It notes the answer. An error is the change's to meet.
                Err(Verdict::Unknown((parent, name))) => drop(self.lookup(parent, name).await),
            }
        }
        Ok(None)
    }

    /// Acknowledges a change without the leader if leases allow, or else as a batch's tail. A creation's handle is open
    /// afterwards.
    pub(crate) async fn defer(
        &self,
        generation: Option<u64>,
        change: &Qualified,
    ) -> Result<Option<MetaReply>, MetaFailure> {
        let Qualified { op, qualifier, preconditions, .. } = change;
        self.check_privilege(op)?;
        // A reference is announced with the batch, if the kernel has not dropped it by then.
        let is_open = |inode| {
            let handles = &self.state.borrow().handles;
            handles.iter().any(|(handle, open)| *open == inode && Purpose::of(*handle) != Purpose::Reference)
        };
        let deferring = self.clear_way(generation, |core, now, may_ask| {
            core.defer(now, (op, *qualifier, preconditions), may_ask, is_open)
        });
        let Some(prediction) = deferring.await? else {
            return if self.may_use_leases(generation) {
                Box::pin(self.behind.tails.submit(self, change)).await
            } else {
                Ok(None)
            };
        };
        self.follow_prediction(&prediction);
        if let (WriteOp::Create { handle: Some(handle), .. }, Some(attr)) = (op, prediction.attr) {
            self.cover_handle(attr.inode, *handle);
        }
        self.commit_batch(prediction.barrier).await?;
        Ok(Some(match (op, prediction.attr) {
            (WriteOp::Setattr { .. }, Some(attr)) => MetaReply::Attr(attr),
            (_, attr) => attr.map_or(MetaReply::Done, MetaReply::Entry),
        }))
    }

    fn follow_prediction(&self, prediction: &Prediction) {
        let lent = self.cache.borrow_mut().predict(os::boottime(), prediction);
        self.drop_attributes(lent);
    }

    pub(super) fn cover_handle(&self, inode: InodeId, handle: u64) {
        self.cache.borrow_mut().cover_handle(inode, handle);
        self.state.borrow_mut().handles.insert(handle, inode);
    }

    /// Opens a leased file without the leader. `false` if it is not.
    pub(crate) fn open_leased(&self, inode: InodeId, handle: u64) -> bool {
        let may_open = self.copies().is_some_and(|copies| copies.may_open(inode));
        if may_open {
            self.cover_handle(inode, handle);
        }
        may_open
    }

    /// The size of a leased inline file, and those of its bytes in this range that are stored.
    pub(crate) fn read_leased(&self, inode: InodeId, offset: u64, length: u32) -> Option<(u64, Bytes)> {
        let copies = self.copies()?;
        let (size, bytes) = copies.inline(inode)?;
        let rest = bytes.get(usize::try_from(offset).unwrap_or(usize::MAX)..).unwrap_or_default();
        Some((size, Bytes::copy_from_slice(&rest[..rest.len().min(length as usize)])))
    }

    /// For how long the kernel may use these attributes, if a write-behind lease decides that.
    pub(super) fn lend_leased_attr(&self, now: Duration, attr: &Attr) -> Option<Duration> {
        let copies = self.copies()?;
        if copies.is_buffered(attr.inode) || copies.is_brief(now, attr.inode) {
            return Some(Duration::ZERO);
        }
        let is_current = copies.attr(attr.inode)?.0 == *attr;
        Some(if is_current { self.cache.borrow_mut().cover_attr(now, attr.inode) } else { Duration::ZERO })
    }

    /// The size of a file without its buffer, if a write may be buffered. That has to happen before the next `await`.
    /// `place` is as for [`Behind::may_buffer`].
    pub(crate) async fn may_buffer(
        &self,
        generation: u64,
        inode: InodeId,
        place: impl Fn(u64) -> (u64, u64),
    ) -> Result<Option<u64>, MetaFailure> {
        self.clear_way(Some(generation), |core, now, may_ask| core.may_buffer(now, inode, may_ask, &place))
            .await
    }

    /// The lease is kept, and the window counts, from the oldest write that is only in the file's buffer.
    pub(crate) fn set_buffered(&self, inode: InodeId, since: Option<Duration>) {
        self.behind.change(|core| core.set_buffered(inode, since));
    }

    /// Moves buffered writes into the stream if the file stays inline. Otherwise they are left.
    pub(crate) fn defer_inline(
        &self,
        inode: InodeId,
        extents: &mut Extents,
        written_at: Option<Timestamp>,
    ) -> bool {
        let takes = self.behind.get().takes_inline(inode, extents);
        if takes {
            let extents = std::mem::take(extents);
            self.follow_prediction(
                &self.behind.change(|core| core.write_inline(os::boottime(), inode, (extents, written_at))),
            );
        }
        takes
    }

    /// Up to which size a file's buffered writes could be staged.
    pub(crate) fn stageable_bytes(&self, inode: InodeId) -> usize {
        self.behind.get().stageable_bytes(inode)
    }

    /// Moves the size of a new file into the stream, if it [can be staged](Behind::stage). The caller has to write its bytes, and
    /// to [say so](Self::end_staged_write).
    pub(crate) fn stage(
        &self,
        inode: InodeId,
        writes: (&mut Extents, Option<Timestamp>),
        is_served: impl FnOnce(PoolId) -> bool,
    ) -> Option<Staged> {
        let (staged, prediction) =
            self.behind.change(|core| core.stage(os::boottime(), inode, writes, is_served))?;
        self.follow_prediction(&prediction);
        Some(staged)
    }

    /// Later changes build on a staged file, so none may arrive if that was not written.
    pub(crate) fn end_staged_write(&self, generation: u64, batch: u64, written: Result<(), String>) {
        match written {
            _ if self.generation() != generation => {}
            Ok(()) => self.behind.change(|core| core.staged_file_written(batch)),
            Err(why) => {
                self.lose_session(&format!("data servers did not take a file that was closed ({why})"))
            }
        }
    }

    /// See [`Behind::defer_sync`].
    pub(crate) fn defer_sync(&self, inode: InodeId, losses: u64) -> bool {
        self.behind.change(|core| core.defer_sync(inode, losses))
    }

    /// Gives back the right to stage files, so that the session's end leaves the leader nothing to look for.
    pub(crate) async fn end_staging(&self) {
        let _ = self.commit_batch(self.behind.change(Behind::end_staging)).await;
    }

    /// Whether a leased file with bytes up to `end` is small enough to be inline.
    pub(crate) fn stays_inline(&self, inode: InodeId, end: u64) -> bool {
        self.behind.get().stays_inline(inode, end)
    }

    /// The time of a write that returns now and is committed later.
    pub(crate) fn write_time(&self) -> Option<Timestamp> {
        self.behind.core.borrow_mut().write_time(os::boottime())
    }

    /// What a loss of the session would drop now.
    pub(crate) fn uncommitted(&self) -> Dropped {
        self.behind.get().uncommitted()
    }

    pub(crate) fn note_sync(&self, inode: InodeId) {
        if self.writes_behind() {
            self.behind.change(|core| core.note_sync(os::boottime(), inode));
        }
    }

    pub(super) fn return_write_behind(&self, inode: Option<InodeId>) {
        let buffered = self.behind.change(|core| core.recall(os::boottime(), inode));
        if let Some(buffers) = self.buffer_owner() {
            buffered.into_iter().for_each(|inode| buffers.clone().start_drain(inode));
        }
    }

    async fn send_batches(self: Rc<Self>) {
        while !self.closing.get() {
            let now = os::boottime();
            let step = self.behind.core.borrow_mut().poll(now);
            match step {
                Step::Send(batch, extras) => self.send_batch(batch, extras).await,
                Step::Wait(until) => {
                    self.behind.sleeps_until.set(until);
                    let _ = timeout(until.saturating_sub(now), self.behind.wake.notified()).await;
                }
                Step::Rest => {
                    self.behind.sleeps_until.set(Duration::MAX);
                    self.behind.wake.notified().await;
                }
            }
            self.behind.sleeps_until.set(Duration::ZERO);
        }
    }

    /// Returns when the batch is committed or the session is lost.
    async fn send_batch(self: &Rc<Self>, mut batch: Batch, extras: Extras) {
        let (generation, mut backoff, mut ticket) = (self.generation(), Backoff::short(), None);
        let replacements = self.behind.get().replacements();
        if !replacements.is_empty() {
            let synced = match self.buffer_owner() {
                Some(owner) => owner.sync_replacements(replacements, generation).await,
                None => Err("the client ends".to_owned()),
            };
            if self.generation() != generation {
                return;
            } else if let Err(why) = synced {
                return self
                    .break_stream(&format!("a file that replaces another was not synced ({why})"))
                    .await;
            }
        }
        if !batch.returns.is_empty() {
            let returned: std::collections::BTreeSet<_> =
                batch.returns.iter().map(|(inode, _)| *inode).collect();
            self.announce_handles(|inode| returned.contains(&inode));
            let (cache, now) = (self.cache.borrow(), os::boottime());
            batch.returns.iter_mut().for_each(|(inode, kept)| *kept = cache.parts_in_use(now, *inode));
        }
        if self.behind.tails.send(self, generation, &batch, &extras).await {
            return;
        }
        loop {
            let call = |sequence, low_water| {
                let (batch, extras) = (batch.clone(), extras.clone());
                Call::new(Request::ExtendedBatch { sequence, low_water, batch, extras }, ticket)
            };
            let done = |reply| matches!(reply, Reply::BatchedWithTerms(..)).then_some(());
            match self.attempt(Some(generation), Targets::batch(), call, done).await {
                Ok(Attempt::Done(())) => return,
                Ok(Attempt::Busy) => backoff.wait().await,
                Ok(Attempt::Queued(wait)) => {
                    ticket = Some(wait.ticket);
                    wait.woken().await;
                }
                Err(_) if self.generation() != generation => return,
                Err(failure) => {
                    assert!(simulation::machine().is_none(), "a batch was refused: {failure}");
                    return self
                        .break_stream(&format!("the leader did not take deferred changes ({failure})"))
                        .await;
                }
            }
        }
    }

    /// Ends the session. Later changes build on the batch in flight, so none may arrive.
    async fn break_stream(&self, why: &str) {
        let (generation, mut backoff) = (self.generation(), Backoff::short());
        self.lose_session(why);
        while self.generation() == generation && !self.closing.get() {
            sleep(backoff.step()).await;
        }
    }

    /// The batch in flight has its answer.
    pub(super) fn batch_committed(&self, batched: &Batched, terms: &Terms) {
        self.note_fence(batched.stamp.fence);
        let committed =
            self.behind.change(|core| core.committed(os::boottime(), self.attachments(), (batched, terms)));
        committed
            .settled
            .iter()
            .for_each(|inode| self.cache.borrow_mut().settle(*inode, batched.stamp.number));
        if committed.is_mispredicted {
            assert!(simulation::machine().is_none(), "committed attributes differ from the predicted ones");
            tracing::error!(
                "committed attributes differ from those that programs have seen; please report this"
            );
        }
        self.behind.progress.notify_waiters();
    }

    /// The session is lost: what was deferred is dropped, and reported.
    pub(super) fn lose_deferred(&self) {
        let dropped = self.behind.change(Behind::lose);
        self.behind.tails.lose();
        self.behind.progress.notify_waiters();
        if let Some(buffers) = self.buffer_owner().filter(|_| !dropped.inodes.is_empty()) {
            buffers.lose_changes(dropped);
        }
    }

    /// An inode's path from the root of the cluster, if the leader names one in time.
    pub(crate) async fn path_within(&self, inode: InodeId, patience: Duration) -> Option<Vec<u8>> {
        match timeout(patience, self.read(ReadOp::Path(inode))).await {
            Ok(Ok(MetaReply::Bytes(path))) => Some(path),
            _ => None,
        }
    }

    /// An inode's path for the log.
    pub(crate) async fn describe(&self, inode: InodeId) -> String {
        let path = self.path_within(inode, PATH_TIMEOUT).await;
        path.map_or_else(|| format!("(inode {inode})"), |path| protocol::text::escape(&path).to_string())
    }
}

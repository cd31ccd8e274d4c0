//! Sends a session's changes in order, and repeats each until it has its final answer.

use super::link::SessionLink;
use super::ordered::{ORDERED_MAX, Outcome, Verdict, failure_of};
use super::{Attachment, MetaClient, MetaFailure, Qualified, Wait};
use crate::backoff::Backoff;
use crate::core::cache::Targets;
use crate::interrupt::Interrupt;
use futures_util::future::LocalBoxFuture;
use protocol::call::{Call, QueueTicket, Reply, Request, Response};
use protocol::lease::{LeaseChange, WriteGrant};
use protocol::meta::{MetaError, MetaReply, MetaRequest, WriteOp};
use protocol::transport::rpc::RpcError;
use protocol::{Errno, FileView, InodeId};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Waker};
use std::time::Duration;

/// A queued change asks this often whether its caller still wants it.
const RECONSIDER_EVERY: Duration = Duration::from_millis(10);

/// How one attempt at a change ended.
pub(crate) enum Attempt<T> {
    Done(T),
    /// Not executed: another session's lease is in the way.
    Queued(Wait),
    /// Not executed for another reason that passes.
    Busy,
}

impl MetaClient {
    /// Changes something, exactly once.
    pub async fn write(self: &Rc<Self>, op: WriteOp) -> Result<MetaReply, MetaFailure> {
        self.write_in(None, op).await
    }

    /// Changes something, exactly once, and only as part of what began in `generation`.
    pub(crate) async fn write_in(
        self: &Rc<Self>,
        generation: Option<u64>,
        op: WriteOp,
    ) -> Result<MetaReply, MetaFailure> {
        self.write_qualified(generation, op.into()).await
    }

    pub(crate) fn write_qualified(
        self: &Rc<Self>,
        generation: Option<u64>,
        change: Qualified,
    ) -> LocalBoxFuture<'_, Result<MetaReply, MetaFailure>> {
        Box::pin(async move {
            let reply = self.write_unless(generation, change, || false).await?;
            Ok(reply.expect("it is never given up"))
        })
    }

    /// As [`write_in`](Self::write_in), but `None` once `give_up` says so while the change waits unexecuted.
    pub(crate) async fn write_unless(
        self: &Rc<Self>,
        generation: Option<u64>,
        change: Qualified,
        give_up: impl Fn() -> bool,
    ) -> Result<Option<MetaReply>, MetaFailure> {
        if self.writes_behind()
            && change.is_deferrable()
            && let Some(reply) = self.defer(generation, &change).await?
        {
            return Ok(Some(reply));
        }
        let (mut backoff, mut ticket) = (Backoff::short(), None);
        let check_wanted = || change.caller.as_ref().map_or(Ok(()), Interrupt::check_wanted);
        loop {
            if let Some(caller) = &change.caller {
                self.await_leader(caller).await?;
            }
            match self.write_once(generation, &change, ticket.take()).await? {
                Attempt::Done(reply) => return Ok(Some(reply)),
                Attempt::Busy => backoff.wait().await,
                Attempt::Queued(wait) => {
                    ticket = Some(wait.ticket);
                    while tokio::time::timeout(RECONSIDER_EVERY, wait.woken()).await.is_err() {
                        check_wanted()?;
                        if give_up() {
                            return Ok(None);
                        }
                    }
                }
            }
            if give_up() {
                return Ok(None);
            }
        }
    }

    /// Keeps a change back while no leader could take it, so that it can be withdrawn. It goes on if the session ends.
    pub(crate) async fn await_leader(&self, caller: &Interrupt) -> Result<(), Errno> {
        let generation = self.generation();
        while !self.is_reachable() && self.generation() == generation {
            caller.check_wanted()?;
            tokio::time::sleep(RECONSIDER_EVERY).await;
        }
        Ok(())
    }

    /// As [`write_in`](Self::write_in), but asks once: `None` if something of another session is in the way.
    pub(crate) async fn write_or_busy(
        self: &Rc<Self>,
        generation: u64,
        op: WriteOp,
    ) -> Result<Option<MetaReply>, MetaFailure> {
        match self.write_once(Some(generation), &op.into(), None).await? {
            Attempt::Done(reply) => Ok(Some(reply)),
            Attempt::Queued(_) | Attempt::Busy => Ok(None),
        }
    }

    /// Asks once for a change of this session's write lease on a file.
    pub(crate) async fn change_lease(
        self: &Rc<Self>,
        generation: u64,
        (change, qualifier): (LeaseChange, Option<protocol::qualifier::Qualifier>),
        ticket: Option<QueueTicket>,
    ) -> Result<Attempt<(WriteGrant, u64)>, MetaFailure> {
        let call = |sequence, low_water| {
            Call::new(Request::ChangeLease { sequence, low_water, change }, ticket).qualified(qualifier)
        };
        let done = |reply| match reply {
            Reply::Leased(grant, _) => Some((grant, 0)),
            Reply::LeasedWithStamp(grant, _, stamp) => Some((grant, stamp)),
            _ => None,
        };
        self.attempt(Some(generation), Targets::inode(change.inode), call, done).await
    }

    /// As [`write_in`](Self::write_in) for an operation that opens `handle`: from now on the handle is named to
    /// every new leader.
    pub(crate) async fn write_opening(
        self: &Rc<Self>,
        generation: u64,
        handle: u64,
        op: WriteOp,
    ) -> Result<FileView, MetaFailure> {
        self.create_open(generation, handle, op.into()).await
    }

    pub(crate) async fn create_open(
        self: &Rc<Self>,
        generation: u64,
        handle: u64,
        change: Qualified,
    ) -> Result<FileView, MetaFailure> {
        let attachments = self.attachments();
        let view = match self.write_qualified(Some(generation), change).await? {
            MetaReply::Opened(view) => view,
            _ => return Err(MetaFailure::Unexpected("a creation")),
        };
        self.state.borrow_mut().handles.insert(handle, view.attr.inode);
        if self.attachments() == attachments {
            return Ok(view);
        }
        // Another leader may have answered from what its predecessor executed.
        Ok(self.open_at_leader(view.attr.inode, handle).await?.0)
    }

    /// Closes a handle; returns when that is acknowledged or the session is lost.
    pub async fn close_file(self: &Rc<Self>, inode: InodeId, handle: u64, release_hold: bool) {
        self.state.borrow_mut().handles.remove(&handle);
        self.behind.change(|core| core.note_close(crate::os::boottime(), inode));
        let is_local = self.cache.borrow_mut().close(inode, handle);
        if self.session().is_none() || (is_local && !release_hold) {
            return;
        }
        if self.is_close_busy(inode, handle, release_hold).await {
            // In the background, as the lease may be this session's own.
            let (client, mut backoff) = (self.clone(), Backoff::short());
            tokio::task::spawn_local(async move {
                while client.session().is_some() && client.is_close_busy(inode, handle, false).await {
                    backoff.wait().await;
                }
            });
        }
    }

    /// Sends a close. True if a lease is in its way, so that a removed file is still pinned.
    async fn is_close_busy(self: &Rc<Self>, inode: InodeId, handle: u64, release_hold: bool) -> bool {
        let request = MetaRequest::CloseFile { inode, handle, release_hold }.into();
        let (position, answer) = self.state.borrow_mut().ordered.push(request);
        self.transmit(position);
        let Ok(Outcome::Answered(Err(error))) = answer.await else { return false };
        tracing::debug!(%inode, handle, %error, "the metadata server did not close a handle");
        error == MetaError::Busy
    }

    pub(super) async fn write_once(
        self: &Rc<Self>,
        generation: Option<u64>,
        change: &Qualified,
        ticket: Option<QueueTicket>,
    ) -> Result<Attempt<MetaReply>, MetaFailure> {
        let call = |sequence, low_water| change.call(sequence, low_water, ticket);
        let done = |reply| {
            if let Reply::Changed(reply, _) | Reply::Meta(reply) = reply { Some(reply) } else { None }
        };
        self.attempt(generation, Targets::of(&change.op), call, done).await
    }

    /// Has one call executed at most once. `call` makes it from sequence number and low-water mark.
    pub(super) async fn attempt<T>(
        self: &Rc<Self>,
        generation: Option<u64>,
        targets: Targets,
        call: impl Fn(u64, u64) -> Call,
        done: impl FnOnce(Reply) -> Option<T>,
    ) -> Result<Attempt<T>, MetaFailure> {
        let _changing = self.before_change(&targets).await?;
        let (response, attachment) = loop {
            let is_refused = || self.refuses(|| call(0, 0).request);
            let sequence = self.room(generation, is_refused).await?;
            let (mut affected, attachment) = (targets.clone(), self.attachments());
            self.begin_change(&mut affected);
            let (position, answer) = {
                let mut state = self.state.borrow_mut();
                let call = call(sequence, state.low_water());
                let (position, answer) = state.ordered.push(call);
                state.targets.insert(position, affected);
                (position, answer)
            };
            self.transmit(position);
            match answer.await {
                Ok(Outcome::Answered(response)) => break (response, attachment),
                // Nothing was sent, and it belongs to no particular session: the next one may carry it.
                Ok(Outcome::LostUnsent) if generation.is_none() => {}
                _ => return Err(MetaFailure::SessionLost),
            }
        };
        match response {
            Ok(Reply::Queued(queued)) => {
                let (subject, is_void) =
                    (targets.subject().unwrap_or(InodeId(0)), self.attachments() != attachment);
                Ok(Attempt::Queued(self.queue.enter(subject, queued, is_void)))
            }
            Ok(reply) => done(reply).map(Attempt::Done).ok_or(MetaFailure::Unexpected("a change")),
            Err(MetaError::Busy) => Ok(Attempt::Busy),
            Err(error) => Err(failure_of(error)),
        }
    }

    /// Waits for a session with room and takes the next sequence number.
    async fn room(&self, generation: Option<u64>, is_refused: impl Fn() -> bool) -> Result<u64, MetaFailure> {
        let _turn = match self.turn.try_lock() {
            Ok(turn) => turn,
            Err(_) => {
                // Whoever is first may wait for the next session.
                let mut generations = self.watch_generation();
                let is_lost = |now: &u64| generation.is_some_and(|generation| generation != *now);
                tokio::select! {
                    biased;
                    turn = self.turn.lock() => turn,
                    _ = generations.wait_for(is_lost) => return Err(MetaFailure::SessionLost),
                }
            }
        };
        loop {
            let progress = self.progress.notified();
            tokio::pin!(progress);
            progress.as_mut().enable();
            {
                if generation.is_some_and(|generation| generation != self.generation()) {
                    return Err(MetaFailure::SessionLost);
                }
                if is_refused() {
                    return Err(Errno::EROFS.into());
                }
                let mut state = self.state.borrow_mut();
                if state.session.is_some()
                    && state.ordered.len() < ORDERED_MAX
                    && let Some(sequence) = state.window.begin()
                {
                    return Ok(sequence);
                }
            }
            progress.await;
        }
    }

    /// Sends the request at `position` over the attached link, if there is one; otherwise the next attachment does.
    pub(super) fn transmit(self: &Rc<Self>, position: u64) {
        let Some(Attachment { number, link }) = self.attachment.borrow().clone() else { return };
        let request = {
            let mut state = self.state.borrow_mut();
            let low_water = state.low_water();
            state.ordered.send(position, number, low_water)
        };
        let Some(request) = request else { return };
        let client = self.clone();
        start_in_order(async move {
            let answer = link.call(&request).await;
            client.answered(position, number, &link, answer);
        });
    }

    fn answered(
        self: &Rc<Self>,
        position: u64,
        number: u64,
        link: &Rc<SessionLink>,
        answer: Result<Response, RpcError>,
    ) {
        let response = match answer {
            Ok(response) => response,
            Err(RpcError::Unsendable(_)) => Err(Errno::E2BIG.into()),
            Err(_) => return self.abandon_link(link),
        };
        if let Err(MetaError::NotLeader { leader: Some((_, address)) }) = &response {
            self.learn(Some(*address));
        }
        // Before the caller wakes, and also if it is gone.
        if self.state.borrow().ordered.judge(position, number, &response).is_none() {
            let targets = self.state.borrow_mut().targets.remove(&position);
            targets.into_iter().for_each(|targets| self.end_change(&targets, &response));
        }
        let verdict = self.state.borrow_mut().ordered.answer(position, number, response);
        match verdict {
            Verdict::Final(sequence) => {
                // Here and not where the caller wakes up: by then the numbers may be those of another session.
                if let Some(sequence) = sequence {
                    self.state.borrow_mut().window.finish(sequence);
                }
                self.progress.notify_waiters();
            }
            Verdict::Superseded => {}
            Verdict::AgainSoon => self.transmit_later(position),
            Verdict::LinkUseless => self.abandon_link(link),
            Verdict::Expired => self.expired_on(link),
        }
    }

    fn transmit_later(self: &Rc<Self>, position: u64) {
        let client = self.clone();
        let times = self.state.borrow().ordered.times_sent(position);
        let pause = Backoff::new(Duration::from_millis(5), Duration::from_millis(160)).nth(times);
        tokio::task::spawn_local(async move {
            tokio::time::sleep(pause).await;
            client.transmit(position);
        });
    }
}

/// Polls a call once on the spot, so that calls leave in the order in which they are started, and makes it a task
/// if it has to wait.
pub(super) fn start_in_order(call: impl Future<Output = ()> + 'static) {
    let mut call: Pin<Box<dyn Future<Output = ()>>> = Box::pin(call);
    // A task is always polled when it starts, so a wake-up of this first poll cannot be lost.
    if call.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending() {
        tokio::task::spawn_local(call);
    }
}

//! Taking locks and queueing for them.

use super::{Attempt, MetaClient, MetaFailure};
use crate::backoff::Backoff;
use protocol::Errno;
use protocol::coordination::Op;
use protocol::meta::{LockEntry, LockHolderInfo, LockRequest, LockResource, MetaReply, ReadOp, WriteOp};
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::oneshot;

/// The session's first wait for a lock asks for its state this often, in case that a message was lost with a leader.
const RECHECK_EVERY: Duration = Duration::from_secs(10);

/// What to lock.
#[derive(Clone, Debug)]
pub struct LockAsk {
    /// What.
    pub resource: LockResource,
    /// How, and whose.
    pub request: LockRequest,
    /// Who, for people.
    pub holder: LockHolderInfo,
    /// Only in this generation of the session; `None`: in whatever session there is.
    pub generation: Option<u64>,
}

/// A lock that is being waited for. Resolves with the fencing token. Dropped before that, the wait is cancelled
/// until that is confirmed, and a lock that was granted meanwhile is given back.
pub struct LockWait {
    client: Rc<MetaClient>,
    ask: LockAsk,
    receiver: oneshot::Receiver<Result<Held, Errno>>,
    /// Dropped when the lock is not to be waited for any longer.
    wish: Option<oneshot::Receiver<()>>,
}

/// A lock that was taken.
#[derive(Clone, Copy)]
struct Held {
    token: u64,
    /// Number of the wait that led to it, if it had to wait.
    waiter: Option<u64>,
}

impl MetaClient {
    /// Takes a lock that is free. Resolves with its fencing token, or EAGAIN.
    pub async fn try_lock(self: &Rc<Self>, ask: LockAsk) -> Result<u64, Errno> {
        self.try_lock_as(ask, None).await
    }

    /// With `uid`, a named lock records its user and may be shared.
    pub(crate) async fn try_lock_as(self: &Rc<Self>, ask: LockAsk, uid: Option<u32>) -> Result<u64, Errno> {
        let reply = match named_op(&ask, uid, false) {
            Some(op) => self.coordinate(ask.generation, op).await?,
            None => self.write_in(ask.generation, plain_op(&ask, false)).await?,
        };
        match reply {
            MetaReply::Granted { token, fence } => {
                self.note_fence(fence);
                Ok(token)
            }
            _ => Err(MetaFailure::Unexpected("a lock").into()),
        }
    }

    /// Takes a lock or queues for it.
    pub fn lock(self: &Rc<Self>, ask: LockAsk) -> LockWait {
        self.lock_as(ask, None)
    }

    /// With `uid` as in [`try_lock_as`](Self::try_lock_as).
    pub(crate) fn lock_as(self: &Rc<Self>, ask: LockAsk, uid: Option<u32>) -> LockWait {
        let (sender, receiver) = oneshot::channel();
        let (wished, wish) = oneshot::channel();
        tokio::task::spawn_local(acquire(self.clone(), ask.clone(), uid, sender, wished));
        LockWait { client: self.clone(), ask, receiver, wish: Some(wish) }
    }

    /// Releases what `request.owner` holds in the range. Idempotent.
    pub async fn unlock(self: &Rc<Self>, resource: LockResource, request: LockRequest) -> Result<(), Errno> {
        let LockRequest { owner, start, end, .. } = request;
        // Locks of an earlier session are gone with it.
        let generation = Some(self.generation());
        match self.write_in(generation, WriteOp::Unlock { resource, owner, start, end }).await {
            Ok(_) | Err(MetaFailure::SessionLost) => Ok(()),
            Err(failure) => Err(failure.into()),
        }
    }

    /// Asks to decide alone about the flocks or POSIX locks of a file: those that this session holds, or `None` if another
    /// is interested in them.
    pub async fn keep_locks(
        self: &Rc<Self>,
        generation: u64,
        resource: LockResource,
    ) -> Result<Option<Vec<LockEntry>>, MetaFailure> {
        match self.write_or_busy(generation, WriteOp::KeepLocks(resource)).await? {
            None => Ok(None),
            Some(MetaReply::KeptLocks { holders, fence }) => {
                self.note_fence(fence);
                Ok(Some(holders))
            }
            Some(_) => Err(MetaFailure::Unexpected("keeping locks")),
        }
    }

    /// Tells who holds the locks that were kept.
    pub async fn return_locks(
        self: &Rc<Self>,
        generation: u64,
        resource: LockResource,
        holders: Vec<LockEntry>,
    ) -> Result<(), MetaFailure> {
        match self.write_in(Some(generation), WriteOp::ReturnLocks { resource, holders }).await {
            Ok(_) | Err(MetaFailure::SessionLost) => Ok(()),
            Err(failure) => Err(failure),
        }
    }

    fn give_back(self: &Rc<Self>, ask: LockAsk, held: Held) {
        let client = self.clone();
        let generation = Some(self.generation());
        tokio::task::spawn_local(async move {
            let given = match held.waiter {
                // Exactly what was granted, and nothing that its owner held before.
                Some(waiter) => {
                    let op = WriteOp::CancelWait { resource: ask.resource, waiter };
                    client.write_in(generation, op).await.map(drop).map_err(Errno::from)
                }
                None => client.unlock(ask.resource, ask.request).await,
            };
            if let Err(errno) = given {
                tracing::warn!(%errno, "a lock that nobody wants any more was not given back");
            }
        });
    }
}

impl LockWait {
    /// Waits no longer. The fencing token if the lock was granted by then: it is the caller's, since giving it back could
    /// take away what its owner gets by asking again.
    pub async fn stop(mut self) -> Option<u64> {
        drop(self.wish.take());
        let held = (&mut self.receiver).await.ok()?;
        held.ok().map(|held| held.token)
    }
}

impl Future for LockWait {
    type Output = Result<u64, Errno>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.receiver)
            .poll(context)
            .map(|answer| answer.unwrap_or(Err(Errno::EIO)).map(|held| held.token))
    }
}

impl Drop for LockWait {
    fn drop(&mut self) {
        self.receiver.close();
        if let Ok(Ok(held)) = self.receiver.try_recv() {
            self.client.give_back(self.ask.clone(), held);
        }
    }
}

fn plain_op(ask: &LockAsk, wait: bool) -> WriteOp {
    WriteOp::Lock { resource: ask.resource.clone(), request: ask.request, wait, holder: ask.holder.clone() }
}

fn named_op(ask: &LockAsk, uid: Option<u32>, wait: bool) -> Option<Op> {
    let LockResource::Named(name) = &ask.resource else { return None };
    Some(Op::Lock { name: name.clone(), request: ask.request, wait, holder: ask.holder.clone(), uid: uid? })
}

/// Runs until the lock is held and its owner told so, or the wait is cancelled.
async fn acquire(
    client: Rc<MetaClient>,
    ask: LockAsk,
    uid: Option<u32>,
    owner: oneshot::Sender<Result<Held, Errno>>,
    mut wish: oneshot::Sender<()>,
) {
    let answer = loop {
        match request(&client, &ask, uid, &mut wish).await {
            Ok(Asked::Granted(token)) => break Ok(Held { token, waiter: None }),
            Ok(Asked::Nothing) => return,
            Ok(Asked::Queued(waiter)) => match wait_for(&client, &ask.resource, waiter, &mut wish).await {
                Waited::Granted(token) => break Ok(Held { token, waiter: Some(waiter) }),
                Waited::Forgotten => {}
                Waited::Lost => break Err(Errno::EIO),
                Waited::Cancelled => return,
            },
            Err(failure) => break Err(failure.into()),
        }
        if wish.is_closed() {
            return;
        }
    };
    if let Err(Ok(held)) = owner.send(answer) {
        client.give_back(ask, held);
    }
}

enum Asked {
    Granted(u64),
    Queued(u64),
    /// Nobody wants it any more.
    Nothing,
}

enum Waited {
    Granted(u64),
    /// The server knows neither a grant nor a wait: ask anew.
    Forgotten,
    Lost,
    Cancelled,
}

/// Once a request is on its way its answer counts, wanted or not: it may be a grant.
async fn request(
    client: &Rc<MetaClient>,
    ask: &LockAsk,
    uid: Option<u32>,
    wish: &mut oneshot::Sender<()>,
) -> Result<Asked, MetaFailure> {
    let mut backoff = Backoff::short();
    loop {
        let attempt = match named_op(ask, uid, true) {
            Some(op) => client.coordinate_once(ask.generation, &op, None).await?,
            None => client.write_once(ask.generation, &plain_op(ask, true).into(), None).await?,
        };
        match attempt {
            Attempt::Done(MetaReply::Granted { token, fence }) => {
                client.note_fence(fence);
                return Ok(Asked::Granted(token));
            }
            Attempt::Done(MetaReply::Queued { waiter }) => return Ok(Asked::Queued(waiter)),
            Attempt::Done(_) => return Err(MetaFailure::Unexpected("a lock")),
            Attempt::Busy | Attempt::Queued(_) => tokio::select! {
                biased;
                () = wish.closed() => return Ok(Asked::Nothing),
                () = backoff.wait() => {}
            },
        }
    }
}

/// All waits wake at the same moment, so that a thousand cost one wake-up of the thread.
fn until_recheck() -> Duration {
    let passed =
        Duration::from_millis((crate::os::boottime().as_millis() % RECHECK_EVERY.as_millis()) as u64);
    RECHECK_EVERY - passed
}

async fn wait_for(
    client: &Rc<MetaClient>,
    resource: &LockResource,
    waiter: u64,
    wish: &mut oneshot::Sender<()>,
) -> Waited {
    let generation = client.generation();
    let mut grant = client.waits.borrow_mut().wait((resource.clone(), waiter));
    let mut attachments = client.attachment.subscribe();
    attachments.mark_unchanged();
    loop {
        tokio::select! {
            biased;
            token = &mut grant => return token.map_or(Waited::Lost, Waited::Granted),
            () = wish.closed() => {
                if let Ok(token) = grant.try_recv() {
                    return Waited::Granted(token);
                }
                client.waits.borrow_mut().forget(&(resource.clone(), waiter));
                let stop = WriteOp::StopWaiting { resource: resource.clone(), waiter };
                return match client.write_in(Some(generation), stop).await {
                    // Its push is on the way. It is for the caller, or given back if that is gone.
                    Ok(MetaReply::Granted { token, fence }) => {
                        client.note_fence(fence);
                        Waited::Granted(token)
                    }
                    _ => Waited::Cancelled,
                };
            }
            _ = attachments.changed() => {}
            () = tokio::time::sleep(until_recheck()) => {
                if !client.waits.borrow().is_first(&(resource.clone(), waiter)) {
                    continue;
                }
            }
        }
        let state = ReadOp::WaitState { resource: resource.clone(), waiter };
        let asked = tokio::select! {
            biased;
            asked = client.read(state) => asked,
            token = &mut grant => return token.map_or(Waited::Lost, Waited::Granted),
            // Handled at the top.
            () = wish.closed() => continue,
        };
        if client.generation() != generation {
            return Waited::Lost;
        }
        match asked {
            Ok(MetaReply::Granted { token, fence }) => {
                client.note_fence(fence);
                client.waits.borrow_mut().forget(&(resource.clone(), waiter));
                return Waited::Granted(token);
            }
            Ok(_) => {}
            Err(_) => {
                client.waits.borrow_mut().forget(&(resource.clone(), waiter));
                // The grant may have arrived and been answered for in the meantime.
                return grant.try_recv().map_or(Waited::Forgotten, Waited::Granted);
            }
        }
    }
}

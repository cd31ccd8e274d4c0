//! The queue between handles, on any thread, and the thread that runs their engine.

use super::error::CLOSED;
use super::vfs::{Call, Order, Ticket, Vfs};
use super::{Credentials, Error, Result};
use crate::interrupt::Interrupt;
use crate::simulation::LocalFuture;
use protocol::{Errno, InodeId};
use std::pin::pin;
use std::rc::Rc;
use std::sync::{Arc, Weak};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

/// Most calls, and most bytes of them, that are queued or running. Further calls wait before they begin.
const CALLS_MAX: usize = 4096;
const BYTES_MAX: usize = 64 << 20;
/// Most requests for locks in progress; further ones fail with ENOLCK. They must not hold up the calls of a lock's holder.
const LOCK_REQUESTS_MAX: usize = 4096;

type Work = Box<dyn FnOnce(Rc<Vfs>, Ticket) -> LocalFuture<()> + Send>;

enum Message {
    /// The caller's future holds the other end of `caller`.
    Call {
        order: Order,
        caller: Weak<()>,
        work: Work,
    },
    Close(oneshot::Sender<Result<()>>),
}

/// The handles' end of the queue. Only releases pass its limits, one for each open file or lock.
#[derive(Debug)]
pub(super) struct Link {
    messages: mpsc::UnboundedSender<Message>,
    calls: Arc<Semaphore>,
    bytes: Arc<Semaphore>,
    lock_requests: Arc<Semaphore>,
}

/// The engine's end of the queue.
pub(super) struct Queue(mpsc::UnboundedReceiver<Message>);

/// The end of a session, for those who asked for it.
pub(super) struct Closed {
    result: Result<()>,
    callers: Vec<oneshot::Sender<Result<()>>>,
}

impl Link {
    pub(super) fn new() -> (Arc<Self>, Queue) {
        let (messages, queue) = mpsc::unbounded_channel();
        let [calls, bytes, lock_requests] =
            [CALLS_MAX, BYTES_MAX, LOCK_REQUESTS_MAX].map(|limit| Arc::new(Semaphore::new(limit)));
        (Arc::new(Self { messages, calls, bytes, lock_requests }), Queue(queue))
    }

    pub(super) async fn close(&self) -> Result<()> {
        let (reply, closed) = oneshot::channel();
        let _ = self.messages.send(Message::Close(reply));
        closed.await.unwrap_or_else(|_| Err(Error::new(CLOSED, "the client is closed already")))
    }

    async fn admit(&self, order: Order, bytes: usize) -> Result<[Option<OwnedSemaphorePermit>; 2], Errno> {
        Ok(match order {
            Order::Lock(_) => {
                [Some(self.lock_requests.clone().try_acquire_owned().map_err(|_| Errno::ENOLCK)?), None]
            }
            Order::Unlock(_) | Order::Close(_) => [None, None],
            Order::Tree { .. } | Order::File { .. } | Order::Barrier => [
                self.bytes.clone().acquire_many_owned(bytes.min(BYTES_MAX) as u32).await.ok(),
                self.calls.clone().acquire_owned().await.ok(),
            ],
        })
    }
}

/// The session, the user and the directory of a handle's calls.
#[derive(Clone, Debug)]
pub(super) struct Caller {
    pub(super) link: Arc<Link>,
    pub(super) who: Arc<Credentials>,
    /// Where relative paths begin.
    pub(super) directory: InodeId,
}

impl Caller {
    /// Runs `work` on the engine's thread. Once it is queued it runs to its end, even if this future is dropped.
    pub(super) async fn call<T: Send + 'static>(
        &self,
        order: Order,
        bytes: usize,
        work: impl AsyncFnOnce(Call<'_>) -> Result<T, Errno> + Send + 'static,
    ) -> Result<T, Errno> {
        let (permits, presence) = (self.link.admit(order, bytes).await?, Arc::new(()));
        let answer = self.send(order, Arc::downgrade(&presence), permits, work);
        answer.await.unwrap_or(Err(CLOSED))
    }

    /// Queues a release that no caller waits for.
    pub(super) fn release(
        &self,
        order: Order,
        work: impl AsyncFnOnce(Call<'_>) -> Result<(), Errno> + Send + 'static,
    ) {
        drop(self.send(order, Weak::new(), [None, None], work));
    }

    fn send<T: Send + 'static>(
        &self,
        order: Order,
        caller: Weak<()>,
        permits: [Option<OwnedSemaphorePermit>; 2],
        work: impl AsyncFnOnce(Call<'_>) -> Result<T, Errno> + Send + 'static,
    ) -> oneshot::Receiver<Result<T, Errno>> {
        let ((mut reply, answer), from) = (oneshot::channel(), self.clone());
        let work: Work = Box::new(move |vfs, ticket| {
            Box::pin(async move {
                let interrupt = Interrupt::new();
                let mut working =
                    pin!(async { work(Call::start(&vfs, &from, &ticket, &interrupt).await).await });
                let result = tokio::select! {
                    biased;
                    // Only the wait for a lock ends with its caller.
                    () = reply.closed(), if matches!(order, Order::Lock(_)) => {
                        interrupt.abandon();
                        working.await
                    }
                    result = &mut working => result,
                };
                // A handle in a result that its caller does not take is released when it is dropped.
                let _ = reply.send(result);
                drop(permits);
            })
        });
        let _ = self.link.messages.send(Message::Call { order, caller, work });
        answer
    }
}

impl Queue {
    /// Starts the calls in their order, until the client is closed or its last handle is dropped.
    pub(super) async fn serve(mut self, vfs: Rc<Vfs>) -> Closed {
        let mut callers = Vec::new();
        while let Some(message) = self.0.recv().await {
            match message {
                Message::Call { order, caller, work } => {
                    drop(tokio::task::spawn_local(work(vfs.clone(), vfs.admit(order, caller))))
                }
                Message::Close(reply) => {
                    callers.push(reply);
                    // What is queued by now still runs.
                    self.0.close();
                }
            }
        }
        let result = vfs
            .shut_down()
            .await
            .map_err(|loss| Error::new(Errno::EIO, format!("cannot close the client: {loss}")));
        Closed { result, callers }
    }
}

impl Closed {
    pub(super) fn report(self) {
        if let Err(error) = &self.result {
            tracing::error!("{error}");
        }
        self.callers.into_iter().for_each(|caller| _ = caller.send(self.result.clone()));
    }
}

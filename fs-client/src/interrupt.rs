//! How an operation learns that its caller wants to stop waiting.
//!
//! The kernel sends INTERRUPT once per request, at the first signal of any kind. Waits that are indefinite by
//! nature (lock, queue, barrier) await [`Interrupt::any_signal`] and answer EINTR. Everything else ignores
//! signals; the dispatcher itself answers EINTR when one is fatal, and the operation runs on.
//!
//! Nobody knows whether the signal of an unseen caller is fatal, and one that lives on repeats a call after EINTR. So an
//! operation that has an effect ends early only by itself, and only while it has sent nothing.

use protocol::Errno;
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Poll, Waker};

/// One request's view of signals. Clones share the state.
#[derive(Clone, Debug, Default)]
pub struct Interrupt(Rc<State>);

#[derive(Debug, Default)]
struct State {
    signalled: Cell<bool>,
    abandoned: Cell<bool>,
    listening: Cell<bool>,
    has_effect: Cell<bool>,
    is_unseen: Cell<bool>,
    is_withdrawn: Cell<bool>,
    wakers: RefCell<Vec<Waker>>,
}

/// The same request's.
impl PartialEq for Interrupt {
    fn eq(&self, other: &Self) -> bool {
        Rc::ptr_eq(&self.0, &other.0)
    }
}

impl Interrupt {
    /// One that never fires unless its owner fires it: for operations that no request started, and tests.
    pub fn new() -> Self {
        Self::default()
    }

    /// Resolves once any signal, fatal or not, came for the caller, or the request was abandoned.
    /// For waits that are indefinite by nature; the operation then answers EINTR.
    pub async fn any_signal(&self) {
        self.0.listening.set(true);
        self.until(Self::is_signalled).await;
    }

    /// Resolves once the request was answered without its operation.
    pub(crate) async fn abandoned(&self) {
        self.until(Self::is_abandoned).await;
    }

    async fn until(&self, has_happened: fn(&Self) -> bool) {
        poll_fn(|context| {
            if has_happened(self) {
                return Poll::Ready(());
            }
            let mut wakers = self.0.wakers.borrow_mut();
            if !wakers.iter().any(|w| w.will_wake(context.waker())) {
                wakers.push(context.waker().clone());
            }
            Poll::Pending
        })
        .await;
    }

    /// Whether a signal came, or the request was abandoned.
    pub(crate) fn is_signalled(&self) -> bool {
        self.0.signalled.get()
    }

    /// Whether the dispatcher already answered (EINTR after a fatal signal, or ETIMEDOUT): the reply will be
    /// undone. An operation that would take something for its caller (a lock) must give it back instead.
    pub fn is_abandoned(&self) -> bool {
        self.0.abandoned.get()
    }

    /// Reports a signal.
    pub fn signal(&self) {
        self.0.signalled.set(true);
        for waker in self.0.wakers.take() {
            waker.wake();
        }
    }

    /// Reports that the request was answered without the operation.
    pub fn abandon(&self) {
        self.0.abandoned.set(true);
        self.signal();
    }

    /// Repeating the operation could differ from running it once.
    pub(crate) fn note_effect(&self) {
        self.0.has_effect.set(true);
    }

    pub(crate) fn has_effect(&self) -> bool {
        self.0.has_effect.get()
    }

    pub(crate) fn note_unseen(&self) {
        self.0.is_unseen.set(true);
    }

    /// Whether the caller cannot be let go once its change is sent.
    pub(crate) fn is_unseen(&self) -> bool {
        self.0.is_unseen.get()
    }

    /// Asks the operation to end with EINTR, if it has done nothing.
    pub(crate) fn withdraw(&self) {
        self.0.is_withdrawn.set(true);
    }

    /// For an operation that has done nothing so far, and has to wait.
    pub(crate) fn check_wanted(&self) -> Result<(), Errno> {
        let is_over = self.0.is_withdrawn.get() || self.is_unseen() && self.is_abandoned();
        if is_over { Err(Errno::EINTR) } else { Ok(()) }
    }

    /// Whether the operation awaited [`any_signal`](Self::any_signal), so that it answers signals itself.
    pub(crate) fn is_heard(&self) -> bool {
        self.0.listening.get()
    }
}

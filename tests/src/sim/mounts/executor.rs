//! Runs the tasks of a machine's kernel and processes in simulated time. They go on while the mount's daemon is frozen, so
//! they cannot share its runtime.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};

use fs_client::simulation::LocalFuture;

type Ready = Arc<Mutex<VecDeque<u64>>>;

#[derive(Default)]
pub(super) struct Executor {
    time: Cell<u64>,
    last_id: Cell<u64>,
    tasks: RefCell<BTreeMap<u64, (LocalFuture<()>, Waker)>>,
    ready: Ready,
    /// By time, then in the order of their creation.
    timers: RefCell<BTreeMap<(u64, u64), Waker>>,
}

struct TaskWaker(u64, Ready);

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.1.lock().expect("one thread").push_back(self.0);
    }
}

impl Executor {
    fn next_id(&self) -> u64 {
        self.last_id.set(self.last_id.get() + 1);
        self.last_id.get()
    }

    pub(super) fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        let id = self.next_id();
        let waker = Waker::from(Arc::new(TaskWaker(id, self.ready.clone())));
        waker.wake_by_ref();
        self.tasks.borrow_mut().insert(id, (Box::pin(task), waker));
    }

    pub(super) async fn sleep(&self, ms: u64) {
        let key = (self.time.get() + ms, self.next_id());
        poll_fn(|context| {
            if self.time.get() >= key.0 {
                return Poll::Ready(());
            }
            self.timers.borrow_mut().insert(key, context.waker().clone());
            Poll::Pending
        })
        .await;
    }

    pub(super) fn next_timer(&self) -> Option<u64> {
        self.timers.borrow().first_key_value().map(|((at, _), _)| *at)
    }

    /// Runs until every task waits.
    pub(super) fn run(&self, time: u64) {
        self.time.set(time);
        while self.next_timer().is_some_and(|at| at <= time) {
            self.timers.borrow_mut().pop_first().into_iter().for_each(|(_, waker)| waker.wake());
        }
        loop {
            let Some(id) = self.ready.lock().expect("one thread").pop_front() else { return };
            let Some((mut task, waker)) = self.tasks.borrow_mut().remove(&id) else { continue };
            if task.as_mut().poll(&mut Context::from_waker(&waker)).is_pending() {
                self.tasks.borrow_mut().insert(id, (task, waker));
            }
        }
    }

    /// Drops every task.
    pub(super) fn clear(&self) {
        drop(self.tasks.take());
    }
}

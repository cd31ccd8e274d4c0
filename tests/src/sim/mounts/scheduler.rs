//! The threads of the [kernel model](super::kernel): what each is doing, as `/proc` would show it.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use fs_client::fuse::Reply;
use fs_client::simulation::{Activity, DAEMON_PID};
use tokio::sync::oneshot;

use super::kernel::{Caller, Inode, Kernel};
use super::syscalls::File;

/// The daemon's threads have so many ids below its own.
const DAEMON_THREADS: u32 = 1 << 20;
/// On an overloaded machine a thread may get no processor for so long, which is more than the daemon would wait by the clock.
const STARVATION_MS_MAX: u64 = 700;

enum State {
    /// It sleeps until the reply is sent.
    Asking(Rc<RefCell<oneshot::Receiver<Reply>>>),
    Runnable,
    AwaitsPage,
}

/// Why a thread does not show that it has taken its reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stall {
    Starved,
    /// It is starved in another pid namespace.
    Unseen,
    /// It waits for a page of the reply's file.
    Blocked,
    /// It is starved, takes the reply, and then waits for another disk.
    BlockedElsewhere,
}

/// A thread that is not listed sleeps.
#[derive(Default)]
pub(super) struct Scheduler {
    /// By thread, and a number of its own for each.
    states: RefCell<BTreeMap<(u32, u32), State>>,
    count: Cell<u32>,
    /// Threads are preempted between the steps in which they use pages and sizes.
    pub(super) is_overloaded: Cell<bool>,
    /// The node of each handle, and the thread that has it.
    pub(super) descriptors: RefCell<BTreeMap<u64, (u64, u32)>>,
    /// The nodes whose descriptors the daemon has searched for.
    pub(super) searched: RefCell<BTreeSet<u64>>,
    /// For how many milliseconds a thread stalls when it is next given a timeout for a node.
    pub(super) borrowers: RefCell<BTreeMap<(u32, u64), (Stall, u64)>>,
    /// The daemon's threads that drop or expire names in this directory get no processor.
    pub(super) starved_directory: Cell<Option<u64>>,
    /// Threads that map no file.
    pub(super) senders: RefCell<BTreeSet<u32>>,
}

/// A state that ends when this is dropped.
struct Entered<'a>(&'a Scheduler, (u32, u32));

impl Drop for Entered<'_> {
    fn drop(&mut self) {
        self.0.states.borrow_mut().remove(&self.1);
    }
}

pub(super) fn is_of_daemon(thread: u32) -> bool {
    thread >= DAEMON_PID - DAEMON_THREADS
}

impl Scheduler {
    fn next_number(&self) -> u32 {
        self.count.update(|count| count + 1);
        self.count.get()
    }

    fn enter(&self, caller: Caller, state: State) -> Entered<'_> {
        let key = (caller.pid, self.next_number());
        self.states.borrow_mut().insert(key, state);
        Entered(self, key)
    }

    pub(super) fn new_daemon_thread(&self) -> Caller {
        Caller { pid: DAEMON_PID - 1 - self.next_number() % DAEMON_THREADS, uid: 0, gid: 0 }
    }

    /// `None` if the daemon is gone.
    pub(super) async fn await_reply(&self, caller: Caller, reply: oneshot::Receiver<Reply>) -> Option<Reply> {
        let reply = Rc::new(RefCell::new(reply));
        let _asking = self.enter(caller, State::Asking(reply.clone()));
        poll_fn(|context| Pin::new(&mut *reply.borrow_mut()).poll(context)).await.ok()
    }

    /// Runs something that may wait for the lock of a page.
    pub(super) async fn await_page<T>(&self, caller: Caller, locking: impl Future<Output = T>) -> T {
        let _blocked = self.enter(caller, State::AwaitsPage);
        locking.await
    }

    /// A step takes no time, so a runnable thread has had no processor.
    pub(super) fn activity(&self, thread: u32) -> Activity {
        let shown = |state: &State| match state {
            State::Asking(reply) if reply.borrow().is_empty() => None,
            State::Asking(_) | State::Runnable => Some(Activity::Runnable(Duration::ZERO)),
            State::AwaitsPage => Some(Activity::AwaitsPage),
        };
        let states = self.states.borrow();
        let busy = states.range((thread, 0)..=(thread, u32::MAX)).find_map(|(_, state)| shown(state));
        busy.unwrap_or(Activity::Asleep)
    }
}

impl Kernel {
    pub(super) async fn wait_for_processor(&self, caller: Caller, ms: u64) {
        let _runnable = self.scheduler.enter(caller, State::Runnable);
        self.executor.sleep(ms).await;
    }

    /// Passes the descriptor to a new thread, of which the daemon hears nothing.
    pub(super) fn hand_over(&self, file: &File) -> Caller {
        let heir = Caller { pid: self.env.fresh_value() as u32, uid: 0, gid: 0 };
        self.scheduler.descriptors.borrow_mut().insert(file.handle, (file.dentry.inode.node, heir.pid));
        heir
    }

    pub(super) async fn starve(&self, caller: Caller) {
        self.wait_for_processor(caller, self.env.below(STARVATION_MS_MAX)).await;
    }

    pub(super) async fn starve_borrower(&self, caller: Caller, node: u64) {
        let planned = self.scheduler.borrowers.borrow_mut().remove(&(caller.pid, node));
        match (planned, self.inode(node)) {
            (Some((Stall::Blocked, ms)), Some(inode)) => {
                self.scheduler.await_page(caller, self.hold_page(&inode, 0, || ms)).await
            }
            (Some((_, ms)), _) => self.wait_for_processor(caller, ms).await,
            (None, _) => {}
        }
    }

    async fn hold_page(&self, inode: &Inode, page: u64, for_ms: impl FnOnce() -> u64) {
        let _lock = inode.page_lock.lock().await;
        inode.filling.set(Some(page));
        self.executor.sleep(for_ms()).await;
        inode.filling.set(None);
    }

    /// Waits for the lock of a page, which a starved thread has without a request.
    pub(super) async fn await_starved_holder(&self, caller: Caller, inode: &Inode, page: u64) {
        let held = self.hold_page(inode, page, || self.env.below(STARVATION_MS_MAX));
        self.env
            .log(|| format!("kernel {} has pid {} wait for a starved thread's page", self.mount, caller.pid));
        self.scheduler.await_page(caller, held).await;
        self.starve(caller).await;
    }

    /// A point at which an overloaded machine may take the processor away.
    pub(super) async fn preempt(&self, caller: Caller) {
        if self.scheduler.is_overloaded.get() && self.env.chance(200) {
            let ms = self.env.below(self.env.pick(&[5, 5, 5, 50, 50, STARVATION_MS_MAX]));
            self.env.log(|| format!("kernel {} preempts pid {} for {ms} ms", self.mount, caller.pid));
            self.wait_for_processor(caller, ms).await;
        }
    }
}

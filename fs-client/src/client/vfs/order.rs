//! The order of calls whose futures were dropped.
//!
//! A program that drops a future takes its call to be over, while the change goes on. So a later call waits for it if the two
//! may touch the same file. Calls whose callers are still there are concurrent, and wait for nothing here.

use protocol::InodeId;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Weak;
use tokio::sync::Notify;

/// What a call touches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::client) enum Order {
    /// A call on a path. It [waits](Ticket::outlast) for the changes of the files that it meets.
    Tree {
        changes: bool,
    },
    File {
        inode: InodeId,
        changes: bool,
    },
    /// A request for a lock, which ends with its caller.
    Lock(InodeId),
    /// It follows every change, which the lock may have protected.
    Unlock(InodeId),
    Close(InodeId),
    /// It follows every change.
    Barrier,
}

impl Order {
    /// Whether a later call can have to wait for this one.
    fn is_listed(self) -> bool {
        matches!(
            self,
            Self::Tree { changes: true } | Self::File { changes: true, .. } | Self::Lock(_) | Self::Unlock(_)
        )
    }

    /// Whether this call begins only after the abandoned call `earlier`.
    fn follows(self, earlier: Self) -> bool {
        match (self, earlier) {
            (Self::Lock(inode), Self::Lock(other) | Self::Unlock(other)) => inode == other,
            (Self::Close(_), _) | (_, Self::Lock(_) | Self::Unlock(_) | Self::Close(_) | Self::Barrier) => {
                false
            }
            (Self::Unlock(_) | Self::Barrier, _) | (_, Self::Tree { .. }) => true,
            (Self::Tree { .. }, Self::File { .. }) => false,
            (Self::File { inode, .. } | Self::Lock(inode), Self::File { inode: other, .. }) => inode == other,
        }
    }
}

/// The changes in progress, each with a reference that its caller's future keeps alive.
#[derive(Default)]
pub(super) struct Running {
    calls: RefCell<BTreeMap<u64, (Order, Weak<()>)>>,
    last: Cell<u64>,
    ended: Notify,
}

/// A call's place in the order, until it is dropped.
pub(in crate::client) struct Ticket {
    running: Rc<Running>,
    number: u64,
    order: Order,
    /// The calls that had been abandoned when this one arrived.
    abandoned: Vec<(u64, Order)>,
}

impl Running {
    pub(super) fn admit(self: &Rc<Self>, order: Order, caller: Weak<()>) -> Ticket {
        self.last.update(|last| last + 1);
        let mut calls = self.calls.borrow_mut();
        let abandoned = calls.iter().filter(|(_, (_, caller))| caller.strong_count() == 0);
        let abandoned = abandoned.map(|(number, (order, _))| (*number, *order)).collect();
        calls.extend(order.is_listed().then_some((self.last.get(), (order, caller))));
        Ticket { running: self.clone(), number: self.last.get(), order, abandoned }
    }

    /// Waits for every change but the requests for locks.
    pub(super) async fn changes_finished(&self) {
        while self.calls.borrow().values().any(|(order, _)| !matches!(order, Order::Lock(_))) {
            self.ended.notified().await;
        }
    }
}

impl Ticket {
    pub(super) async fn turn(&self) {
        self.wait_for(|earlier| self.order.follows(earlier)).await;
    }

    pub(super) fn has_abandoned(&self, inode: InodeId) -> bool {
        self.abandoned.iter().any(|(_, earlier)| *earlier == Order::File { inode, changes: true })
    }

    /// Waits for the abandoned changes of a file.
    pub(super) async fn outlast(&self, inode: InodeId) {
        self.wait_for(|earlier| earlier == Order::File { inode, changes: true }).await;
    }

    async fn wait_for(&self, is_meant: impl Fn(Order) -> bool) {
        for (number, _) in self.abandoned.iter().filter(|(_, earlier)| is_meant(*earlier)) {
            assert!(*number < self.number, "a call waits only for earlier ones, so none wait for each other");
            while self.running.calls.borrow().contains_key(number) {
                self.running.ended.notified().await;
            }
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        if self.running.calls.borrow_mut().remove(&self.number).is_some() {
            self.running.ended.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use std::sync::Arc;

    const FILE: InodeId = InodeId(9);
    const WRITE: Order = Order::File { inode: FILE, changes: true };

    #[test]
    fn only_conflicting_calls_wait_and_only_for_a_caller_that_is_gone() {
        let (running, caller) = (Rc::new(Running::default()), Arc::new(()));
        let write = running.admit(WRITE, Arc::downgrade(&caller));
        let is_free = |order| running.admit(order, Weak::new()).turn().now_or_never().is_some();
        assert!(is_free(WRITE) && is_free(Order::Unlock(FILE)));
        drop(caller);
        assert!(!is_free(WRITE) && !is_free(Order::File { inode: FILE, changes: false }));
        assert!(!is_free(Order::Unlock(InodeId(10))) && !is_free(Order::Barrier));
        assert!(is_free(Order::File { inode: InodeId(10), changes: true }));
        let stat = running.admit(Order::Tree { changes: false }, Weak::new());
        assert!(stat.turn().now_or_never().is_some() && stat.outlast(FILE).now_or_never().is_none());
        drop(write);
        assert!(stat.outlast(FILE).now_or_never().is_some());
    }
}

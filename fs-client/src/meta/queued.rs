//! Calls that the leader has queued behind a lease, until it says that it is their turn.

use protocol::InodeId;
use protocol::call::{QueueTicket, Queued};
use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

/// Most retries kept that overtook the answer with their ticket.
const EARLY_MAX: usize = 1024;
/// A call is repeated after this long without a word from the leader, which costs little and bounds a lost wake-up.
const RETRY_ANYWAY: Duration = Duration::from_secs(5);

/// The queued calls of one session. They are bounded by the requests in flight.
#[derive(Default)]
pub(super) struct Queue(RefCell<Table>);

#[derive(Default)]
struct Table {
    waits: BTreeMap<u64, (LeaseWait, Rc<Notify>)>,
    early: VecDeque<QueueTicket>,
    next: u64,
}

/// A wait, as `.zabfs/waiting` shows it.
#[derive(Clone, Debug)]
pub(crate) struct LeaseWait {
    /// The inode that the call is about.
    pub(crate) subject: InodeId,
    pub(crate) queued: Queued,
}

/// One queued call.
pub(crate) struct Wait {
    queue: Rc<Queue>,
    number: u64,
    woken: Rc<Notify>,
    until: Instant,
    pub(crate) ticket: QueueTicket,
}

impl Queue {
    /// `is_void`: the answer came over an attachment that has ended.
    pub(super) fn enter(self: &Rc<Self>, subject: InodeId, queued: Queued, is_void: bool) -> Wait {
        let (mut table, ticket, woken) = (self.0.borrow_mut(), queued.ticket, Rc::new(Notify::new()));
        let early = table.early.iter().position(|early| *early == ticket);
        if early.and_then(|index| table.early.remove(index)).is_some() || is_void {
            woken.notify_one();
        }
        table.next += 1;
        let number = table.next;
        table.waits.insert(number, (LeaseWait { subject, queued }, woken.clone()));
        Wait { queue: self.clone(), number, woken, until: Instant::now() + RETRY_ANYWAY, ticket }
    }

    pub(super) fn wake(&self, ticket: QueueTicket) {
        let mut table = self.0.borrow_mut();
        let waiting = table.waits.iter().rev().find(|(_, (wait, _))| wait.queued.ticket == ticket);
        match waiting.map(|(number, _)| *number).and_then(|number| table.waits.remove(&number)) {
            Some((_, woken)) => woken.notify_one(),
            None => {
                table.early.push_back(ticket);
                if table.early.len() > EARLY_MAX {
                    table.early.pop_front();
                }
            }
        }
    }

    /// The attachment has ended, and the tickets with it.
    pub(super) fn wake_all(&self) {
        let mut table = self.0.borrow_mut();
        table.early.clear();
        std::mem::take(&mut table.waits).into_values().for_each(|(_, woken)| woken.notify_one());
    }

    pub(super) fn list(&self) -> Vec<LeaseWait> {
        self.0.borrow().waits.values().map(|(wait, _)| wait.clone()).collect()
    }
}

impl Wait {
    /// Resolves when the call is to be repeated. It may be cancelled and awaited again.
    pub(crate) async fn woken(&self) {
        let _ = timeout(self.until.saturating_duration_since(Instant::now()), self.woken.notified()).await;
    }
}

impl Drop for Wait {
    fn drop(&mut self) {
        self.queue.0.borrow_mut().waits.remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use protocol::SessionId;
    use std::task::{Context, Waker};

    #[tokio::test]
    async fn a_retry_wakes_its_call_even_if_it_overtakes_the_ticket() {
        let (queue, ticket) = (Rc::<Queue>::default(), |number| QueueTicket { inode: InodeId(7), number });
        queue.wake(ticket(1));
        let waits = [1, 2, 3].map(|number| {
            queue.enter(
                InodeId(7),
                Queued { ticket: ticket(number), session: SessionId(1), client: Default::default() },
                false,
            )
        });
        queue.wake(ticket(3));
        let is_woken = |wait: &Wait| {
            std::pin::pin!(wait.woken()).poll(&mut Context::from_waker(Waker::noop())).is_ready()
        };
        assert_eq!(waits.each_ref().map(is_woken), [true, false, true]);
        drop(waits);
        assert!(queue.list().is_empty());
    }
}

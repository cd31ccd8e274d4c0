//! Calls that wait for a lease, per inode and in order of arrival. Pure.
//!
//! A waiter is a ticket, not a request in service: its client repeats the call when it is woken. It keeps its place until
//! then, so nobody can acquire a lease ahead of it.

use protocol::call::QueueTicket;
use protocol::{InodeId, SessionId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Most waiters. Further calls are told *busy* and retry by themselves.
const WAITERS_MAX: usize = 65_536;
/// A woken waiter keeps its place for this many milliseconds.
const GRACE_MS: u64 = 250;

/// What a call waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Obstacle {
    /// Read leases to be released.
    Readers,
    /// A write lease to change.
    Writer,
    /// The waiters ahead of it.
    Turn,
}

#[derive(Clone, Copy, Debug)]
struct Waiter {
    session: SessionId,
    obstacle: Obstacle,
    /// Once it is woken: when it loses its place.
    deadline: Option<u64>,
}

#[derive(Debug, Default)]
pub(super) struct Queues {
    waiters: BTreeMap<QueueTicket, Waiter>,
    deadlines: BTreeSet<(u64, QueueTicket)>,
    /// Retries to push.
    woken: VecDeque<(SessionId, QueueTicket)>,
    tickets: u64,
}

impl Queues {
    fn of(&self, inode: InodeId) -> impl Iterator<Item = (QueueTicket, Waiter)> {
        let range = QueueTicket { inode, number: 0 }..=QueueTicket { inode, number: u64::MAX };
        self.waiters.range(range).map(|(ticket, waiter)| (*ticket, *waiter))
    }

    pub(super) fn has(&self, session: SessionId) -> bool {
        self.waiters.values().any(|waiter| waiter.session == session)
    }

    pub(super) fn len(&self) -> usize {
        self.waiters.len()
    }

    /// The session of the first waiter, unless that has `ticket`.
    pub(super) fn ahead(&self, inode: InodeId, ticket: Option<QueueTicket>) -> Option<SessionId> {
        self.of(inode).next().filter(|(first, _)| Some(*first) != ticket).map(|(_, waiter)| waiter.session)
    }

    /// Queues a call, in its old place if it has one in this queue. `None` if there are too many.
    pub(super) fn enter(
        &mut self,
        now: u64,
        (session, ticket): (SessionId, Option<QueueTicket>),
        inode: InodeId,
        obstacle: Obstacle,
    ) -> Option<QueueTicket> {
        let kept = ticket.filter(|ticket| ticket.inode == inode && self.remove(session, *ticket));
        if kept.is_none() {
            self.leave(now, session, ticket);
            self.tickets += 1;
        }
        let ticket = kept.unwrap_or(QueueTicket { inode, number: self.tickets });
        (self.waiters.len() < WAITERS_MAX).then(|| {
            self.waiters.insert(ticket, Waiter { session, obstacle, deadline: None });
            ticket
        })
    }

    /// The call with this ticket was refused for now, and its client repeats it unasked. It keeps its place as if just woken.
    pub(super) fn postpone(&mut self, now: u64, session: SessionId, ticket: QueueTicket) {
        let Some(waiter) = self.waiters.get_mut(&ticket).filter(|waiter| waiter.session == session) else {
            return;
        };
        if let Some(deadline) = waiter.deadline.replace(now + GRACE_MS) {
            self.deadlines.remove(&(deadline, ticket));
        }
        self.deadlines.insert((now + GRACE_MS, ticket));
    }

    /// The call with this ticket is done.
    pub(super) fn leave(&mut self, now: u64, session: SessionId, ticket: Option<QueueTicket>) {
        let Some(ticket) = ticket.filter(|ticket| self.remove(session, *ticket)) else { return };
        let next = self.of(ticket.inode).next();
        if let Some((next, Waiter { obstacle: Obstacle::Turn, .. })) = next {
            self.wake_one(now, next);
        }
    }

    fn remove(&mut self, session: SessionId, ticket: QueueTicket) -> bool {
        let Some(waiter) = self.waiters.get(&ticket).filter(|waiter| waiter.session == session) else {
            return false;
        };
        if let Some(deadline) = waiter.deadline {
            self.deadlines.remove(&(deadline, ticket));
        }
        self.waiters.remove(&ticket).is_some()
    }

    /// Wakes the calls that wait for `obstacle` on `inode`.
    pub(super) fn wake(&mut self, now: u64, inode: InodeId, obstacle: Obstacle) {
        let waiters: Vec<_> = self.of(inode).filter(|(_, waiter)| waiter.obstacle == obstacle).collect();
        waiters.into_iter().for_each(|(ticket, _)| self.wake_one(now, ticket));
    }

    /// Wakes every call that waits for a write lease, so that its recall is sent again.
    pub(super) fn wake_all_for_writers(&mut self, now: u64) {
        let waiters = self.waiters.iter().filter(|(_, waiter)| waiter.obstacle == Obstacle::Writer);
        let tickets: Vec<_> = waiters.map(|(ticket, _)| *ticket).collect();
        tickets.into_iter().for_each(|ticket| self.wake_one(now, ticket));
    }

    pub(super) fn wake_one(&mut self, now: u64, ticket: QueueTicket) {
        if let Some(waiter) = self.waiters.get_mut(&ticket).filter(|waiter| waiter.deadline.is_none()) {
            waiter.deadline = Some(now + GRACE_MS);
            self.deadlines.insert((now + GRACE_MS, ticket));
            self.woken.push_back((waiter.session, ticket));
        }
    }

    /// The session's tickets are void.
    pub(super) fn forget(&mut self, now: u64, session: SessionId) {
        let own = self.waiters.iter().filter(|(_, waiter)| waiter.session == session);
        let tickets: Vec<_> = own.map(|(ticket, _)| *ticket).collect();
        tickets.into_iter().rev().for_each(|ticket| self.leave(now, session, Some(ticket)));
    }

    /// A waiter that was woken and has not come back loses its place. So do its session's others in that queue, or a
    /// frozen mount would delay the rest once for each.
    pub(super) fn expire(&mut self, now: u64) {
        while let Some((_, late)) = self.deadlines.first().copied().filter(|(at, _)| *at <= now) {
            let session = self.waiters[&late].session;
            let own: Vec<_> = self.of(late.inode).filter(|(_, waiter)| waiter.session == session).collect();
            for (ticket, _) in own.into_iter().rev() {
                self.wake_one(now, ticket);
                self.leave(now, session, Some(ticket));
            }
        }
    }

    pub(super) fn next_deadline(&self) -> Option<u64> {
        self.deadlines.first().map(|(at, _)| *at)
    }

    pub(super) fn poll_woken(&mut self) -> Option<(SessionId, QueueTicket)> {
        self.woken.pop_front()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: InodeId = InodeId(7);

    fn enter(queues: &mut Queues, session: u64, obstacle: Obstacle) -> QueueTicket {
        queues.enter(0, (SessionId(session), None), FILE, obstacle).expect("there is room")
    }

    fn woken(queues: &mut Queues) -> Vec<QueueTicket> {
        std::iter::from_fn(|| queues.poll_woken()).map(|(_, ticket)| ticket).collect()
    }

    #[test]
    fn waiters_are_woken_in_order_and_keep_their_place() {
        let mut queues = Queues::default();
        let first = enter(&mut queues, 1, Obstacle::Writer);
        let second = enter(&mut queues, 2, Obstacle::Turn);
        queues.wake(0, FILE, Obstacle::Writer);
        assert_eq!(woken(&mut queues), [first]);
        assert_eq!(queues.enter(1, (SessionId(1), Some(first)), FILE, Obstacle::Readers), Some(first));
        assert_eq!(queues.next_deadline(), None, "it waits again");
        assert_eq!(
            (queues.ahead(FILE, Some(first)), queues.ahead(FILE, Some(second))),
            (None, Some(SessionId(1)))
        );
        queues.leave(2, SessionId(2), Some(first));
        assert_eq!(woken(&mut queues), [], "the ticket is another session's");
        queues.leave(2, SessionId(1), Some(first));
        assert_eq!(woken(&mut queues), [second]);
    }

    #[test]
    fn a_frozen_session_delays_the_next_once() {
        let mut queues = Queues::default();
        let frozen = [Obstacle::Writer, Obstacle::Turn].map(|obstacle| enter(&mut queues, 1, obstacle));
        let next = enter(&mut queues, 2, Obstacle::Turn);
        queues.wake(0, FILE, Obstacle::Writer);
        queues.expire(GRACE_MS - 1);
        assert_eq!(woken(&mut queues), [frozen[0]]);
        queues.expire(GRACE_MS);
        assert_eq!(woken(&mut queues), [frozen[1], next]);
        assert_eq!(queues.ahead(FILE, Some(next)), None);
    }

    #[test]
    fn a_postponed_call_keeps_its_place_for_another_grace_period() {
        let mut queues = Queues::default();
        let (first, next) = (enter(&mut queues, 1, Obstacle::Writer), enter(&mut queues, 2, Obstacle::Turn));
        queues.wake(0, FILE, Obstacle::Writer);
        queues.postpone(100, SessionId(1), first);
        queues.expire(GRACE_MS + 99);
        assert_eq!((woken(&mut queues), queues.ahead(FILE, Some(next))), (vec![first], Some(SessionId(1))));
        queues.expire(GRACE_MS + 100);
        assert_eq!(woken(&mut queues), [next]);
    }

    #[test]
    fn waiters_are_bounded() {
        let mut queues = Queues::default();
        let entered =
            (0..=WAITERS_MAX).filter_map(|_| queues.enter(0, (SessionId(1), None), FILE, Obstacle::Turn));
        assert_eq!(entered.count(), WAITERS_MAX);
    }
}

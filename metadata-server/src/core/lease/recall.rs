//! Holding back what conflicts with a lease, recalling that lease, and waking the caller.

use super::HOLD_BACK;
use super::effects::{Effects, Transition};
use super::queue::Obstacle;
use crate::core::{Action, Turn};
use crate::state::layers::{Disk, StoreError, Writes};
use protocol::call::{Notice, QueueTicket, Queued, Reply};
use protocol::lease::Parts;
use protocol::meta::{MetaError, Push};
use protocol::{InodeId, SessionId};
use zab::Zxid;

/// The handle that stands for whatever a session has opened under a name lease that is being recalled.
pub(crate) const ASSUMED_HANDLE: u64 = u64::MAX;

/// What is in a request's way.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Blocked {
    pub(crate) inode: InodeId,
    pub(crate) session: SessionId,
    pub(crate) obstacle: Obstacle,
}

impl<D: Disk, T> Turn<'_, D, T> {
    /// Recalls the read leases that `writes` invalidate. `Ok` has what they do, if they may be proposed; otherwise
    /// [`Turn::blocked`] says why not.
    pub(crate) fn clear_leases(
        &mut self,
        asking: Option<SessionId>,
        writes: &Writes,
    ) -> Result<Effects, MetaError> {
        let effects = Effects::of(writes);
        self.check_writes(asking, writes, &effects)?;
        let found = self.conflicts(asking, writes, &effects);
        let (conflicts, mut blocked) = self.core.stored(found)?;
        for (inode, parts) in conflicts {
            blocked = self.recall(asking, inode, parts).or(blocked);
        }
        self.blocked = blocked;
        if blocked.is_some() { Err(MetaError::Busy) } else { Ok(effects) }
    }

    /// The parts to recall of each inode, and a session with unknown leases that may have some of them.
    #[allow(clippy::type_complexity, reason = "one caller, which names both")]
    fn conflicts(
        &self,
        asking: Option<SessionId>,
        writes: &Writes,
        effects: &Effects,
    ) -> Result<(Vec<(InodeId, Parts)>, Option<Blocked>), StoreError> {
        let (table, base) = (&self.core.leader.leases.table, self.core.machine.proposed());
        let unknown = table.unknown(self.now.ms, asking);
        let (mut conflicts, mut blocked) = (Vec::new(), None);
        for (inode, effect) in &effects.inodes {
            if unknown.is_none() && table.holders(*inode, effect.parts, asking).is_empty() {
                continue;
            }
            let transition = Transition::new(&base, writes, *inode, *effect)?;
            conflicts.push((*inode, transition.invalidates()));
            if let Some(session) = unknown
                && transition.invalidates_unknown(&base, asking)? != Parts::NONE
            {
                blocked = Some(Blocked { inode: HOLD_BACK, session, obstacle: Obstacle::Readers });
            }
        }
        Ok((conflicts, blocked))
    }

    fn recall(&mut self, asking: Option<SessionId>, inode: InodeId, parts: Parts) -> Option<Blocked> {
        let (now, mut waits_for) = (self.now.ms, None);
        for session in self.core.leader.leases.table.holders(inode, parts, asking) {
            let leases = &mut self.core.leader.leases;
            leases.contention.note_recall(now, inode, parts);
            let Some(recall) = leases.table.recall(inode, session, parts) else { continue };
            if recall.parts.has(Parts::NAME) {
                // Even past its horizon: the transaction has to be made again, with a pin.
                self.core.machine.open.open(session, inode, ASSUMED_HANDLE);
                waits_for = Some(session);
            }
            self.notify(session, Notice::Recall(recall));
        }
        let awaited = self.core.leader.leases.table.awaited(now, inode, parts, asking);
        awaited.or(waits_for).map(|session| Blocked { inode, session, obstacle: Obstacle::Readers })
    }

    /// The inodes with waiters whose write leases `writes` change. To be asked before they are proposed.
    pub(crate) fn unblocked_by(
        &mut self,
        writes: &Writes,
        effects: &Effects,
    ) -> Result<Vec<InodeId>, MetaError> {
        let mut unblocked = Vec::new();
        for (inode, effect) in &effects.inodes {
            if self.core.leader.leases.queues.ahead(*inode, None).is_some() {
                let transition = Transition::new(&self.core.machine.proposed(), writes, *inode, *effect);
                unblocked.extend(self.core.stored(transition)?.changes_write_lease().then_some(*inode));
            }
        }
        Ok(unblocked)
    }

    /// A transaction with these effects was proposed.
    pub(crate) fn note_proposal(
        &mut self,
        zxid: Zxid,
        asking: Option<SessionId>,
        effects: &Effects,
        unblocked: Vec<InodeId>,
    ) {
        let leases = &mut self.core.leader.leases;
        leases.unblocking.extend(unblocked.into_iter().map(|inode| (zxid, inode)));
        effects.inodes.keys().for_each(|inode| leases.contention.note_change(self.now.ms, *inode, asking));
        if let Some(session) = asking {
            self.core.leader.recalls.note_change(self.now.ms, session, effects.inodes.keys().copied());
        }
    }

    /// Sends recalls of write leases and delegated locks. The first write lease among them is what the request waits for.
    pub(crate) fn recall_writers(&mut self, recalls: impl IntoIterator<Item = (SessionId, Push)>) {
        for (session, push) in recalls {
            if let Push::Settle(inode) = push {
                self.core.leader.leases.contention.note_downgrade(self.now.ms, inode);
            }
            if let Push::Settle(inode) | Push::RecallHold(inode) = push {
                self.blocked.get_or_insert(Blocked { inode, session, obstacle: Obstacle::Writer });
            }
            self.send_pushes([(session, push)]);
        }
    }

    /// Refuses a new lease on `inode` while other calls have waited longer.
    pub(crate) fn check_turn(
        &mut self,
        asking: SessionId,
        inode: InodeId,
        ticket: Option<QueueTicket>,
    ) -> Result<(), MetaError> {
        let Some(session) = self.core.leader.leases.queues.ahead(inode, ticket) else { return Ok(()) };
        let holder = self.core.write_behind_holder(inode);
        if self.core.stored(holder)? == Some(asking) {
            // They wait for the buffered writes that it needs the lease for.
            return Ok(());
        }
        self.blocked = Some(Blocked { inode, session, obstacle: Obstacle::Turn });
        Err(MetaError::Busy)
    }

    /// Whether a session that can do without may have the exclusive lease on `inode`.
    pub(crate) fn may_upgrade(&self, inode: InodeId, ticket: Option<QueueTicket>) -> bool {
        let leases = &self.core.leader.leases;
        leases.queues.ahead(inode, ticket).is_none() && !leases.contention.is_shared(self.now.ms, inode)
    }

    /// Ends a call's attempt. If it was [blocked](Turn::blocked) it is queued, and that is its answer. One that
    /// finds the log full is not done, and keeps its place.
    pub(crate) fn queue_or_leave(
        &mut self,
        session: SessionId,
        ticket: Option<QueueTicket>,
        error: Option<&MetaError>,
    ) -> Option<Reply> {
        let (now, leases) = (self.now.ms, &mut self.core.leader.leases);
        let Some(Blocked { inode, session: holder, obstacle }) = self.blocked.take() else {
            match (ticket, error) {
                (Some(ticket), Some(MetaError::Overloaded)) => leases.queues.postpone(now, session, ticket),
                _ => leases.queues.leave(now, session, ticket),
            }
            self.send_retries();
            return None;
        };
        let ticket = leases.queues.enter(now, (session, ticket), inode, obstacle);
        let is_over =
            inode != HOLD_BACK && leases.table.awaited(now, inode, Parts::ALL, Some(session)).is_none();
        if let Some(ticket) = ticket.filter(|_| obstacle == Obstacle::Readers && is_over) {
            leases.queues.wake_one(now, ticket);
        }
        self.send_retries();
        let client = self.core.leader.clocks.get(&holder).map(|clock| clock.session.info.clone());
        Some(Reply::Queued(Queued::new(ticket?, holder, client.unwrap_or_default())))
    }

    /// A read of committed state waits for a write lease whose end may be proposed already.
    pub(super) fn wake_after_proposals(&mut self, inode: InodeId) {
        self.core.leader.leases.unblocking.push_back((self.core.last_proposed, inode));
    }

    /// Wakes the calls that waited for what is applied by now.
    pub(crate) fn wake_applied(&mut self) {
        let (applied, leases) = (self.core.applied_zxid(), &mut self.core.leader.leases);
        while let Some((_, inode)) = leases.unblocking.pop_front_if(|(zxid, _)| *zxid <= applied) {
            leases.queues.wake(self.now.ms, inode, Obstacle::Writer);
        }
        self.send_retries();
    }

    /// Wakes the calls that waited for a recall on one of `inodes`, or for sessions to reassert. A call that needs only
    /// one group of parts is woken when that is free.
    pub(super) fn wake_readers(&mut self, inodes: impl IntoIterator<Item = InodeId>) {
        let (now, leases) = (self.now.ms, &mut self.core.leader.leases);
        inodes.into_iter().for_each(|inode| leases.queues.wake(now, inode, Obstacle::Readers));
        self.send_retries();
    }

    /// Ends the recalls whose holders' horizons have passed.
    pub(crate) fn expire_leases(&mut self) {
        let (now, leases) = (self.now.ms, &mut self.core.leader.leases);
        leases.queues.expire(now);
        let lapsed: Vec<_> = std::iter::from_fn(|| leases.table.poll_lapsed(now)).collect();
        self.wake_readers(lapsed);
    }

    /// The session is attached to a new connection, so pushes to it may be lost. `reasserts`: that connection makes calls.
    pub(crate) fn reset_leases(&mut self, session: SessionId, reasserts: bool) {
        self.core.charge(self.core.leader.leases.count(session) + self.core.leader.leases.queues.len() / 16);
        let (now, leases) = (self.now.ms, &mut self.core.leader.leases);
        let recalled = if reasserts { leases.table.expect(session) } else { leases.table.forget(session) };
        leases.queues.forget(now, session);
        leases.queues.wake_all_for_writers(now);
        self.wake_readers(recalled.into_iter().chain((!reasserts).then_some(HOLD_BACK)));
    }

    /// Has the calls that wait for a write lease ask again.
    pub(crate) fn repeat_recalls(&mut self) {
        self.core.leader.leases.queues.wake_all_for_writers(self.now.ms);
        self.send_retries();
    }

    /// Somebody waits for a session's write-behind lease on an inode, or for all of them.
    pub(crate) fn demand_write_behind(&mut self, session: SessionId, inode: Option<InodeId>) {
        self.core.leader.recalls.ask(self.now.ms, session, inode);
        self.notify(session, Notice::ReturnWriteBehind(inode));
    }

    fn send_retries(&mut self) {
        while let Some((session, ticket)) = self.core.leader.leases.queues.poll_woken() {
            if !self.core.leader.znodes.wake(session) {
                self.notify(session, Notice::Retry(ticket));
            }
        }
    }

    /// A session that is away reasserts and retries when it returns.
    pub(crate) fn notify(&mut self, session: SessionId, notice: Notice) {
        if let Notice::ReturnWriteBehind(_) = notice {
            self.need(session);
        }
        if let Some(client) = self.core.attached.get(&session) {
            self.core.outputs.push_back(Action::Notice { client: *client, notice });
        }
    }
}

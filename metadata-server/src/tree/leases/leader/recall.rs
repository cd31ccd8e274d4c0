//! Holding back what conflicts with a lease, recalling that lease, and waking the caller.

use super::HOLD_BACK;
use super::behind::{check_writes, write_behind_holder};
use super::effects::{Effects, Transition};
use super::queue::Obstacle;
use crate::replica::Message;
use crate::state::{StoreError, Writes};
use crate::tree::{Context, sessions};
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
    pub(super) inode: InodeId,
    pub(super) session: SessionId,
    pub(super) obstacle: Obstacle,
}

/// Recalls the read leases that `writes` invalidate. `Ok` has what they do, if they may be proposed; otherwise
/// [`Context::blocked`] says why not.
pub(crate) fn clear_leases(
    cx: &mut Context<'_>,
    asking: Option<SessionId>,
    writes: &Writes,
) -> Result<Effects, MetaError> {
    let effects = Effects::of(writes);
    check_writes(cx, asking, writes, &effects)?;
    let found = conflicts(cx, asking, writes, &effects);
    let (conflicts, mut blocked) = cx.replica.stored(found)?;
    for (inode, parts) in conflicts {
        blocked = recall_readers(cx, asking, inode, parts).or(blocked);
    }
    cx.blocked = blocked;
    if blocked.is_some() { Err(MetaError::Busy) } else { Ok(effects) }
}

/// The parts to recall of each inode, and a session with unknown leases that may have some of them.
#[allow(clippy::type_complexity, reason = "one caller, which names both")]
fn conflicts(
    cx: &Context<'_>,
    asking: Option<SessionId>,
    writes: &Writes,
    effects: &Effects,
) -> Result<(Vec<(InodeId, Parts)>, Option<Blocked>), StoreError> {
    let (table, base) = (&cx.leases.table, cx.replica.machine.proposed());
    let unknown = table.unknown(cx.now.ms, asking);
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

fn recall_readers(
    cx: &mut Context<'_>,
    asking: Option<SessionId>,
    inode: InodeId,
    parts: Parts,
) -> Option<Blocked> {
    let (now, mut waits_for) = (cx.now.ms, None);
    for session in cx.leases.table.holders(inode, parts, asking) {
        let leases = &mut *cx.leases;
        let recall = leases.table.recall(inode, session, parts);
        leases.contention.note_recall(now, inode, recall.map_or(Parts::NONE, |recall| recall.parts), asking);
        let Some(recall) = recall else { continue };
        if recall.parts.has(Parts::NAME) {
            // Even past its horizon: the transaction has to be made again, with a pin.
            cx.replica.machine.open.open(session, inode, ASSUMED_HANDLE);
            waits_for = Some(session);
        }
        notify(cx, session, Notice::Recall(recall));
    }
    let awaited = cx.leases.table.awaited(now, inode, parts, asking);
    awaited.or(waits_for).map(|session| Blocked { inode, session, obstacle: Obstacle::Readers })
}

/// The inodes with waiters whose write leases `writes` change. To be asked before they are proposed.
pub(crate) fn unblocked_by(
    cx: &mut Context<'_>,
    writes: &Writes,
    effects: &Effects,
) -> Result<Vec<InodeId>, MetaError> {
    let mut unblocked = Vec::new();
    for (inode, effect) in &effects.inodes {
        if cx.leases.queues.ahead(*inode, None).is_some() {
            let transition = Transition::new(&cx.replica.machine.proposed(), writes, *inode, *effect);
            unblocked.extend(cx.replica.stored(transition)?.changes_write_lease().then_some(*inode));
        }
    }
    Ok(unblocked)
}

/// A transaction with these effects was proposed.
pub(crate) fn note_proposal(
    cx: &mut Context<'_>,
    zxid: Zxid,
    asking: Option<SessionId>,
    effects: &Effects,
    unblocked: Vec<InodeId>,
) {
    let leases = &mut *cx.leases;
    leases.unblocking.extend(unblocked.into_iter().map(|inode| (zxid, inode)));
    for (inode, effect) in &effects.inodes {
        leases.contention.note_change(cx.now.ms, *inode, effect.parts, asking);
    }
    if let Some(session) = asking {
        cx.leases.recalls.note_change(cx.now.ms, session, effects.inodes.keys().copied());
    }
}

/// Sends recalls of write leases and delegated locks. The first write lease among them is what the request waits for.
pub(crate) fn recall_writers(cx: &mut Context<'_>, recalls: impl IntoIterator<Item = (SessionId, Push)>) {
    for (session, push) in recalls {
        if let Push::Settle(inode) = push {
            cx.leases.contention.note_downgrade(cx.now.ms, inode);
        }
        if let Push::Settle(inode) | Push::RecallHold(inode) = push {
            cx.blocked.get_or_insert(Blocked { inode, session, obstacle: Obstacle::Writer });
        }
        send_pushes(cx, [(session, push)]);
    }
}

/// Refuses a new lease on `inode` while other calls have waited longer.
pub(super) fn check_turn(
    cx: &mut Context<'_>,
    asking: SessionId,
    inode: InodeId,
    ticket: Option<QueueTicket>,
) -> Result<(), MetaError> {
    let Some(session) = cx.leases.queues.ahead(inode, ticket) else { return Ok(()) };
    let holder = write_behind_holder(cx, inode);
    if cx.replica.stored(holder)? == Some(asking) {
        // They wait for the buffered writes that it needs the lease for.
        return Ok(());
    }
    cx.blocked = Some(Blocked { inode, session, obstacle: Obstacle::Turn });
    Err(MetaError::Busy)
}

/// Whether a session that can do without may have the exclusive lease on `inode`.
pub(super) fn may_upgrade(cx: &Context<'_>, inode: InodeId, ticket: Option<QueueTicket>) -> bool {
    let leases = &cx.leases;
    leases.queues.ahead(inode, ticket).is_none() && !leases.contention.is_shared(cx.now.ms, inode)
}

/// Ends a call's attempt. If it was [blocked](Context::blocked) it is queued, and that is its answer. One that
/// finds the log full is not done, and keeps its place.
pub(crate) fn queue_or_leave(
    cx: &mut Context<'_>,
    session: SessionId,
    ticket: Option<QueueTicket>,
    error: Option<&MetaError>,
) -> Option<Reply> {
    let (now, leases) = (cx.now.ms, &mut *cx.leases);
    let Some(Blocked { inode, session: holder, obstacle }) = cx.blocked.take() else {
        match (ticket, error) {
            (Some(ticket), Some(MetaError::Overloaded)) => leases.queues.postpone(now, session, ticket),
            _ => leases.queues.leave(now, session, ticket),
        }
        send_retries(cx);
        return None;
    };
    let ticket = leases.queues.enter(now, (session, ticket), inode, obstacle);
    let is_over = inode != HOLD_BACK && leases.table.awaited(now, inode, Parts::ALL, Some(session)).is_none();
    if let Some(ticket) = ticket.filter(|_| obstacle == Obstacle::Readers && is_over) {
        leases.queues.wake_one(now, ticket);
    }
    send_retries(cx);
    let client = cx.replica.clocks.get(&holder).map(|clock| clock.session.info.clone());
    Some(Reply::Queued(Queued { ticket: ticket?, session: holder, client: client.unwrap_or_default() }))
}

/// A read of committed state waits for a write lease whose end may be proposed already.
pub(super) fn wake_after_proposals(cx: &mut Context<'_>, inode: InodeId) {
    cx.leases.unblocking.push_back((cx.replica.last_proposed, inode));
}

/// Wakes the calls that waited for what is applied by now.
pub(crate) fn wake_applied(cx: &mut Context<'_>) {
    let (applied, leases) = (cx.replica.applied_zxid(), &mut *cx.leases);
    while let Some((_, inode)) = leases.unblocking.pop_front_if(|(zxid, _)| *zxid <= applied) {
        leases.queues.wake(cx.now.ms, inode, Obstacle::Writer);
    }
    send_retries(cx);
}

/// Wakes the calls that waited for a recall on one of `inodes`, or for sessions to reassert. A call that needs only
/// one group of parts is woken when that is free.
pub(super) fn wake_readers(cx: &mut Context<'_>, inodes: impl IntoIterator<Item = InodeId>) {
    let (now, leases) = (cx.now.ms, &mut *cx.leases);
    inodes.into_iter().for_each(|inode| leases.queues.wake(now, inode, Obstacle::Readers));
    send_retries(cx);
}

/// Ends the recalls whose holders' horizons have passed.
pub(crate) fn expire_leases(cx: &mut Context<'_>) {
    let (now, leases) = (cx.now.ms, &mut *cx.leases);
    leases.queues.expire(now);
    let lapsed: Vec<_> = std::iter::from_fn(|| leases.table.poll_lapsed(now)).collect();
    wake_readers(cx, lapsed);
}

/// The session is attached to a new connection, so pushes to it may be lost. `reasserts`: that connection makes calls.
pub(crate) fn reset_leases(cx: &mut Context<'_>, session: SessionId, reasserts: bool) {
    cx.replica.charge(cx.leases.count(session) + cx.leases.queues.len() / 16);
    let (now, leases) = (cx.now.ms, &mut *cx.leases);
    let recalled = if reasserts { leases.table.expect(session) } else { leases.table.forget(session) };
    leases.queues.forget(now, session);
    leases.queues.wake_all_for_writers(now);
    wake_readers(cx, recalled.into_iter().chain((!reasserts).then_some(HOLD_BACK)));
}

/// Has the calls that wait for a write lease ask again.
pub(super) fn repeat_recalls(cx: &mut Context<'_>) {
    cx.leases.queues.wake_all_for_writers(cx.now.ms);
    send_retries(cx);
}

/// Somebody waits for a session's write-behind lease on an inode, or for all of them.
pub(crate) fn demand_write_behind(cx: &mut Context<'_>, session: SessionId, inode: Option<InodeId>) {
    cx.leases.recalls.ask(cx.now.ms, session, inode);
    notify(cx, session, Notice::ReturnWriteBehind(inode));
}

fn send_retries(cx: &mut Context<'_>) {
    while let Some((session, ticket)) = cx.leases.queues.poll_woken() {
        cx.leases.woken.push(session);
        notify(cx, session, Notice::Retry(ticket));
    }
}

/// A session that is away reasserts and retries when it returns.
pub(crate) fn notify(cx: &mut Context<'_>, session: SessionId, notice: Notice) {
    if let Notice::ReturnWriteBehind(_) = notice {
        sessions::need(cx, session);
    }
    if let Some(client) = cx.replica.attached.get(&session) {
        cx.replica.send(Message::Notice { client: *client, notice });
    }
}

/// Sends pushes to the connections of their sessions. Who is away asks again on return.
pub(crate) fn send_pushes(cx: &mut Context<'_>, pushes: impl IntoIterator<Item = (SessionId, Push)>) {
    for (session, push) in pushes {
        if is_recall(&push) {
            sessions::need(cx, session);
        }
        let (now, recalls) = (cx.now.ms, &mut cx.leases.recalls);
        match push {
            Push::RecallHold(inode) | Push::Settle(inode) => recalls.ask(now, session, Some(inode)),
            Push::ReturnLocks(_) => recalls.ask_for_locks(now, session),
            _ => {}
        }
        if let Some(client) = cx.replica.attached.get(&session) {
            cx.replica.push(*client, push);
        }
    }
}

pub(crate) fn is_recall(push: &Push) -> bool {
    matches!(push, Push::RecallHold(_) | Push::Settle(_) | Push::ReturnLocks(_))
}

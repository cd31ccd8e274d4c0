//! Silent mounts keep their sessions until somebody needs what they have ([`protocol::presence`]).
//!
//! ```text
//!            timeout              recalled, or in a lock's way, or too old
//!   live ─────────────► stale ───────────────────────────────────────────► fenced
//!     ▲                   │
//!     └──── returning ◄───┘ attaches
//! ```
//!
//! Invariant: no session is told that it lives while the committed or proposed state calls it stale. So its mount has
//! stopped trusting it, and any leader may end it at once.

use super::end_session_and_note;
use crate::cluster::interface::stale_seconds;
use crate::replica::{AnyReplica, ClientId, Message, expiry_failed, settle};
use crate::state::{Counters, Inode, StoreError, View, key, load};
use crate::tree::leases::{self, ASSUMED_HANDLE, Leases};
use crate::tree::pipeline::{self, Growth};
use crate::tree::sessions::prep::stale::{WHOLE_TREE, grace, grant_grace, is_awaited, make_stale};
use crate::tree::{Context, Flow, Step};
use protocol::call::Reply;
use protocol::coordination::LockReport;
use protocol::locks::LockTable;
use protocol::meta::{LockEntry, LockRequest, LockResource, MetaError, SessionStatus};
use protocol::presence::{PLACE_BYTES_MAX, Presence, Stop};
use protocol::text::escape;
use protocol::{InodeId, SessionId, Timestamp};
use std::collections::{BTreeMap, BTreeSet};

/// Most stale sessions. Beyond it, the oldest ends.
const STALE_MAX: usize = 4096;
/// Most stale sessions that end in one tick.
const ENDED_AT_ONCE: usize = 16;
/// Most pins of a stale session that are looked at for space to free.
const PINS_SEEN_MAX: usize = 256;

/// Leader memory about mounts.
#[derive(Debug, Default)]
pub(crate) struct Mounts {
    /// Stale in the proposed state, and since when.
    stale: BTreeMap<SessionId, Timestamp>,
    /// When this leader first found each of those stale, in monotonic milliseconds: wall clocks jump.
    watched: BTreeMap<SessionId, u64>,
    /// Stale in the committed state alone.
    returning: BTreeSet<SessionId>,
    /// Stale, and to be ended.
    needed: BTreeSet<SessionId>,
    stopped: BTreeMap<SessionId, Stop>,
}

impl Mounts {
    /// A new leader waits for no stale session.
    pub(crate) fn load_stale_sessions(
        &mut self,
        replica: &mut AnyReplica<'_>,
        leases: &mut Leases,
    ) -> Result<(), StoreError> {
        for (id, clock) in &mut replica.clocks {
            let since = grace(&replica.machine.committed(), *id)?.flatten();
            if let Some(since) = since {
                clock.expiring = true;
                self.stale.insert(*id, since);
                leases.forget_readers(*id);
                replica.machine.open.forget(*id);
                let state = replica.machine.committed();
                let end = state.get(&key::pin(WHOLE_TREE, *id))?.map(|_| next_inode(&state)).transpose()?;
                drop(state);
                end.into_iter().for_each(|end| replica.machine.open.assume_open_below(*id, end));
            }
        }
        Ok(())
    }

    pub(crate) fn is_stale(&self, session: SessionId) -> bool {
        self.stale.contains_key(&session)
    }

    /// Whether the session may be told that it lives.
    pub(super) fn is_live(&self, session: SessionId) -> bool {
        !self.is_stale(session) && !self.returning.contains(&session)
    }

    /// The session has ended.
    pub(crate) fn forget(&mut self, session: SessionId) {
        self.stale.remove(&session);
        self.watched.remove(&session);
        self.returning.remove(&session);
        self.needed.remove(&session);
        self.stopped.remove(&session);
    }

    /// Leaves out what stale sessions have: it ends when anybody asks for it.
    pub(crate) fn hide_stale(&self, report: &mut LockReport) {
        report.holders.retain(|holder| !self.is_stale(holder.entry.session));
        report.waiters.retain(|waiter| !self.is_stale(waiter.entry.session));
        report.delegate = report.delegate.filter(|delegate| !self.is_stale(*delegate));
    }

    /// How many sessions are stale, and how many mounts are stopped.
    pub(crate) fn counts(&self) -> (usize, usize) {
        (self.stale.len(), self.stopped.len())
    }
}

/// The lowest inode number that no client has been told.
fn next_inode(state: &dyn View) -> Result<InodeId, StoreError> {
    Ok(InodeId(load::<Counters>(state, &key::system("counters"))?.unwrap_or_default().next_inode))
}

pub(crate) fn announce(cx: &mut Context<'_>, client: ClientId, presence: Presence) -> Flow {
    let session = cx.replica.session(client)?;
    let stopped = &mut cx.mounts.stopped;
    match presence.stop {
        Some(Stop { saved_in: Some(place), .. }) if place.len() > PLACE_BYTES_MAX => {
            return Err(MetaError::Refused(format!("a path has at most {PLACE_BYTES_MAX} bytes")));
        }
        Some(stop) => drop(stopped.insert(session, stop)),
        None => drop(stopped.remove(&session)),
    }
    let found = grace(&cx.replica.machine.proposed(), session);
    match cx.replica.stored(found)? {
        Some(_) => settle(Step::Answer(Reply::Announced(true))),
        None => pipeline::change(
            cx,
            Growth::Exempt,
            |prep| grant_grace(prep, session),
            |()| Step::Answer(Reply::Announced(true)),
        ),
    }
}

/// A session was silent for its timeout. `false` if it has to end.
pub(super) fn keep_silent(cx: &mut Context<'_>, session: SessionId) -> Result<bool, MetaError> {
    let state = cx.replica.machine.proposed();
    let may_stay = || {
        Ok(grace(&state, session)?.is_some()
            && stale_seconds(&state)?.is_some()
            && !is_awaited(&state, session)?)
    };
    let may_stay = may_stay();
    drop(state);
    if !cx.replica.stored(may_stay)? || cx.leases.is_condemned(session) {
        return Ok(false);
    }
    let open = cx.replica.machine.open.inodes_of(session, ASSUMED_HANDLE);
    let end = open.is_none().then(|| next_inode(&cx.replica.machine.proposed())).transpose();
    let end = cx.replica.stored(end)?;
    let Some(since) = cx.propose_for(Some(session), |prep| make_stale(prep, session, open))?.0 else {
        // The next tick goes on.
        expiry_failed(&mut cx.replica.clocks, session);
        return Ok(true);
    };
    tracing::info!("session {session} was silent for its timeout; it is stale, and ends if it is in the way");
    let mounts = &mut *cx.mounts;
    mounts.stale.insert(session, since);
    mounts.returning.remove(&session);
    mounts.stopped.remove(&session);
    cx.replica.machine.open.forget(session);
    match end {
        Some(end) => {
            tracing::warn!(
                "the open files of session {session} are unknown, so removed files keep their space until it returns or \
                 ends; if its mount is gone, run 'zabfs session evict {session}'"
            );
            cx.replica.machine.open.assume_open_below(session, end);
        }
        None => cx.replica.machine.open.guess(session, cx.leases.names(session)),
    }
    if let Some(client) = cx.replica.attached.remove(&session) {
        cx.replica.send(Message::Close { client, why: "the session was silent for its timeout" });
    }
    // Those who wait for its leases recall them again.
    leases::reset_leases(cx, session, false);
    Ok(true)
}

/// A session attaches. If it is stale, it lives again once the proposals are applied.
pub(super) fn begin_return(cx: &mut Context<'_>, session: SessionId) -> Result<(), MetaError> {
    if !cx.mounts.is_stale(session) {
        return Ok(());
    }
    match cx.propose(|prep| grant_grace(prep, session)) {
        // The caller says so, once that is applied.
        Err(MetaError::SessionExpired) => return Ok(()),
        proposed => proposed?,
    }
    tracing::info!("the stale session {session} is back");
    let mounts = &mut *cx.mounts;
    mounts.stale.remove(&session);
    mounts.watched.remove(&session);
    mounts.needed.remove(&session);
    mounts.returning.insert(session);
    expiry_failed(&mut cx.replica.clocks, session);
    Ok(())
}

/// Everything that was proposed when the session attached is applied.
pub(super) fn end_return(cx: &mut Context<'_>, session: SessionId) -> Result<(), MetaError> {
    let committed = grace(&cx.replica.machine.committed(), session);
    if cx.replica.stored(committed)?.flatten().is_none() {
        cx.mounts.returning.remove(&session);
    }
    if cx.mounts.is_live(session) { Ok(()) } else { Err(MetaError::NotAttached) }
}

/// Somebody needs something that the session has. If it is stale, it ends at once.
pub(crate) fn need(cx: &mut Context<'_>, session: SessionId) {
    let mounts = &mut *cx.mounts;
    if mounts.is_stale(session) && mounts.needed.insert(session) {
        cx.replica.chores_at = cx.now.ms;
    }
}

/// *Busy* while stale sessions are in the way of a lock. `may_take`: it is not only tested.
pub(crate) fn clear_stale_locks(
    cx: &mut Context<'_>,
    resource: &LockResource,
    wish: &LockRequest,
    (may_take, waits): (bool, bool),
) -> Result<(), MetaError> {
    if cx.mounts.stale.is_empty() {
        return Ok(());
    }
    let table = match may_take {
        true => load::<LockTable>(&cx.replica.machine.proposed(), &key::lock(resource)),
        false => load(&cx.replica.machine.committed(), &key::lock(resource)),
    };
    let table = cx.replica.stored(table)?.unwrap_or_default();
    let is_whole = !matches!(resource, LockResource::Posix(_));
    let conflicts = |entry: &&LockEntry| {
        let other = entry.request;
        (is_whole || (other.start <= wish.end && wish.start <= other.end))
            && (other.exclusive || wish.exclusive)
    };
    let mut others: Vec<_> = table.holders.iter().filter(conflicts).collect();
    if waits || (may_take && others.is_empty()) {
        others.extend(table.waiters.iter().filter(conflicts));
    }
    others.retain(|entry| cx.mounts.is_stale(entry.session));
    others.iter().for_each(|entry| need(cx, entry.session));
    if others.is_empty() { Ok(()) } else { Err(MetaError::Busy) }
}

/// A pool or the leader's disk is nearly full. Stale sessions that keep removed files there end, if another client could
/// use the space.
pub(crate) fn free_stale_pins(cx: &mut Context<'_>) -> Result<(), MetaError> {
    let is_client =
        |client: &ClientId| cx.replica.clients.get(client).is_some_and(|client| client.makes_calls);
    if !cx.replica.attached.values().any(is_client) {
        return Ok(());
    }
    let state = cx.replica.machine.committed();
    let keeps_space = |session: SessionId| -> Result<bool, StoreError> {
        let prefix = [&key::prefix1(key::OWNED, session.0)[..], &[key::OWNED_PIN]].concat();
        let pins = state.scan(&prefix, &key::prefix_end(&prefix), PINS_SEEN_MAX)?;
        // Nothing else limits what such a session keeps.
        if cx.replica.machine.open.is_unreported(session)
            && (pins.len() == PINS_SEEN_MAX || (pins.len() > 1 && cx.replica.room.is_short()))
        {
            return Ok(true);
        }
        for (row, _) in pins {
            let id = InodeId(key::number_at(&row, prefix.len()).unwrap_or_default());
            if let Some(file) = load::<Inode>(&state, &key::inode(id))?
                && file.attr.nlink == 0
                && file.chunked
                && cx.leases.is_scarce(file.pool)
                && state.get(&key::trashed(id))?.is_none()
            {
                return Ok(true);
            }
        }
        Ok(false)
    };
    // A few at a time, and each in its turn.
    let stale = cx.mounts.stale.keys().copied();
    let skipped = (cx.now.ms as usize / 1000 * ENDED_AT_ONCE) % stale.len().max(1);
    let some = stale.clone().cycle().skip(skipped).take(stale.len().min(ENDED_AT_ONCE));
    let found: Result<Vec<_>, _> = some.map(|session| Ok((session, keeps_space(session)?))).collect();
    drop(state);
    for (session, _) in cx.replica.stored(found)?.into_iter().filter(|(_, keeps)| *keeps) {
        need(cx, session);
    }
    Ok(())
}

/// Ends the stale sessions that are needed or too old. What fails is tried at the next tick.
pub(crate) fn end_stale_sessions(cx: &mut Context<'_>) {
    if cx.mounts.stale.is_empty() {
        return;
    }
    let limit = stale_seconds(&cx.replica.machine.proposed());
    let Ok(limit) = cx.replica.stored(limit) else { return };
    let mounts = &mut *cx.mounts;
    for session in mounts.stale.keys() {
        let seconds = (cx.now.ms - *mounts.watched.entry(*session).or_insert(cx.now.ms)) / 1000;
        if limit.is_none_or(|limit| seconds >= limit) {
            mounts.needed.insert(*session);
        }
    }
    if mounts.stale.len() > STALE_MAX {
        mounts
            .needed
            .extend(mounts.stale.iter().min_by_key(|(_, since)| **since).map(|(session, _)| *session));
    }
    for session in mounts.needed.iter().copied().take(ENDED_AT_ONCE).collect::<Vec<_>>() {
        if cx.replica.is_turn_over() {
            return;
        }
        match end_session_and_note(cx, session, "it was stale, and in the way or too old") {
            Ok(()) => tracing::info!("the stale session {session} ends: it is in the way, or too old"),
            Err(MetaError::SessionExpired) => {}
            Err(error) => tracing::debug!("the stale session {session} ends later: {error}"),
        }
    }
}

pub(crate) fn stale_sessions(cx: &mut Context<'_>) -> Result<Vec<SessionStatus>, MetaError> {
    let limit = stale_seconds(&cx.replica.machine.committed());
    let (limit, now) = (cx.replica.stored(limit)?.unwrap_or(0), cx.replica.machine.time(cx.now.wall));
    let status = |(id, since): (&SessionId, &Timestamp)| {
        let session = &cx.replica.clocks.get(id)?.session;
        let left = limit.saturating_sub(now.seconds.saturating_sub(since.seconds).max(0) as u64);
        let (info, certificate) = (session.info.clone(), session.certificate.clone());
        Some(SessionStatus { session: *id, info, certificate, expires_in_ms: left * 1000 })
    };
    Ok(cx.mounts.stale.iter().filter_map(status).collect())
}

/// One warning for each stopped mount.
pub(crate) fn stop_warnings(cx: &Context<'_>) -> Vec<String> {
    let warning = |(id, stop): (&SessionId, &Stop)| {
        let info = &cx.replica.clocks.get(id)?.session.info;
        Some(format!(
            "the mount of session {id} on host {} has {}",
            escape(&info.host),
            stop.describe(&info.mountpoint)
        ))
    };
    cx.mounts.stopped.iter().filter_map(warning).collect()
}

//! Locks: flock, POSIX byte ranges and named locks, with FIFO queues.
//!
//! One table per resource ([`protocol::locks`]). A session that alone uses the locks of a file may keep them: then it decides,
//! until somebody else asks. A request is granted when it conflicts with no holder and with nobody who waits
//! before it; the owner's own locks never conflict. POSIX ranges split, merge and replace as fcntl(2) says;
//! flock and named locks are whole-resource. A flock that converts and has to wait lets go of what it had, as
//! flock(2) says: otherwise two who convert would wait for each other for ever.
//!
//! A named lock is granted strictly in order of arrival, and its token is the revision of the request, as ZooKeeper's
//! recipes have it. What it has beyond its table is in [`coordination`](crate::tree::coordination).
//!
//! A named lock that is broken stays with its holders, who may still be writing, until they unlock or their sessions end. The table
//! says so by naming the first holder's session as its keeper; readers of the lock's state no longer see the holders.

use crate::state::{Result, View, encode, key, load};
use crate::tree::{Prep, claim, coordination, znode};
use protocol::locks::{KEPT_MAX, LockTable, Obstacle, Owner, conflict, cut, obstacle, owner_of, same_owner};
use protocol::meta::{LockEntry, LockHolderInfo, LockRequest, LockResource, MetaError, MetaReply, Push};
use protocol::{EntryName, Errno, SessionId};
use std::collections::BTreeSet;

/// Most holders plus waiters of one resource; one more gets ENOLCK.
const ENTRIES_MAX: usize = 10_000;
/// Most entries of a named lock that one transaction takes from an ended session, if each has an event.
const RELEASED_MAX: usize = 1000;
/// Most POSIX lock tables that the search for deadlocks looks at.
const DEADLOCK_SEARCH_MAX: usize = 10_000;
/// Most waits that it follows: who waits behind thousands waits for each of them.
const DEADLOCK_WAITS_MAX: usize = 20_000;
/// Longest host name and command of a holder in bytes; more is cut off, so that a full table fits into a
/// transaction.
const HOLDER_TEXT_MAX: usize = 96;

pub(crate) fn lock(
    prep: &mut Prep<'_>,
    session: SessionId,
    resource: &LockResource,
    request: &LockRequest,
    wait: bool,
    holder: &LockHolderInfo,
) -> Result<MetaReply> {
    let (asked, mut request) = (request, checked(resource, request)?);
    if prep.arrival.is_some() {
        request.exclusive = asked.exclusive;
    }
    if let LockResource::Flock(id) | LockResource::Posix(id) = resource {
        prep.inode(*id)?;
    }
    let mut table = decidable(prep, resource)?;
    if table.holders.len() + table.waiters.len() >= ENTRIES_MAX {
        return Err(Errno::ENOLCK.into());
    }
    let (token, since, holder) = (prep.revision, prep.time, shortened(holder));
    let entry = LockEntry { session, request, holder, token, waiter: 0, since };
    if let Some(holder) = table.kept_by {
        // The first message may have been lost with a leader.
        prep.pushes.push((holder, Push::ReturnLocks(resource.clone())));
        // An owner that asks again has given its broken lock up.
        table.holders.retain(|held| !same_owner(held, &entry));
        table.kept_by = table.holders.first().map(|held| held.session);
    }
    let obstacle = match obstacle_at(resource, &table.holders, &table.waiters, &entry) {
        None if is_broken(resource, &table) || coordination::is_draining(prep, resource, wait)? => {
            Some(Obstacle::Holder)
        }
        found => found,
    };
    let is_posix = matches!(resource, LockResource::Posix(_));
    match obstacle {
        None => {}
        Some(_) if !wait => return Err(Errno::EAGAIN.into()),
        Some(found) if is_posix && would_deadlock(prep, resource, &entry)? => match found {
            Obstacle::Holder => return Err(Errno::EDEADLK.into()),
            // Only the queue closes the circle: without one, as on a local disk, it would be granted.
            Obstacle::Turn => {}
        },
        Some(_) => return enqueue(prep, resource, table, entry),
    }
    let fence = fence(prep)?;
    table.grant(resource, entry);
    promote(prep, resource, &mut table)?;
    put_lock_table(prep, resource, &table, [session])?;
    Ok(MetaReply::Granted { token: prep.revision, fence })
}

fn enqueue(
    prep: &mut Prep<'_>,
    resource: &LockResource,
    mut table: LockTable,
    entry: LockEntry,
) -> Result<MetaReply> {
    let session = entry.session;
    if matches!(resource, LockResource::Flock(_)) {
        table.holders.retain(|held| !same_owner(held, &entry));
    }
    table.waiters.push(entry);
    promote(prep, resource, &mut table)?;
    put_lock_table(prep, resource, &table, [session])?;
    Ok(MetaReply::Queued { waiter: prep.revision })
}

pub(crate) fn unlock(
    prep: &mut Prep<'_>,
    session: SessionId,
    resource: &LockResource,
    owner: u64,
    start: u64,
    end: u64,
) -> Result<MetaReply> {
    let range = LockRequest { owner, exclusive: false, start, end, pid: 0 };
    let LockRequest { start, end, .. } = checked(resource, &range)?;
    let Some(mut table) = releasable(prep, session, resource)? else { return Ok(MetaReply::Done) };
    let before = table.holders.len();
    table.holders = cut(std::mem::take(&mut table.holders), session, owner, (start, end));
    // What is released from the middle of a range leaves two.
    if table.holders.len() > before.max(ENTRIES_MAX) {
        return Err(Errno::ENOLCK.into());
    }
    promote(prep, resource, &mut table)?;
    put_lock_table(prep, resource, &table, [session])?;
    Ok(MetaReply::Done)
}

/// Leaves the queue. If the grant happened meanwhile nobody wants it: it is given back.
pub(crate) fn cancel_wait(
    prep: &mut Prep<'_>,
    session: SessionId,
    resource: &LockResource,
    waiter: u64,
) -> Result<MetaReply> {
    let Some(mut table) = releasable(prep, session, resource)? else { return Ok(MetaReply::Done) };
    let abandoned = |e: &LockEntry| e.session == session && e.token == waiter;
    let was_granted = |e: &LockEntry| e.session == session && e.waiter == waiter;
    table.waiters.retain(|e| !abandoned(e));
    table.holders.retain(|e| !was_granted(e));
    promote(prep, resource, &mut table)?;
    put_lock_table(prep, resource, &table, [session])?;
    Ok(MetaReply::Done)
}

/// Leaves the queue. If the grant happened meanwhile the lock is kept.
pub(crate) fn stop_waiting(
    prep: &mut Prep<'_>,
    session: SessionId,
    resource: &LockResource,
    waiter: u64,
) -> Result<MetaReply> {
    let Some(table) = releasable(prep, session, resource)? else { return Ok(MetaReply::Done) };
    match table.holders.iter().find(|e| e.session == session && e.waiter == waiter) {
        Some(held) => Ok(MetaReply::Granted { token: held.token, fence: fence(prep)? }),
        None => cancel_wait(prep, session, resource, waiter),
    }
}

pub(crate) fn break_lock(prep: &mut Prep<'_>, name: &EntryName) -> Result<MetaReply> {
    let resource = LockResource::Named(name.clone());
    let (mut table, mut roster) = (lock_table(prep, &resource)?, coordination::roster_of(prep, &resource)?);
    let sessions: BTreeSet<SessionId> = table.holders.iter().map(|held| held.session).collect();
    table.kept_by = Some(*sessions.first().ok_or(Errno::ENOENT)?);
    // A ZooKeeper client cannot be asked.
    table.holders.retain(|held| roster.place_mut(owner_of(held)).is_none_or(|place| place.prefix.is_none()));
    let asked: BTreeSet<SessionId> = table.holders.iter().map(|held| held.session).collect();
    prep.pushes.extend(asked.into_iter().map(|holder| (holder, Push::ReturnLocks(resource.clone()))));
    promote(prep, &resource, &mut table)?;
    put_lock_table(prep, &resource, &table, sessions)?;
    Ok(MetaReply::Done)
}

/// Removes a holder or waiter of a named lock.
pub(crate) fn remove_contender(prep: &mut Prep<'_>, resource: &LockResource, owner: Owner) -> Result<()> {
    let mut table = lock_table(prep, resource)?;
    table.holders.retain(|e| owner_of(e) != owner);
    table.waiters.retain(|e| owner_of(e) != owner);
    promote(prep, resource, &mut table)?;
    put_lock_table(prep, resource, &table, [owner.0])
}

/// Something outside the table no longer keeps its waiters back.
pub(crate) fn grant_waiters(prep: &mut Prep<'_>, resource: &LockResource) -> Result<()> {
    let mut table = lock_table(prep, resource)?;
    promote(prep, resource, &mut table)?;
    put_lock_table(prep, resource, &table, [])
}

/// A session ended: everything that it held or waited for on this resource goes. `false`: there is more.
pub(crate) fn release_session(
    prep: &mut Prep<'_>,
    session: SessionId,
    resource: &LockResource,
) -> Result<bool> {
    let mut table = lock_table(prep, resource)?;
    let has_events = matches!(resource, LockResource::Named(_)) && znode::is_export_served(prep)?;
    let (most, mut found) = (if has_events { RELEASED_MAX } else { usize::MAX }, 0);
    let mut stays = |e: &LockEntry| {
        found += usize::from(e.session == session);
        e.session != session || found > most
    };
    table.holders.retain(&mut stays);
    table.waiters.retain(&mut stays);
    if !is_broken(resource, &table) {
        table.kept_by = table.kept_by.filter(|keeper| *keeper != session);
    }
    promote(prep, resource, &mut table)?;
    put_lock_table(prep, resource, &table, [session])?;
    Ok(found <= most)
}

/// A session that is alone with the locks of a file decides about them itself, until it is asked.
pub(crate) fn keep_locks(
    prep: &mut Prep<'_>,
    session: SessionId,
    resource: &LockResource,
) -> Result<MetaReply> {
    let (LockResource::Flock(id) | LockResource::Posix(id)) = resource else {
        return Err(Errno::EINVAL.into());
    };
    prep.inode(*id)?;
    let mut table = decidable(prep, resource)?;
    let is_alone = table.waiters.is_empty() && table.holders.iter().all(|e| e.session == session);
    if !is_alone || table.holders.len() > KEPT_MAX {
        return Err(MetaError::Busy.into());
    }
    let fence = fence(prep)?;
    let holders = std::mem::take(&mut table.holders);
    table.kept_by = Some(session);
    put_lock_table(prep, resource, &table, [session])?;
    Ok(MetaReply::KeptLocks { holders, fence })
}

pub(crate) fn return_locks(
    prep: &mut Prep<'_>,
    session: SessionId,
    resource: &LockResource,
    holders: &[LockEntry],
) -> Result<MetaReply> {
    let mut table = lock_table(prep, resource)?;
    if keeper(resource, &table) != Some(session) {
        return Ok(MetaReply::Done);
    }
    if holders.len() > ENTRIES_MAX {
        return Err(Errno::ENOLCK.into());
    }
    table.kept_by = None;
    for held in holders {
        let request = checked(resource, &held.request)?;
        let (token, since) =
            if held.token == 0 { (prep.revision, prep.time) } else { (held.token, held.since) };
        let token = token.min(prep.revision);
        let entry = LockEntry {
            session,
            request,
            holder: shortened(&held.holder),
            token,
            waiter: held.waiter,
            since,
        };
        if conflict(&table, &entry).is_some() {
            return Err(Errno::EINVAL.into());
        }
        table.grant(resource, entry);
    }
    put_lock_table(prep, resource, &table, [session])?;
    Ok(MetaReply::Done)
}

/// The table, if it is for the cluster to decide; else its keeper is asked for it, and the client asks again.
fn decidable(prep: &mut Prep<'_>, resource: &LockResource) -> Result<LockTable> {
    let table = lock_table(prep, resource)?;
    match keeper(resource, &table) {
        Some(keeper) => {
            prep.pushes.push((keeper, Push::ReturnLocks(resource.clone())));
            Err(MetaError::Busy.into())
        }
        _ => Ok(table),
    }
}

/// The same for a session that lets go of something. `None` if another one keeps the locks: then it has none and waits
/// for none, and an unlock that had to wait for the keeper could come behind the next lock of its owner.
fn releasable(prep: &mut Prep<'_>, session: SessionId, resource: &LockResource) -> Result<Option<LockTable>> {
    let table = lock_table(prep, resource)?;
    match keeper(resource, &table) {
        None => Ok(Some(table)),
        Some(keeper) if keeper != session => Ok(None),
        Some(_) => decidable(prep, resource).map(Some),
    }
}

pub(crate) fn lock_table(prep: &Prep<'_>, resource: &LockResource) -> Result<LockTable> {
    Ok(prep.load(&key::lock(resource))?.unwrap_or_default())
}

fn put_lock_table(
    prep: &mut Prep<'_>,
    resource: &LockResource,
    table: &LockTable,
    touched: impl IntoIterator<Item = SessionId>,
) -> Result<()> {
    if let LockResource::Named(name) = resource {
        coordination::follow_table(prep, name, table)?;
    }
    claim::note_locks(prep, resource, table)?;
    let key = key::lock(resource);
    match table.is_idle() {
        true => prep.draft.delete(key),
        false => prep.draft.put(key, encode(table)),
    }
    for session in touched {
        let owned = key::owned_lock(session, resource);
        let is_there = |e: &LockEntry| e.session == session;
        let owns = table.holders.iter().chain(&table.waiters).any(is_there);
        match owns || table.kept_by == Some(session) {
            true => prep.draft.put(owned, bytes::Bytes::new()),
            false => prep.draft.delete(owned),
        }
    }
    Ok(())
}

/// Grants what has become free, first in line first. A grant can free something too, when it turns a part
/// of what its owner held into a shared lock: then those before it in the line are looked at again.
fn promote(prep: &mut Prep<'_>, resource: &LockResource, table: &mut LockTable) -> Result<()> {
    if is_broken(resource, table) {
        table.kept_by = table.holders.first().map(|held| held.session);
    }
    if table.waiters.is_empty() || is_broken(resource, table) {
        return Ok(());
    }
    let mut roster = coordination::roster_of(prep, resource)?;
    roster.follow(table, prep.time);
    if roster.draining_since().is_some() {
        return Ok(());
    }
    let fence = fence(prep)?;
    loop {
        let mut still_waiting: Vec<LockEntry> = Vec::new();
        let before = table.waiters.len();
        for entry in std::mem::take(&mut table.waiters) {
            if obstacle_at(resource, &table.holders, &still_waiting, &entry).is_some() {
                still_waiting.push(entry);
                continue;
            }
            let waiter = entry.token;
            let token = match resource {
                // Waiters from before format 7 are older than the token before theirs.
                LockResource::Named(_) => waiter.max(roster.last_token + 1),
                _ => prep.revision,
            };
            roster.last_token = token;
            let push = Push::LockGranted { resource: resource.clone(), waiter, token, fence };
            prep.pushes.push((entry.session, push));
            table.grant(resource, LockEntry { token, waiter, since: prep.time, ..entry });
        }
        table.waiters = still_waiting;
        if table.waiters.len() == before || table.waiters.is_empty() {
            return Ok(());
        }
    }
}

pub(crate) fn fence(prep: &Prep<'_>) -> Result<protocol::MapEpoch> {
    Ok(prep.load(&key::system("fence"))?.unwrap_or_default())
}

/// Whether waiting for `resource` closes a circle of POSIX owners that wait for one another, be it for a
/// lock or for their turn.
fn would_deadlock(prep: &Prep<'_>, resource: &LockResource, wish: &LockEntry) -> Result<bool> {
    let mut own = lock_table(prep, resource)?;
    own.waiters.push(wish.clone());
    let mut tables = vec![own];
    let posix = [key::LOCK, key::LOCK_POSIX];
    for (key, _) in prep.draft.scan(&posix, &key::prefix_end(&posix), DEADLOCK_SEARCH_MAX)? {
        if key != key::lock(resource) {
            tables.extend(load(&prep.draft, &key)?);
        }
    }
    let me = owner_of(wish);
    // Whoever has nothing and waits for nothing else has nobody wait for him.
    let mine = tables.iter().flat_map(|table| table.holders.iter().chain(&table.waiters));
    if mine.filter(|entry| owner_of(entry) == me).nth(1).is_none() {
        return Ok(false);
    }
    let mut waits = 0;
    let mut seen = BTreeSet::new();
    let mut next = vec![me];
    while let Some(owner) = next.pop() {
        for before in tables.iter().flat_map(|table| table.before(owner)) {
            waits += 1;
            if before == me || waits > DEADLOCK_WAITS_MAX {
                return Ok(before == me);
            }
            if seen.insert(before) {
                next.push(before);
            }
        }
    }
    Ok(false)
}

/// What `wish` has to wait for. A shared request for a named lock does not pass an exclusive one.
fn obstacle_at(
    resource: &LockResource,
    holders: &[LockEntry],
    queue: &[LockEntry],
    wish: &LockEntry,
) -> Option<Obstacle> {
    let is_behind = || {
        matches!(resource, LockResource::Named(_))
            && !wish.request.exclusive
            && queue.iter().any(|waiter| waiter.request.exclusive)
    };
    obstacle(holders, queue, wish).or_else(|| is_behind().then_some(Obstacle::Turn))
}

/// Whether this is a named lock that was broken, and whose holder has not confirmed that.
pub(crate) fn is_broken(resource: &LockResource, table: &LockTable) -> bool {
    matches!(resource, LockResource::Named(_)) && table.kept_by.is_some()
}

/// The session that decides about the locks in the cluster's place.
fn keeper(resource: &LockResource, table: &LockTable) -> Option<SessionId> {
    table.kept_by.filter(|_| !is_broken(resource, table))
}

/// A request with a range that makes sense: whole-resource locks have no other.
fn checked(resource: &LockResource, request: &LockRequest) -> Result<LockRequest> {
    if !matches!(resource, LockResource::Posix(_)) {
        // Only the operations of coordination share a named lock.
        let exclusive = request.exclusive || matches!(resource, LockResource::Named(_));
        return Ok(LockRequest { start: 0, end: u64::MAX, exclusive, ..*request });
    }
    if request.start > request.end {
        return Err(Errno::EINVAL.into());
    }
    Ok(*request)
}

fn shortened(holder: &LockHolderInfo) -> LockHolderInfo {
    let short = |text: &str| text[..text.floor_char_boundary(HOLDER_TEXT_MAX)].to_owned();
    LockHolderInfo { host: short(&holder.host), command: short(&holder.command) }
}

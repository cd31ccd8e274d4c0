//! Locks: flock, POSIX byte ranges and named locks, with FIFO queues.
//!
//! One table per resource ([`protocol::locks`]). A session that alone uses the locks of a file may keep them: then it decides,
//! until somebody else asks. A request is granted when it conflicts with no holder and with nobody who waits
//! before it; the owner's own locks never conflict. POSIX ranges split, merge and replace as fcntl(2) says;
//! flock and named locks are whole-resource. A flock that converts and has to wait lets go of what it had, as
//! flock(2) says: otherwise two who convert would wait for each other for ever.
//!
//! A named lock is granted strictly in order of arrival, and its token is the revision of the request, as ZooKeeper's
//! recipes have it. What it has beyond its table is in [`coordination`](super::coordination).
//!
//! A named lock that is broken stays with its holders, who may still be writing, until they unlock or their sessions end. The table
//! says so by naming the first holder's session as its keeper; readers of the lock's state no longer see the holders.

use super::{Prep, Result, load};
use crate::state::key;
use crate::state::layers::View;
use crate::state::record::encode;
use protocol::locks::{KEPT_MAX, LockTable, Obstacle, Owner, conflict, cut, obstacle, owner_of, same_owner};
use protocol::meta::{LockEntry, LockHolderInfo, LockRequest, LockResource, MetaError, MetaReply, Push};
use protocol::{EntryName, Errno, SessionId};
use std::collections::BTreeSet;
use zab::mutant;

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

impl Prep<'_> {
    pub(super) fn lock(
        &mut self,
        session: SessionId,
        resource: &LockResource,
        request: &LockRequest,
        wait: bool,
        holder: &LockHolderInfo,
    ) -> Result<MetaReply> {
        let (asked, mut request) = (request, checked(resource, request)?);
        if self.arrival.is_some() {
            request.exclusive = asked.exclusive;
        }
        if let LockResource::Flock(id) | LockResource::Posix(id) = resource {
            self.inode(*id)?;
        }
        let mut table = self.decidable(resource)?;
        if table.holders.len() + table.waiters.len() >= ENTRIES_MAX {
            return Err(Errno::ENOLCK.into());
        }
        let (token, since, holder) = (self.revision, self.time, shortened(holder));
        let entry = LockEntry { session, request, holder, token, waiter: 0, since };
        if let Some(holder) = table.kept_by {
            // The first message may have been lost with a leader.
            self.pushes.push((holder, Push::ReturnLocks(resource.clone())));
            // An owner that asks again has given its broken lock up.
            table.holders.retain(|held| !same_owner(held, &entry));
            table.kept_by = table.holders.first().map(|held| held.session);
        }
        let obstacle = match obstacle_at(resource, &table.holders, &table.waiters, &entry) {
            None if is_broken(resource, &table) || self.is_draining(resource, wait)? => {
                Some(Obstacle::Holder)
            }
            found => found,
        };
        let is_posix = matches!(resource, LockResource::Posix(_));
        match obstacle {
            None => {}
            Some(_) if !wait => return Err(Errno::EAGAIN.into()),
            Some(found) if is_posix && self.would_deadlock(resource, &entry)? => match found {
                Obstacle::Holder => return Err(Errno::EDEADLK.into()),
                // Only the queue closes the circle: without one, as on a local disk, it would be granted.
                Obstacle::Turn => {}
            },
            Some(_) => return self.enqueue(resource, table, entry),
        }
        let fence = self.fence()?;
        table.grant(resource, entry);
        self.promote(resource, &mut table)?;
        self.put_lock_table(resource, &table, [session])?;
        Ok(MetaReply::Granted { token: self.revision, fence })
    }

    fn enqueue(
        &mut self,
        resource: &LockResource,
        mut table: LockTable,
        entry: LockEntry,
    ) -> Result<MetaReply> {
        let session = entry.session;
        if matches!(resource, LockResource::Flock(_)) {
            table.holders.retain(|held| !same_owner(held, &entry));
        }
        table.waiters.push(entry);
        self.promote(resource, &mut table)?;
        self.put_lock_table(resource, &table, [session])?;
        Ok(MetaReply::Queued { waiter: self.revision })
    }

    pub(super) fn unlock(
        &mut self,
        session: SessionId,
        resource: &LockResource,
        owner: u64,
        start: u64,
        end: u64,
    ) -> Result<MetaReply> {
        let range = LockRequest { owner, exclusive: false, start, end, pid: 0 };
        let LockRequest { start, end, .. } = checked(resource, &range)?;
        let Some(mut table) = self.releasable(session, resource)? else { return Ok(MetaReply::Done) };
        let before = table.holders.len();
        table.holders = cut(std::mem::take(&mut table.holders), session, owner, (start, end));
        // What is released from the middle of a range leaves two.
        if table.holders.len() > before.max(ENTRIES_MAX) {
            return Err(Errno::ENOLCK.into());
        }
        self.promote(resource, &mut table)?;
        self.put_lock_table(resource, &table, [session])?;
        Ok(MetaReply::Done)
    }

    /// Leaves the queue. If the grant happened meanwhile nobody wants it: it is given back.
    pub(super) fn cancel_wait(
        &mut self,
        session: SessionId,
        resource: &LockResource,
        waiter: u64,
    ) -> Result<MetaReply> {
        let Some(mut table) = self.releasable(session, resource)? else { return Ok(MetaReply::Done) };
        let abandoned = |e: &LockEntry| e.session == session && e.token == waiter;
        let was_granted = |e: &LockEntry| e.session == session && e.waiter == waiter;
        table.waiters.retain(|e| !abandoned(e));
        table.holders.retain(|e| !was_granted(e));
        self.promote(resource, &mut table)?;
        self.put_lock_table(resource, &table, [session])?;
        Ok(MetaReply::Done)
    }

    /// Leaves the queue. If the grant happened meanwhile the lock is kept.
    pub(super) fn stop_waiting(
        &mut self,
        session: SessionId,
        resource: &LockResource,
        waiter: u64,
    ) -> Result<MetaReply> {
        let Some(table) = self.releasable(session, resource)? else { return Ok(MetaReply::Done) };
        match table.holders.iter().find(|e| e.session == session && e.waiter == waiter) {
            Some(held) => Ok(MetaReply::Granted { token: held.token, fence: self.fence()? }),
            None => self.cancel_wait(session, resource, waiter),
        }
    }

    pub(super) fn break_lock(&mut self, name: &EntryName) -> Result<MetaReply> {
        let resource = LockResource::Named(name.clone());
        let (mut table, mut roster) = (self.lock_table(&resource)?, self.roster_of(&resource)?);
        let sessions: BTreeSet<SessionId> = table.holders.iter().map(|held| held.session).collect();
        table.kept_by = Some(*sessions.first().ok_or(Errno::ENOENT)?);
        // A ZooKeeper client cannot be asked.
        table
            .holders
            .retain(|held| roster.place_mut(owner_of(held)).is_none_or(|place| place.prefix.is_none()));
        let asked: BTreeSet<SessionId> = table.holders.iter().map(|held| held.session).collect();
        self.pushes.extend(asked.into_iter().map(|holder| (holder, Push::ReturnLocks(resource.clone()))));
        self.promote(&resource, &mut table)?;
        self.put_lock_table(&resource, &table, sessions)?;
        Ok(MetaReply::Done)
    }

    /// Removes a holder or waiter of a named lock.
    pub(super) fn remove_contender(&mut self, resource: &LockResource, owner: Owner) -> Result<()> {
        let mut table = self.lock_table(resource)?;
        table.holders.retain(|e| owner_of(e) != owner);
        table.waiters.retain(|e| owner_of(e) != owner);
        self.promote(resource, &mut table)?;
        self.put_lock_table(resource, &table, [owner.0])
    }

    /// Something outside the table no longer keeps its waiters back.
    pub(super) fn grant_waiters(&mut self, resource: &LockResource) -> Result<()> {
        let mut table = self.lock_table(resource)?;
        self.promote(resource, &mut table)?;
        self.put_lock_table(resource, &table, [])
    }

    /// A session ended: everything that it held or waited for on this resource goes. `false`: there is more.
    pub(super) fn release_session(&mut self, session: SessionId, resource: &LockResource) -> Result<bool> {
        let mut table = self.lock_table(resource)?;
        let has_events = matches!(resource, LockResource::Named(_)) && self.is_export_served()?;
        let (most, mut found) = (if has_events { RELEASED_MAX } else { usize::MAX }, 0);
        let mut stays = |e: &LockEntry| {
            found += usize::from(e.session == session);
            e.session != session || found > most
        };
        table.holders.retain(&mut stays);
        table.waiters.retain(&mut stays);
        if !is_broken(resource, &table) && !mutant!("kept-locks-outlive-their-session") {
            table.kept_by = table.kept_by.filter(|keeper| *keeper != session);
        }
        self.promote(resource, &mut table)?;
        self.put_lock_table(resource, &table, [session])?;
        Ok(found <= most)
    }

    /// A session that is alone with the locks of a file decides about them itself, until it is asked.
    pub(super) fn keep_locks(&mut self, session: SessionId, resource: &LockResource) -> Result<MetaReply> {
        let (LockResource::Flock(id) | LockResource::Posix(id)) = resource else {
            return Err(Errno::EINVAL.into());
        };
        self.inode(*id)?;
        let mut table = self.decidable(resource)?;
        let is_alone = table.waiters.is_empty() && table.holders.iter().all(|e| e.session == session);
        if !is_alone && !mutant!("locks-are-kept-from-their-holders") || table.holders.len() > KEPT_MAX {
            return Err(MetaError::Busy.into());
        }
        let fence = self.fence()?;
        let holders = std::mem::take(&mut table.holders);
        table.kept_by = Some(session);
        self.put_lock_table(resource, &table, [session])?;
        Ok(MetaReply::KeptLocks { holders, fence })
    }

    pub(super) fn return_locks(
        &mut self,
        session: SessionId,
        resource: &LockResource,
        holders: &[LockEntry],
    ) -> Result<MetaReply> {
        let mut table = self.lock_table(resource)?;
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
                if held.token == 0 { (self.revision, self.time) } else { (held.token, held.since) };
            let token = token.min(self.revision);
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
        self.put_lock_table(resource, &table, [session])?;
        Ok(MetaReply::Done)
    }

    /// The table, if it is for the cluster to decide; else its keeper is asked for it, and the client asks again.
    fn decidable(&mut self, resource: &LockResource) -> Result<LockTable> {
        let table = self.lock_table(resource)?;
        match keeper(resource, &table) {
            Some(keeper) if !mutant!("kept-locks-are-granted") => {
                self.pushes.push((keeper, Push::ReturnLocks(resource.clone())));
                Err(MetaError::Busy.into())
            }
            _ => Ok(table),
        }
    }

    /// The same for a session that lets go of something. `None` if another one keeps the locks: then it has none and waits
    /// for none, and an unlock that had to wait for the keeper could come behind the next lock of its owner.
    fn releasable(&mut self, session: SessionId, resource: &LockResource) -> Result<Option<LockTable>> {
        let table = self.lock_table(resource)?;
        match keeper(resource, &table) {
            None => Ok(Some(table)),
            Some(keeper) if keeper != session => Ok(None),
            Some(_) => self.decidable(resource).map(Some),
        }
    }

    pub(super) fn lock_table(&self, resource: &LockResource) -> Result<LockTable> {
        Ok(self.load(&key::lock(resource))?.unwrap_or_default())
    }

    fn put_lock_table(
        &mut self,
        resource: &LockResource,
        table: &LockTable,
        touched: impl IntoIterator<Item = SessionId>,
    ) -> Result<()> {
        if let LockResource::Named(name) = resource {
            self.follow_table(name, table)?;
        }
        super::claim::note_locks(self, resource, table)?;
        let key = key::lock(resource);
        match table.is_idle() {
            true => self.draft.delete(key),
            false => self.draft.put(key, encode(table)),
        }
        for session in touched {
            let owned = key::owned_lock(session, resource);
            let is_there = |e: &LockEntry| e.session == session;
            let owns = table.holders.iter().chain(&table.waiters).any(is_there);
            match owns || table.kept_by == Some(session) {
                true => self.draft.put(owned, bytes::Bytes::new()),
                false => self.draft.delete(owned),
            }
        }
        Ok(())
    }

    /// Grants what has become free, first in line first. A grant can free something too, when it turns a part
    /// of what its owner held into a shared lock: then those before it in the line are looked at again.
    fn promote(&mut self, resource: &LockResource, table: &mut LockTable) -> Result<()> {
        if is_broken(resource, table) {
            table.kept_by = table.holders.first().map(|held| held.session);
        }
        if table.waiters.is_empty() || is_broken(resource, table) {
            return Ok(());
        }
        let mut roster = self.roster_of(resource)?;
        roster.follow(table, self.time);
        if roster.draining_since().is_some() {
            return Ok(());
        }
        let fence = self.fence()?;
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
                    _ => self.revision,
                };
                roster.last_token = token;
                let push = Push::LockGranted { resource: resource.clone(), waiter, token, fence };
                self.pushes.push((entry.session, push));
                table.grant(resource, LockEntry { token, waiter, since: self.time, ..entry });
            }
            table.waiters = still_waiting;
            if table.waiters.len() == before || table.waiters.is_empty() {
                return Ok(());
            }
        }
    }

    pub(super) fn fence(&self) -> Result<protocol::MapEpoch> {
        Ok(self.load(&key::system("fence"))?.unwrap_or_default())
    }

    /// Whether waiting for `resource` closes a circle of POSIX owners that wait for one another, be it for a
    /// lock or for their turn.
    fn would_deadlock(&self, resource: &LockResource, wish: &LockEntry) -> Result<bool> {
        let mut own = self.lock_table(resource)?;
        own.waiters.push(wish.clone());
        let mut tables = vec![own];
        let posix = [key::LOCK, key::LOCK_POSIX];
        for (key, _) in self.draft.scan(&posix, &key::prefix_end(&posix), DEADLOCK_SEARCH_MAX)? {
            if key != key::lock(resource) {
                tables.extend(load(&self.draft, &key)?);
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

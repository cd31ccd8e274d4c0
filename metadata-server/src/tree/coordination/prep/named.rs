//! Named locks beyond their tables: rosters, values, and claims on tokens.

use super::changes::note_special;
use super::check_value;
use crate::state::{Result, encode, key};
use crate::tree::coordination::named::{NamedLock, Roster, roster};
use crate::tree::coordination::rows::{self, Claim, ClaimId};
use crate::tree::coordination::znodes::child_path;
use crate::tree::znode::{self, milliseconds};
use crate::tree::{Prep, locks};
use bytes::Bytes;
use protocol::coordination::Kind;
use protocol::coordination::watch::ChangeKind;
use protocol::locks::{LockTable, Owner, owner_of};
use protocol::meta::{LockResource, MetaError};
use protocol::znode::EventKind;
use protocol::{EntryName, Errno};

/// A lock takes no further contender, value or user once its roster has this many bytes.
const ROSTER_BYTES_MAX: usize = 512 << 10;
/// A non-blocking request waits this many milliseconds for the users of an ended token.
const DRAIN_TIMEOUT_MS: i64 = 1000;

/// What is known of the contender that a transaction adds to a named lock. With it, the request may be shared.
#[derive(Clone, Debug, Default)]
pub(crate) struct Arrival {
    pub(super) uid: Option<u32>,
    pub(super) prefix: Option<String>,
    pub(super) value: Bytes,
}

/// The roster of a named lock before this change of its table; empty for other locks.
pub(crate) fn roster_of(prep: &Prep<'_>, resource: &LockResource) -> Result<Roster> {
    match resource {
        LockResource::Named(name) => Ok(roster(&prep.draft, name)?),
        _ => Ok(Roster::default()),
    }
}

/// Whether users of an ended token keep a request from being granted. One that does not wait is retried at first,
/// because they are usually gone within a round trip.
pub(crate) fn is_draining(prep: &Prep<'_>, resource: &LockResource, wait: bool) -> Result<bool> {
    match roster_of(prep, resource)?.draining_since().map(milliseconds) {
        Some(since) if !wait && (0..DRAIN_TIMEOUT_MS).contains(&(milliseconds(prep.time) - since)) => {
            Err(MetaError::Busy.into())
        }
        since => Ok(since.is_some()),
    }
}

/// Brings the roster in step with `table`, which is about to be stored.
pub(crate) fn follow_table(prep: &mut Prep<'_>, name: &EntryName, table: &LockTable) -> Result<()> {
    let roster = roster(&prep.draft, name)?;
    put_roster(prep, name, roster, table)
}

fn put_roster(prep: &mut Prep<'_>, name: &EntryName, mut roster: Roster, table: &LockTable) -> Result<()> {
    let turnover = roster.follow(table, prep.time);
    let arrival = prep.arrival.take();
    let is_growing = arrival.is_some();
    let newest = turnover.new.last().map(|index| &mut roster.places[*index]);
    if let Some((place, arrival)) = newest.filter(|place| place.left_at.is_none()).zip(arrival) {
        (place.uid, place.prefix, place.value) = (arrival.uid, arrival.prefix, arrival.value);
    }
    for user in turnover.revoked {
        prep.draft.put(rows::claim(user), encode(&Claim::Token { lock: name.clone(), is_revoked: true }));
    }
    if turnover.gone.iter().any(|place| place.is_granted && !place.value.is_empty()) {
        note_special(prep, ChangeKind::Changed, Kind::Lock, name, None);
    }
    let new = turnover.new.iter().map(|index| (EventKind::Created, &roster.places[*index]));
    for (kind, place) in turnover.gone.iter().map(|place| (EventKind::Deleted, place)).chain(new) {
        roster.revision = prep.revision;
        znode::note_lock_event(prep, kind, || child_path(name, place))?;
    }
    store_roster(prep, name, &roster, is_growing)
}

fn store_roster(prep: &mut Prep<'_>, name: &EntryName, roster: &Roster, is_growing: bool) -> Result<()> {
    let (row, value) = (rows::named(key::NAMED, name), encode(roster));
    // ZooKeeper's recipes read the sequence number as a signed integer. It starts again when the lock is idle.
    if is_growing && (value.len() > ROSTER_BYTES_MAX || roster.next_sequence > i32::MAX as u32) {
        return Err(Errno::ENOLCK.into());
    }
    match roster.places.is_empty() {
        true => prep.draft.delete(row),
        false => prep.draft.put(row, value),
    }
    Ok(())
}

pub(super) fn publish(prep: &mut Prep<'_>, name: &EntryName, owner: Owner, value: &Bytes) -> Result<()> {
    check_value(value)?;
    let mut lock = NamedLock::load(&prep.draft, name)?;
    let is_leader = lock.holders().iter().any(|held| owner_of(held) == owner && held.request.exclusive);
    lock.roster.place_mut(owner).filter(|_| is_leader).ok_or(Errno::ESTALE)?.value = value.clone();
    note_special(prep, ChangeKind::Changed, Kind::Lock, name, None);
    store_roster(prep, name, &lock.roster, true)
}

pub(super) fn use_token(prep: &mut Prep<'_>, user: ClaimId, name: &EntryName, token: u64) -> Result<Claim> {
    let mut lock = NamedLock::load(&prep.draft, name)?;
    let holder = lock.holder(token).ok_or(Errno::ESTALE)?;
    lock.roster.place_mut(holder).ok_or(Errno::ESTALE)?.users.push(user);
    store_roster(prep, name, &lock.roster, true)?;
    Ok(Claim::Token { lock: name.clone(), is_revoked: false })
}

pub(super) fn leave_token(prep: &mut Prep<'_>, user: ClaimId, name: &EntryName) -> Result<()> {
    let NamedLock { table, mut roster } = NamedLock::load(&prep.draft, name)?;
    roster.places.iter_mut().for_each(|place| place.users.retain(|other| *other != user));
    put_roster(prep, name, roster, &table)?;
    locks::grant_waiters(prep, &LockResource::Named(name.clone()))
}

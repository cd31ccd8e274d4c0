//! The rows of [stale](protocol::presence) sessions.
//!
//! The files that a session has open are leader memory. A stale session cannot name them to the next leader, so it gets a
//! pin on each, whether or not the file has a name. If it has not named them to this leader either, it pins the
//! [whole tree](WHOLE_TREE).

use super::pins;
use crate::state::open::Allowance;
use crate::state::{Inode, Result, StoreError, View, encode, key, load};
use crate::tree::Prep;
use protocol::locks::{LockTable, obstacle};
use protocol::meta::LockEntry;
use protocol::{InodeId, SessionId, Timestamp};
use std::collections::BTreeSet;

/// Most pins that one transaction takes or releases.
pub(crate) const PINS_MAX: usize = 4096;

/// The root's pin, which stands for all files: each that loses its last name is kept for the stale session.
pub(crate) const WHOLE_TREE: InodeId = InodeId::ROOT;

type Stored<T> = std::result::Result<T, StoreError>;

/// `None` unless the session may become stale; otherwise since when it is, if so.
pub(crate) fn grace(state: &dyn View, session: SessionId) -> Stored<Option<Option<Timestamp>>> {
    load(state, &key::grace(session))
}

fn owned_prefix(session: SessionId, kind: &[u8]) -> key::Key {
    [&key::prefix1(key::OWNED, session.0), kind].concat()
}

/// What follows the kind in the keys of what a session owns.
fn owned(state: &dyn View, session: SessionId, kind: u8) -> Stored<Vec<Vec<u8>>> {
    let prefix = owned_prefix(session, &[kind]);
    let rows = state.scan(&prefix, &key::prefix_end(&prefix), usize::MAX)?;
    Ok(rows.into_iter().map(|(row, _)| row[prefix.len()..].to_vec()).collect())
}

fn owned_inodes(state: &dyn View, session: SessionId, kind: u8) -> Stored<BTreeSet<InodeId>> {
    Ok(owned(state, session, kind)?.iter().filter_map(|id| key::number_at(id, 0)).map(InodeId).collect())
}

/// Whether the session has or awaits a lock of any kind, or has a claim or an ephemeral znode.
pub(crate) fn has_claims(state: &dyn View, session: SessionId) -> Stored<bool> {
    has_any(state, session, &[key::OWNED_LOCK])
}

/// `locks`: what the keys of the locks that count begin with.
fn has_any(state: &dyn View, session: SessionId, locks: &[u8]) -> Stored<bool> {
    let locks = owned_prefix(session, locks);
    for prefix in [locks, key::prefix1(key::CLAIM, session.0), key::prefix1(key::EPHEMERAL, session.0)] {
        if !state.scan(&prefix, &key::prefix_end(&prefix), 1)?.is_empty() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether others rely on the session's end to learn of its death, or wait for one of its locks.
pub(crate) fn is_awaited(state: &dyn View, session: SessionId) -> Stored<bool> {
    Ok(has_any(state, session, &[key::OWNED_LOCK, key::LOCK_NAMED])? || has_lock_waiters(state, session)?)
}

/// Whether another session waits for one of its locks.
pub(crate) fn has_lock_waiters(state: &dyn View, session: SessionId) -> Stored<bool> {
    for resource in owned(state, session, key::OWNED_LOCK)?.iter().filter_map(|id| key::parse_lock(id)) {
        let table: LockTable = load(state, &key::lock(&resource))?.unwrap_or_default();
        // The session's entries that come before the waiter at hand.
        let mut ahead: Vec<LockEntry> =
            table.holders.into_iter().filter(|held| held.session == session).collect();
        for waiter in table.waiters {
            if waiter.session == session {
                ahead.push(waiter);
            } else if obstacle(&ahead, &[], &waiter).is_some() {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// From now on the session becomes stale instead of expiring.
pub(crate) fn grant_grace(prep: &mut Prep<'_>, session: SessionId) -> Result<()> {
    prep.check_open(session)?;
    prep.draft.put(key::grace(session), encode(&None::<Timestamp>));
    Ok(())
}

/// A step of making a session stale. Returns since when it is; `None` if another step has to follow.
///
/// `open`: the files that it has open, if the leader knows them.
pub(crate) fn make_stale(
    prep: &mut Prep<'_>,
    session: SessionId,
    open: Option<BTreeSet<InodeId>>,
) -> Result<Option<Timestamp>> {
    prep.check_open(session)?;
    let is_done = match open {
        Some(open) => pin_open_files(prep, session, open)?,
        None => {
            prep.pin(session, WHOLE_TREE);
            true
        }
    };
    if is_done {
        prep.draft.put(key::grace(session), encode(&Some(prep.time)));
    }
    Ok(is_done.then_some(prep.time))
}

/// Moves a session's pins to the files that it has open. `false` if another step has to follow.
fn pin_open_files(prep: &mut Prep<'_>, session: SessionId, mut wanted: BTreeSet<InodeId>) -> Result<bool> {
    for kind in [key::OWNED_HOLD, key::OWNED_WRITER] {
        wanted.extend(owned_inodes(&prep.draft, session, kind)?);
    }
    // If there are more pins, this step is full before it reaches them.
    let pinned = BTreeSet::from_iter(pins(prep, session, wanted.len() + 2 * PINS_MAX + 1)?);
    // The other pins are those of files that it may have opened unannounced.
    let allowance = Allowance::default();
    for inode in pinned.difference(&wanted.clone()).take(PINS_MAX) {
        let file = load::<Inode>(&prep.draft, &key::inode(*inode))?;
        wanted.extend(file.is_some_and(|file| allowance.take(file.attr.size)).then_some(*inode));
    }
    wanted.remove(&WHOLE_TREE);
    let mut steps = 0;
    for inode in wanted.symmetric_difference(&pinned) {
        if steps == PINS_MAX || prep.is_release_full() {
            return Ok(false);
        }
        if pinned.contains(inode) {
            prep.unpin(session, *inode)?;
        } else if prep.draft.get(&key::inode(*inode))?.is_some() {
            prep.pin(session, *inode);
        } else {
            continue;
        }
        steps += 1;
    }
    Ok(true)
}

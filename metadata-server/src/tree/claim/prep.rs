//! Keeping a file's [`Claim`] up to date.

use super::{Claim, Places};
use crate::state::{Result, View, encode, key};
use crate::tree::{Prep, locks};
use protocol::claim::CLAIM_XATTR;
use protocol::locks::LockTable;
use protocol::meta::{LockResource, MetaReply};
use protocol::{Errno, InodeId, SessionId};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// A record that does not decode counts as absent.
fn load<T: Default + DeserializeOwned>(prep: &Prep<'_>, id: InodeId) -> Result<T> {
    let row = prep.draft.get(&key::xattr(id, CLAIM_XATTR))?;
    Ok(row.and_then(|row| postcard::from_bytes(&row).ok()).unwrap_or_default())
}

fn store<T: Default + PartialEq + Serialize>(prep: &mut Prep<'_>, id: InodeId, record: &T) {
    match *record == T::default() {
        true => prep.draft.delete(key::xattr(id, CLAIM_XATTR)),
        false => prep.draft.put(key::xattr(id, CLAIM_XATTR), encode(record)),
    }
}

/// Takes an encoded [step](protocol::claim::Step).
pub(crate) fn change(prep: &mut Prep<'_>, session: SessionId, id: InodeId, step: &[u8]) -> Result<MetaReply> {
    let before: Claim = prep.file(id).and_then(|_| load(prep, id))?;
    let (mut claim, step) = (before.clone(), postcard::from_bytes(step).map_err(|_| Errno::EINVAL)?);
    let known: Places = load(prep, InodeId::ROOT)?;
    let mut places = known.clone();
    places.apply(id, &mut claim, session, step)?;
    if places != known {
        store(prep, InodeId::ROOT, &places);
    }
    if claim != before {
        store(prep, id, &claim);
        prep.raise_format();
    }
    Ok(MetaReply::Done)
}

/// A session writes a file. That fences a server which has its claim but has lost its lock.
pub(crate) fn note_write(prep: &mut Prep<'_>, id: InodeId, writer: SessionId) -> Result<()> {
    if prep.created.contains(&id) {
        return Ok(());
    }
    fence_if(prep, id, |prep, holder| {
        Ok(writer != holder && !holds(&locks::lock_table(prep, &LockResource::Posix(id))?, holder))
    })
}

/// Likewise for a file that is replaced. Its fences pass to the `new` one.
pub(crate) fn note_replacement(prep: &mut Prep<'_>, old: InodeId, new: InodeId) -> Result<()> {
    if load::<Claim>(prep, old)? != Claim::default() {
        note_write(prep, old, SessionId::default())?;
        let mut claim: Claim = load(prep, new)?;
        claim.succeed(load(prep, old)?);
        store(prep, new, &claim);
    }
    Ok(())
}

/// Likewise for the sessions that get a lock by this table, which is not stored yet.
pub(crate) fn note_locks(prep: &mut Prep<'_>, resource: &LockResource, new: &LockTable) -> Result<()> {
    let (LockResource::Posix(id) | LockResource::Flock(id)) = *resource else { return Ok(()) };
    if new.is_idle() {
        return Ok(());
    }
    fence_if(prep, id, |prep, holder| {
        let (old, ranges) = (locks::lock_table(prep, resource)?, LockResource::Posix(id));
        let is_locked = if *resource == ranges {
            holds(new, holder)
        } else {
            holds(&locks::lock_table(prep, &ranges)?, holder)
        };
        Ok(!is_locked && sessions(new).any(|other| other != holder && !holds(&old, other)))
    })
}

fn sessions(table: &LockTable) -> impl Iterator<Item = SessionId> {
    table.holders.iter().map(|held| held.session).chain(table.kept_by)
}

fn holds(table: &LockTable, session: SessionId) -> bool {
    sessions(table).any(|own| own == session)
}

fn fence_if(
    prep: &mut Prep<'_>,
    id: InodeId,
    is_displaced: impl FnOnce(&Prep<'_>, SessionId) -> Result<bool>,
) -> Result<()> {
    let mut claim: Claim = load(prep, id)?;
    if let Some(holder) = claim.session()
        && is_displaced(prep, holder)?
    {
        claim.fence_holder();
        store(prep, id, &claim);
    }
    Ok(())
}

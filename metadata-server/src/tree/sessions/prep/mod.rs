//! Sessions: opening, closing, expiring, and what goes with them.

pub(super) mod stale;

use crate::cluster::interface::{fence_session, mark_down};
use crate::state::key::{self, Key};
use crate::state::{NewSession, Result, Session, SessionKind, View, encode};
use crate::tree::files::RELEASE_BYTES_MAX;
use crate::tree::guard::Guard;
use crate::tree::snapshot::Origin;
use crate::tree::{Prep, coordination, leases, locks, znode};
use protocol::access::Scope;
use protocol::meta::{MetaError, MetaReply, Push};
use protocol::{Errno, InodeId, SessionId};

/// Most things that one transaction looks at to release them.
const RELEASE_ROWS_MAX: usize = 2048;
/// A restore has fewer write leases than this.
const FILLS_MAX: usize = 64;

/// Opens a session.
pub fn open_session(prep: &mut Prep<'_>, new: NewSession) -> Result<SessionId> {
    let mut counters = prep.counters()?;
    let id = SessionId(counters.next_session);
    counters.next_session += 1;
    prep.put_counters(&counters);
    let session = Session {
        nonce: new.nonce,
        timeout_ms: new.timeout_ms,
        certificate: new.certificate,
        info: new.info,
        kind: new.kind,
        opened: prep.time,
    };
    prep.draft.put(key::session(id), encode(&session));
    Ok(id)
}

/// Ends a session. `fenced`: it did not end in peace, so nothing that it sent may take effect any more. What
/// it owned and does not fit into this transaction is released by [`go_on_ending`].
pub fn end_session(prep: &mut Prep<'_>, id: SessionId, fenced: bool) -> Result<()> {
    let session: Session = prep.load(&key::session(id))?.ok_or(MetaError::SessionExpired)?;
    // An interrupted restore may have writes under way.
    let leases = [0, u64::MAX].map(|inode| key::owned_hold(id, InodeId(inode)));
    let is_filling = |(row, _): &(Key, _)| {
        let file = InodeId(key::number_at(row, row.len() - 8).unwrap_or_default());
        matches!(Origin::load(&prep.draft, file), Ok(Some(Origin::Filling { .. })))
    };
    let fenced = fenced || prep.draft.scan(&leases[0], &leases[1], FILLS_MAX)?.iter().any(is_filling);
    // First of all, so that whoever is granted a lock by this carries the map epoch that fences the session.
    match session.kind {
        SessionKind::Data(server) => mark_down(prep, server, id)?,
        SessionKind::Client if fenced => fence_session(prep, id)?,
        SessionKind::Client => {}
    }
    prep.draft.delete(key::session(id));
    if prep.draft.get(&key::grace(id))?.is_some() {
        prep.draft.delete(key::grace(id));
    }
    let prefix = key::prefix1(key::REPLY, id.0);
    for (reply, _) in prep.draft.scan(&prefix, &key::prefix_end(&prefix), usize::MAX)? {
        prep.draft.delete(reply);
    }
    znode::orphan_ephemerals(prep, id)?;
    forget_scope(prep, id)?;
    if let Some(next) = release_slice(prep, id, &[])? {
        prep.draft.put(key::ending(id), next);
    }
    prep.pushes.retain(|(to, _)| *to != id);
    // Who leaves in peace knows.
    if fenced {
        prep.pushes.push((id, Push::SessionExpired));
    }
    Ok(())
}

/// Releases more of what an ended session owned, until nothing is left and [`key::ENDING`] forgets it.
pub fn go_on_ending(prep: &mut Prep<'_>, id: SessionId) -> Result<()> {
    if let Some(from) = prep.draft.get(&key::ending(id))? {
        match release_slice(prep, id, &from)? {
            Some(next) => prep.draft.put(key::ending(id), next),
            None => prep.draft.delete(key::ending(id)),
        }
    }
    Ok(())
}

/// Returns the value of [`key::ENDING`] if there is more: where the search for write-behind leases goes on.
fn release_slice(prep: &mut Prep<'_>, id: SessionId, from: &[u8]) -> Result<Option<bytes::Bytes>> {
    let is_released = release_owned(prep, id)?;
    let next = leases::release_write_behind(prep, id, from)?;
    Ok(next.map(Into::into).or((!is_released).then(bytes::Bytes::new)))
}

/// Releases what a session owns, what others may wait for first. `false`: there is more.
pub(crate) fn release_owned(prep: &mut Prep<'_>, id: SessionId) -> Result<bool> {
    for kind in [key::OWNED_LOCK, key::OWNED_HOLD, key::OWNED_WRITER, key::OWNED_PIN] {
        let mut prefix = key::prefix1(key::OWNED, id.0);
        prefix.push(kind);
        let rows = prep.draft.scan(&prefix, &key::prefix_end(&prefix), RELEASE_ROWS_MAX)?;
        let has_more = rows.len() == RELEASE_ROWS_MAX;
        for (owned, _) in rows {
            if prep.is_release_full() {
                return Ok(false);
            }
            let (_, what) = key::parse_owned(&owned).ok_or(Errno::EIO)?;
            match kind {
                key::OWNED_HOLD => prep.abandon_hold(id, inode_in(what)?)?,
                key::OWNED_WRITER => leases::abandon_writer(prep, id, inode_in(what)?)?,
                key::OWNED_PIN => prep.unpin(id, inode_in(what)?)?,
                _ => {
                    let resource = key::parse_lock(what).ok_or(Errno::EIO)?;
                    if !locks::release_session(prep, id, &resource)? {
                        return Ok(false);
                    }
                }
            }
            prep.draft.delete(owned);
        }
        if has_more {
            return Ok(false);
        }
    }
    coordination::release_claims(prep, id)
}

/// Releases the pins that a session turned out not to need: at least one, and as many as fit into one transaction, so ask
/// again.
pub fn release_pins(
    prep: &mut Prep<'_>,
    id: SessionId,
    inodes: impl IntoIterator<Item = InodeId>,
) -> Result<()> {
    for inode in inodes {
        if prep.draft.bytes() > RELEASE_BYTES_MAX {
            break;
        }
        prep.unpin(id, inode)?;
    }
    Ok(())
}

/// The first `limit` inodes that a session pins.
pub fn pins(prep: &Prep<'_>, id: SessionId, limit: usize) -> Result<Vec<InodeId>> {
    let mut prefix = key::prefix1(key::OWNED, id.0);
    prefix.push(key::OWNED_PIN);
    let keys = prep.draft.scan(&prefix, &key::prefix_end(&prefix), limit)?;
    Ok(keys.iter().filter_map(|(k, _)| key::number_at(k, 10)).map(InodeId).collect())
}

/// The inodes that stored replies opened for a session, by sequence.
pub fn opened_by_replies(prep: &Prep<'_>, id: SessionId) -> Result<Vec<(u64, InodeId)>> {
    let prefix = key::prefix1(key::REPLY, id.0);
    let mut opened = Vec::new();
    for (reply, _) in prep.draft.scan(&prefix, &key::prefix_end(&prefix), usize::MAX)? {
        if let (Some(sequence), Some(MetaReply::Opened(view))) =
            (key::number_at(&reply, 9), prep.load(&reply)?)
        {
            opened.push((sequence, view.attr.inode));
        }
    }
    Ok(opened)
}

pub(super) fn set_scope(prep: &mut Prep<'_>, session: SessionId, scope: &Scope) {
    prep.draft.put(scope_key(session), encode(scope));
    prep.raise_format();
}

fn forget_scope(prep: &mut Prep<'_>, session: SessionId) -> Result<()> {
    if prep.draft.get(&scope_key(session))?.is_some() {
        prep.draft.delete(scope_key(session));
    }
    Ok(())
}

/// Whether a session may pin an inode that has just lost its last name in `directory`. A pin is the only proof of access
/// to a nameless inode, and a client can claim to have any inode open.
pub(crate) fn may_pin(prep: &Prep<'_>, session: SessionId, directory: Option<InodeId>) -> Result<bool> {
    let Some(scope) = prep.load::<Scope>(&scope_key(session))? else { return Ok(true) };
    let Some(directory) = directory else { return Ok(false) };
    Ok(Guard::new(&prep.draft, &scope, session)?.reaches_into(directory)?)
}

fn inode_in(what: &[u8]) -> Result<InodeId> {
    Ok(InodeId(key::number_at(what, 0).ok_or(Errno::EIO)?))
}

fn scope_key(session: SessionId) -> Key {
    key::prefix1(key::SCOPE, session.0)
}

//! The ephemeral znodes of any session. They go at one revision, so a session has no more than one transaction removes.

use super::delete::remove_znode;
use super::{Result, served_tree};
use crate::state::parts::WHOLE_BYTES_MAX;
use crate::state::{self, View, encode, key};
use crate::tree::files::Progress;
use crate::tree::znode::Fault;
use crate::tree::{Prep, sessions};
use bytes::Bytes;
use protocol::znode::{EPHEMERAL_BYTES_MAX, EPHEMERALS_MAX, Error};
use protocol::{InodeId, SessionId};

/// Rows that are read at a time.
const BATCH: usize = 256;

/// Counts an ephemeral znode that is created or removed. Those that are older than the count are left out of it.
pub(super) fn count_ephemeral(prep: &mut Prep<'_>, owner: SessionId, path: &str, is_new: bool) -> Result<()> {
    let row = key::ephemeral_count(owner);
    let (count, bytes) = match prep.load::<(usize, usize)>(&row)? {
        Some((count, bytes)) if is_new => (count + 1, bytes + path.len()),
        Some((count, bytes)) => (count.saturating_sub(1), bytes.saturating_sub(path.len())),
        None if is_new => (1, path.len()),
        None => return Ok(()),
    };
    if count > EPHEMERALS_MAX || bytes > EPHEMERAL_BYTES_MAX {
        return Err(Error::TooLarge.into());
    }
    match count {
        0 => prep.draft.delete(row),
        _ => prep.draft.put(row, encode(&(count, bytes))),
    }
    Ok(())
}

/// A mount's or a library's session ends. Its ephemeral znodes follow in a transaction of their own, because that
/// may have to wait for leases, which fencing must not.
pub(crate) fn orphan_ephemerals(prep: &mut Prep<'_>, session: SessionId) -> state::Result<()> {
    let prefix = key::prefix1(key::EPHEMERAL, session.0);
    if !prep.draft.scan(&prefix, &key::prefix_end(&prefix), 1)?.is_empty() {
        prep.draft.put(key::orphaning(session), Bytes::new());
    }
    Ok(())
}

/// Ends a ZooKeeper client's session if this is one, and deletes the session's ephemeral znodes. `false` if
/// another transaction has to go on.
pub(crate) fn end_ephemerals(prep: &mut Prep<'_>, session: SessionId) -> state::Result<bool> {
    let is_done = match prep.slice.resumed.take() {
        Some(Progress::Ephemerals(next, removed)) => remove_ephemerals(prep, session, next, removed)?,
        _ => {
            begin_end(prep, session)?
                && remove_ephemerals(prep, session, key::prefix1(key::EPHEMERAL, session.0), 0)?
        }
    };
    if !is_done {
        prep.draft.put(key::orphaning(session), Bytes::new());
    } else if prep.draft.get(&key::orphaning(session))?.is_some() {
        prep.draft.delete(key::orphaning(session));
    }
    Ok(is_done)
}

/// `false` while the session has more locks to release.
fn begin_end(prep: &mut Prep<'_>, session: SessionId) -> state::Result<bool> {
    for row in [key::znode_session(session), key::ephemeral_count(session)] {
        if prep.draft.get(&row)?.is_some() {
            prep.draft.delete(row);
        }
    }
    // A ZooKeeper client's named locks. Those of a mount go with the end of its session.
    let is_mount = prep.is_open(session)? || prep.draft.get(&key::ending(session))?.is_some();
    Ok(is_mount || sessions::release_owned(prep, session)?)
}

/// `false` if they do not fit, which only those can that were not counted.
fn remove_ephemerals(
    prep: &mut Prep<'_>,
    session: SessionId,
    mut next: key::Key,
    mut removed: usize,
) -> state::Result<bool> {
    let end = key::prefix_end(&key::prefix1(key::EPHEMERAL, session.0));
    loop {
        let rows = prep.draft.scan(&next, &end, BATCH)?;
        let is_last = rows.len() < BATCH;
        for (row, path) in rows {
            let is_full = prep.draft.bytes() + prep.events.bytes > WHOLE_BYTES_MAX / 2
                || prep.events.page_bytes > 2 * EPHEMERAL_BYTES_MAX;
            if removed == EPHEMERALS_MAX || is_full {
                return Ok(false);
            }
            let id = InodeId(key::number_at(&row, 9).unwrap_or_default());
            (next, removed) = ([&row[..], &[0]].concat(), removed + 1);
            prep.draft.delete(row);
            match remove_ephemeral(prep, id, &String::from_utf8_lossy(&path)) {
                Err(Fault::Prep(error)) => return Err(error),
                // A repair has moved it.
                Ok(()) | Err(Fault::Znode(_)) => {}
            }
            if prep.is_slice_over() {
                return prep.pause(Progress::Ephemerals(next, removed));
            }
        }
        if is_last {
            return Ok(true);
        }
    }
}

fn remove_ephemeral(prep: &mut Prep<'_>, id: InodeId, path: &str) -> Result<()> {
    let node = served_tree(prep)?.resolve(path)?;
    if node.id() == id { remove_znode(prep, &node, path) } else { Ok(()) }
}

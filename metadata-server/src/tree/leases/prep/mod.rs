//! Write leases: which session may change a file's chunks.
//!
//! | mode | rows |
//! |---|---|
//! | shared | [`key::WRITER`] |
//! | extending | that, and [`key::HOLD`]: chunks may lie past the committed size |
//! | exclusive | [`key::HOLD`], and the inode's `deferred_by`; its `reach` is the append reservation |
//!
//! Data servers check only session fences, so none of them lapses by time. The [`WriteOp`](protocol::meta::WriteOp)s that
//! take and return a hold work on the same rows.

pub(super) mod batch;
pub(super) mod staging;

use crate::state::{Inode, Result, StoreError, View, key, load};
use crate::tree::{Prep, claim, quota, snapshot};
use batch::holder;
use protocol::attr::TRUNCATIONS_MAX;
use protocol::lease::{LeaseChange, RESERVATION_BYTES, WriteMode};
use protocol::meta::{MetaError, Push};
use protocol::{Errno, FileKind, InodeId, SessionId};

/// What the leader allows beside what was asked for.
#[derive(Clone, Copy, Debug)]
pub struct Allowed {
    /// The exclusive lease instead of a lesser one.
    pub upgrade: bool,
    /// Writing. Without it the session only keeps others from changing the size while it reads.
    pub write: bool,
    /// A new or longer append reservation.
    pub reserve: bool,
}

/// Gives a session's write lease on a file its next state, or refuses with recalls.
pub fn change_lease(
    prep: &mut Prep<'_>,
    session: SessionId,
    change: &LeaseChange,
    allowed: Allowed,
) -> Result<()> {
    prep.check_open(session)?;
    let id = change.inode;
    if prep.find_inode(id)?.is_none() {
        return Ok(());
    }
    let inode = prep.file(id)?;
    if change.mode == WriteMode::Shared && !inode.chunked && inode.truncations.is_empty() {
        // It never had chunks to overwrite.
        return Err(Errno::EINVAL.into());
    }
    let held = write_mode(&prep.draft, &inode, session)?;
    let mode =
        if change.upgrade && allowed.upgrade && allowed.write && is_free(prep, session, &inode, change)? {
            WriteMode::Exclusive
        } else {
            change.mode
        };
    if change.discard && mode != WriteMode::None {
        return Err(Errno::EINVAL.into());
    }
    if held == WriteMode::Exclusive {
        commit_deferred(prep, session, change, mode)?;
    }
    if mode > held {
        // Writes that were buffered under a write-behind lease have been acknowledged.
        if allowed.write && holder(&prep.draft, id)? != Some(session) {
            prep.check_write(session, id, true)?;
        }
        if held == WriteMode::None {
            snapshot::check_stamp(prep, &inode)?;
        }
        acquire(prep, session, &inode, held, mode)?;
        if allowed.write {
            claim::note_write(prep, id, session)?;
        }
    }
    if mode == WriteMode::Exclusive {
        let mut inode = prep.file(id)?;
        let reach = match change.reserve && inode.chunked {
            true if allowed.reserve && quota::fits_reservation(prep, &inode)? => {
                inode.attr.size + RESERVATION_BYTES
            }
            // The holder goes on appending within its reservation while it asks for more.
            true => inode.open_end().map_or(0, |_| inode.reach),
            false => 0,
        };
        (inode.deferred_by, inode.reach) = (Some(session), reach);
        prep.put_inode(&inode);
    } else if change.discard {
        prep.abandon_hold(session, id)?;
    } else if mode < WriteMode::Extending {
        prep.release_hold(session, id)?;
    }
    let is_writer = matches!(mode, WriteMode::Shared | WriteMode::Extending) && allowed.write;
    set_writer(prep, session, id, is_writer)
}

/// Whether the exclusive lease can be had without a recall, and is of use.
fn is_free(prep: &Prep<'_>, session: SessionId, inode: &Inode, change: &LeaseChange) -> Result<bool> {
    let is_of_use =
        change.mode >= WriteMode::Extending || (inode.chunked && change.mode == WriteMode::Shared);
    let is_alone = writers(&prep.draft, inode)?.iter().all(|writer| *writer == session);
    Ok(is_of_use && is_alone && inode.truncations.len() <= TRUNCATIONS_MAX)
}

fn commit_deferred(
    prep: &mut Prep<'_>,
    session: SessionId,
    change: &LeaseChange,
    mode: WriteMode,
) -> Result<()> {
    let id = change.inode;
    let inode = prep.file(id)?;
    // After a truncation the appended bytes are gone, and the lease must change all the same.
    let appended = change.appended.filter(|appended| {
        inode.chunked
            && appended.truncate_seq == inode.truncate_seq()
            && appended.end <= inode.reach.max(inode.attr.size)
    });
    if let Some(appended) = appended {
        prep.commit_write(session, id, appended.truncate_seq, appended.end, appended.allocated, false)?;
    }
    prep.settle(session, id, change.written && appended.is_none(), mode < WriteMode::Exclusive)?;
    Ok(())
}

/// Recalls the write leases that `mode` excludes, or takes the mark that it needs.
fn acquire(
    prep: &mut Prep<'_>,
    session: SessionId,
    inode: &Inode,
    held: WriteMode,
    mode: WriteMode,
) -> Result<()> {
    let id = inode.attr.inode;
    match mode {
        WriteMode::Shared => return prep.check_deferral(session, inode),
        WriteMode::Exclusive => recall_other_writers(prep, session, inode)?,
        _ => {}
    }
    if held < WriteMode::Extending {
        prep.hold(session, id)?;
    }
    Ok(())
}

/// *Busy*, with recalls, while another session has a write lease.
pub(crate) fn recall_other_writers(prep: &mut Prep<'_>, session: SessionId, inode: &Inode) -> Result<()> {
    let mut others = writers(&prep.draft, inode)?;
    others.retain(|writer| *writer != session);
    prep.pushes.extend(others.iter().map(|writer| (*writer, Push::RecallHold(inode.attr.inode))));
    if others.is_empty() { Ok(()) } else { Err(MetaError::Busy.into()) }
}

fn set_writer(prep: &mut Prep<'_>, session: SessionId, id: InodeId, is_writer: bool) -> Result<()> {
    let (row, owned) = (key::writer(id, session), key::owned_writer(session, id));
    match (prep.draft.get(&row)?.is_some(), is_writer) {
        (false, true) => {
            prep.draft.put(row, bytes::Bytes::new());
            prep.draft.put(owned, bytes::Bytes::new());
            prep.raise_format();
        }
        (true, false) => {
            prep.draft.delete(row);
            prep.draft.delete(owned);
        }
        _ => {}
    }
    Ok(())
}

/// A session ended with a shared-write lease: bytes may have landed whose times it did not commit.
pub(crate) fn abandon_writer(prep: &mut Prep<'_>, session: SessionId, id: InodeId) -> Result<()> {
    set_writer(prep, session, id, false)?;
    if let Some(mut inode) = prep.find_inode(id)? {
        prep.touch(&mut inode);
        prep.put_inode(&inode);
    }
    Ok(())
}

/// The file is destroyed.
pub(crate) fn drop_writers(prep: &mut Prep<'_>, inode: &Inode) -> Result<()> {
    writers(&prep.draft, inode)?
        .into_iter()
        .try_for_each(|writer| set_writer(prep, writer, inode.attr.inode, false))
}

/// The session's write lease on a file.
pub(crate) fn write_mode(
    state: &dyn View,
    inode: &Inode,
    session: SessionId,
) -> std::result::Result<WriteMode, StoreError> {
    let id = inode.attr.inode;
    Ok(if inode.deferred_by == Some(session) {
        WriteMode::Exclusive
    } else if load::<SessionId>(state, &key::hold(id))? == Some(session) {
        WriteMode::Extending
    } else if state.get(&key::writer(id, session))?.is_some() {
        WriteMode::Shared
    } else {
        WriteMode::None
    })
}

/// The sessions that have a write lease on an inode, in order.
pub(crate) fn writers(state: &dyn View, inode: &Inode) -> std::result::Result<Vec<SessionId>, StoreError> {
    // Taking the mark on an inline file adds a truncation, and the newest one is never forgotten.
    if inode.attr.kind != FileKind::File || (!inode.chunked && inode.truncations.is_empty()) {
        return Ok(Vec::new());
    }
    let prefix = key::prefix1(key::WRITER, inode.attr.inode.0);
    let rows = state.scan(&prefix, &key::prefix_end(&prefix), usize::MAX)?;
    let mut writers: Vec<_> =
        rows.iter().filter_map(|(row, _)| key::number_at(row, 9)).map(SessionId).collect();
    let hold = state.get(&key::hold(inode.attr.inode))?;
    // A row that does not decode is for fsck to repair.
    writers.extend(
        hold.and_then(|row| postcard::from_bytes::<SessionId>(&row).ok())
            .into_iter()
            .chain(inode.deferred_by),
    );
    writers.sort_unstable();
    writers.dedup();
    Ok(writers)
}

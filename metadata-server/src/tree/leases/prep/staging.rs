//! Staged files: their first chunk is on the data servers before the leader hears of their size, or of them at all.
//!
//! Invariant: such a chunk belongs to an inode number below the session's [`Staging::below`] which is either still reserved for
//! it, or is an empty file under its write-behind lease. When the session ends, the chunks of all those are removed.

use super::batch::{Reserved, holder, refuse};
use crate::state::{Inode, Purge, Result, StoreError, View, encode, encode_row, key, load};
use crate::tree::Prep;
use protocol::map::Pool;
use protocol::terms::STAGED_NUMBERS_MAX;
use protocol::{FileKind, InodeId, PoolId, SessionId, Truncation};
use serde::{Deserialize, Serialize};

/// The value of [`key::STAGING`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Staging {
    pub(crate) pool: PoolId,
    /// That of the pool when the row was made.
    pub(crate) chunk_size: u32,
    /// The session may have tickets for its inode numbers below this.
    pub(crate) below: u64,
}

impl Staging {
    fn covers(&self, inode: &Inode) -> bool {
        let is_empty = inode.attr.size == 0 && !inode.chunked && inode.truncations.is_empty();
        inode.attr.kind == FileKind::File
            && is_empty
            && inode.pool == self.pool
            && inode.attr.inode.0 < self.below
    }
}

/// Whether data servers may have a chunk of this inode number that a later batch commits.
pub(crate) fn may_be_staged(state: &dyn View, id: InodeId) -> std::result::Result<bool, StoreError> {
    for (row, _) in state.scan(&[key::STAGING], &[key::STAGING + 1], usize::MAX)? {
        let session = SessionId(key::number_at(&row, 1).unwrap_or_default());
        let reserved = load::<Reserved>(state, &key::reserved(session))?.unwrap_or_default();
        if load::<Staging>(state, &row)?.is_some_and(|staging| id.0 < staging.below)
            && (reserved.has(id) || holder(state, id)? == Some(session))
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The session stages files in a pool, up to a number, or none. It gets no further numbers unless `has_space`.
pub(super) fn renew_staging(
    prep: &mut Prep<'_>,
    session: SessionId,
    (wish, has_space): (Option<(PoolId, u64)>, bool),
    reserved: &Reserved,
) -> Result<()> {
    let old = prep.load::<Staging>(&key::staging(session))?;
    let Some((pool, wanted)) = wish else {
        old.into_iter().for_each(|_| prep.draft.delete(key::staging(session)));
        return Ok(());
    };
    if old.is_some_and(|old| old.pool != pool) {
        return refuse("a session stages files in one pool at a time");
    }
    let Some(settings) = prep.load::<Pool>(&key::map_pool(pool))?.filter(|_| has_space) else {
        return Ok(());
    };
    let last = reserved.unused().take(STAGED_NUMBERS_MAX).take_while(|number| *number < wanted).last();
    let mut new = old.unwrap_or(Staging { pool, chunk_size: settings.chunk_size, below: 0 });
    new.below = last.map_or(new.below, |last| new.below.max(last + 1));
    if old != Some(new) {
        prep.draft.put(key::staging(session), encode(&new));
        prep.raise_format();
    }
    Ok(())
}

/// The deferred commit of a staged file.
pub(super) fn commit_staged(
    prep: &mut Prep<'_>,
    session: SessionId,
    id: InodeId,
    end: u64,
    allocated: i64,
) -> Result<()> {
    let (mut inode, staging) = (prep.file(id)?, prep.load::<Staging>(&key::staging(session))?);
    let fits = |staging: &Staging| staging.covers(&inode) && (1..=staging.chunk_size.into()).contains(&end);
    let Some(staging) = staging.filter(fits) else {
        return refuse(format!("the session could not stage {end} bytes of inode {id}"));
    };
    prep.draft.delete(key::inline(id));
    (inode.chunked, inode.chunk_size, inode.chunks_high) = (true, staging.chunk_size, 1);
    (inode.attr.size, inode.data_revision) = (end, prep.revision);
    inode.set_allocated(allocated.max(0).unsigned_abs());
    prep.touch(&mut inode);
    prep.put_inode(&inode);
    Ok(())
}

/// An ended session loses its write-behind lease on an inode.
pub(super) fn abandon_staged(prep: &mut Prep<'_>, staging: Staging, id: InodeId) -> Result<()> {
    if prep.find_inode(id)?.is_some_and(|inode| staging.covers(&inode)) {
        purge_staged(prep, staging, id, false)?;
    }
    Ok(())
}

/// An ended session loses its unused numbers.
pub(super) fn end_staging(prep: &mut Prep<'_>, session: SessionId, reserved: &Reserved) -> Result<()> {
    let Some(staging) = prep.load::<Staging>(&key::staging(session))? else { return Ok(()) };
    prep.draft.delete(key::staging(session));
    let mut ticketed = reserved.unused().take_while(|number| *number < staging.below);
    ticketed.try_for_each(|number| purge_staged(prep, staging, InodeId(number), true))
}

fn purge_staged(prep: &mut Prep<'_>, staging: Staging, id: InodeId, deleted: bool) -> Result<()> {
    let Staging { pool, chunk_size, .. } = staging;
    // A pool is removed with all that it holds.
    if prep.draft.get(&key::map_pool(pool))?.is_some() {
        let truncations = vec![Truncation { seq: prep.revision, size: 0 }];
        let purge = Purge { pool, chunks_high: 1, strays: false, truncations, deleted, chunk_size };
        prep.draft.put(key::purge(id), encode_row(&purge));
    }
    Ok(())
}

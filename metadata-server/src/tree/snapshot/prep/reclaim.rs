//! Keeping removed inodes for snapshots, and dropping what only deleted snapshots would read.

use super::change_ledger;
use super::save::put_cover;
use crate::state::{Inode, Result, View, key, row};
use crate::tree::leases::writers;
use crate::tree::snapshot::coverage::{Cover, Coverage};
use crate::tree::snapshot::history;
use crate::tree::snapshot::rows::{self, Record};
use crate::tree::{Prep, description};
use protocol::InodeId;
use protocol::data_call::Pruning;
use protocol::snapshot::State;

/// Rows of history that one transaction looks at, unless one key has more.
const ROWS_MAX: usize = 2048;
/// Likewise of inline bytes and extended attributes, which have up to 64 KiB each.
const LARGE_ROWS_MAX: usize = 64;

/// Keeps an inode that nothing else keeps, if snapshots need it. It is cut to the largest size that they show.
pub(crate) fn keep_for_snapshots(prep: &mut Prep<'_>, inode: &Inode) -> Result<bool> {
    let (id, base) = (inode.attr.inode, prep.draft.base());
    let coverage = Coverage::new(base)?;
    if coverage.is_idle() {
        return Ok(false);
    }
    let (stamp, saved) = (coverage.stamp(id)?, history::from(&prep.draft, &key::inode(id), 0, usize::MAX)?);
    if stamp == 0 && saved.is_empty() {
        return Ok(false);
    }
    let unsaved =
        if saved.last().is_none_or(|last| last.stamp < stamp) { base.get(&key::inode(id))? } else { None };
    let size = |row: bytes::Bytes| {
        postcard::from_bytes::<Inode>(&row)
            .map_or(u64::MAX, |old| if old.chunked { old.attr.size } else { 0 })
    };
    let shown = saved.into_iter().filter_map(|saved| saved.value).chain(unsaved).map(size).max().unwrap_or(0);
    let mut kept = inode.clone();
    if stamp > 0 && kept.chunked && shown < kept.attr.size && writers(&prep.draft, &kept)?.is_empty() {
        match kept.truncate(prep.revision, shown) {
            true => prep.schedule_sweep(&kept),
            false => kept = inode.clone(),
        }
    }
    prep.put_inode(&kept);
    Ok(true)
}

/// Reclaims some inodes that changed after a deleted snapshot, except files with versions. Returns the first one that one
/// transaction does not finish.
pub(crate) fn reclaim_inodes(
    prep: &mut Prep<'_>,
    snapshot: u64,
    inodes: &[InodeId],
) -> Result<Option<InodeId>> {
    let (coverage, mut rows_left) = (Coverage::new(prep.draft.base())?, ROWS_MAX);
    for id in inodes {
        let needs_pruning = Cover::load(&prep.draft, *id)?.has_versions
            && row::<Inode>(&prep.draft, &key::inode(*id))?.is_some();
        if !needs_pruning && !reclaim(prep, &coverage, (snapshot, *id), u64::MAX, &mut rows_left)? {
            return Ok(Some(*id));
        }
    }
    Ok(None)
}

/// Data servers have pruned a file. Its history is pruned by the same list, or else the file has to be pruned again.
pub(crate) fn reclaim_pruned(prep: &mut Prep<'_>, snapshot: u64, pruning: &Pruning) -> Result<()> {
    let coverage = Coverage::new(prep.draft.base())?;
    if coverage.snapshots(pruning.inode)?.range(..=pruning.revision).map(|(id, _)| id).eq(&pruning.snapshots)
    {
        reclaim(prep, &coverage, (snapshot, pruning.inode), pruning.revision, &mut { ROWS_MAX })?;
    }
    Ok(())
}

/// History after `revision` stays. Returns whether the inode is done.
fn reclaim(
    prep: &mut Prep<'_>,
    coverage: &Coverage<'_>,
    (snapshot, id): (u64, InodeId),
    revision: u64,
    rows_left: &mut usize,
) -> Result<bool> {
    let listed = rows::changed_key(snapshot, id);
    let (Some(cursor), Some(record)) = (prep.draft.get(&listed)?, Record::load(&prep.draft, snapshot)?)
    else {
        return Ok(true);
    };
    assert_eq!(record.state, State::Deleting, "only what was deleted is reclaimed");
    let covering = coverage.snapshots(id)?;
    let is_read =
        |after: u64, stamp: u64| stamp > revision || covering.range(after + 1..=stamp).next().is_some();
    if let Some(next) = prune_history(prep, id, &cursor, is_read, rows_left)? {
        prep.draft.put(listed, next.into());
        return Ok(false);
    }
    prep.draft.delete(listed);
    let (before, inode) = (Cover::load(&prep.draft, id)?, row::<Inode>(&prep.draft, &key::inode(id))?);
    let mut cover = before.clone();
    if !history::exists(&prep.draft, id)? {
        (cover.has_versions, cover.data_stamp) = (false, 0);
    }
    if inode.map_or(Ok(true), |inode| {
        coverage.spans_with(&inode, &Cover::default()).and_then(|plain| Ok(*plain == *coverage.spans(id)?))
    })? {
        (cover.since, cover.earlier) = (None, Vec::new());
    }
    if cover != before {
        put_cover(prep, id, &cover);
    }
    let older = rows::of(&prep.draft, record.root)?.into_iter().rfind(|older| *older < snapshot);
    let is_in_older = covering.range(..snapshot).any(|(_, root)| *root == record.root);
    if let Some(older) = older.filter(|_| is_in_older || cover.since.is_some()) {
        prep.draft.put(rows::changed_key(older, id), bytes::Bytes::new());
    }
    prep.destroy_if_unused(id)?;
    Ok(true)
}

/// Drops the history of an inode that nobody reads, from the key `cursor` on. Returns where to go on.
fn prune_history(
    prep: &mut Prep<'_>,
    id: InodeId,
    cursor: &[u8],
    is_read: impl Fn(u64, u64) -> bool,
    rows_left: &mut usize,
) -> Result<Option<key::Key>> {
    for table in description::with_history() {
        let all = history::place(&key::prefix1(table, id.0));
        let (mut from, end) = (all.as_slice().max(cursor).to_vec(), key::prefix_end(&all));
        let most = if matches!(table, key::XATTR | key::INLINE) { LARGE_ROWS_MAX } else { ROWS_MAX };
        while from < end {
            if *rows_left == 0 {
                return Ok(Some(from));
            }
            let limit = most.min(*rows_left);
            let mut saved = history::scan(prep.draft.base(), &from, &end, limit)?;
            from.clone_from(&end);
            if let Some((last, stamp)) = saved.get(limit - 1).map(|last| (last.key.clone(), last.stamp)) {
                saved.extend(history::from(prep.draft.base(), &last, stamp + 1, usize::MAX)?);
                from = history::behind(&last);
            }
            let kib: usize =
                saved.iter().map(|saved| saved.value.as_ref().map_or(0, |value| value.len() >> 10)).sum();
            *rows_left = rows_left.saturating_sub(1 + saved.len() + kib);
            for one in saved.chunk_by(|one, next| one.key == next.key) {
                let befores = [0].into_iter().chain(one.iter().map(|saved| saved.stamp));
                for (_, saved) in befores.zip(one).filter(|(before, saved)| !is_read(*before, saved.stamp)) {
                    prep.draft.delete(history::key_of(&saved.key, saved.stamp));
                }
            }
        }
    }
    Ok(None)
}

/// Forgets a deleted snapshot once nothing is left of it.
pub(crate) fn finish_reclaim(prep: &mut Prep<'_>, id: u64) -> Result<()> {
    let Some(record) = Record::load(&prep.draft, id)?.filter(|record| record.state == State::Deleting) else {
        return Ok(());
    };
    if !rows::changed(&prep.draft, id, InodeId(0), 1)?.is_empty() {
        return Ok(());
    }
    prep.draft.delete(Record::key(id));
    prep.draft.delete(rows::work_key(State::Deleting, record.root, id));
    change_ledger(prep, |ledger| (ledger.count, ledger.deleting) = (ledger.count - 1, ledger.deleting - 1))
}

//! Keeping removed inodes for snapshots, and dropping what only deleted snapshots would read.

use crate::state::description::tables;
use crate::state::key;
use crate::state::layers::View;
use crate::state::prep::lease::writers;
use crate::state::prep::{Prep, Result};
use crate::state::record::Inode;
use crate::state::snapshot::{Cover, Coverage, Record, history, rows};
use crate::state::usage::row;
use protocol::InodeId;
use protocol::data_call::Pruning;
use protocol::snapshot::State;
use zab::mutant;

/// Rows of history that one transaction looks at, unless one key has more.
const ROWS_MAX: usize = 2048;
/// Likewise of inline bytes and extended attributes, which have up to 64 KiB each.
const LARGE_ROWS_MAX: usize = 64;

impl Prep<'_> {
    /// Keeps an inode that nothing else keeps, if snapshots need it. It is cut to the largest size that they show.
    pub(in crate::state::prep) fn keep_for_snapshots(&mut self, inode: &Inode) -> Result<bool> {
        let (id, base) = (inode.attr.inode, self.draft.base());
        let coverage = Coverage::new(base)?;
        if coverage.is_idle() || mutant!("snapshots-keep-no-inodes") {
            return Ok(false);
        }
        let (stamp, saved) =
            (coverage.stamp(id)?, history::from(&self.draft, &key::inode(id), 0, usize::MAX)?);
        if stamp == 0 && saved.is_empty() {
            return Ok(false);
        }
        let unsaved = if saved.last().is_none_or(|last| last.stamp < stamp) {
            base.get(&key::inode(id))?
        } else {
            None
        };
        let size = |row: bytes::Bytes| {
            postcard::from_bytes::<Inode>(&row)
                .map_or(u64::MAX, |old| if old.chunked { old.attr.size } else { 0 })
        };
        let shown =
            saved.into_iter().filter_map(|saved| saved.value).chain(unsaved).map(size).max().unwrap_or(0);
        let mut kept = inode.clone();
        if stamp > 0 && kept.chunked && shown < kept.attr.size && writers(&self.draft, &kept)?.is_empty() {
            match kept.truncate(self.revision, shown) {
                true => self.schedule_sweep(&kept),
                false => kept = inode.clone(),
            }
        }
        self.put_inode(&kept);
        Ok(true)
    }

    /// Reclaims some inodes that changed after a deleted snapshot, except files with versions. Returns the first one that one
    /// transaction does not finish.
    pub(crate) fn reclaim_inodes(&mut self, snapshot: u64, inodes: &[InodeId]) -> Result<Option<InodeId>> {
        let (coverage, mut rows_left) = (Coverage::new(self.draft.base())?, ROWS_MAX);
        for id in inodes {
            let needs_pruning = Cover::load(&self.draft, *id)?.has_versions
                && row::<Inode>(&self.draft, &key::inode(*id))?.is_some();
            if !needs_pruning && !self.reclaim(&coverage, (snapshot, *id), u64::MAX, &mut rows_left)? {
                return Ok(Some(*id));
            }
        }
        Ok(None)
    }

    /// Data servers have pruned a file. Its history is pruned by the same list, or else the file has to be pruned again.
    pub(crate) fn reclaim_pruned(&mut self, snapshot: u64, pruning: &Pruning) -> Result<()> {
        let coverage = Coverage::new(self.draft.base())?;
        if coverage
            .snapshots(pruning.inode)?
            .range(..=pruning.revision)
            .map(|(id, _)| id)
            .eq(&pruning.snapshots)
        {
            self.reclaim(&coverage, (snapshot, pruning.inode), pruning.revision, &mut { ROWS_MAX })?;
        }
        Ok(())
    }

    /// History after `revision` stays. Returns whether the inode is done.
    fn reclaim(
        &mut self,
        coverage: &Coverage<'_>,
        (snapshot, id): (u64, InodeId),
        revision: u64,
        rows_left: &mut usize,
    ) -> Result<bool> {
        let listed = rows::changed_key(snapshot, id);
        let (Some(cursor), Some(record)) = (self.draft.get(&listed)?, Record::load(&self.draft, snapshot)?)
        else {
            return Ok(true);
        };
        assert_eq!(record.state, State::Deleting, "only what was deleted is reclaimed");
        let covering = coverage.snapshots(id)?;
        let is_read =
            |after: u64, stamp: u64| stamp > revision || covering.range(after + 1..=stamp).next().is_some();
        if let Some(next) = self.prune_history(id, &cursor, is_read, rows_left)? {
            self.draft.put(listed, next.into());
            return Ok(false);
        }
        self.draft.delete(listed);
        let (before, inode) = (Cover::load(&self.draft, id)?, row::<Inode>(&self.draft, &key::inode(id))?);
        let mut cover = before.clone();
        if !history::exists(&self.draft, id)? {
            (cover.has_versions, cover.data_stamp) = (false, 0);
        }
        if inode.map_or(Ok(true), |inode| {
            coverage
                .spans_with(&inode, &Cover::default())
                .and_then(|plain| Ok(*plain == *coverage.spans(id)?))
        })? {
            (cover.since, cover.earlier) = (None, Vec::new());
        }
        if cover != before {
            self.put_cover(id, &cover);
        }
        let older = rows::of(&self.draft, record.root)?.into_iter().rfind(|older| *older < snapshot);
        let is_in_older = covering.range(..snapshot).any(|(_, root)| *root == record.root);
        if let Some(older) = older
            .filter(|_| (is_in_older || cover.since.is_some()) && !mutant!("changes-go-with-their-snapshot"))
        {
            self.draft.put(rows::changed_key(older, id), bytes::Bytes::new());
        }
        self.destroy_if_unused(id)?;
        Ok(true)
    }

    /// Drops the history of an inode that nobody reads, from the key `cursor` on. Returns where to go on.
    fn prune_history(
        &mut self,
        id: InodeId,
        cursor: &[u8],
        is_read: impl Fn(u64, u64) -> bool,
        rows_left: &mut usize,
    ) -> Result<Option<key::Key>> {
        for table in tables::with_history() {
            let all = history::place(&key::prefix1(table, id.0));
            let (mut from, end) = (all.as_slice().max(cursor).to_vec(), key::prefix_end(&all));
            let most = if matches!(table, key::XATTR | key::INLINE) { LARGE_ROWS_MAX } else { ROWS_MAX };
            while from < end {
                if *rows_left == 0 {
                    return Ok(Some(from));
                }
                let limit = most.min(*rows_left);
                let mut saved = history::scan(self.draft.base(), &from, &end, limit)?;
                from.clone_from(&end);
                if let Some((last, stamp)) = saved.get(limit - 1).map(|last| (last.key.clone(), last.stamp)) {
                    saved.extend(history::from(self.draft.base(), &last, stamp + 1, usize::MAX)?);
                    from = history::behind(&last);
                }
                let kib: usize =
                    saved.iter().map(|saved| saved.value.as_ref().map_or(0, |value| value.len() >> 10)).sum();
                *rows_left = rows_left.saturating_sub(1 + saved.len() + kib);
                for one in saved.chunk_by(|one, next| one.key == next.key) {
                    let befores = [0].into_iter().chain(one.iter().map(|saved| saved.stamp));
                    for (_, saved) in
                        befores.zip(one).filter(|(before, saved)| !is_read(*before, saved.stamp))
                    {
                        self.draft.delete(history::key_of(&saved.key, saved.stamp));
                    }
                }
            }
        }
        Ok(None)
    }

    /// Forgets a deleted snapshot once nothing is left of it.
    pub(crate) fn finish_reclaim(&mut self, id: u64) -> Result<()> {
        let Some(record) = Record::load(&self.draft, id)?.filter(|record| record.state == State::Deleting)
        else {
            return Ok(());
        };
        if !rows::changed(&self.draft, id, InodeId(0), 1)?.is_empty() {
            return Ok(());
        }
        self.draft.delete(Record::key(id));
        self.draft.delete(rows::work_key(State::Deleting, record.root, id));
        self.change_ledger(|ledger| (ledger.count, ledger.deleting) = (ledger.count - 1, ledger.deleting - 1))
    }
}

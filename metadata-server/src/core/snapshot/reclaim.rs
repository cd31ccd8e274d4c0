//! Giving back the space of deleted snapshots, in passes over the inodes that changed after each.
//!
//! A file's versions are pruned before its history, which keeps the inode. What cannot be done now stays for the next pass.

use crate::core::Turn;
use crate::core::purge::{TrimFailed, groups};
use crate::state::found::row;
use crate::state::key::{self, Key};
use crate::state::layers::{Disk, StoreError, View};
use crate::state::prep::load;
use crate::state::record::Inode;
use crate::tree::snapshot::{self, Cover, Coverage, outdated_writers, rows};
use protocol::data_call::{Pruning, Versioning};
use protocol::meta::{MetaError, Push};
use protocol::snapshot::State;
use protocol::{InodeId, SessionId};
use std::collections::BTreeMap;

/// Files that data servers prune at once.
const PRUNED_MAX: usize = 8;
/// Inodes that one step looks at, and the steps of one tick.
const INODES_MAX: usize = 128;
const STEPS_MAX: usize = 4;
/// Between two passes, in milliseconds.
const INTERVAL_MS: u64 = 300;

#[derive(Debug, Default)]
pub(super) struct Reclaim {
    /// The snapshot that the pass has reached, as its key in [`key::SNAPSHOT_WORK`], and the last inode.
    cursor: Option<(Key, InodeId)>,
    pass_at: u64,
    /// By the number of their calls, each with its snapshot.
    under_way: BTreeMap<u64, (u64, Pruning)>,
}

/// What is to be done about one inode.
enum Work {
    History,
    Prune(Box<Inode>, Pruning),
    /// They stamp their writes with a deleted snapshot. So may a trim that is under way, if there are none.
    Await(Vec<SessionId>),
}

/// From committed state: data servers must not free what a deletion frees that is never committed.
fn work(state: &dyn View, coverage: &Coverage<'_>, id: InodeId, revision: u64) -> Result<Work, StoreError> {
    let inode =
        if Cover::load(state, id)?.has_versions { row::<Inode>(state, &key::inode(id))? } else { None };
    let Some(inode) = inode else { return Ok(Work::History) };
    let writers = outdated_writers(state, &inode)?;
    if !writers.is_empty() || state.get(&key::purge(id))?.is_some() {
        return Ok(Work::Await(writers));
    }
    let (snapshots, fence) =
        (coverage.snapshots(id)?.into_keys().collect(), load(state, &key::system("fence"))?);
    Ok(Work::Prune(Box::new(inode), Pruning::new(id, snapshots, revision, fence.unwrap_or_default())))
}

impl<D: Disk, T> Turn<'_, D, T> {
    pub(super) fn reclaim(&mut self) -> Result<(), MetaError> {
        for _ in 0..STEPS_MAX {
            let own = &self.core.leader.snapshots.reclaim;
            if self.now.ms < own.pass_at || own.under_way.len() >= PRUNED_MAX || self.core.is_turn_over() {
                break;
            }
            self.reclaim_next()?;
        }
        Ok(())
    }

    fn reclaim_next(&mut self) -> Result<(), MetaError> {
        let (all, revision) = (rows::work_prefix(State::Deleting), self.revision().0);
        let (from, after) =
            self.core.leader.snapshots.reclaim.cursor.take().unwrap_or((all.clone(), InodeId(0)));
        let look = |state: &dyn View| -> Result<_, StoreError> {
            let Some((row, _)) = state.scan(&from, &key::prefix_end(&all), 1)?.pop() else { return Ok(None) };
            let (snapshot, coverage) = (rows::parse_work(&row).unwrap_or_default().1, Coverage::new(state)?);
            let mut items = Vec::new();
            let after = if row == from { after } else { InodeId(0) };
            for id in rows::changed(&self.core.machine.proposed(), snapshot, after, INODES_MAX)? {
                items.push((id, work(state, &coverage, id, revision)?));
                if items.iter().filter(|(_, work)| matches!(work, Work::Prune(..))).count()
                    + self.core.leader.snapshots.reclaim.under_way.len()
                    >= PRUNED_MAX
                {
                    break;
                }
            }
            Ok(Some((row, snapshot, after, items)))
        };
        let found = look(&self.core.machine.committed());
        let Some((row, snapshot, after, items)) = self.core.stored(found)? else {
            self.core.leader.snapshots.reclaim.pass_at = self.now.ms + INTERVAL_MS;
            return Ok(());
        };
        let Some(mut reached) = items.last().map(|(id, _)| *id) else {
            self.core.leader.snapshots.reclaim.cursor = Some(([&row[..], &[0]].concat(), InodeId(0)));
            let left = rows::changed(&self.core.machine.proposed(), snapshot, InodeId(0), 1);
            return if self.core.stored(left)?.is_empty() {
                self.propose(|prep| snapshot::finish_reclaim(prep, snapshot)).1
            } else {
                Ok(())
            };
        };
        let plain: Vec<_> =
            items.iter().filter(|(_, work)| matches!(work, Work::History)).map(|(id, _)| *id).collect();
        if !plain.is_empty()
            && let (_, Ok(Some(unfinished))) =
                self.propose(|prep| snapshot::reclaim_inodes(prep, snapshot, &plain))
        {
            reached = InodeId(unfinished.0 - 1).max(after);
        }
        self.core.leader.snapshots.reclaim.cursor = Some((row, reached));
        for (id, work) in items.into_iter().take_while(|(id, _)| *id <= reached) {
            match work {
                Work::History => {}
                Work::Prune(inode, pruning) => self.prune(snapshot, &inode, pruning),
                // A silent mount keeps its work, and the space stays taken meanwhile.
                Work::Await(mut writers) => {
                    writers.retain(|session| !self.core.leader.mounts.is_stale(*session));
                    self.send_pushes(writers.into_iter().map(|session| (session, Push::RecallHold(id))));
                }
            }
        }
        Ok(())
    }

    fn prune(&mut self, snapshot: u64, inode: &Inode, pruning: Pruning) {
        if self
            .core
            .leader
            .snapshots
            .reclaim
            .under_way
            .values()
            .any(|(_, other)| other.inode == pruning.inode)
        {
            return;
        }
        let groups =
            groups(self.core.machine.map(), pruning.inode, (inode.pool, inode.chunks_high, inode.strays));
        match self.syncs(groups, &Versioning::Prune(pruning.clone())) {
            Ok(calls) => {
                let number = self.ask_data_servers(calls);
                self.core.leader.snapshots.reclaim.under_way.insert(number, (snapshot, pruning));
            }
            Err(why) => tracing::debug!("versions of inode {} are pruned later: {why}", pruning.inode),
        }
    }

    pub(super) fn pruning_ended(&mut self, number: u64, result: &Result<(), TrimFailed>) {
        let Some((snapshot, pruning)) = self.core.leader.snapshots.reclaim.under_way.remove(&number) else {
            return;
        };
        match result {
            Ok(()) => {
                _ = self.propose(|prep| snapshot::reclaim_pruned(prep, snapshot, &pruning));
                _ = self.reclaim();
            }
            Err(why) => tracing::debug!("versions of inode {} are pruned later: {why}", pruning.inode),
        }
    }
}

//! Giving back the space of deleted snapshots, in passes over the inodes that changed after each.
//!
//! A file's versions are pruned before its history, which keeps the inode. What cannot be done now stays for the next pass.

use super::{Snapshots, syncs};
use crate::replica::TrimFailed;
use crate::state::key::{self, Key};
use crate::state::{Inode, StoreError, View, load, row};
use crate::tree::purge::groups;
use crate::tree::snapshot::coverage::{Cover, Coverage};
use crate::tree::snapshot::prep::reclaim::{finish_reclaim, reclaim_inodes, reclaim_pruned};
use crate::tree::snapshot::prep::save::outdated_writers;
use crate::tree::snapshot::rows;
use crate::tree::{Context, leases};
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
    Ok(Work::Prune(
        Box::new(inode),
        Pruning { inode: id, snapshots, revision, fence: fence.unwrap_or_default() },
    ))
}

impl Snapshots {
    pub(super) fn reclaim(&mut self, cx: &mut Context<'_>) -> Result<(), MetaError> {
        for _ in 0..STEPS_MAX {
            let own = &self.reclaim;
            if cx.now.ms < own.pass_at || own.under_way.len() >= PRUNED_MAX || cx.replica.is_turn_over() {
                break;
            }
            self.reclaim_next(cx)?;
        }
        Ok(())
    }

    fn reclaim_next(&mut self, cx: &mut Context<'_>) -> Result<(), MetaError> {
        let (all, revision) = (rows::work_prefix(State::Deleting), cx.replica.revision().0);
        let (from, after) = self.reclaim.cursor.take().unwrap_or((all.clone(), InodeId(0)));
        let look = |state: &dyn View| -> Result<_, StoreError> {
            let Some((row, _)) = state.scan(&from, &key::prefix_end(&all), 1)?.pop() else { return Ok(None) };
            let (snapshot, coverage) = (rows::parse_work(&row).unwrap_or_default().1, Coverage::new(state)?);
            let mut items = Vec::new();
            let after = if row == from { after } else { InodeId(0) };
            for id in rows::changed(&cx.replica.machine.proposed(), snapshot, after, INODES_MAX)? {
                items.push((id, work(state, &coverage, id, revision)?));
                if items.iter().filter(|(_, work)| matches!(work, Work::Prune(..))).count()
                    + self.reclaim.under_way.len()
                    >= PRUNED_MAX
                {
                    break;
                }
            }
            Ok(Some((row, snapshot, after, items)))
        };
        let found = look(&cx.replica.machine.committed());
        let Some((row, snapshot, after, items)) = cx.replica.stored(found)? else {
            self.reclaim.pass_at = cx.now.ms + INTERVAL_MS;
            return Ok(());
        };
        let Some(mut reached) = items.last().map(|(id, _)| *id) else {
            self.reclaim.cursor = Some(([&row[..], &[0]].concat(), InodeId(0)));
            let left = rows::changed(&cx.replica.machine.proposed(), snapshot, InodeId(0), 1);
            return if cx.replica.stored(left)?.is_empty() {
                cx.propose(|prep| finish_reclaim(prep, snapshot))
            } else {
                Ok(())
            };
        };
        let plain: Vec<_> =
            items.iter().filter(|(_, work)| matches!(work, Work::History)).map(|(id, _)| *id).collect();
        if !plain.is_empty()
            && let Ok(Some(unfinished)) = cx.propose(|prep| reclaim_inodes(prep, snapshot, &plain))
        {
            reached = InodeId(unfinished.0 - 1).max(after);
        }
        self.reclaim.cursor = Some((row, reached));
        for (id, work) in items.into_iter().take_while(|(id, _)| *id <= reached) {
            match work {
                Work::History => {}
                Work::Prune(inode, pruning) => self.prune(cx, snapshot, &inode, pruning),
                // A silent mount keeps its work, and the space stays taken meanwhile.
                Work::Await(mut writers) => {
                    writers.retain(|session| !cx.mounts.is_stale(*session));
                    leases::send_pushes(
                        cx,
                        writers.into_iter().map(|session| (session, Push::RecallHold(id))),
                    );
                }
            }
        }
        Ok(())
    }

    fn prune(&mut self, cx: &mut Context<'_>, snapshot: u64, inode: &Inode, pruning: Pruning) {
        if self.reclaim.under_way.values().any(|(_, other)| other.inode == pruning.inode) {
            return;
        }
        let groups =
            groups(cx.replica.machine.map(), pruning.inode, (inode.pool, inode.chunks_high, inode.strays));
        match syncs(cx, groups, &Versioning::Prune(pruning.clone())) {
            Ok(calls) => {
                let number = cx.replica.ask_data_servers(calls);
                self.reclaim.under_way.insert(number, (snapshot, pruning));
            }
            Err(why) => tracing::debug!("versions of inode {} are pruned later: {why}", pruning.inode),
        }
    }

    pub(super) fn pruning_ended(
        &mut self,
        cx: &mut Context<'_>,
        number: u64,
        result: &Result<(), TrimFailed>,
    ) {
        let Some((snapshot, pruning)) = self.reclaim.under_way.remove(&number) else {
            return;
        };
        match result {
            Ok(()) => {
                _ = cx.propose(|prep| reclaim_pruned(prep, snapshot, &pruning));
                _ = self.reclaim(cx);
            }
            Err(why) => tracing::debug!("versions of inode {} are pruned later: {why}", pruning.inode),
        }
    }
}

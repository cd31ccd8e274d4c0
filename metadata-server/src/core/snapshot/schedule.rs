//! Taking the snapshots that schedules ask for. Their names come from their slots, so a change of leader takes none twice.

use crate::core::Turn;
use crate::state::found::row;
use crate::state::key;
use crate::state::layers::{Disk, StoreError, View};
use crate::state::record::Inode;
use crate::tree::snapshot::{self, Ledger, Record, Scheduled, Wanted, read, rows};
use protocol::meta::MetaError;
use protocol::snapshot::{Period, Retention, SCHEDULES_MAX};
use protocol::text::escape;
use protocol::{EntryName, InodeId};
use std::collections::{BTreeMap, VecDeque};

/// How often all schedules are looked at, in milliseconds.
const LOOK_MS: u64 = 1_000;
/// Snapshots that are worked on at once.
const AT_ONCE: usize = 8;
/// One that could not be taken for so long lets the others go first.
const PATIENCE_MS: u64 = 30_000;
/// Most schedules that the health names.
const NAMED_MAX: usize = 8;

#[derive(Debug, Default)]
pub(super) struct Schedules {
    look_at: u64,
    /// The first are worked on, each since the time given.
    due: VecDeque<(InodeId, Period, Option<u64>)>,
    /// Why the last attempt for a directory did not succeed.
    obstacles: BTreeMap<InodeId, String>,
    pub(super) missed: Vec<InodeId>,
}

impl<D: Disk, T> Turn<'_, D, T> {
    pub(super) fn tend_schedules(&mut self, ledger: Ledger) -> Result<(), MetaError> {
        let (now, seconds) = (self.now.ms, self.core.machine.time(self.now.wall).seconds);
        if ledger.schedules == 0 {
            self.core.leader.snapshots.schedules = Schedules::default();
            return Ok(());
        }
        if now >= self.core.leader.snapshots.schedules.look_at {
            self.look_at_schedules(seconds)?;
        }
        let due = &mut self.core.leader.snapshots.schedules.due;
        let mut going_on = Vec::new();
        for (root, period, since) in due.drain(..due.len().min(AT_ONCE)).collect::<Vec<_>>() {
            let since = since.unwrap_or(now);
            let (obstacle, is_worth_waiting) = match self.attempt_slot(root, period, seconds) {
                Ok(obstacle) => (obstacle, now < since + PATIENCE_MS),
                Err(error) => (Some(error.to_string()), false),
            };
            if let Some(obstacle) = obstacle {
                self.core.leader.snapshots.schedules.obstacles.insert(root, obstacle);
                going_on.extend(is_worth_waiting.then_some((root, period, Some(since))));
            }
        }
        going_on.into_iter().for_each(|item| self.core.leader.snapshots.schedules.due.push_front(item));
        Ok(())
    }

    fn look_at_schedules(&mut self, seconds: i64) -> Result<(), MetaError> {
        let all = Scheduled::list(&self.core.machine.proposed(), InodeId(0), SCHEDULES_MAX as usize);
        let all = self.core.stored(all)?;
        let own = &mut self.core.leader.snapshots.schedules;
        let queued: std::collections::BTreeSet<_> =
            own.due.iter().map(|(root, period, _)| (*root, *period)).collect();
        (own.look_at, own.missed) = (self.now.ms + LOOK_MS, Vec::new());
        let mut obstacles = BTreeMap::new();
        for (root, scheduled) in all {
            own.missed.extend((!scheduled.missed(seconds).is_empty()).then_some(root));
            for period in scheduled.due(seconds) {
                obstacles.extend(own.obstacles.remove_entry(&root));
                own.due.extend((!queued.contains(&(root, period))).then_some((root, period, None)));
            }
        }
        own.obstacles = obstacles;
        Ok(())
    }

    /// Returns what is in the way of the present slot's snapshot.
    fn attempt_slot(
        &mut self,
        root: InodeId,
        period: Period,
        seconds: i64,
    ) -> Result<Option<String>, MetaError> {
        let slot = period.slot(seconds);
        let name = EntryName::new(period.name(slot)).expect("it is short and plain");
        let look = |state: &dyn View| -> Result<_, StoreError> {
            let is_due = row::<Scheduled>(state, &Scheduled::key(root))?
                .is_some_and(|own| own.due(seconds).any(|due| due == period));
            let is_there = row::<Inode>(state, &key::inode(root))?.is_some_and(|root| root.attr.nlink > 0);
            let mut records = Vec::new();
            for id in rows::named(state, root, name.as_bytes())?
                .into_iter()
                .chain(rows::pending(state, usize::MAX)?)
            {
                records.extend(Record::load(state, id)?.filter(|record| {
                    record.root == root && (record.name == name || record.period == Some(period))
                }));
            }
            Ok((is_due, is_there, records.first().map(|record| record.state)))
        };
        let snapshots = rows::of(&self.core.machine.proposed(), root);
        let has_snapshots = !self.core.stored(snapshots)?.is_empty();
        let found = look(&self.core.machine.proposed());
        match self.core.stored(found)? {
            (false, ..) => Ok(None),
            (_, false, _) if has_snapshots => Err(MetaError::Refused(
                "its directory was removed; restore that, or end the schedule with '--keep none'".into(),
            )),
            (_, false, _) => self
                .propose(|prep| snapshot::schedule_snapshots(prep, root, &Retention::default()))
                .1
                .map(|()| None),
            // Somebody has taken one of that name.
            (.., Some(protocol::snapshot::State::Ready)) => {
                self.propose(|prep| snapshot::fill_slot(prep, root, period, slot)).1.map(|()| None)
            }
            (.., Some(_)) => Ok(Some("data servers have not synced the last one".into())),
            (.., None) => {
                self.attempt_snapshot(&Wanted { root, name, nonce: 0, period: Some(period), is_held: false })
            }
        }
    }

    pub(crate) fn snapshot_warnings(&self) -> Vec<String> {
        let (own, state) = (&self.core.leader.snapshots.schedules, self.core.machine.committed());
        let warning = |root: &InodeId| {
            let path = read::last_path(&state, *root).unwrap_or_default();
            let cause = own.obstacles.get(root).map_or(String::new(), |why| format!(": {why}"));
            format!("the schedule of {} has missed a snapshot{cause}", escape(&path))
        };
        let late = self.core.leader.snapshots.mirrors.warnings().take(NAMED_MAX);
        own.missed.iter().take(NAMED_MAX).map(warning).chain(late).collect()
    }
}

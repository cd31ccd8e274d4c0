//! Taking the snapshots that schedules ask for. Their names come from their slots, so a change of leader takes none twice.

use super::Snapshots;
use crate::state::{Inode, StoreError, View, key, row};
use crate::tree::Context;
use crate::tree::purge::Purger;
use crate::tree::snapshot::prep::{Wanted, fill_slot, schedule_snapshots};
use crate::tree::snapshot::read;
use crate::tree::snapshot::rows::{self, Ledger, Record, Scheduled};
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

impl Snapshots {
    pub(super) fn tend_schedules(
        &mut self,
        cx: &mut Context<'_>,
        purger: &Purger,
        ledger: Ledger,
    ) -> Result<(), MetaError> {
        let (now, seconds) = (cx.now.ms, cx.replica.machine.time(cx.now.wall).seconds);
        if ledger.schedules == 0 {
            self.schedules = Schedules::default();
            return Ok(());
        }
        if now >= self.schedules.look_at {
            self.look_at_schedules(cx, seconds)?;
        }
        let due = &mut self.schedules.due;
        let mut going_on = Vec::new();
        for (root, period, since) in due.drain(..due.len().min(AT_ONCE)).collect::<Vec<_>>() {
            let since = since.unwrap_or(now);
            let (obstacle, is_worth_waiting) = match self.attempt_slot(cx, purger, root, period, seconds) {
                Ok(obstacle) => (obstacle, now < since + PATIENCE_MS),
                Err(error) => (Some(error.to_string()), false),
            };
            if let Some(obstacle) = obstacle {
                self.schedules.obstacles.insert(root, obstacle);
                going_on.extend(is_worth_waiting.then_some((root, period, Some(since))));
            }
        }
        going_on.into_iter().for_each(|item| self.schedules.due.push_front(item));
        Ok(())
    }

    fn look_at_schedules(&mut self, cx: &mut Context<'_>, seconds: i64) -> Result<(), MetaError> {
        let all = Scheduled::list(&cx.replica.machine.proposed(), InodeId(0), SCHEDULES_MAX as usize);
        let all = cx.replica.stored(all)?;
        let own = &mut self.schedules;
        let queued: std::collections::BTreeSet<_> =
            own.due.iter().map(|(root, period, _)| (*root, *period)).collect();
        (own.look_at, own.missed) = (cx.now.ms + LOOK_MS, Vec::new());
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
        cx: &mut Context<'_>,
        purger: &Purger,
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
        let snapshots = rows::of(&cx.replica.machine.proposed(), root);
        let has_snapshots = !cx.replica.stored(snapshots)?.is_empty();
        let found = look(&cx.replica.machine.proposed());
        match cx.replica.stored(found)? {
            (false, ..) => Ok(None),
            (_, false, _) if has_snapshots => Err(MetaError::Refused(
                "its directory was removed; restore that, or end the schedule with '--keep none'".into(),
            )),
            (_, false, _) => {
                cx.propose(|prep| schedule_snapshots(prep, root, &Retention::default())).map(|()| None)
            }
            // Somebody has taken one of that name.
            (.., Some(protocol::snapshot::State::Ready)) => {
                cx.propose(|prep| fill_slot(prep, root, period, slot)).map(|()| None)
            }
            (.., Some(_)) => Ok(Some("data servers have not synced the last one".into())),
            (.., None) => self.attempt_snapshot(
                cx,
                purger,
                &Wanted { root, name, nonce: 0, period: Some(period), is_held: false },
            ),
        }
    }

    pub(crate) fn snapshot_warnings(&self, cx: &Context<'_>) -> Vec<String> {
        let (own, state) = (&self.schedules, cx.replica.machine.committed());
        let warning = |root: &InodeId| {
            let path = read::last_path(&state, *root).unwrap_or_default();
            let cause = own.obstacles.get(root).map_or(String::new(), |why| format!(": {why}"));
            format!("the schedule of {} has missed a snapshot{cause}", escape(&path))
        };
        let late = self.mirrors.warnings().take(NAMED_MAX);
        own.missed.iter().take(NAMED_MAX).map(warning).chain(late).collect()
    }
}

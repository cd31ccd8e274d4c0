//! What a `cache=full` mount may lose of its changes to shared names and files.
//!
//! A lost session drops a suffix of them: at most those of the last second of its changes that were not synced. The history gets
//! an [`Op::Cut`], which the search places. After it, the mount's changes have no effect and its observations are not checked.
//! Calls of other mounts always count, so what they have seen cannot be lost.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::time::Duration;

use super::history::{Object, Record};
use super::models::Op;

/// Lost changes were acknowledged within this time of the oldest of them.
pub(super) const WINDOW: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// The mount was killed, or has noticed that its session is lost.
    Session,
    /// A full data server has refused a write.
    NoSpace,
}

/// How a record depends on losses, which are known by their index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Exposure {
    Safe,
    /// It is void after the cut of any of these.
    AtRisk(Vec<usize>),
    /// A copy of a change that may take effect although an earlier one was lost.
    Unordered(usize),
}

impl fmt::Display for Exposure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == Self::Safe { Ok(()) } else { write!(f, " {self:?}") }
    }
}

/// The cuts that an order has passed, and whether each has dropped a change yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Cuts(BTreeMap<usize, bool>);

impl Cuts {
    /// Takes `record` as the next in the order. Returns whether it counts, or `None` if it cannot come next.
    pub(super) fn counts(&mut self, record: &Record) -> Option<bool> {
        let has_dropped = |loss: &usize| self.0.get(loss) == Some(&true);
        match (&record.op, &record.exposure) {
            (Op::Cut(loss), _) => {
                self.0.insert(*loss, false);
                Some(false)
            }
            (_, Exposure::Safe) => Some(true),
            (_, Exposure::Unordered(loss)) => has_dropped(loss).then_some(true),
            (op, Exposure::AtRisk(losses)) if op.is_observation() => Some(!losses.iter().any(has_dropped)),
            (_, Exposure::AtRisk(losses)) => {
                let cut = losses.iter().find(|loss| self.0.contains_key(loss));
                self.0.extend(cut.map(|loss| (*loss, true)));
                Some(cut.is_none())
            }
        }
    }
}

/// A time in which a mount's calls may have made or seen changes that were lost.
pub(super) struct Doubt {
    pub(super) mount: u32,
    pub(super) stamps: Range<u64>,
}

impl Doubt {
    pub(super) fn covers(&self, mount: u32, call: &Range<u64>) -> bool {
        mount == self.mount && call.start < self.stamps.end && self.stamps.start <= call.end
    }
}

struct Loss {
    mount: u32,
    cause: Cause,
    /// From the mount's previous lost session until this loss.
    stamps: Range<u64>,
}

/// The losses and the successful `fsync` calls of one round.
#[derive(Default)]
pub(super) struct Losses {
    losses: Vec<Loss>,
    syncs: Vec<(u32, Object, Range<u64>)>,
}

impl Losses {
    pub(super) fn note(&mut self, mount: u32, cause: Cause, now: u64) {
        let previous = self.losses.iter().rfind(|loss| (loss.mount, loss.cause) == (mount, Cause::Session));
        self.losses.push(Loss { mount, cause, stamps: previous.map_or(0, |loss| loss.stamps.end)..now });
    }

    pub(super) fn note_sync(&mut self, mount: u32, object: Object, call: Range<u64>) {
        self.syncs.push((mount, object, call));
    }

    /// Marks what may be lost in the history of `object`.
    pub(super) fn allow(&self, object: Object, records: &mut Vec<Record>) -> Vec<Doubt> {
        let (mut doubts, mut added) = (Vec::new(), Vec::new());
        for (number, loss) in self.losses.iter().enumerate() {
            let at_risk = self.changes_at_risk(loss, object, records);
            let Some(first) =
                at_risk.iter().map(|index| &records[*index]).min_by_key(|record| record.invoked)
            else {
                continue;
            };
            let doubt = Doubt { mount: loss.mount, stamps: first.invoked..loss.stamps.end };
            match loss.cause {
                Cause::NoSpace => at_risk.iter().for_each(|index| records[*index].is_optional = true),
                Cause::Session => {
                    let changes: Vec<&Record> = at_risk.iter().map(|index| &records[*index]).collect();
                    added.extend(cut_and_copies(number, object, &changes, &doubt));
                    for (index, record) in records.iter_mut().enumerate() {
                        let may_see = record.op.is_observation()
                            && doubt.covers(record.mount, &(record.invoked..record.returned));
                        if may_see || at_risk.contains(&index) {
                            expose(record, number);
                        }
                    }
                }
            }
            doubts.push(doubt);
        }
        records.extend(added);
        doubts
    }

    /// Indexes into `records`.
    fn changes_at_risk(&self, loss: &Loss, object: Object, records: &[Record]) -> Vec<usize> {
        let session = Doubt { mount: loss.mount, stamps: loss.stamps.clone() };
        let is_deferrable = |record: &Record| match loss.cause {
            Cause::Session => !record.op.is_observation(),
            Cause::NoSpace => is_chunk_write(object, record),
        };
        let changes = records.iter().enumerate().filter(|(_, record)| {
            is_deferrable(record) && session.covers(record.mount, &(record.invoked..record.returned))
        });
        let acknowledged =
            changes.clone().filter(|(_, record)| !record.is_optional && record.returned < loss.stamps.end);
        let latest = acknowledged.map(|(_, record)| record.clock.start).max().unwrap_or_default();
        // An `fsync` commits all deferred changes of its mount, but only the writes of its own file.
        let is_synced = |record: &Record| {
            self.syncs.iter().any(|(mount, synced, call)| {
                let is_between = record.returned < call.start && call.end < loss.stamps.end;
                *mount == loss.mount && is_between && (*synced == object || !record.op.is_write())
            })
        };
        let at_risk = changes.filter(|(_, record)| record.clock.end + WINDOW >= latest && !is_synced(record));
        at_risk.map(|(index, _)| index).collect()
    }
}

/// The first shared file stays inline.
fn is_chunk_write(object: Object, record: &Record) -> bool {
    record.op.is_write() && object != Object::File(0)
}

fn expose(record: &mut Record, loss: usize) {
    match &mut record.exposure {
        Exposure::AtRisk(losses) => losses.push(loss),
        exposure => *exposure = Exposure::AtRisk(vec![loss]),
    }
}

/// The cut among `changes`, and copies of those that need not keep their order: chunk writes, which are sent in parallel,
/// concurrent calls, and calls that went on in the next session.
fn cut_and_copies(loss: usize, object: Object, changes: &[&Record], doubt: &Doubt) -> Vec<Record> {
    let is_unordered = |change: &Record| {
        let is_concurrent = changes.iter().filter(|other| change.overlaps(other)).count() > 1;
        is_chunk_write(object, change) || is_concurrent || change.returned > doubt.stamps.end
    };
    let copies = changes.iter().filter(|change| is_unordered(change)).map(|change| Record {
        is_optional: true,
        exposure: Exposure::Unordered(loss),
        ..(*change).clone()
    });
    let cut = changes.iter().max_by_key(|change| change.returned).map(|last| Record {
        op: Op::Cut(loss),
        invoked: doubt.stamps.start,
        is_optional: false,
        session: None,
        exposure: Exposure::Safe,
        ..(*last).clone()
    });
    copies.chain(cut).collect()
}

//! What the processes of all mounts did and saw, and the search for an order that explains it.

use std::collections::BTreeMap;

use protocol::{SessionId, Timestamp};

use super::env::STAMPS;
use super::invariant::Invariant;
use super::models::{Op, State, Tag};
use crate::sim::linear::{self, Call, Model, Verdict};

/// Steps of one search for an order.
const STEPS_MAX: usize = 100_000;

/// What has a history of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Object {
    /// Of one group.
    Names(usize),
    File(usize),
    /// Only its mtime is followed.
    Directory(usize),
}

/// One change or observation. Times are [stamps](super::env::Env::stamp).
#[derive(Clone, Debug)]
pub(super) struct Record {
    pub(super) mount: u32,
    pub(super) op: Op,
    pub(super) invoked: u64,
    pub(super) returned: u64,
    /// It may not have taken effect.
    pub(super) is_optional: bool,
    /// It may take effect until this session has ended.
    pub(super) session: Option<SessionId>,
}

struct Specification;

impl Model for Specification {
    type State = State;
    type Op = Record;

    fn step(state: &State, record: &Record) -> Option<State> {
        let mut next = state.allows(&record.op).then(|| state.clone())?;
        next.apply(&record.op);
        Some(next)
    }

    fn is_optional(record: &Record) -> bool {
        record.is_optional
    }

    fn is_read(record: &Record) -> bool {
        record.op.is_observation()
    }
}

#[derive(Default)]
struct Mtimes {
    /// The newest that anybody has seen.
    newest: Timestamp,
    /// When a change returned, and the newest mtime that was seen before it or an earlier one began; both rising.
    outdated: Vec<(u64, Timestamp)>,
}

#[derive(Default)]
pub(super) struct History {
    records: BTreeMap<Object, Vec<Record>>,
    mtimes: BTreeMap<Object, Mtimes>,
    /// By inode.
    pub(super) tags: BTreeMap<u64, Tag>,
    /// Mounts and sessions of the processes that believe that they hold the lock.
    pub(super) lock_holders: BTreeMap<u32, (u32, SessionId)>,
    /// When each session's end was committed, in milliseconds. It outlives the round.
    pub(super) ended: BTreeMap<SessionId, u64>,
}

impl History {
    pub(super) fn record(&mut self, object: Object, record: Record) {
        self.records.entry(object).or_default().push(record);
    }

    pub(super) fn newest_mtime(&mut self, object: Object) -> Timestamp {
        self.mtimes.entry(object).or_default().newest
    }

    /// A change has returned that began when `seen` was the newest mtime.
    pub(super) fn outdate_mtime(&mut self, object: Object, seen: Timestamp, now: u64) {
        let outdated = &mut self.mtimes.entry(object).or_default().outdated;
        if outdated.last().is_none_or(|(_, before)| *before < seen) {
            outdated.push((now, seen));
        }
    }

    /// [`Invariant::ChangesShowInMtime`]
    pub(super) fn check_mtime(
        &mut self,
        object: Object,
        mtime: Timestamp,
        invoked: u64,
    ) -> Result<(), String> {
        let mtimes = self.mtimes.entry(object).or_default();
        mtimes.newest = mtimes.newest.max(mtime);
        match mtimes.outdated.iter().rfind(|(returned, _)| *returned < invoked) {
            Some((returned, seen)) if mtime <= *seen => Err(format!(
                "a change of {object:?} returned at {}, and a stat from {} shows {mtime:?}, although {seen:?} had been seen before \
                 the change",
                shown(*returned),
                shown(invoked)
            )),
            _ => Ok(()),
        }
    }

    /// Judges the round and begins the next. Returns the verdict and length of each history.
    pub(super) fn judge(&mut self) -> Result<Vec<(Verdict, usize)>, String> {
        let records = std::mem::take(&mut self.records);
        *self = Self { ended: std::mem::take(&mut self.ended), ..Self::default() };
        let judge = |(object, mut records): (Object, Vec<Record>)| {
            self.wait_for_fences(&mut records);
            allow_documented_anomalies(&mut records);
            match search(&records) {
                Verdict::Violated(index) => {
                    Err(diagnose(&records).violated(&describe(object, &records, index)))
                }
                verdict => Ok((verdict, records.len())),
            }
        };
        records.into_iter().map(judge).collect()
    }

    fn wait_for_fences(&self, records: &mut [Record]) {
        for record in records {
            if let Some(session) = record.session {
                let ended = self.ended.get(&session).map_or(u64::MAX, |ms| (ms + 1) * STAMPS);
                record.returned = record.returned.max(ended);
            }
        }
    }
}

/// The limits that `docs/SEMANTICS.md` states.
fn allow_documented_anomalies(records: &mut Vec<Record>) {
    let changes: Vec<Record> = records.iter().filter(|record| !record.op.is_observation()).cloned().collect();
    // Pages need to show only the changes that have returned.
    for page in records.iter_mut().filter(|record| matches!(record.op, Op::Page { .. })) {
        let unfinished = changes.iter().filter(|change| change.returned >= page.invoked);
        page.invoked = unfinished.map(|change| change.invoked).fold(page.invoked, u64::min);
    }
    for write in &changes {
        let overlaps = |other: &&Record| other.invoked <= write.returned && write.invoked <= other.returned;
        // An overwrite that races with a truncation is repeated, and one that fails may leave the part in one chunk.
        let truncations =
            changes.iter().filter(|other| matches!(other.op, Op::Truncate(_))).filter(overlaps).count();
        for _ in 0..truncations.min(2) + usize::from(write.is_optional) {
            let patches = write.op.pieces().into_iter().map(|(offset, words, value)| Op::Patch {
                offset,
                words,
                value,
            });
            records.extend(patches.map(|op| Record { op, is_optional: true, ..write.clone() }));
        }
    }
}

fn search(records: &[Record]) -> Verdict {
    let call = |record: &Record| Call {
        op: record.clone(),
        invoked: record.invoked,
        returned: Some(record.returned),
    };
    linear::check::<Specification>(
        &records.iter().map(call).collect::<Vec<_>>(),
        &State::default(),
        STEPS_MAX,
    )
}

/// Names the invariant without which a history would have an order.
fn diagnose(records: &[Record]) -> Invariant {
    let without_pages = |record: &Record| match record.op {
        Op::Page { .. } => Vec::new(),
        _ => vec![record.clone()],
    };
    let without_fences = |record: &Record| {
        vec![Record { returned: record.session.map_or(record.returned, |_| u64::MAX), ..record.clone() }]
    };
    let in_pieces = |record: &Record| match record.op.pieces().as_slice() {
        [] => vec![record.clone()],
        pieces => pieces
            .iter()
            .map(|&(offset, words, value)| Record {
                op: Op::Write { offset, words, value },
                ..record.clone()
            })
            .collect(),
    };
    let has_order = |relax: &dyn Fn(&Record) -> Vec<Record>| {
        search(&records.iter().flat_map(relax).collect::<Vec<_>>()) == Verdict::Linearizable
    };
    if has_order(&without_pages) {
        Invariant::PagesBecomeFresh
    } else if has_order(&in_pieces) {
        Invariant::WritesAreAtomic
    } else if has_order(&without_fences) {
        Invariant::FencedSessionsChangeNothing
    } else {
        Invariant::Linearizable
    }
}

fn describe(object: Object, records: &[Record], index: usize) -> String {
    let line = |record: &Record| {
        let Record { mount, op, invoked, returned, is_optional, .. } = record;
        format!(
            "{}..{} mount {mount} {op:?}{}",
            shown(*invoked),
            shown(*returned),
            if *is_optional { " perhaps" } else { "" }
        )
    };
    let culprit = &records[index];
    let mut near: Vec<&Record> = records.iter().filter(|record| record.invoked <= culprit.returned).collect();
    near.sort_by_key(|record| record.returned);
    let first = near.partition_point(|record| record.returned < culprit.invoked).saturating_sub(12);
    let lines: Vec<String> = near[first..].iter().take(60).map(|record| line(record)).collect();
    format!("no order of the calls on {object:?} explains {}:\n  {}", line(culprit), lines.join("\n  "))
}

/// A stamp in milliseconds.
fn shown(stamp: u64) -> String {
    format!("{}.{:04}", stamp / STAMPS, stamp % STAMPS)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::mounts::models::CHUNK_WORDS;

    fn record(op: Op, invoked_ms: u64, returned_ms: u64) -> Record {
        Record {
            mount: 0,
            op,
            invoked: invoked_ms * STAMPS,
            returned: returned_ms * STAMPS,
            is_optional: false,
            session: None,
        }
    }

    /// The name of the invariant that is violated; session 7 ends at 20 ms.
    fn violated(records: &[Record]) -> Option<String> {
        let mut history = History { ended: [(SessionId(7), 20)].into(), ..History::default() };
        records.iter().for_each(|record| history.record(Object::File(0), record.clone()));
        Some(history.judge().err()?.split(':').next()?.to_owned())
    }

    fn read(offset: u64, found: &[u64], at: u64) -> Record {
        record(Op::Read { offset, words: 2, found: found.to_vec() }, at, at + 1)
    }

    #[test]
    fn a_stale_name_is_not_linearizable() {
        let changes = [record(Op::Create(0, 5), 1, 2), record(Op::Rename(0, 1), 3, 6)];
        let with = |at| violated(&[&changes[..], &[record(Op::Resolved(0, 5), at, at)]].concat());
        assert_eq!((with(5), with(7)), (None, Some("Linearizable".to_owned())));
    }

    #[test]
    fn a_change_without_a_result_may_land_until_its_session_ends() {
        let lost = Record {
            is_optional: true,
            session: Some(SessionId(7)),
            ..record(Op::Append { words: 1, value: 9 }, 1, 2)
        };
        assert_eq!(violated(&[lost.clone(), read(0, &[], 30)]), None);
        assert_eq!(violated(&[lost.clone(), read(0, &[], 10), read(0, &[9], 30)]), None);
        let late = violated(&[lost, read(0, &[], 25), read(0, &[9], 30)]);
        assert_eq!(late.as_deref(), Some("FencedSessionsChangeNothing"));
    }

    #[test]
    fn torn_writes_and_stale_pages_are_named() {
        let offset = CHUNK_WORDS - 1;
        let write = record(Op::Write { offset, words: 2, value: 9 }, 1, 10);
        assert_eq!(violated(&[write.clone(), read(offset, &[0, 9], 5)]).as_deref(), Some("WritesAreAtomic"));
        let page = |at| record(Op::Page { offset, found: vec![0] }, at, at);
        assert_eq!(violated(&[write.clone(), read(offset, &[9, 9], 5), page(8)]), None);
        assert_eq!(violated(&[write, page(11)]).as_deref(), Some("PagesBecomeFresh"));
    }
}

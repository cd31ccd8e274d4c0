//! What the processes of all mounts did and saw, and the search for an order that explains it.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use protocol::SessionId;

use super::env::STAMPS;
use super::invariant::{Exercised, Invariant};
use super::losses::{Cuts, Exposure, Losses};
use super::models::{Op, State, Tag};
use super::mtimes::Mtimes;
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
    /// The private tree of this mount, which has a [journal](super::journal) instead.
    Private(u32),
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
    /// The call on its machine's CLOCK_MONOTONIC.
    pub(super) clock: Range<Duration>,
    pub(super) exposure: Exposure,
}

impl Record {
    pub(super) fn overlaps(&self, other: &Self) -> bool {
        other.invoked <= self.returned && self.invoked <= other.returned
    }
}

struct Specification;

impl Model for Specification {
    type State = (State, Cuts);
    type Op = Record;

    fn step((state, cuts): &Self::State, record: &Record) -> Option<Self::State> {
        let mut cuts = cuts.clone();
        if !cuts.counts(record)? {
            return Some((state.clone(), cuts));
        }
        let mut next = state.allows(&record.op).then(|| state.clone())?;
        next.apply(&record.op);
        Some((next, cuts))
    }

    fn is_optional(record: &Record) -> bool {
        record.is_optional
    }

    fn is_read(record: &Record) -> bool {
        record.op.is_observation()
    }
}

#[derive(Default)]
pub(super) struct History {
    records: BTreeMap<Object, Vec<Record>>,
    mtimes: BTreeMap<Object, Mtimes>,
    pub(super) losses: Losses,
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

    pub(super) fn mtimes(&mut self, object: Object) -> &mut Mtimes {
        self.mtimes.entry(object).or_default()
    }

    /// Judges the round and begins the next. Returns the verdict and length of each history.
    pub(super) fn judge(&mut self, exercised: &mut Exercised) -> Result<Vec<(Verdict, usize)>, String> {
        let Self { records, mtimes, losses, ended, .. } = std::mem::take(self);
        self.ended = ended;
        let (mut verdicts, mut doubts) = (Vec::new(), BTreeMap::new());
        for (object, mut records) in records {
            self.wait_for_fences(&mut records);
            doubts.insert(object, losses.allow(object, &mut records));
            allow_documented_anomalies(&mut records);
            match search(&records) {
                Verdict::Violated(index) => {
                    return Err(diagnose(&records).violated(&describe(object, &records, index)));
                }
                verdict => {
                    if verdict == Verdict::Linearizable {
                        note_exercised(&records, exercised);
                    }
                    verdicts.push((verdict, records.len()));
                }
            }
        }
        for (object, mtimes) in mtimes {
            let changed =
                if let Object::Directory(index) = object { Object::Names(index / 2) } else { object };
            let has_compared =
                mtimes.check(doubts.get(&changed).map_or(&[], Vec::as_slice)).map_err(|details| {
                    Invariant::ChangesShowInMtime.violated(&format!("{object:?}: {details}"))
                })?;
            exercised.note(Invariant::ChangesShowInMtime, has_compared);
        }
        Ok(verdicts)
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

/// The limits that `docs/reference/LIMITS.md` states.
fn allow_documented_anomalies(records: &mut Vec<Record>) {
    let is_change = |record: &&Record| !record.op.is_observation() && !matches!(record.op, Op::Cut(_));
    let changes: Vec<Record> = records.iter().filter(is_change).cloned().collect();
    // Pages need to show only the changes that have returned.
    for page in records.iter_mut().filter(|record| matches!(record.op, Op::Page { .. })) {
        let unfinished = changes.iter().filter(|change| change.returned >= page.invoked);
        page.invoked = unfinished.map(|change| change.invoked).fold(page.invoked, u64::min);
    }
    // A read through the page cache does not wait for a change that its own kernel is still making.
    for read in
        records.iter_mut().filter(|record| matches!(record.op, Op::CachedRead { .. } | Op::Length { .. }))
    {
        let unfinished = changes.iter().filter(|change| change.mount == read.mount && change.overlaps(read));
        read.invoked = unfinished.map(|change| change.invoked).fold(read.invoked, u64::min);
    }
    // A write that fails may leave the part in one chunk.
    for write in changes.iter().filter(|write| write.is_optional) {
        let patches =
            write.op.pieces().into_iter().map(|(offset, words, value)| Op::Patch { offset, words, value });
        records.extend(patches.map(|op| Record { op, ..write.clone() }));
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
        &Default::default(),
        STEPS_MAX,
    )
}

/// Counts the invariants that the search for an order of `records` has checked.
fn note_exercised(records: &[Record], exercised: &mut Exercised) {
    // Whether another mount made an observation that `is_seen` accepts after a change that `is_made` accepts.
    let follows = |is_made: fn(&Record) -> bool, is_seen: fn(&Op) -> bool| {
        records.iter().filter(|change| !change.op.is_observation() && is_made(change)).any(|change| {
            let is_later = |other: &&Record| other.mount != change.mount && other.invoked > change.returned;
            records.iter().filter(is_later).any(|other| is_seen(&other.op))
        })
    };
    exercised.note(Invariant::Linearizable, follows(|_| true, Op::is_observation));
    exercised.note(Invariant::PagesBecomeFresh, follows(|_| true, |op| matches!(op, Op::Page { .. })));
    exercised
        .note(Invariant::WritesAreAtomic, follows(|write| write.op.pieces().len() > 1, Op::is_observation));
    let after_fence = follows(|change| change.session.is_some(), Op::is_observation);
    exercised.note(Invariant::FencedSessionsChangeNothing, after_fence);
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
        let Record { mount, op, invoked, returned, is_optional, exposure, .. } = record;
        format!(
            "{}..{} mount {mount} {op:?}{}{exposure}",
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
pub(super) fn shown(stamp: u64) -> String {
    format!("{}.{:04}", stamp / STAMPS, stamp % STAMPS)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::mounts::losses::Cause;
    use crate::sim::mounts::models::CHUNK_WORDS;

    fn record(op: Op, invoked_ms: u64, returned_ms: u64) -> Record {
        Record {
            mount: 0,
            op,
            invoked: invoked_ms * STAMPS,
            returned: returned_ms * STAMPS,
            is_optional: false,
            session: None,
            clock: Duration::from_millis(invoked_ms)..Duration::from_millis(returned_ms),
            exposure: Exposure::Safe,
        }
    }

    /// The name of the invariant that is violated; session 7 ends at 20 ms.
    fn violated(records: &[Record]) -> Option<String> {
        let mut history = History { ended: [(SessionId(7), 20)].into(), ..History::default() };
        records.iter().for_each(|record| history.record(Object::File(0), record.clone()));
        Some(history.judge(&mut Exercised::default()).err()?.split(':').next()?.to_owned())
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

    /// Mount 1 appends 1, 2 and 3 and loses its session at 5 s. Mount 0 makes `reads`.
    fn explains_after_a_loss(synced_ms: Option<u64>, reads: &[(u64, &[u64])]) -> bool {
        let (mut history, object) = (History::default(), Object::File(0));
        for (value, at) in [(1, 100), (2, 2_000), (3, 2_500)] {
            history.record(object, Record { mount: 1, ..record(Op::Append { words: 1, value }, at, at + 1) });
        }
        for (at, found) in reads {
            history
                .record(object, record(Op::Read { offset: 0, words: 8, found: found.to_vec() }, *at, at + 1));
        }
        synced_ms
            .into_iter()
            .for_each(|at| history.losses.note_sync(1, object, at * STAMPS..(at + 1) * STAMPS));
        history.losses.note(1, Cause::Session, 5_000 * STAMPS);
        history.judge(&mut Exercised::default()).is_ok()
    }

    #[test]
    fn a_lost_session_drops_only_a_recent_suffix_that_was_neither_synced_nor_seen() {
        for found in [&[1][..], &[1, 2], &[1, 2, 3]] {
            assert!(explains_after_a_loss(None, &[(9_000, found)]), "{found:?}");
        }
        assert!(!explains_after_a_loss(None, &[(9_000, &[])]), "older than the window");
        assert!(!explains_after_a_loss(None, &[(9_000, &[1, 3])]), "not a prefix");
        assert!(!explains_after_a_loss(Some(2_200), &[(9_000, &[1])]), "synced");
        assert!(!explains_after_a_loss(None, &[(2_200, &[1, 2]), (9_000, &[1])]), "seen");
        assert!(!explains_after_a_loss(None, &[(9_000, &[1]), (9_500, &[1, 2])]), "landed late");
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

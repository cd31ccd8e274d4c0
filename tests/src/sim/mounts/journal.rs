//! The changes that one process made to its private tree, what other mounts saw of them, and what may be left after a loss.
//!
//! The process makes one call at a time and changes nothing else while it has a file open, so its changes have one order.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use super::invariant::{Exercised, Invariant};
use super::kernel::Stat;
use super::losses::WINDOW;
use super::models::Tag;

/// The tag of every directory.
pub(super) const DIRECTORY: Tag = 0;
pub(super) const FIRST_MODE: u32 = 0o644;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Change {
    Mkdir(String),
    Rmdir(String),
    Create(String, Tag),
    Link(String, Tag, String),
    Unlink(String),
    Rename(String, String),
    Chmod(String, Tag, u32),
    /// In words, as below.
    Truncate(Tag, usize),
    Write(Tag, Range<usize>, u64),
}

/// Runs of equal words: how many, and their value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Contents(Vec<(usize, u64)>);

impl Contents {
    pub(super) fn of(words: &[u64]) -> Self {
        Self(words.chunk_by(u64::eq).map(|run| (run.len(), run[0])).collect())
    }

    fn words(&self) -> impl Iterator<Item = u64> {
        self.0.iter().flat_map(|(count, value)| std::iter::repeat_n(*value, *count))
    }

    fn len(&self) -> usize {
        self.0.iter().map(|(count, _)| count).sum()
    }

    fn edit(&mut self, edit: impl FnOnce(&mut Vec<u64>)) {
        let mut words = self.words().collect();
        edit(&mut words);
        *self = Self::of(&words);
    }
}

/// The state of a private tree.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Snapshot {
    pub(super) names: BTreeMap<String, Tag>,
    /// Modes and contents, also of files that have lost their last name.
    pub(super) files: BTreeMap<Tag, (u32, Contents)>,
}

impl Snapshot {
    /// The state after `change`, of which nothing happens if its file is missing.
    fn after(&self, change: &Change) -> Self {
        let mut next = self.clone();
        let Self { names, files } = &mut next;
        match change.clone() {
            Change::Mkdir(path) => drop(names.insert(path, DIRECTORY)),
            Change::Rmdir(path) | Change::Unlink(path) => drop(names.remove(&path)),
            Change::Create(path, tag) => {
                names.insert(path, tag);
                files.insert(tag, (FIRST_MODE, Contents::default()));
            }
            Change::Link(_, tag, to) => drop(names.insert(to, tag)),
            Change::Rename(from, to) => {
                let moved = names.remove(&from);
                names.extend(moved.map(|tag| (to, tag)));
            }
            Change::Chmod(_, tag, mode) => drop(files.entry(tag).and_modify(|file| file.0 = mode)),
            Change::Truncate(tag, size) => {
                files.entry(tag).and_modify(|file| file.1.edit(|words| words.resize(size, 0)));
            }
            Change::Write(tag, range, value) => {
                let write = |words: &mut Vec<u64>| {
                    words.resize(words.len().max(range.end), 0);
                    words[range].fill(value);
                };
                files.entry(tag).and_modify(|file| file.1.edit(write));
            }
        }
        next
    }

    /// The states after a call that went on in the next session, where it may have resolved its path again.
    fn after_retry(&self, change: &Change) -> [Self; 2] {
        let mut again = change.clone();
        if let Change::Link(path, tag, _) | Change::Chmod(path, tag, _) = &mut again {
            *tag = self.names.get(path).copied().unwrap_or(*tag);
        }
        [self.after(change), self.after(&again)]
    }
}

/// What a call found.
#[derive(Clone, Debug)]
pub(super) enum Finding {
    Name(String, Option<Tag>),
    Attributes {
        tag: Tag,
        mode: u32,
        words: usize,
    },
    /// The first words of a file. Zeros follow its end.
    Words(Tag, Vec<u64>),
    /// Only compared with other calls between the same two changes.
    Stat(String, Stat),
}

/// Only the owner may find changes that are lost later.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Finder {
    Owner,
    Visitor,
}

struct Entry {
    change: Change,
    after: Snapshot,
    /// On the machine's CLOCK_MONOTONIC.
    invoked: Duration,
    /// The same, and as a stamp.
    acknowledged: Option<(Duration, u64)>,
}

/// State `n` is the one after `n` entries.
#[derive(Default)]
pub(super) struct Journal {
    base: Snapshot,
    /// The stamp at which the tree was found to be `base`.
    since: u64,
    entries: Vec<Entry>,
    /// The oldest state that a loss may leave.
    durable: usize,
    /// With the first and last state in which each may have been made.
    findings: Vec<(Finding, Finder, usize, usize)>,
    /// A file whose writes may have met a full data server. It may have any prefix of them.
    pub(super) spoiled: Option<Tag>,
    /// A file that is being written to data servers, and its mount's refusals before that.
    pub(super) streaming: Option<(Tag, usize)>,
    /// The mount's lost sessions and kills when the journal began.
    pub(super) losses: usize,
    pub(super) kills: usize,
    /// Likewise how often it was resumed.
    pub(super) resumptions: usize,
    /// `fsync`, `close` or `.zabfs/sync` has given `EIO`.
    pub(super) is_loss_reported: bool,
}

type Violation = (Invariant, String);

impl Journal {
    fn state(&self, index: usize) -> &Snapshot {
        index.checked_sub(1).map_or(&self.base, |last| &self.entries[last].after)
    }

    pub(super) fn current(&self) -> &Snapshot {
        self.state(self.entries.len())
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn last_change(&self) -> Option<&Change> {
        self.entries.last().map(|entry| &entry.change)
    }

    pub(super) fn attempt(&mut self, change: Change, invoked: Duration) {
        let after = self.current().after(&change);
        self.entries.push(Entry { change, after, invoked, acknowledged: None });
    }

    /// The last change has returned in the session in which the journal began.
    pub(super) fn acknowledge(&mut self, now: Duration, stamp: u64) {
        self.entries.last_mut().expect("a change was attempted").acknowledged = Some((now, stamp));
    }

    /// The changes that are acknowledged can no longer be lost.
    pub(super) fn make_durable(&mut self) {
        self.durable = self.acknowledged_before(u64::MAX);
    }

    fn acknowledged_before(&self, stamp: u64) -> usize {
        self.entries.iter().take_while(|entry| entry.acknowledged.is_some_and(|(_, at)| at < stamp)).count()
    }

    /// A call found something that was true at a moment between `since` and now.
    pub(super) fn found(&mut self, finding: Finding, finder: Finder, since: u64) {
        if since > self.since {
            self.findings.push((finding, finder, self.acknowledged_before(since), self.entries.len()));
        }
    }

    /// Checks the journal against the committed tree, and begins a new one. `losses` and `kills` are the mount's counts.
    /// Returns how many acknowledged changes are lost.
    pub(super) fn settle(
        &mut self,
        tree: Snapshot,
        losses: usize,
        kills: usize,
        now: u64,
        exercised: &mut Exercised,
    ) -> Result<usize, Violation> {
        let checked = self.check(&tree, losses > self.losses, kills > self.kills, exercised);
        *self = Self { base: tree, since: now, losses, kills, ..Self::default() };
        checked
    }

    fn check(
        &self,
        tree: &Snapshot,
        has_lost_session: bool,
        was_killed: bool,
        exercised: &mut Exercised,
    ) -> Result<usize, Violation> {
        // A last change without a result can hide how many were kept, as an unlink does after writes.
        let mut first = None;
        for kept in self.prefixes(tree) {
            match self.check_prefix(tree, kept, (has_lost_session, was_killed), exercised) {
                Ok(lost) => return Ok(lost),
                Err(violation) => _ = first.get_or_insert(violation),
            }
        }
        let (invariant, what) = first.unwrap_or((
            Invariant::CrashesLeaveAPrefix,
            "no prefix of the changes leads to the tree".to_owned(),
        ));
        Err((invariant, format!("{what}\n  found {tree:?}{}", self.describe())))
    }

    /// Checks every promise, supposing that the first `kept` changes led to `tree`.
    fn check_prefix(
        &self,
        tree: &Snapshot,
        kept: usize,
        (has_lost_session, was_killed): (bool, bool),
        exercised: &mut Exercised,
    ) -> Result<usize, Violation> {
        let acknowledged = self.acknowledged_before(u64::MAX);
        let violation = |invariant, what: String| Err((invariant, what));
        if kept < acknowledged {
            let missing = format!("changes {}..={acknowledged} are missing", kept + 1);
            let oldest = self.entries[kept].acknowledged.map_or(Duration::ZERO, |(at, _)| at);
            if kept < self.durable {
                return violation(
                    Invariant::SyncedChangesSurvive,
                    format!("{missing}; {} were durable", self.durable),
                );
            } else if !has_lost_session || !(was_killed || self.is_loss_reported) {
                return violation(Invariant::LossesAreReported, missing);
            } else if self.entries[acknowledged - 1].invoked > oldest + WINDOW {
                return violation(Invariant::LossesAreBounded, missing);
            }
            let was_visited = self.findings.iter().any(|(_, finder, ..)| *finder == Finder::Visitor);
            exercised.note(Invariant::CrashesLeaveAPrefix, kept > 0);
            exercised.note(Invariant::SyncedChangesSurvive, self.durable > 0);
            exercised.note(Invariant::SeenChangesSurvive, was_visited);
            exercised.note(Invariant::LossesAreReported, !was_killed);
            exercised.note(Invariant::LossesAreBounded, true);
        }
        let mut stats = BTreeMap::new();
        for (finding, finder, first, last) in &self.findings {
            let deferred = (*first..=*last).filter(|_| *finder == Finder::Owner);
            let mut states =
                (kept.min(*first)..=kept.min(*last)).chain(deferred).map(|index| self.state(index));
            if !(states.any(|state| self.explains(state, finding))
                || *last > acknowledged && self.explains(tree, finding))
            {
                let what = format!(
                    "{finding:?} was found after change {first} to {last}, and {kept} changes are kept"
                );
                return violation(Invariant::SeenChangesSurvive, what);
            }
            // The end of a session raises the times of the files that it was writing.
            if let (Finding::Stat(path, stat), true) = (finding, first == last && !has_lost_session)
                && let Some(other) = stats.insert((first, path), stat)
            {
                if other != stat {
                    let what = format!("after change {first}, {path} had {other:?} and then {stat:?}");
                    return violation(Invariant::CommitsKeepAttributes, what);
                }
                exercised.note(Invariant::CommitsKeepAttributes, true);
            }
        }
        Ok(acknowledged - kept)
    }

    /// How many of the acknowledged changes may have led to `tree`, perhaps with a last one that has no result. The longest
    /// comes first, and without such a change it is the only one.
    fn prefixes(&self, tree: &Snapshot) -> Vec<usize> {
        let acknowledged = self.acknowledged_before(u64::MAX);
        let is_tree = |state: &Snapshot| {
            let is_same = |(tag, (mode, contents)): (&Tag, &(u32, Contents))| {
                state.files.get(tag).is_some_and(|file| {
                    let is_prefix = || contents.words().eq(file.1.words().take(contents.len()));
                    file.0 == *mode && (file.1 == *contents || (self.spoiled == Some(*tag) && is_prefix()))
                })
            };
            state.names == tree.names && tree.files.iter().all(is_same)
        };
        let unfinished = self.entries.get(acknowledged);
        let fitting = (0..=acknowledged).rev().filter(|kept| {
            let state = self.state(*kept);
            is_tree(state)
                || unfinished.is_some_and(|entry| state.after_retry(&entry.change).iter().any(is_tree))
        });
        fitting.take(if unfinished.is_some() { usize::MAX } else { 1 }).collect()
    }

    fn explains(&self, state: &Snapshot, finding: &Finding) -> bool {
        match finding {
            Finding::Name(path, tag) => state.names.get(path) == tag.as_ref(),
            Finding::Attributes { tag, mode, words } => state.files.get(tag).is_some_and(|file| {
                file.0 == *mode && (file.1.len() == *words || self.spoiled == Some(*tag))
            }),
            Finding::Words(tag, found) => state.files.get(tag).is_some_and(|(_, contents)| {
                let words = contents.words().chain(std::iter::repeat(0));
                words.zip(found).all(|(word, found)| word == *found) || self.spoiled == Some(*tag)
            }),
            Finding::Stat(..) => true,
        }
    }

    fn describe(&self) -> String {
        let lines =
            self.entries.iter().zip(1..).map(|(Entry { change, acknowledged, .. }, number): (_, usize)| {
                let at =
                    acknowledged.map_or("no result".to_owned(), |(_, stamp)| super::history::shown(stamp));
                format!("\n  {number}: {change:?} {at}")
            });
        format!("\n  0: {:?}{}", self.base, lines.collect::<String>())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Create, write and rename, acknowledged at these times in milliseconds.
    fn journal(times: [u64; 3]) -> Journal {
        let changes = [
            Change::Create("a".into(), 7),
            Change::Write(7, 0..2, 9),
            Change::Rename("a".into(), "b".into()),
        ];
        let mut journal = Journal { is_loss_reported: true, ..Journal::default() };
        for (change, at) in changes.into_iter().zip(times) {
            journal.attempt(change, Duration::from_millis(at));
            journal.acknowledge(Duration::from_millis(at), at);
        }
        journal
    }

    fn settle(mut journal: Journal, name: &str, words: &[u64]) -> Result<usize, Invariant> {
        let files = [(7, (FIRST_MODE, Contents::of(words)))].into();
        let tree = Snapshot { names: [(name.to_owned(), 7)].into(), files };
        journal.settle(tree, 1, 0, 9_000, &mut Exercised::default()).map_err(|(invariant, _)| invariant)
    }

    #[test]
    fn a_recent_suffix_may_be_lost() {
        assert_eq!(settle(journal([1, 2, 3]), "b", &[9, 9]), Ok(0));
        assert_eq!(settle(journal([1, 2_000, 2_900]), "a", &[]), Ok(2));
        assert_eq!(settle(journal([1, 2_000, 3_100]), "a", &[]), Err(Invariant::LossesAreBounded));
        assert_eq!(settle(journal([1, 2, 3]), "b", &[]), Err(Invariant::CrashesLeaveAPrefix));
    }

    #[test]
    fn an_unfinished_unlink_may_hide_a_loss_but_not_a_silent_one() {
        let with = |is_loss_reported| {
            let mut journal = Journal { is_loss_reported, ..journal([1, 2, 3]) };
            journal.entries.pop();
            journal.attempt(Change::Unlink("a".into()), Duration::from_millis(4));
            journal.found(Finding::Attributes { tag: 7, mode: FIRST_MODE, words: 0 }, Finder::Visitor, 5);
            let settled = journal.settle(Snapshot::default(), 1, 0, 9_000, &mut Exercised::default());
            settled.map_err(|(invariant, _)| invariant)
        };
        assert_eq!((with(true), with(false)), (Ok(1), Err(Invariant::SeenChangesSurvive)));
    }

    #[test]
    fn what_was_synced_or_seen_is_not_lost_and_no_loss_is_silent() {
        let with = |edit: fn(&mut Journal)| {
            let mut journal = journal([1, 2, 3]);
            edit(&mut journal);
            settle(journal, "a", &[9, 9])
        };
        assert_eq!(with(Journal::make_durable), Err(Invariant::SyncedChangesSurvive));
        assert_eq!(with(|journal| journal.is_loss_reported = false), Err(Invariant::LossesAreReported));
        assert_eq!(with(|journal| journal.found(Finding::Words(7, vec![9]), Finder::Visitor, 4)), Ok(1));
        let seen = with(|journal| journal.found(Finding::Name("b".into(), Some(7)), Finder::Visitor, 4));
        assert_eq!(seen, Err(Invariant::SeenChangesSurvive));
    }
}

//! Which entries of the trash belong to one removal of a tree. Pure.
//!
//! Mounts group a process's removals into *runs*. A removal is the run of its last entry, and the runs just before that which
//! look like parts of the same job: `find -exec rm`, `rm dir/*; rmdir dir`, or an `rm -r` that was repeated.

use protocol::trash::{Entry, Motive, Origin};
use protocol::{FileKind, SessionId};
use std::collections::{BTreeMap, BTreeSet};

/// Runs that are further apart are removals of their own.
const GAP_MAX_NS: i128 = 2_000_000_000;

/// An entry, and who removed it.
pub(super) type Removed = (Entry, Option<Origin>);

/// An entry without an origin is a run by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Run {
    Of(SessionId, u64),
    Alone(u64),
}

impl From<Origin> for Run {
    fn from((session, removal): Origin) -> Self {
        Self::Of(session, removal.run)
    }
}

pub(super) fn run_of((entry, origin): &Removed) -> Run {
    origin.map_or(Run::Alone(entry.id), Run::from)
}

pub(super) fn is_incidental((_, origin): &Removed) -> bool {
    origin.is_some_and(|(_, removal)| removal.motive == Motive::Incidental)
}

fn time((entry, _): &Removed) -> i128 {
    i128::from(entry.deleted.seconds) * 1_000_000_000 + i128::from(entry.deleted.nanoseconds)
}

/// What is known of one run.
struct Summary {
    began: i128,
    ended: i128,
    /// Some entry of it is not incidental.
    is_deliberate: bool,
    /// It has listed the top of the tree, and removed something there.
    sweeps_top: bool,
}

/// The runs of the removal that ends with `last`. `entries` are those at and below `top`, oldest first.
pub(super) fn runs_ending_with(entries: &[Removed], top: &[u8], last: &Removed) -> BTreeSet<Run> {
    let is_in_top = |entry: &Entry| super::path::split(&entry.path).is_some_and(|(parent, _)| parent == top);
    let mut summaries = BTreeMap::<Run, Summary>::new();
    for removed @ (entry, origin) in entries.iter().filter(|(entry, _)| entry.id <= last.0.id) {
        let at = time(removed);
        let new = Summary { began: at, ended: at, is_deliberate: false, sweeps_top: false };
        let summary = summaries.entry(run_of(removed)).or_insert(new);
        summary.ended = at;
        summary.is_deliberate |= !is_incidental(removed);
        summary.sweeps_top |=
            is_in_top(entry) && origin.is_some_and(|(_, removal)| removal.motive == Motive::Listed);
    }
    let mut chosen = BTreeSet::from([run_of(last)]);
    let Some(Summary { mut began, sweeps_top, .. }) = summaries.remove(&run_of(last)) else { return chosen };
    // A process that has listed the tree and removed its files has seen all that the tree held.
    let has_files =
        |removed: &Removed| run_of(removed) == run_of(last) && removed.0.kind != FileKind::Directory;
    let is_complete = sweeps_top && entries.iter().any(has_files);
    let mut earlier: Vec<_> = summaries.into_iter().filter(|(_, summary)| summary.is_deliberate).collect();
    earlier.sort_by_key(|(_, summary)| std::cmp::Reverse(summary.ended));
    for (run, summary) in earlier {
        if began - summary.ended > GAP_MAX_NS {
            break;
        }
        if !is_complete || summary.sweeps_top || summary.ended > began {
            began = began.min(summary.began);
            chosen.insert(run);
        }
    }
    chosen
}

#[cfg(test)]
mod tests {
    use super::*;
    use Motive::{Incidental, Listed, Named};
    use protocol::trash::Removal;
    use protocol::{Attr, InodeId, Timestamp};

    /// Each step is a second, a run with its motive (0: no origin), and a path that ends with `/` if it is a directory's.
    fn restored(steps: &[(i64, u64, Motive, &str)]) -> Vec<String> {
        let removed = |(id, (seconds, run, motive, path)): (usize, &(i64, u64, Motive, &str))| {
            let time = Timestamp { seconds: *seconds, nanoseconds: id as u32 };
            let kind = if path.ends_with('/') { FileKind::Directory } else { FileKind::File };
            let (atime, mtime, ctime, btime) = (time, time, time, time);
            let (mode, nlink, uid, gid, rdev, size, blocks) = Default::default();
            let attr = Attr {
                inode: InodeId(9),
                kind,
                mode,
                nlink,
                uid,
                gid,
                rdev,
                size,
                blocks,
                atime,
                mtime,
                ctime,
                btime,
            };
            let entry =
                Entry::new(id as u64, format!("/t/{path}").trim_end_matches('/').into(), &attr, time, 60);
            (entry, (*run > 0).then_some((SessionId(1), Removal { run: *run, motive: *motive })))
        };
        let entries: Vec<Removed> = steps.iter().enumerate().map(removed).collect();
        let runs = runs_ending_with(&entries, b"/t", entries.last().expect("there is a step"));
        let chosen = entries.iter().zip(steps).filter(|(removed, _)| runs.contains(&run_of(removed)));
        chosen.map(|(_, step)| step.3.to_owned()).collect()
    }

    #[test]
    fn what_was_deleted_just_before_a_recursive_removal_is_no_part_of_it() {
        let steps =
            [(0, 1, Named, "old"), (0, 2, Incidental, "journal"), (0, 3, Listed, "db"), (30, 3, Named, "/")];
        assert_eq!(restored(&steps), ["db", "/"]);
    }

    #[test]
    fn processes_that_remove_one_after_the_other_are_one_removal() {
        let steps = [
            (0, 1, Named, "old"),
            (9, 2, Incidental, "journal"),
            (9, 3, Named, "a"),
            (10, 4, Named, "b"),
            (11, 5, Named, "/"),
        ];
        assert_eq!(restored(&steps), ["a", "b", "/"]);
        assert_eq!(
            restored(&[(0, 1, Listed, "a"), (1, 2, Listed, "b"), (1, 2, Named, "/")]),
            ["a", "b", "/"]
        );
        assert_eq!(
            restored(&[(0, 1, Named, "d/a"), (1, 2, Listed, "d/"), (1, 2, Named, "/")]),
            ["d/a", "d/", "/"]
        );
    }

    #[test]
    fn entries_without_an_origin_are_told_apart_by_time() {
        assert_eq!(
            restored(&[(0, 0, Named, "journal"), (5, 0, Named, "db"), (5, 0, Named, "/")]),
            ["db", "/"]
        );
    }
}

//! [`Invariant::ChangesShowInMtime`](super::invariant::Invariant::ChangesShowInMtime) for one file or directory.

use std::ops::Range;

use protocol::Timestamp;

use super::history::shown;
use super::losses::Doubt;

/// Calls with their mounts and stamps, in the order in which they returned.
#[derive(Default)]
pub(super) struct Mtimes {
    changes: Vec<(u32, Range<u64>)>,
    stats: Vec<(u32, Range<u64>, Timestamp)>,
}

impl Mtimes {
    pub(super) fn changed(&mut self, mount: u32, call: Range<u64>) {
        self.changes.push((mount, call));
    }

    pub(super) fn saw(&mut self, mount: u32, call: Range<u64>, mtime: Timestamp) {
        self.stats.push((mount, call, mtime));
    }

    /// After a change, `stat` has to show a newer mtime than any before it. Calls in doubt are left out.
    /// Returns whether any `stat` had an earlier one to be compared with.
    pub(super) fn check(mut self, doubts: &[Doubt]) -> Result<bool, String> {
        let is_certain =
            |mount: u32, call: &Range<u64>| !doubts.iter().any(|doubt| doubt.covers(mount, call));
        self.changes.retain(|(mount, call)| is_certain(*mount, call));
        self.stats.retain(|(mount, call, _)| is_certain(*mount, call));
        let newest = Maxima::of(self.stats.iter().map(|(_, call, mtime)| (call.end, *mtime)));
        let outdated =
            self.changes.iter().filter_map(|(_, call)| Some((call.end, newest.before(call.start)?.1)));
        let outdated = Maxima::of(outdated);
        for (mount, call, mtime) in &self.stats {
            if let Some((returned, seen)) = outdated.before(call.start).filter(|(_, seen)| mtime <= seen) {
                return Err(format!(
                    "a change returned at {}, and a stat of mount {mount} from {} shows {mtime:?}, although {seen:?} had been \
                     seen before the change",
                    shown(returned),
                    shown(call.start)
                ));
            }
        }
        Ok(self.stats.iter().any(|(_, call, _)| outdated.before(call.start).is_some()))
    }
}

/// The stamps at which the maximum of a series of mtimes rose.
struct Maxima(Vec<(u64, Timestamp)>);

impl Maxima {
    fn of(series: impl Iterator<Item = (u64, Timestamp)>) -> Self {
        let mut maxima: Vec<_> = series.collect();
        maxima.dedup_by(|next, kept| next.1 <= kept.1);
        Self(maxima)
    }

    fn before(&self, stamp: u64) -> Option<(u64, Timestamp)> {
        self.0[..self.0.partition_point(|(at, _)| *at < stamp)].last().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unchanged_mtime_is_noticed_unless_the_change_may_be_lost() {
        let check = |seconds, doubts: &[Doubt]| {
            let mut mtimes = Mtimes::default();
            mtimes.saw(0, 1..2, Timestamp { seconds: 5, nanoseconds: 0 });
            mtimes.changed(1, 3..4);
            mtimes.saw(0, 5..6, Timestamp { seconds, nanoseconds: 0 });
            mtimes.check(doubts).is_ok()
        };
        assert!(check(6, &[]) && !check(5, &[]));
        assert!(
            check(5, &[Doubt { mount: 1, stamps: 3..9 }]) && !check(5, &[Doubt { mount: 2, stamps: 3..9 }])
        );
    }
}

//! Which leases are worth asking for. Asking costs a commit, as a synchronous change does, and a recall costs another.

use protocol::InodeId;
use protocol::batch::GRANTS_MAX;
use std::collections::BTreeMap;
use std::time::Duration;

/// A directory is asked for at this many changes, a file at this many writes, each within [`STREAK_GAP`] of the last.
pub(super) const DIRECTORY_STREAK: u32 = 3;
pub(super) const FILE_STREAK: u32 = 2;
const STREAK_GAP: Duration = Duration::from_secs(5);
/// After repeated refusals nothing is asked for this long.
const PAUSE: Duration = Duration::from_secs(1);
/// After a recall or a refusal the pause begins with this and grows: the visitor may have been an occasional one.
const FIRST_PAUSE: Duration = Duration::from_millis(150);
/// Each entry without a lease earns this many siblings, and each use of one earns [`HIT_CREDIT`]: in the directory's order
/// the groups double, and random access wastes a few leases per change.
const MISS_CREDIT: u32 = 8;
const HIT_CREDIT: u32 = 2;
/// After an fsync, removing or moving the file waits for the commit for this long: SQLite commits by unlinking its journal.
const SYNCED_FOR: Duration = Duration::from_secs(5);
/// Most inodes in each table.
const TRACKED_MAX: usize = 4096;

/// Stands for all entries that are changed without having a lease.
pub(super) const COLD_ENTRIES: InodeId = InodeId(0);
/// Stands for all files that are created in directories without a lease.
pub(super) const NEW_FILES: InodeId = InodeId(u64::MAX);

#[derive(Clone, Copy, Default)]
struct Streak {
    count: u32,
    last: Duration,
    paused_until: Duration,
    pause: Duration,
}

#[derive(Default)]
pub(super) struct Policy {
    streaks: BTreeMap<InodeId, Streak>,
    credit: u32,
    synced: BTreeMap<InodeId, Duration>,
    /// Until then every file counts as synced, because too many were.
    all_synced_until: Duration,
}

impl Policy {
    fn streak(&mut self, inode: InodeId) -> &mut Streak {
        if self.streaks.len() >= TRACKED_MAX && !self.streaks.contains_key(&inode) {
            self.streaks.clear();
        }
        self.streaks.entry(inode).or_default()
    }

    /// Counts a change without a lease. Whether it is the `needed`th or a later one.
    pub(super) fn wants(&mut self, now: Duration, inode: InodeId, needed: u32) -> bool {
        let streak = self.streak(inode);
        streak.count = if now < streak.last + STREAK_GAP { streak.count.saturating_add(1) } else { 1 };
        streak.last = now;
        streak.count >= needed && now >= streak.paused_until
    }

    /// A directory was made synchronously: it is asked for at its first change.
    pub(super) fn note_made(&mut self, now: Duration, directory: InodeId) {
        *self.streak(directory) = Streak { count: DIRECTORY_STREAK, last: now, ..Streak::default() };
    }

    pub(super) fn pause(&mut self, now: Duration, inode: InodeId) {
        *self.streak(inode) = Streak { paused_until: now + PAUSE, pause: PAUSE, ..Streak::default() };
    }

    /// The lease is recalled.
    pub(super) fn pause_briefly(&mut self, now: Duration, inode: InodeId) {
        *self.streak(inode) =
            Streak { paused_until: now + FIRST_PAUSE, pause: FIRST_PAUSE, ..Streak::default() };
    }

    pub(super) fn note_refusal(&mut self, now: Duration, inode: InodeId) {
        let streak = self.streak(inode);
        let pause = (streak.pause * 3 / 2).clamp(FIRST_PAUSE, PAUSE);
        *streak = Streak { paused_until: now + pause, pause, ..Streak::default() };
    }

    /// The next refusal counts as the first.
    pub(super) fn note_success(&mut self, inode: InodeId) {
        self.streaks.entry(inode).and_modify(|streak| streak.pause = Duration::ZERO);
    }

    pub(super) fn is_paused(&self, now: Duration, inode: InodeId) -> bool {
        self.streaks.get(&inode).is_some_and(|streak| now < streak.paused_until)
    }

    /// Whether its lease was refused or recalled.
    pub(super) fn is_shared(&self, inode: InodeId) -> bool {
        self.streaks.get(&inode).is_some_and(|streak| !streak.pause.is_zero())
    }

    /// How many siblings to ask for with an entry.
    pub(super) fn miss(&mut self) -> u32 {
        std::mem::take(&mut self.credit) + MISS_CREDIT
    }

    pub(super) fn hit(&mut self) {
        self.credit = (self.credit + HIT_CREDIT).min(GRANTS_MAX as u32);
    }

    pub(super) fn note_sync(&mut self, now: Duration, inode: InodeId) {
        if self.synced.len() >= TRACKED_MAX {
            self.synced.retain(|_, until| now < *until);
        }
        if self.synced.len() >= TRACKED_MAX {
            self.synced.clear();
            self.all_synced_until = now + SYNCED_FOR;
        }
        self.synced.insert(inode, now + SYNCED_FOR);
    }

    pub(super) fn was_synced(&self, now: Duration, inode: InodeId) -> bool {
        now < self.all_synced_until || self.synced.get(&inode).is_some_and(|until| now < *until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_refusal_costs_a_short_pause_and_further_ones_a_second() {
        let (mut policy, mut now, directory) = (Policy::default(), Duration::ZERO, InodeId(7));
        let pauses = [(); 7].map(|()| {
            let refused_at = now;
            policy.note_refusal(now, directory);
            while !policy.wants(now, directory, DIRECTORY_STREAK) {
                now += Duration::from_millis(1);
            }
            (now - refused_at).as_millis()
        });
        assert_eq!(pauses, [150, 225, 338, 507, 760, 1000, 1000]);
    }
}

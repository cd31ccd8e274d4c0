//! Which scheduled backups go when there are too many, or they take too much room. Pure.

use std::time::Duration;

/// What a backup leaves free on a disk that servers use too. The metadata server refuses new files below 256 MiB.
const LEFT_FREE_BYTES: u64 = 320 << 20;
/// Backups get one part in so many of such a disk.
const SHARE: u64 = 4;
/// They give way when less than one part in so many is free, so that a growing namespace finds room before it needs it.
const HEADROOM: u64 = 8;
/// The last backup before a restore stays up to this age. It may be newer than the one that was restored.
const SUPERSEDED_AGE_MAX: Duration = Duration::from_secs(7 * 86_400);

/// One backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Kept {
    pub(super) age: Duration,
    pub(super) bytes: u64,
    /// The cluster's generation, which every restore raises. `None` if its head cannot be read.
    pub(super) generation: Option<u64>,
}

/// The disk that has the backups.
#[derive(Clone, Copy, Debug)]
pub(super) struct Disk {
    pub(super) bytes: u64,
    pub(super) free: u64,
    /// A server of this machine uses it too.
    pub(super) is_shared: bool,
}

impl Disk {
    /// What has to stay free.
    pub(super) fn floor(&self) -> u64 {
        if self.is_shared { LEFT_FREE_BYTES } else { 0 }
    }
}

/// The settings of the schedule.
#[derive(Clone, Copy, Debug)]
pub(super) struct Retention {
    pub(super) keep: usize,
    pub(super) interval: Duration,
}

impl Retention {
    /// The indices of those to remove. `kept` begins with the newest, which stays. `coming` bytes are about to be written.
    pub(super) fn surplus(&self, kept: &[Kept], disk: Disk, coming: u64) -> Vec<usize> {
        let spared = self.spared(kept);
        let (keep, mut left) = (
            self.keep - spared.len(),
            Vec::from_iter((0..kept.len()).filter(|index| !spared.contains(index))),
        );
        let (mut removed, mut free) = (Vec::new(), disk.free);
        let (share, headroom) =
            if disk.is_shared { (disk.bytes / SHARE, disk.bytes / HEADROOM) } else { (u64::MAX, 0) };
        while left.len() > 1 {
            let bytes: u64 = left.iter().chain(&spared).map(|index| kept[*index].bytes).sum();
            if left.len() <= keep && bytes <= share && free >= disk.floor() + headroom + coming {
                break;
            }
            let ages: Vec<Duration> = left.iter().map(|index| kept[*index].age).collect();
            let index = left.remove(self.least_missed(&ages));
            free += kept[index].bytes;
            removed.push(index);
        }
        removed
    }

    /// The last backup before each recent restore. If `keep` has no room for all, the earliest restores count: they replaced
    /// the most.
    fn spared(&self, kept: &[Kept]) -> Vec<usize> {
        let known = Vec::from_iter((0..kept.len()).filter(|index| kept[*index].generation.is_some()));
        let last = known.windows(2).filter(|pair| kept[pair[1]].generation < kept[pair[0]].generation);
        let recent = last.map(|pair| pair[1]).filter(|index| kept[*index].age < SUPERSEDED_AGE_MAX);
        recent.rev().take(self.keep.saturating_sub(1)).collect()
    }

    /// The one whose loss leaves the smallest gap for its age, so that gaps grow with age. So many backups reach back for the
    /// square of their number in intervals, and no further.
    fn least_missed(&self, ages: &[Duration]) -> usize {
        let oldest = ages.len() - 1;
        let reach = self.interval.saturating_mul((oldest * oldest) as u32);
        if oldest == 1 || ages[oldest] > reach.saturating_add(self.interval) {
            return oldest;
        }
        let gap = |index: &usize| {
            ages[index + 1].saturating_sub(ages[index - 1]).div_duration_f64(ages[*index] + self.interval)
        };
        (1..oldest).min_by(|a, b| gap(a).total_cmp(&gap(b))).unwrap_or(oldest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);
    const GIB: u64 = 1 << 30;

    /// The backups after each hour, on a disk of which others use `used`.
    fn live(
        keep: usize,
        hours: u64,
        (bytes, is_shared): (u64, bool),
        used: impl Fn(u64) -> u64,
    ) -> Vec<Vec<Kept>> {
        let (retention, mut kept, mut history) =
            (Retention { keep, interval: HOUR }, Vec::<Kept>::new(), Vec::new());
        for hour in 0..hours {
            kept.iter_mut().for_each(|backup| backup.age += HOUR);
            kept.insert(0, Kept { age: Duration::ZERO, bytes: GIB, generation: Some(0) });
            let free = bytes.saturating_sub(used(hour) + kept.len() as u64 * GIB);
            let surplus = retention.surplus(&kept, Disk { bytes, free, is_shared }, 0);
            kept =
                (0..kept.len()).filter(|index| !surplus.contains(index)).map(|index| kept[index]).collect();
            assert_eq!(kept[0].age, Duration::ZERO, "the newest stays");
            history.push(kept.clone());
        }
        history
    }

    #[test]
    fn gaps_grow_with_age_and_nothing_stays_forever() {
        for kept in &live(24, 3000, (1000 * GIB, true), |_| 0)[1000..] {
            let hours: Vec<u64> = kept.iter().map(|backup| backup.age.as_secs() / 3600).collect();
            assert_eq!((hours.len(), &hours[..3]), (24, &[0, 1, 2][..]));
            assert!((240..=577).contains(&hours[23]), "{hours:?}");
            assert!(hours.windows(2).all(|pair| pair[1] - pair[0] <= pair[0].max(1)), "{hours:?}");
        }
    }

    #[test]
    fn backups_keep_to_their_share_and_give_way() {
        let counts = |history: Vec<Vec<Kept>>| [50, 130, 199].map(|hour| history[hour].len());
        let growing = |hour: u64| hour.saturating_sub(100) * GIB;
        assert_eq!(counts(live(24, 200, (40 * GIB, true), growing)), [10, 4, 1]);
        assert_eq!(counts(live(24, 200, (40 * GIB, false), |_| 0)), [24, 24, 24]);
    }

    #[test]
    fn the_last_backup_before_each_restore_stays_for_a_week() {
        let surplus =
            |keep, hours: u32| {
                let kept = [(0, 2), (1, 2), (2, 1), (hours, 0), (hours + 1, 0)].map(|(hours, generation)| {
                    Kept { age: HOUR * hours, bytes: GIB, generation: Some(generation) }
                });
                let full = Disk { bytes: 5 * GIB, free: 0, is_shared: true };
                let mut surplus = Retention { keep, interval: HOUR }.surplus(&kept, full, 5 * GIB);
                surplus.sort_unstable();
                surplus
            };
        assert_eq!(surplus(24, 48), [1, 4]);
        assert_eq!(surplus(2, 48), [1, 2, 4]);
        assert_eq!(surplus(24, 200), [1, 3, 4]);
        assert_eq!(surplus(1, 48), [1, 2, 3, 4]);
    }

    #[test]
    fn a_full_disk_of_their_own_makes_room_for_the_next() {
        let kept: Vec<Kept> =
            (0..5).map(|hours| Kept { age: HOUR * hours, bytes: GIB, generation: Some(0) }).collect();
        let disk = Disk { bytes: 5 * GIB, free: 0, is_shared: false };
        assert_eq!(Retention { keep: 24, interval: HOUR }.surplus(&kept, disk, 2 * GIB).len(), 2);
    }
}

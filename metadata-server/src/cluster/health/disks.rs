//! Data servers whose syncs take far longer than those of their peers. The planner has groups do without them.

use crate::cluster::Context;
use protocol::DataServerId;
use protocol::text::escape;
use std::collections::{BTreeMap, BTreeSet};

/// A report holds for so many milliseconds.
pub(crate) const REPORT_MS: u64 = 3_000;

/// An outlier's syncs take so many milliseconds at least, and [`SLOW_TIMES`] as long as the median of the others.
const SLOW_MS: u32 = 250;
const SLOW_TIMES: u32 = 10;
/// It is slow once it has been an outlier for so long.
const SUSTAINED_MS: u64 = 2_000;
/// It is well again so long after it last was one. That doubles with each relapse, up to [`RELAPSES_MAX`] times.
const HOLD_OFF_MS: u64 = 15_000;
const RELAPSES_MAX: u32 = 5;
/// A relapse within so long counts.
const MEMORY_MS: u64 = 3_600_000;

#[derive(Clone, Copy, Debug, Default)]
struct Record {
    /// Its last report, and when that came.
    report: (u32, u64),
    outlier_since: Option<u64>,
    /// Until when it counts as slow; 0 if it never did.
    slow_until: u64,
    /// What its syncs took when it last was an outlier.
    took_ms: u32,
    relapses: u32,
}

/// Leader memory. Pure.
#[derive(Debug, Default)]
pub(crate) struct Disks {
    records: BTreeMap<DataServerId, Record>,
    slow: BTreeSet<DataServerId>,
    avoided: BTreeSet<DataServerId>,
}

impl Disks {
    pub(super) fn note(&mut self, now: u64, server: DataServerId, sync_ms: u32) {
        self.records.entry(server).or_default().report = (sync_ms, now);
    }

    /// The slow servers, unless they are more than a third: the rest could not take their load.
    pub(crate) fn avoided(&self) -> &BTreeSet<DataServerId> {
        &self.avoided
    }

    /// Compares the servers that are up. One that does not report is quick.
    fn judge(&mut self, now: u64, up: &BTreeSet<DataServerId>) {
        self.records.retain(|_, record| now < record.report.1.max(record.slow_until) + MEMORY_MS);
        let current = |record: &Record| if now < record.report.1 + REPORT_MS { record.report.0 } else { 0 };
        let mut all: Vec<u32> = up.iter().map(|id| self.records.get(id).map_or(0, current)).collect();
        all.sort_unstable();
        // Of the others, for any server that is above it.
        let median = all.len().checked_sub(2).map(|last| all[last / 2]);
        for (id, record) in &mut self.records {
            let ms = if up.contains(id) { current(record) } else { 0 };
            let is_outlier =
                median.is_some_and(|median| ms >= SLOW_MS.max(median.saturating_mul(SLOW_TIMES)));
            record.outlier_since = is_outlier.then(|| record.outlier_since.unwrap_or(now));
            if record.outlier_since.is_some_and(|since| now >= since + SUSTAINED_MS) {
                if (1..=now).contains(&record.slow_until) {
                    record.relapses = RELAPSES_MAX.min(record.relapses + 1);
                }
                (record.slow_until, record.took_ms) = (now + (HOLD_OFF_MS << record.relapses), ms);
            }
        }
        let slow = self.records.iter().filter(|(id, record)| now < record.slow_until && up.contains(id));
        self.slow = slow.map(|(id, _)| *id).collect();
        self.avoided = if self.slow.len() * 3 <= up.len() { self.slow.clone() } else { BTreeSet::new() };
    }

    pub(crate) fn watch_disks(&mut self, cx: &mut Context<'_>) {
        if self.records.is_empty() {
            return;
        }
        let up = cx.replica.machine.map().data_servers.iter().filter(|(_, info)| info.up);
        let before = (self.slow.clone(), self.avoided.clone());
        self.judge(cx.now.ms, &up.map(|(id, _)| *id).collect());
        for id in self.slow.difference(&before.0) {
            tracing::warn!("data server {id} has a slow disk: a sync takes {} ms", self.records[id].took_ms);
        }
        before
            .0
            .difference(&self.slow)
            .for_each(|id| tracing::info!("data server {id} does not count as slow any more"));
        if self.avoided != before.1 {
            cx.replan();
        }
    }

    pub(crate) fn disk_warnings(&self, cx: &Context<'_>) -> Vec<String> {
        let effect = if self.avoided.is_empty() {
            "synced writes wait for it"
        } else {
            "groups go on without it where they can"
        };
        let warning = |id: &DataServerId| {
            let host = escape(&cx.replica.machine.map().data_servers.get(id)?.host);
            Some(format!(
                "data server {id} on host {host} has a slow disk, which takes {} ms to sync; {effect}: check the disk \
                 ('dmesg', 'smartctl'), or empty the server with 'zabfs data drain {id}'",
                self.records[id].took_ms
            ))
        };
        self.slow.iter().filter_map(warning).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Servers 1 and so on report these times for ten seconds.
    fn run(disks: &mut Disks, now: &mut u64, sync_ms: &[u32]) -> [Vec<u32>; 2] {
        for _ in 0..10 {
            *now += 1000;
            (1..).zip(sync_ms).for_each(|(id, ms)| disks.note(*now, DataServerId(id), *ms));
            disks.judge(*now, &(1..=sync_ms.len() as u32).map(DataServerId).collect());
        }
        [&disks.slow, &disks.avoided].map(|servers| servers.iter().map(|id| id.0).collect())
    }

    #[test]
    fn only_outliers_are_slow_and_only_a_third_is_avoided() {
        let verdict = |sync_ms: &[u32]| run(&mut Disks::default(), &mut 0, sync_ms);
        assert_eq!(verdict(&[0, 2000, 30]), [[2], [2]]);
        assert_eq!(verdict(&[2000, 0, 2000]), [vec![1, 3], vec![]]);
        assert_eq!(verdict(&[0, 2000]), [vec![2], vec![]]);
        for alike in [&[900, 2000, 400][..], &[0, 200, 0], &[5000]] {
            assert_eq!(verdict(alike), [[]; 2], "{alike:?}");
        }
    }

    #[test]
    fn a_disk_that_relapses_is_avoided_for_longer() {
        let (mut disks, mut now) = (Disks::default(), 0);
        let mut periods_until_well = || {
            assert_eq!(run(&mut disks, &mut now, &[0, 0, 500])[1], [3]);
            (1..100).find(|_| run(&mut disks, &mut now, &[0, 0, 0])[1].is_empty())
        };
        assert_eq!([(); 3].map(|()| periods_until_well()), [Some(2), Some(3), Some(6)]);
    }
}

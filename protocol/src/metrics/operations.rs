//! Latency histograms and byte counts, per kind of operation.

use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::time::Duration;

/// Upper bounds of the buckets in microseconds. One more bucket takes the rest.
const BOUNDS_US: [u64; 18] = [
    10, 25, 50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000,
    1_000_000, 2_500_000, 10_000_000,
];

/// Completed operations of one kind. Sums saturate, because clients report these to the leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperationStats {
    buckets: [u64; BOUNDS_US.len() + 1],
    nanoseconds: u64,
    bytes: u64,
}

impl OperationStats {
    /// Counts one that took `latency` and moved `bytes`.
    pub fn record(&mut self, latency: Duration, bytes: u64) {
        let nanoseconds = u64::try_from(latency.as_nanos()).unwrap_or(u64::MAX);
        self.buckets[BOUNDS_US.partition_point(|bound| bound * 1000 < nanoseconds)] += 1;
        self.nanoseconds = self.nanoseconds.saturating_add(nanoseconds);
        self.bytes = self.bytes.saturating_add(bytes);
    }

    /// How many there were.
    pub fn count(&self) -> u64 {
        self.buckets.iter().copied().fold(0, u64::saturating_add)
    }

    /// The bytes that they moved.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The sum of their latencies.
    pub(crate) fn total_time(&self) -> Duration {
        Duration::from_nanos(self.nanoseconds)
    }

    /// The mean latency; `None` if there were none.
    pub fn mean(&self) -> Option<Duration> {
        self.nanoseconds.checked_div(self.count()).map(Duration::from_nanos)
    }

    /// The latency that a share `q` of them stayed below, interpolated as by Prometheus's `histogram_quantile`.
    pub fn quantile(&self, q: f64) -> Option<Duration> {
        let rank = q.clamp(0.0, 1.0) * self.count() as f64;
        let (mut lower, mut below) = (0.0, 0);
        for (upper, count) in self.cumulative() {
            if count > below && count as f64 >= rank {
                let within = (rank - below as f64) / (count - below) as f64;
                return Some(Duration::from_secs_f64(lower + (upper - lower) * within));
            }
            (lower, below) = (upper, count);
        }
        (self.count() > 0).then(|| Duration::from_secs_f64(lower))
    }

    /// Adds those of `other`.
    pub fn merge(&mut self, other: &Self) {
        *self = self.combine(other, u64::saturating_add);
    }

    /// Each bucket's upper bound in seconds, and the number of operations that took at most so long.
    pub(super) fn cumulative(&self) -> impl Iterator<Item = (f64, u64)> {
        BOUNDS_US.iter().zip(self.buckets).scan(0_u64, |sum, (bound, count)| {
            *sum = sum.saturating_add(count);
            Some((*bound as f64 / 1e6, *sum))
        })
    }

    fn combine(&self, other: &Self, with: impl Fn(u64, u64) -> u64) -> Self {
        Self {
            buckets: std::array::from_fn(|index| with(self.buckets[index], other.buckets[index])),
            nanoseconds: with(self.nanoseconds, other.nanoseconds),
            bytes: with(self.bytes, other.bytes),
        }
    }
}

/// [`OperationStats`] by the name of the operation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operations(BTreeMap<Cow<'static, str>, OperationStats>);

impl Operations {
    /// Counts one operation.
    pub fn record(&mut self, name: &'static str, latency: Duration, bytes: u64) {
        self.0.entry(Cow::Borrowed(name)).or_default().record(latency, bytes);
    }

    /// In the order of their names.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &OperationStats)> {
        self.0.iter().map(|(name, stats)| (name.as_ref(), stats))
    }

    /// The sum over the operations whose names `is_chosen`.
    pub fn sum(&self, is_chosen: impl Fn(&str) -> bool) -> OperationStats {
        let mut sum = OperationStats::default();
        self.iter().filter(|(name, _)| is_chosen(name)).for_each(|(_, stats)| sum.merge(stats));
        sum
    }

    /// Adds those of `other`.
    pub fn merge(&mut self, other: &Self) {
        for (name, stats) in &other.0 {
            self.0.entry(name.clone()).or_default().merge(stats);
        }
    }

    /// Keeps the `most` operations with the highest counts.
    pub fn truncate(&mut self, most: usize) {
        if self.0.len() > most {
            let mut all: Vec<_> = std::mem::take(&mut self.0).into_iter().collect();
            all.sort_by_cached_key(|(_, stats)| std::cmp::Reverse(stats.count()));
            self.0 = all.into_iter().take(most).collect();
        }
    }

    /// What was counted since `earlier`, which was `interval` ago, as rounded rates per second.
    #[must_use]
    pub fn rates_since(&self, earlier: &Self, interval: Duration) -> Self {
        let rate = |now: u64, then: u64| crate::monitor::per_second(now.saturating_sub(then), interval);
        let none = OperationStats::default();
        let rates = self
            .0
            .iter()
            .map(|(name, stats)| (name.clone(), stats.combine(earlier.0.get(name).unwrap_or(&none), rate)));
        Self(rates.filter(|(_, stats)| stats.count() > 0).collect())
    }
}

//! Metrics in Prometheus's text format (`docs/operate/MONITORING.md` lists them).
//!
//! A server or mount counts in plain integers on its own thread, without locks or atomics. It builds [`Metrics`] from
//! them only when it is scraped: it runs [`offer`], and the HTTP listener calls [`gather`].

mod operations;
mod registry;
mod turn;

pub use operations::{OperationStats, Operations};
pub use registry::{gather, offer};
pub use turn::LongestTurn;

use crate::transport::EndpointStats;
use prometheus::TextEncoder;
use prometheus::proto::{Bucket, Counter, Gauge, Histogram, LabelPair, Metric, MetricFamily, MetricType};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

/// The samples of one scrape.
#[derive(Debug, Default)]
pub struct Metrics {
    families: BTreeMap<&'static str, MetricFamily>,
    /// Every sample that is added gets it.
    label: Option<LabelPair>,
}

/// A counter or gauge that samples can be added to.
#[derive(Debug)]
pub struct Family<'a> {
    family: &'a mut MetricFamily,
    label: Option<&'a LabelPair>,
}

impl Metrics {
    /// Samples that all carry this label, which tells them from those of other servers in the same process.
    pub fn labeled(name: &str, value: &str) -> Self {
        Self { label: Some(label(name, value)), ..Self::default() }
    }

    /// A value that only rises. Its name ends with `_total`.
    pub fn counter(&mut self, name: &'static str, help: &str) -> Family<'_> {
        debug_assert!(name.ends_with("_total"), "{name}");
        self.family(name, help, MetricType::COUNTER)
    }

    /// A value that rises and falls.
    pub fn gauge(&mut self, name: &'static str, help: &str) -> Family<'_> {
        self.family(name, help, MetricType::GAUGE)
    }

    /// A histogram in seconds for each of `operations`, with the label `operation`.
    pub fn latencies(&mut self, name: &'static str, help: &str, operations: &Operations) {
        let mut family = self.family(name, help, MetricType::HISTOGRAM);
        for (operation, stats) in operations.iter() {
            let mut histogram = Histogram::default();
            histogram.set_sample_count(stats.count());
            histogram.set_sample_sum(stats.total_time().as_secs_f64());
            let buckets = stats.cumulative().map(|(bound, count)| {
                let mut bucket = Bucket::default();
                bucket.set_upper_bound(bound);
                bucket.set_cumulative_count(count);
                bucket
            });
            histogram.set_bucket(buckets.collect());
            family.push(&[("operation", &operation.to_ascii_lowercase())]).set_histogram(histogram);
        }
    }

    /// The connections of an endpoint. `role` is that of its server or mount.
    pub fn connections(&mut self, role: &str, stats: EndpointStats) {
        self.gauge("zabfs_connections", "Open QUIC connections.").add(&[("role", role)], stats.open as u64);
        self.counter(
            "zabfs_connections_rejected_total",
            "Connections that were refused or closed for a fault.",
        )
        .add(&[("role", role), ("reason", "handshake")], stats.refused)
        .add(&[("role", role), ("reason", "malformed")], stats.misbehaved);
    }

    /// Adds the samples of `other`.
    pub fn merge(&mut self, other: Self) {
        for (name, mut family) in other.families {
            match self.families.entry(name) {
                Entry::Vacant(vacant) => _ = vacant.insert(family),
                Entry::Occupied(mut known) => known.get_mut().mut_metric().append(family.mut_metric()),
            }
        }
    }

    /// The text exposition format, version 0.0.4.
    pub fn into_text(self) -> String {
        let families = self.families.into_values().filter(|family| !family.get_metric().is_empty());
        TextEncoder::new()
            .encode_to_string(&families.collect::<Vec<_>>())
            .expect("every family has a name and samples")
    }

    fn family(&mut self, name: &'static str, help: &str, kind: MetricType) -> Family<'_> {
        let family = self.families.entry(name).or_insert_with(|| {
            let mut family = MetricFamily::default();
            family.set_name(name.to_owned());
            family.set_help(help.to_owned());
            family.set_field_type(kind);
            family
        });
        Family { family, label: self.label.as_ref() }
    }
}

impl Family<'_> {
    /// Adds its only sample.
    pub fn set(&mut self, value: impl Into<u64>) {
        self.add(&[], value);
    }

    /// Adds the sample with these labels.
    pub fn add(&mut self, labels: &[(&str, &str)], value: impl Into<u64>) -> &mut Self {
        self.add_float(labels, value.into() as f64)
    }

    /// As [`add`](Self::add), for seconds and ratios.
    pub fn add_float(&mut self, labels: &[(&str, &str)], value: f64) -> &mut Self {
        if self.family.get_field_type() == MetricType::COUNTER {
            let mut counter = Counter::default();
            counter.set_value(value);
            self.push(labels).set_counter(counter);
        } else {
            let mut gauge = Gauge::default();
            gauge.set_value(value);
            self.push(labels).set_gauge(gauge);
        }
        self
    }

    fn push(&mut self, labels: &[(&str, &str)]) -> &mut Metric {
        let own = labels.iter().map(|(name, value)| label(name, value));
        let mut metric = Metric::default();
        metric.set_label(self.label.cloned().into_iter().chain(own).collect());
        self.family.mut_metric().push_mut(metric)
    }
}

fn label(name: &str, value: &str) -> LabelPair {
    let mut pair = LabelPair::default();
    pair.set_name(name.to_owned());
    pair.set_value(value.to_owned());
    pair
}

//! Histograms, rates, the text format and the registry.

use protocol::InodeId;
use protocol::metrics::{self, Metrics, OperationStats, Operations};
use protocol::monitor::{self, Activity, Load};
use std::time::Duration;

const MS: Duration = Duration::from_millis(1);

#[test]
fn a_histogram_is_cumulative_and_includes_its_bounds() {
    let mut operations = Operations::default();
    for latency in [MS, MS + Duration::from_nanos(1), Duration::from_secs(60)] {
        operations.record("READ", latency, 10);
    }
    let mut metrics = Metrics::labeled("server", "1");
    metrics.latencies("latency_seconds", "Help.", &operations);
    let text = metrics.into_text();
    for (bound, count) in [("0.0005", 0), ("0.001", 1), ("0.0025", 2), ("10", 2), ("+Inf", 3)] {
        let line =
            format!("latency_seconds_bucket{{server=\"1\",operation=\"read\",le=\"{bound}\"}} {count}\n");
        assert!(text.contains(&line), "{line} is not in\n{text}");
    }
    assert_eq!(operations.sum(|_| true).bytes(), 30);
}

#[test]
fn quantiles_are_interpolated_within_their_bucket() {
    let mut stats = OperationStats::default();
    assert_eq!((stats.quantile(0.5), stats.mean()), (None, None));
    (0..98).for_each(|_| stats.record(7 * MS, 0));
    (0..2).for_each(|_| stats.record(Duration::from_secs(60), 0));
    assert_eq!(stats.quantile(0.49).map(|median| (median.as_secs_f64() * 1e6).round()), Some(7500.0));
    assert_eq!(stats.quantile(0.99), Some(Duration::from_secs(10)), "the highest bound");
}

#[test]
fn rates_cover_only_the_interval() {
    let mut operations = Operations::default();
    operations.record("LOOKUP", MS, 0);
    let earlier = operations.clone();
    (0..10).for_each(|_| operations.record(monitor::WRITE, MS, 100));
    let rates = operations.rates_since(&earlier, Duration::from_secs(2));
    assert_eq!(rates.iter().map(|(name, _)| name).collect::<Vec<_>>(), [monitor::WRITE]);
    let load = Load::of(&rates);
    assert_eq!((load.requests, load.read_bytes, load.written_bytes), (5, 0, 500));
}

#[test]
fn a_stream_outranks_a_few_small_requests_and_reports_are_limited() {
    let load = |requests, read_bytes| Load { requests, read_bytes, ..Load::default() };
    let files =
        (1..100).map(|inode| (InodeId(inode), load(inode, 0))).chain([(InodeId(100), load(10, 10 << 20))]);
    let mut activity = Activity { files: monitor::busiest(files), ..Activity::default() };
    assert_eq!([activity.files[0].0, activity.files[1].0], [InodeId(100), InodeId(99)]);
    assert!(activity.is_valid());
    activity.files.push((InodeId(1), load(1, 0)));
    assert!(!activity.is_valid());
}

#[test]
fn a_label_cannot_forge_a_sample_and_empty_families_are_left_out() {
    let mut metrics = Metrics::labeled("mountpoint", "a\"} 1\nforged\\");
    metrics.gauge("real", "Help.").set(true);
    metrics.counter("empty_total", "Help.");
    assert_eq!(
        metrics.into_text(),
        "# HELP real Help.\n# TYPE real gauge\nreal{mountpoint=\"a\\\"} 1\\nforged\\\\\"} 1\n"
    );
}

#[tokio::test]
async fn a_scrape_has_one_family_for_all_running_sources() {
    let offer = |server: &'static str| {
        tokio::spawn(metrics::offer(move || {
            let mut metrics = Metrics::labeled("server", server);
            metrics.gauge("up", "Help.").set(true);
            metrics
        }))
    };
    let (first, _second) = (offer("1"), offer("2"));
    tokio::task::yield_now().await;
    let head = "# HELP up Help.\n# TYPE up gauge\n";
    assert_eq!(
        metrics::gather().await.into_text(),
        format!("{head}up{{server=\"1\"}} 1\nup{{server=\"2\"}} 1\n")
    );
    first.abort();
    assert!(first.await.is_err());
    assert_eq!(metrics::gather().await.into_text(), format!("{head}up{{server=\"2\"}} 1\n"));
}

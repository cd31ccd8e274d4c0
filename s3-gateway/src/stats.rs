//! The gateway's metrics.

use protocol::metrics::{Metrics, Operations};
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

#[derive(Default)]
pub(crate) struct Counts {
    pub(crate) requests: Operations,
    /// By status code.
    pub(crate) responses: BTreeMap<u16, u64>,
    pub(crate) received_bytes: u64,
    pub(crate) sent_bytes: u64,
    pub(crate) expired: u64,
    pub(crate) connections: u64,
    /// Those that have made a signed request.
    pub(crate) trusted_connections: u64,
    pub(crate) refused_connections: u64,
}

#[derive(Default)]
pub(crate) struct Stats(Mutex<Counts>);

impl Stats {
    pub(crate) fn counts(&self) -> MutexGuard<'_, Counts> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn metrics(&self) -> Metrics {
        let (counts, mut metrics) = (self.counts(), Metrics::default());
        metrics.latencies(
            "zabfs_s3_request_duration_seconds",
            "Time until the response begins.",
            &counts.requests,
        );
        let mut responses = metrics.counter("zabfs_s3_responses_total", "Responses, by HTTP status code.");
        for (code, count) in &counts.responses {
            responses.add(&[("code", &code.to_string())], *count);
        }
        metrics
            .counter("zabfs_s3_bytes_total", "Bytes of request and response bodies.")
            .add(&[("direction", "received")], counts.received_bytes)
            .add(&[("direction", "sent")], counts.sent_bytes);
        metrics
            .counter("zabfs_s3_expired_objects_total", "Objects that lifecycle rules have deleted.")
            .set(counts.expired);
        metrics.gauge("zabfs_s3_connections", "Open connections of S3 clients.").set(counts.connections);
        metrics
            .counter("zabfs_s3_connections_refused_total", "Connections beyond the limit.")
            .set(counts.refused_connections);
        metrics
    }
}

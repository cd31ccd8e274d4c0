//! The server's metrics.

use protocol::metrics::{Metrics, Operations};
use std::sync::{Mutex, MutexGuard, PoisonError};

#[derive(Default)]
pub(crate) struct Counts {
    pub(crate) requests: Operations,
    pub(crate) errors: u64,
    pub(crate) connections: u64,
    pub(crate) refused_connections: u64,
    pub(crate) fenced_connections: u64,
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
            "zabfs_nbd_request_duration_seconds",
            "Time until the reply is ready.",
            &counts.requests,
        );
        let bytes = |operation: &str| counts.requests.sum(|name| name == operation).bytes();
        metrics
            .counter("zabfs_nbd_bytes_total", "Bytes that clients have read and written.")
            .add(&[("operation", "read")], bytes("read"))
            .add(&[("operation", "write")], bytes("write"));
        metrics
            .counter("zabfs_nbd_errors_total", "Requests that were answered with an error.")
            .set(counts.errors);
        metrics.gauge("zabfs_nbd_connections", "Open connections of NBD clients.").set(counts.connections);
        metrics
            .counter(
                "zabfs_nbd_connections_closed_total",
                "Connections beyond the limit, and those whose lock was lost.",
            )
            .add(&[("reason", "limit")], counts.refused_connections)
            .add(&[("reason", "fenced")], counts.fenced_connections);
        metrics
    }
}

//! The metrics of a data server.

use crate::driver::Driver;
use protocol::data::{DataError, DataRequest, DataResponse};
use protocol::metrics::{Metrics, Operations};
use protocol::transport::EndpointStats;
use std::collections::BTreeMap;
use std::time::Duration;

/// The requests that were answered since the start.
#[derive(Default)]
pub(crate) struct Requests {
    operations: Operations,
    errors: BTreeMap<&'static str, u64>,
}

impl Requests {
    /// `bytes` are the payloads of the request and its response.
    pub(crate) fn record(
        &mut self,
        name: &'static str,
        latency: Duration,
        response: &DataResponse,
        bytes: usize,
    ) {
        self.operations.record(name, latency, if response.is_ok() { bytes as u64 } else { 0 });
        if let Err(error) = response {
            *self.errors.entry(error_name(error)).or_default() += 1;
        }
    }
}

/// The value of the label `operation`.
pub(crate) fn name(request: &DataRequest) -> &'static str {
    match request {
        DataRequest::Read { .. } => "read",
        DataRequest::Write { .. } => "write",
        DataRequest::Zero { .. } => "zero",
        DataRequest::Sync { .. } => "sync",
        DataRequest::TrimInode { .. } => "trim",
        DataRequest::Scrub { .. } => "scrub",
        DataRequest::List { .. } => "list",
        DataRequest::Measure { .. } => "measure",
    }
}

fn error_name(error: &DataError) -> &'static str {
    match error {
        DataError::NotPrimary { .. } => "not_primary",
        DataError::Unavailable(_) => "unavailable",
        DataError::Overloaded => "overloaded",
        DataError::StaleTruncation { .. } | DataError::Superseded => "stale",
        DataError::Fenced => "fenced",
        DataError::Full => "full",
        DataError::LostWrites => "lost_writes",
        DataError::Corrupt(_) => "corrupt",
        DataError::Refused(_) | DataError::WrongTicket(_) => "refused",
        DataError::Malformed(_) => "malformed",
    }
}

pub(crate) fn collect(driver: &Driver, requests: &Requests, connections: EndpointStats) -> Metrics {
    let mut metrics = Metrics::labeled("server", &driver.me.server.to_string());
    metrics.latencies(
        "zabfs_data_request_duration_seconds",
        "Time from a request's arrival to its reply, replication included.",
        &requests.operations,
    );
    let bytes = |operation| requests.operations.sum(|name| name == operation).bytes();
    metrics.counter("zabfs_data_read_bytes_total", "Data sent to clients.").set(bytes("read"));
    metrics.counter("zabfs_data_written_bytes_total", "Data received from clients.").set(bytes("write"));
    let mut errors = metrics.counter("zabfs_data_errors_total", "Requests that failed; clients retry most.");
    for (error, count) in &requests.errors {
        errors.add(&[("error", error)], *count);
    }
    let report = driver.report();
    metrics.gauge("zabfs_data_capacity_bytes", "What the store can hold.").set(report.capacity);
    metrics.gauge("zabfs_data_used_bytes", "What the store holds.").set(report.used);
    metrics
        .gauge("zabfs_data_primary_groups", "Placement groups that it leads.")
        .set(report.groups.len() as u64);
    metrics.gauge("zabfs_data_map_epoch", "Version of its cluster map.").set(driver.map_epoch().0);
    metrics
        .counter("zabfs_data_corrupt_blocks_total", "Blocks that failed their checksum.")
        .set(report.corrupt_blocks);
    metrics
        .counter("zabfs_data_recovered_objects_total", "Objects copied to other servers.")
        .set(report.copied_objects);
    metrics
        .counter("zabfs_data_recovered_bytes_total", "Data copied to other servers.")
        .set(report.copied_bytes);
    metrics
        .gauge("zabfs_data_longest_turn_seconds", protocol::metrics::LongestTurn::HELP)
        .add_float(&[], driver.longest_turn.borrow().seconds());
    metrics.connections("data", connections);
    metrics
}

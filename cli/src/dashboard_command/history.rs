//! The last minutes of throughput and latency, so that a page that was just opened has its plots.

use protocol::metrics::{OperationStats, Operations};
use protocol::monitor::{LOCK_WAIT, Load, READ, WRITE};
use serde::Serialize;
use std::collections::VecDeque;
use std::time::Duration;

/// One a second.
const POINTS_MAX: usize = 300;

#[derive(Default, Serialize)]
pub(super) struct History(VecDeque<Point>);

/// All mounts together. Rates are per second.
#[derive(Serialize)]
struct Point {
    /// Seconds since 1970.
    time: f64,
    read_bytes: u64,
    written_bytes: u64,
    read: Requests,
    write: Requests,
    /// All others but waits for locks.
    metadata: Requests,
}

#[derive(Serialize)]
pub(super) struct Requests {
    count: u64,
    /// Seconds.
    p99: Option<f64>,
}

impl From<OperationStats> for Requests {
    fn from(stats: OperationStats) -> Self {
        Self { count: stats.count(), p99: stats.quantile(0.99).map(|latency| latency.as_secs_f64()) }
    }
}

impl History {
    pub(super) fn push(&mut self, now: Duration, operations: &Operations) {
        if self.0.len() == POINTS_MAX {
            self.0.pop_front();
        }
        let Load { read_bytes, written_bytes, .. } = Load::of(operations);
        self.0.push_back(Point {
            time: now.as_millis() as f64 / 1000.0,
            read_bytes,
            written_bytes,
            read: operations.sum(|name| name == READ).into(),
            write: operations.sum(|name| name == WRITE).into(),
            metadata: operations.sum(|name| ![READ, WRITE, LOCK_WAIT].contains(&name)).into(),
        });
    }
}

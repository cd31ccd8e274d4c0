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

#[derive(Serialize)]
struct Point {
    /// The sample's uptime, in seconds.
    time: f64,
    /// `None` if they were unknown.
    rates: Option<Rates>,
}

/// All mounts together, per second.
#[derive(Serialize)]
struct Rates {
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

impl From<&Operations> for Rates {
    fn from(operations: &Operations) -> Self {
        let Load { read_bytes, written_bytes, .. } = Load::of(operations);
        Self {
            read_bytes,
            written_bytes,
            read: operations.sum(|name| name == READ).into(),
            write: operations.sum(|name| name == WRITE).into(),
            metadata: operations.sum(|name| ![READ, WRITE, LOCK_WAIT].contains(&name)).into(),
        }
    }
}

impl History {
    pub(super) fn push(&mut self, uptime: Duration, operations: Option<&Operations>) {
        if self.0.len() == POINTS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(Point {
            time: uptime.as_millis() as f64 / 1000.0,
            rates: operations.map(Rates::from),
        });
    }
}

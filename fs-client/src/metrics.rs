//! A mount's metrics, and the activity that it reports to the leader.

use crate::fs::ZabFs;
use crate::meta::CacheKind;
use protocol::Errno;
use protocol::metrics::{Metrics, Operations};
use protocol::monitor::{self, Activity, Load};
use protocol::text::escape;
use std::rc::Rc;
use tokio::time::{Instant, sleep};

/// These have a series from the start, so that a rate sees the first one.
const ALERTING_ERRORS: [Errno; 4] = [Errno::EIO, Errno::ETIMEDOUT, Errno::ENOSPC, Errno::ESTALE];

impl ZabFs {
    pub(crate) fn metrics(&self) -> Metrics {
        let mut metrics = Metrics::labeled("mountpoint", &escape(&self.config.mountpoint).to_string());
        self.add_requests(&mut metrics);
        self.add_cache(&mut metrics);
        metrics
            .gauge("zabfs_mount_connected", "1 if it is attached to a leader.")
            .set(self.meta.is_reachable());
        metrics
            .gauge(
                "zabfs_mount_stalled_seconds",
                "For how long reads or writes have waited for data servers.",
            )
            .set(self.meta.data_progress.stall().as_secs());
        metrics
            .counter("zabfs_mount_sessions_lost_total", "Sessions that expired, with their locks.")
            .set(self.meta.generation());
        metrics
            .gauge(
                "zabfs_mount_stopped",
                "1 if it refuses changes, having lost deferred work or its exclusive lock.",
            )
            .set(self.meta.is_stopped());
        metrics
            .counter("zabfs_mount_searches_total", "Searches of all processes in /proc.")
            .set(self.kernel.callers().searches());
        metrics
            .counter("zabfs_mount_grace_periods_total", "Waits for the readers of a growing file.")
            .set(self.grace_periods());
        metrics
            .counter("zabfs_mount_self_calls_total", "Calls of the mount on its own files.")
            .set(self.kernel.self_calls.count());
        let reads = self.engine.files.read_counts();
        metrics
            .counter("zabfs_mount_chunk_reads_total", "Reads of chunks, by the replica that answered.")
            .add(&[("replica", "primary")], reads.by_primaries)
            .add(&[("replica", "other")], reads.by_members);
        metrics
            .counter("zabfs_mount_read_ahead_hits_total", "Reads of data that was read ahead.")
            .set(reads.ahead);
        metrics
            .counter("zabfs_mount_hedged_reads_total", "Reads repeated at a second replica.")
            .set(reads.hedged);
        metrics
    }

    fn add_requests(&self, metrics: &mut Metrics) {
        metrics
            .gauge(
                "zabfs_mount_requests_in_flight",
                "FUSE requests without a reply, waits for locks included.",
            )
            .set(self.waiting.in_flight() as u64);
        let stats = self.waiting.stats();
        metrics.latencies(
            "zabfs_mount_request_duration_seconds",
            "Time from reading a FUSE request to its completion.",
            &stats.operations,
        );
        let load = Load::of(&stats.operations);
        metrics.counter("zabfs_mount_read_bytes_total", "Data that the kernel read.").set(load.read_bytes);
        metrics
            .counter("zabfs_mount_written_bytes_total", "Data that the kernel wrote.")
            .set(load.written_bytes);
        let mut counts = stats.errors.clone();
        ALERTING_ERRORS.into_iter().for_each(|errno| _ = counts.entry(errno).or_default());
        let mut errors = metrics.counter("zabfs_mount_errors_total", "FUSE requests that failed.");
        for (errno, count) in counts {
            let name = if errno.name() == "E?" { errno.0.to_string() } else { errno.name().to_owned() };
            errors.add(&[("errno", &name)], count);
        }
    }

    fn add_cache(&self, metrics: &mut Metrics) {
        let (counts, usage) = (&self.meta.counts, self.meta.cache_usage());
        for kind in CacheKind::ALL {
            let (label, (hits, misses)) = ([("kind", kind.name())], counts.of(kind));
            metrics
                .counter("zabfs_mount_cache_hits_total", "Reads that the mount's cache answered.")
                .add(&label, hits);
            metrics
                .counter("zabfs_mount_cache_misses_total", "Reads that went to a server.")
                .add(&label, misses);
        }
        metrics
            .counter("zabfs_mount_recalls_total", "Recalls of its leases and locks.")
            .set(counts.recalls());
        metrics.gauge("zabfs_mount_read_leases", "Read leases that it holds.").set(usage.leases as u64);
        metrics.gauge("zabfs_mount_cache_bytes", "Memory of its cache.").set(usage.bytes as u64);
        metrics
            .gauge("zabfs_mount_block_cache_bytes", "Memory of its block cache.")
            .set(self.engine.files.block_bytes() as u64);
        let deferred = self.meta.behind_usage().map_or(0, |usage| usage.changes as u64);
        metrics
            .gauge("zabfs_mount_deferred_changes", "Acknowledged changes that are not committed.")
            .set(deferred);
        metrics
            .gauge("zabfs_mount_deferred_bytes", "Acknowledged writes that no server has yet.")
            .set(self.engine.files.buffered_bytes() as u64);
    }

    /// Tells the leader every second what the mount has done. An idle mount says that once.
    pub(crate) async fn report_activity(self: Rc<Self>) {
        let (mut since, mut earlier, mut was_idle) = (Instant::now(), Operations::default(), true);
        loop {
            sleep(monitor::REPORT_INTERVAL).await;
            let interval = std::mem::replace(&mut since, Instant::now()).elapsed();
            let nodes = std::mem::take(&mut self.waiting.stats().nodes);
            if std::mem::replace(&mut was_idle, nodes.is_empty()) && nodes.is_empty() {
                continue;
            }
            let operations = self.waiting.stats().operations.clone();
            let files = nodes.into_iter().map(|(node, load)| (self.inode(node), load.per_second(interval)));
            let activity = Activity {
                operations: operations.rates_since(&earlier, interval),
                files: monitor::busiest(files),
            };
            earlier = operations;
            self.meta.report(activity, self.suggests_write_through(interval)).await;
        }
    }
}

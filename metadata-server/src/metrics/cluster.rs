//! The leader's status as metrics.

use crate::tree::snapshot::Ledger;
use protocol::DataServerId;
use protocol::meta::{ClusterStatus, DataServerStatus, FullRatios, PoolStatus, RecoveryStatus};
use protocol::metrics::Metrics;

/// The words that states consist of. Each has a series even while no group has it, so that alerts see zeros.
const STATES: [&str; 10] = [
    "active",
    "clean",
    "creating",
    "degraded",
    "down",
    "peering",
    "recovering",
    "splitting",
    "uncertain",
    "undersized",
];

pub(crate) fn add_cluster(metrics: &mut Metrics, status: &ClusterStatus, in_maintenance: &[DataServerId]) {
    metrics
        .gauge("zabfs_cluster_problems", "Problems that 'zabfs status --check' would name; 0 if healthy.")
        .set(status.problems().len() as u64);
    metrics
        .gauge("zabfs_cluster_sessions", "Sessions of mounts and commands.")
        .set(status.sessions.len() as u64);
    metrics.gauge("zabfs_cluster_inodes", "Files and directories.").set(status.space.inodes);
    let mut up =
        metrics.gauge("zabfs_cluster_metadata_server_up", "1 if a metadata server leads or is in sync.");
    for server in &status.metadata {
        let is_up = ["leader", "follower", "observer"].contains(&server.role.as_str());
        up.add(&[("metadata_server", &server.id.to_string())], is_up);
    }
    let mut ratios =
        metrics.gauge("zabfs_cluster_full_ratio", "Usage at which a data server is nearly full or full.");
    for (level, ratio) in [("nearfull", status.full_ratios.nearfull), ("full", status.full_ratios.full)] {
        ratios.add_float(&[("level", level)], f64::from(ratio) / f64::from(FullRatios::ONE));
    }
    metrics
        .gauge(
            "zabfs_cluster_inconsistent_objects",
            "Objects whose replicas differ, with none known to be right.",
        )
        .set(status.scrub.undecided);
    metrics
        .gauge("zabfs_cluster_scrubbing_groups", "Placement groups being scrubbed.")
        .set(status.scrub.running);
    for server in &status.data {
        add_data_server(metrics, server, in_maintenance.contains(&server.id));
    }
    status.pools.iter().for_each(|pool| add_pool(metrics, pool));
    add_recovery(metrics, &status.recovery);
}

pub(crate) fn add_snapshots(metrics: &mut Metrics, (ledger, missed, late): (Ledger, usize, usize)) {
    let mut counts = metrics.gauge("zabfs_cluster_snapshots", "Snapshots in a state.");
    let ready = ledger.count - ledger.pending - ledger.deleting;
    for (state, count) in [("pending", ledger.pending), ("ready", ready), ("deleting", ledger.deleting)] {
        counts.add(&[("state", state)], count);
    }
    metrics
        .gauge("zabfs_cluster_snapshot_schedules", "Directories with a schedule of snapshots.")
        .set(ledger.schedules);
    metrics
        .gauge("zabfs_cluster_snapshot_schedules_missed", "Schedules whose last slot has no snapshot.")
        .set(missed as u64);
    metrics.gauge("zabfs_cluster_mirrors_late", "Mirrors without a recent success.").set(late as u64);
}

pub(crate) fn add_fleet(metrics: &mut Metrics, (last_backup, is_late, expiring): (Option<i64>, bool, usize)) {
    metrics
        .gauge(
            "zabfs_cluster_last_backup_seconds",
            "When the metadata was last backed up, since 1970; 0 for never.",
        )
        .set(last_backup.map_or(0, i64::unsigned_abs));
    metrics
        .gauge("zabfs_cluster_backup_late", "1 if scheduled backups have missed two intervals.")
        .set(is_late);
    metrics
        .gauge("zabfs_cluster_expiring_certificates", "Certificates of joined machines that expire soon.")
        .set(expiring as u64);
}

/// The port is open to all, so directories go by their numbers.
pub(crate) fn add_quotas(metrics: &mut Metrics, quotas: &[protocol::quota::Report]) {
    let mut ratios = metrics.gauge("zabfs_cluster_quota_used_ratio", "The used part of a directory's quota.");
    for quota in quotas {
        let (inode, limits, used) = (quota.directory.0.to_string(), quota.limits, &quota.totals);
        for (kind, used, limit) in
            [("bytes", used.bytes, limits.bytes), ("inodes", used.inodes(), limits.inodes)]
        {
            if let Some(limit) = limit {
                ratios.add_float(&[("inode", &inode), ("limit", kind)], used as f64 / limit.max(1) as f64);
            }
        }
    }
}

fn add_data_server(metrics: &mut Metrics, server: &DataServerStatus, in_maintenance: bool) {
    let id = server.id.to_string();
    let mut gauge =
        |name, help, value: u64| _ = metrics.gauge(name, help).add(&[("data_server", &id)], value);
    gauge("zabfs_cluster_data_server_up", "1 if a data server's session is alive.", server.up.into());
    gauge(
        "zabfs_cluster_data_server_in",
        "1 if a data server takes part in placement.",
        server.in_cluster.into(),
    );
    gauge("zabfs_cluster_data_server_maintenance", "1 if its host is in maintenance.", in_maintenance.into());
    gauge("zabfs_cluster_data_server_groups", "Placement groups on a data server.", server.groups.into());
    // A new leader knows neither before the server's first report.
    if server.capacity > 0 {
        gauge("zabfs_cluster_data_server_capacity_bytes", "What a data server can hold.", server.capacity);
        gauge("zabfs_cluster_data_server_used_bytes", "What a data server holds.", server.used);
    }
}

fn add_pool(metrics: &mut Metrics, pool: &PoolStatus) {
    let label = ("pool", pool.name.as_str());
    let mut gauge = |name, help, value: u64| _ = metrics.gauge(name, help).add(&[label], value);
    let total = pool.groups.iter().map(|(_, count)| u64::from(*count)).sum();
    gauge("zabfs_cluster_pool_groups", "Placement groups of a pool.", total);
    gauge("zabfs_cluster_pool_objects", "Chunks in a pool.", pool.objects);
    gauge("zabfs_cluster_pool_stored_bytes", "Data in a pool, replicas counted once.", pool.bytes);
    if let Some(available) = pool.available {
        gauge(
            "zabfs_cluster_pool_available_bytes",
            "What a pool can take until a server is full.",
            available,
        );
    }
    let mut groups =
        metrics.gauge("zabfs_cluster_groups", "Placement groups in a state; a group can be in several.");
    for word in STATES {
        let having = pool.groups.iter().filter(|(state, _)| state.split('+').any(|part| part == word));
        groups.add(&[label, ("state", word)], having.map(|(_, count)| count).sum::<u32>());
    }
}

pub(crate) fn add_cold(metrics: &mut Metrics, pool: &protocol::cold::PoolState) {
    let (label, tally) = (("pool", pool.name.as_str()), &pool.tally);
    let mut gauge = |name, help, value: u64| _ = metrics.gauge(name, help).add(&[label], value);
    gauge("zabfs_cluster_cold_raw_bytes", "Space that a pool's fragments take.", tally.raw);
    gauge("zabfs_cluster_cold_saved_bytes", "Space that stripes save against replicas.", pool.saved);
    gauge("zabfs_cluster_cold_queued_chunks", "Chunks that wait for conversion or repair.", pool.queued);
    gauge(
        "zabfs_cluster_cold_uncounted_groups",
        "Placement groups that are counting their stripes.",
        pool.uncounted.into(),
    );
    if let Some((disks, domains)) = pool.spare {
        gauge(
            "zabfs_cluster_cold_spare_disks",
            "Further disks that the worst stripe can lose.",
            disks.into(),
        );
        gauge(
            "zabfs_cluster_cold_spare_domains",
            "Further failure domains that the worst stripe can lose.",
            domains.into(),
        );
    }
    let mut states =
        metrics.gauge("zabfs_cluster_cold_bytes", "Data in stripes; 'coded' includes the other states.");
    for (state, bytes) in [
        ("coded", tally.coded),
        ("degraded", tally.degraded),
        ("misplaced", tally.misplaced),
        ("unavailable", tally.unavailable),
        ("lost", tally.lost),
    ] {
        states.add(&[label, ("state", state)], bytes);
    }
}

fn add_recovery(metrics: &mut Metrics, recovery: &[RecoveryStatus]) {
    let sum = |of: fn(&RecoveryStatus) -> u64| recovery.iter().map(of).sum::<u64>();
    metrics.gauge("zabfs_cluster_recovery_objects", "Objects left to copy.").set(sum(|part| part.objects));
    metrics.gauge("zabfs_cluster_recovery_bytes", "Data left to copy.").set(sum(|part| part.bytes));
    // The primaries copy in parallel.
    if let Some(seconds) = recovery.iter().try_fold(0, |most: u64, part| Some(most.max(part.seconds_left?))) {
        metrics
            .gauge("zabfs_cluster_recovery_eta_seconds", "Time left; absent while recovery stalls.")
            .set(seconds);
    }
}

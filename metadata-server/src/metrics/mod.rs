//! The metrics of a metadata server, and on the leader those of the cluster.

mod cluster;

pub(crate) use cluster::{add_cluster, add_cold, add_fleet, add_quotas, add_snapshots};

use crate::quorum::QuorumStatus;
use protocol::call::Notice;
use protocol::meta::Push;
use protocol::metrics::{Metrics, Operations};
use std::cell::RefCell;
use std::rc::Rc;
use zab::Role;

/// What the node counts as it goes.
#[derive(Default)]
pub(crate) struct Counters {
    pub(crate) requests: Rc<RefCell<Operations>>,
    read_recalls: u64,
    write_recalls: u64,
    write_behind_recalls: u64,
    lock_recalls: u64,
}

impl Counters {
    pub(crate) fn count_notice(&mut self, notice: &Notice) {
        match notice {
            Notice::Meta(push) => self.count_push(push),
            Notice::Recall(_) => self.read_recalls += 1,
            Notice::ReturnWriteBehind(_) => self.write_behind_recalls += 1,
            _ => {}
        }
    }

    pub(crate) fn count_push(&mut self, push: &Push) {
        match push {
            Push::RecallHold(_) | Push::Settle(_) => self.write_recalls += 1,
            Push::ReturnLocks(_) => self.lock_recalls += 1,
            _ => {}
        }
    }

    pub(crate) fn add_to(&self, metrics: &mut Metrics) {
        metrics.latencies(
            "zabfs_metadata_request_duration_seconds",
            "Time from a request's arrival to its reply.",
            &self.requests.borrow(),
        );
        metrics
            .counter(
                "zabfs_metadata_recalls_total",
                "Leases and delegated locks that were recalled from mounts.",
            )
            .add(&[("kind", "read")], self.read_recalls)
            .add(&[("kind", "write")], self.write_recalls)
            .add(&[("kind", "write_behind")], self.write_behind_recalls)
            .add(&[("kind", "lock")], self.lock_recalls);
    }
}

pub(crate) fn add_zab(metrics: &mut Metrics, quorum: &QuorumStatus, disk: &Operations) {
    metrics.latencies(
        "zabfs_zab_disk_duration_seconds",
        "Time to write and sync one batch of the log.",
        disk,
    );
    let is_leader = matches!(quorum.role, Role::Leading { .. });
    metrics.gauge("zabfs_zab_is_leader", "1 if this server leads.").set(is_leader);
    metrics.gauge("zabfs_zab_has_leader", "1 if this server leads or follows.").set(quorum.leader.is_some());
    metrics.gauge("zabfs_zab_epoch", "The epoch, which rises with every new leader.").set(quorum.zab_epoch);
    metrics
        .counter("zabfs_zab_elections_total", "Elections that this server began.")
        .set(quorum.counters.elections);
    metrics.gauge("zabfs_zab_log_bytes", "Transactions that the log holds in memory.").set(quorum.log_bytes);
    // Counters restart with each epoch.
    let behind = |zxid: zab::Zxid| {
        quorum.last.counter.saturating_sub(if zxid.epoch == quorum.last.epoch { zxid.counter } else { 0 })
    };
    metrics
        .gauge(
            "zabfs_zab_uncommitted_transactions",
            "Transactions in the log that are not known to be committed.",
        )
        .set(behind(quorum.committed));
    let mut lag = metrics
        .gauge("zabfs_zab_follower_lag_transactions", "Transactions that a follower has not acknowledged.");
    for peer in quorum.peers.iter().filter(|_| is_leader) {
        lag.add(&[("follower", &peer.id.0.to_string())], behind(peer.acknowledged.unwrap_or_default()));
    }
    metrics.connections("metadata", quorum.transport);
}

pub(crate) fn add_zookeeper(metrics: &mut Metrics, figures: &protocol::znode::forward::Figures) {
    metrics
        .gauge("zabfs_zookeeper_connections", "Open connections of ZooKeeper clients.")
        .set(figures.connections);
    metrics
        .gauge("zabfs_zookeeper_sessions", "Sessions of ZooKeeper clients that are connected here.")
        .set(figures.sessions);
    metrics
        .gauge("zabfs_zookeeper_watches", "Paths that they watch, once for each connection.")
        .set(figures.watches);
    metrics.latencies(
        "zabfs_zookeeper_request_duration_seconds",
        "Time that a ZooKeeper client's request waited for its reply.",
        &figures.requests,
    );
}

/// The size of this server's state, and its room.
pub(crate) fn add_state(all: &mut Metrics, size: protocol::monitor::StateSize) {
    all.gauge("zabfs_metadata_state_bytes", "Space that the state's file takes on the disk.").set(size.bytes);
    all.gauge("zabfs_metadata_state_used_bytes", "Space of that which its rows take.")
        .set(size.used_bytes.unwrap_or(size.bytes));
    all.gauge(
        "zabfs_metadata_state_room_bytes",
        "By how much the rows can grow before the reserve is reached.",
    )
    .set(size.room_bytes);
}

//! What the driver asks for its metrics and its log.

use super::Core;
use crate::cluster::{machines, status};
use crate::replica::{Broadcast, Now};
use crate::state::Disk;
use crate::tree::snapshot::Ledger;
use crate::tree::{quota, trash};
use protocol::access::AccessRefusals;
use protocol::meta::{ClusterStatus, MetadataServers};
use protocol::{DataServerId, SessionId};

impl<D: Disk, T> Core<D, T> {
    /// What this core has refused. Its endpoint counts refused connections.
    pub fn access_refusals(&self) -> AccessRefusals {
        self.replica.access_refusals
    }

    /// Requests that their certificates did not allow, since the start.
    pub(crate) fn refused_requests(&self) -> u64 {
        self.replica.refused.get()
    }

    /// Since the start.
    pub(crate) fn evictions(&self) -> u64 {
        self.evictions
    }

    /// Whether a session has missed the deadline of a recall, and is not renewed any more.
    pub fn is_condemned(&self, session: SessionId) -> bool {
        self.tree.leases.is_condemned(session)
    }

    /// How many sessions are stale, and how many mounts are stopped.
    pub(crate) fn mount_counts(&self) -> (usize, usize) {
        self.tree.mounts.counts()
    }

    /// Read leases of all sessions.
    pub(crate) fn read_leases(&self) -> usize {
        self.replica.clocks.keys().map(|session| self.tree.leases.count(*session)).sum()
    }

    pub(crate) fn metadata_servers(&mut self, quorum: &mut dyn Broadcast, now: Now) -> MetadataServers {
        self.turn(quorum, now).in_cluster(|_, cx| machines::metadata_members(cx))
    }

    /// The status that a client would get.
    pub(crate) fn cluster_status(&mut self, quorum: &mut dyn Broadcast, now: Now) -> ClusterStatus {
        self.turn(quorum, now)
            .in_cluster(|features, cx| status::cluster_status(cx, features.sources(), true).0)
    }

    pub(crate) fn cold_status(&mut self, quorum: &mut dyn Broadcast, now: Now) -> protocol::cold::Status {
        self.turn(quorum, now).in_cluster(|_, cx| crate::cluster::cold::cold_status(cx).unwrap_or_default())
    }

    /// For the leader's log; empty on other servers.
    pub(crate) fn setup_warnings(&mut self, quorum: &mut dyn Broadcast, now: Now) -> Vec<String> {
        if !self.is_leader() {
            return Vec::new();
        }
        self.turn(quorum, now)
            .in_cluster(|features, cx| status::setup_warnings(cx, &features.planner.committed_crush(cx)))
    }

    pub(crate) fn servers_in_maintenance(&mut self) -> Vec<DataServerId> {
        machines::servers_in_maintenance(&mut self.replica)
    }

    pub(crate) fn fleet_figures(&self, now: i64) -> (Option<i64>, bool, usize) {
        machines::fleet_figures(&self.replica, now)
    }

    pub(crate) fn quotas(&self) -> Vec<protocol::quota::Report> {
        quota::first_quotas(&self.replica)
    }

    pub(crate) fn trash_size(&self) -> Option<protocol::trash::Size> {
        trash::trash_size(&self.replica)
    }

    pub(crate) fn snapshot_counts(&self) -> (Ledger, usize, usize) {
        self.tree.features.snapshots.snapshot_counts(&self.replica.machine.committed())
    }

    pub(crate) fn zookeeper_sessions(&self) -> u64 {
        self.tree.features.znodes.session_count()
    }
}

//! Owns the leader memory of the cluster's features.

use crate::cluster::failover::Failovers;
use crate::cluster::health::{Complaints, Disks};
use crate::cluster::history::Lineage;
use crate::cluster::interface::Namespace;
use crate::cluster::machines::{Expansion, Stopping};
use crate::cluster::map::DataServers;
use crate::cluster::placement::Planner;
use crate::cluster::status::{Recorder, Sources};
use crate::cluster::{Context, Step};
use crate::replica::{AnyReplica, Half, Loan};
use crate::state::StoreError;
use zab::Zxid;

/// The memory of each feature, whose fields only that feature sees.
#[derive(Default)]
pub(crate) struct Features {
    pub(crate) planner: Planner,
    pub(crate) failovers: Failovers,
    pub(crate) disks: Disks,
    pub(crate) lineage: Lineage,
    pub(crate) expansion: Expansion,
    pub(crate) stopping: Stopping,
    pub(crate) recorder: Recorder,
}

impl Features {
    /// The parts that a status describes.
    pub(crate) fn sources(&self) -> Sources<'_> {
        (&self.planner, &self.failovers, &self.disks)
    }
}

impl Half for Features {
    type Context<'a> = Context<'a>;
}

crate :: replica::parts!(Features: planner: Planner, failovers: Failovers, lineage: Lineage);

#[derive(Default)]
pub(crate) struct ClusterHalf {
    pub(crate) features: Features,
    pub(crate) servers: DataServers,
    complaints: Complaints,
    /// Steps of jobs that the caller of [`Self::run`] has to queue.
    pub(crate) waits: Vec<(Zxid, Step)>,
}

impl ClusterHalf {
    pub(crate) fn lead(&mut self, replica: &mut AnyReplica<'_>) -> Result<(), StoreError> {
        self.stop_leading();
        self.features.planner.begin();
        self.features.lineage.load_lineage(replica)
    }

    /// Forgets all but the planner, whose placements are costly and depend only on the map.
    pub(crate) fn stop_leading(&mut self) {
        self.features.planner = std::mem::take(self).features.planner;
    }

    /// Handles one event.
    pub(crate) fn run<V>(
        &mut self,
        Loan { replica, quorum, now, has_held_requests }: Loan<'_>,
        namespace: &mut dyn Namespace,
        work: impl FnOnce(&mut Features, &mut Context<'_>) -> V,
    ) -> V {
        let Self { features, servers, complaints, waits } = self;
        assert!(waits.is_empty(), "the steps of the last event are queued");
        let mut cx = Context {
            replica,
            quorum,
            now,
            servers,
            complaints,
            namespace,
            waits,
            needs_plan: false,
            has_held_requests,
        };
        let value = work(features, &mut cx);
        if cx.needs_plan {
            features.planner.wake();
        }
        value
    }
}

//! What `zabfs dashboard`, `top` and `maintenance` read from the cluster.

use crate::admin_client::Admin;
use crate::client_arguments::ClientArguments;
use fs_client::meta::monitor::Monitor;
use protocol::map::ClusterMap;
use protocol::monitor::{Overview, Query};
use std::time::Duration;

/// The cluster at one moment.
pub(crate) struct Sample {
    /// From any server, if no leader answered.
    pub(crate) status: admin::Health,
    /// The error says why the leader gave none.
    pub(crate) overview: Result<Overview, String>,
}

/// Takes samples, and keeps the cluster map. Lives on a local runtime.
pub(crate) struct Sampler {
    pub(crate) monitor: Monitor,
    pub(crate) client: admin::Client,
    query: Query,
    /// Of the last overview; empty unless the query asks for it.
    pub(crate) map: ClusterMap,
}

impl Sampler {
    pub(crate) fn new(client: &ClientArguments, query: Query) -> anyhow::Result<Self> {
        let admin = Admin::new(client)?;
        let monitor = Monitor::new(admin.endpoint.clone(), admin.metadata_addresses().to_vec());
        Ok(Self { monitor, client: (*admin).clone(), query, map: ClusterMap::default() })
    }

    /// Searches for the leader for `limit`, then for any server. The error says why none answered.
    pub(crate) async fn sample(&mut self, limit: Duration) -> Result<Sample, String> {
        let mut query = self.query;
        query.map_unless = query.map_unless.map(|_| self.map.epoch);
        let mut overview = self.monitor.overview(query, limit).await;
        if let Some(map) = overview.as_mut().ok().and_then(|overview| overview.map.take()) {
            self.map = map;
        }
        Ok(Sample { status: self.monitor.diagnosis(limit).await?.into(), overview })
    }
}

/// A query for the map only.
pub(crate) fn map_query() -> Query {
    let mut query = Query::default();
    query.map_unless = Some(protocol::MapEpoch(0));
    query
}

//! What `zabfs dashboard`, `top` and `maintenance` read from the cluster, and which parts of that are known.

mod feed;

pub(crate) use feed::{Aged, Feed, uptime};

use crate::admin_client::Admin;
use crate::client_arguments::ClientArguments;
use fs_client::meta::monitor::Monitor;
use protocol::map::ClusterMap;
use protocol::meta::{ClusterStatus, SessionStatus};
use protocol::monitor::{Load, Overview, Query, REPORT_INTERVAL};
use protocol::transport::Endpoint;
use protocol::{DataServerId, MetadataServerId};
use std::time::Duration;

/// How long one request of a sample searches for a server that answers.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// The time in which busy clients find a new leader and report to it.
const WARM_UP: Duration = REPORT_INTERVAL.saturating_mul(3);
/// A leader that has had no report from any data server for this long was stalled, or cut off.
const STALL: Duration = REPORT_INTERVAL.saturating_mul(3);

/// Why all that only a leader knows is unknown.
pub(crate) const NO_LEADER: &str = "no leader answers";
const WARMING_UP: &str = "the leader has yet to get the reports of clients";

/// One term of one leader, with Zab's epoch. Each term begins without any reports.
pub(crate) type Term = (MetadataServerId, u64);

/// The cluster at one moment.
pub(crate) struct Sample {
    /// From any server, if no leader answered.
    pub(crate) status: admin::Health,
    /// The error says why the leader gave none.
    pub(crate) overview: Result<Overview, String>,
    is_warming_up: bool,
}

impl Sample {
    /// The status, if it is the leader's own. Other servers have zeros or old values in most of its fields.
    pub(crate) fn leaders_status(&self) -> Result<&ClusterStatus, &str> {
        term(&self.status).map(|_| &self.status.status).ok_or(NO_LEADER)
    }

    /// The overview, if its rates cover all busy mounts.
    pub(crate) fn activity(&self) -> Result<&Overview, &str> {
        let overview = self.overview.as_ref().map_err(String::as_str)?;
        if self.is_warming_up { Err(WARMING_UP) } else { Ok(overview) }
    }

    /// The running data servers that have not reported to the leader. The status lacks their problems.
    pub(crate) fn unreported(&self) -> Vec<DataServerId> {
        let servers = self.leaders_status().into_iter().flat_map(|status| &status.data);
        servers.filter(|server| server.up && server.silent_ms.is_none()).map(|server| server.id).collect()
    }
}

/// The term of the leader, if `status` is its own.
pub(crate) fn term(status: &ClusterStatus) -> Option<Term> {
    (status.leader == Some(status.answered_by)).then_some((status.answered_by, status.zab_epoch))
}

/// The load of a session; `None` if it is not measured. Only mounts report theirs, and only while they are busy.
pub(crate) fn load_of(session: &SessionStatus, activity: &Overview) -> Option<Load> {
    let reported = activity.clients.get(&session.session).map(|(load, _)| *load);
    reported.or_else(|| session.info.mountpoint.starts_with('/').then(Load::default))
}

/// Takes samples, and keeps the cluster map. Lives on a local runtime.
pub(crate) struct Sampler {
    pub(crate) monitor: Monitor,
    pub(crate) endpoint: Endpoint,
    query: Query,
    /// Of the last overview; empty unless the query asks for it.
    pub(crate) map: ClusterMap,
    /// The term of the last status, and the [`uptime`] at which its warm-up ends; `None` before the first status.
    last_term: Option<(Option<Term>, Duration)>,
}

impl Sampler {
    pub(crate) fn new(client: &ClientArguments, query: Query) -> anyhow::Result<Self> {
        let admin = Admin::new(client)?;
        let monitor = Monitor::new(admin.endpoint.clone(), admin.metadata_addresses().to_vec());
        Ok(Self { monitor, endpoint: admin.endpoint, query, map: ClusterMap::default(), last_term: None })
    }

    /// Waits for a leader for up to `limit`, and then [polls](Self::poll).
    pub(crate) async fn sample(&mut self, limit: Duration) -> Result<Sample, String> {
        let search = self.monitor.overview(Query::default(), limit).await;
        let sample = self.poll().await?;
        Ok(Sample { overview: sample.overview.map_err(|why| search.err().unwrap_or(why)), ..sample })
    }

    /// Takes a sample without waiting for a leader. The error says why no server answered.
    pub(crate) async fn poll(&mut self) -> Result<Sample, String> {
        let diagnosis = self.monitor.diagnosis(REQUEST_TIMEOUT).await;
        // An outage that hides the leader from this process may hide it from the clients too.
        let status = diagnosis.inspect_err(|_| self.last_term = Some((None, Duration::ZERO)))?.into();
        let mut sample = Sample { status, overview: Err(NO_LEADER.to_owned()), is_warming_up: false };
        sample.is_warming_up = self.note_term(&sample);
        if sample.leaders_status().is_ok() {
            let mut query = self.query;
            query.map_unless = query.map_unless.map(|_| self.map.epoch);
            sample.overview = self.monitor.overview(query, REQUEST_TIMEOUT).await;
        }
        if let Some(map) = sample.overview.as_mut().ok().and_then(|overview| overview.map.take()) {
            self.map = map;
        }
        Ok(sample)
    }

    /// Returns whether the sample's leader may lack the reports of clients, because it is new or was stalled.
    fn note_term(&mut self, sample: &Sample) -> bool {
        let (term, now) = (term(&sample.status), uptime());
        let running = sample.status.data.iter().filter(|server| server.up);
        let silence = running.filter_map(|server| server.silent_ms).min().map(Duration::from_millis);
        let warm_at = match self.last_term {
            _ if silence.is_some_and(|silence| silence >= STALL) => now + WARM_UP,
            Some((last, warm_at)) if last == term => warm_at,
            // A status does not say when its term began, but data servers report as often as mounts.
            None if sample.unreported().is_empty() => now,
            _ => now + WARM_UP,
        };
        self.last_term = Some((term, warm_at));
        now < warm_at
    }
}

/// A query for the map only.
pub(crate) fn map_query() -> Query {
    Query { map_unless: Some(protocol::MapEpoch(0)), ..Query::default() }
}

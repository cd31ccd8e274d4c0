//! Which figures of a status the data servers' reports cover.
//!
//! The leader adds up the last reports that it has. So a server that has not reported counts as zero, and one that is down
//! or silent counts with old values.

use protocol::diagnosis::Problem;
use protocol::map::ClusterMap;
use protocol::meta::{ClusterStatus, PoolStatus};
use protocol::{DataServerId, PgId, PoolId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A group's active primary, and its `pg_num`, which changes when the group is split.
type Assignment = (DataServerId, u32);

/// The assignment of each group, with the uptime at which it was first seen.
#[derive(Default)]
pub(super) struct Primaries(Option<BTreeMap<PgId, (Assignment, Duration)>>);

impl Primaries {
    /// Notes the changes in `map`. The primaries of the first map count as having always been there.
    pub(super) fn update(&mut self, map: &ClusterMap, now: Duration) {
        let before = self.0.take();
        let active = map.pgs.iter().filter(|(_, config)| config.activated).filter_map(|(pg, config)| {
            let assignment = (config.primary?, config.pg_num);
            let since = before.as_ref().map_or(Duration::ZERO, |before| {
                before.get(pg).filter(|(old, _)| *old == assignment).map_or(now, |(_, since)| *since)
            });
            Some((*pg, (assignment, since)))
        });
        self.0 = Some(active.collect());
    }

    fn since(&self, pg: &PgId) -> Option<Duration> {
        self.0.as_ref()?.get(pg).map(|(_, since)| *since)
    }
}

/// The gaps in the reports behind one status of the leader.
#[derive(Default)]
pub(super) struct Coverage {
    /// The uptime of the last report of each data server that is up and not silent.
    reported: BTreeMap<DataServerId, Duration>,
    /// Pools with a group whose present primary has not reported it.
    uncounted: BTreeSet<PoolId>,
    /// Pools with a group that has no primary, or a running member without a current report.
    unmeasured: BTreeSet<PoolId>,
}

impl Coverage {
    /// `sent` is the uptime at which `status` was requested.
    pub(super) fn new(
        status: &ClusterStatus,
        sent: Duration,
        map: &ClusterMap,
        primaries: &Primaries,
    ) -> Self {
        let running = status.data.iter().filter(|server| server.up);
        let reported = running.filter_map(|server| {
            Some((server.id, sent.saturating_sub(Duration::from_millis(server.silent_ms?))))
        });
        let mut coverage = Self { reported: reported.collect(), ..Self::default() };
        for problem in status.typed_problems() {
            if let Problem::DataSilent(server, _) = problem {
                coverage.reported.remove(&server);
            }
        }
        let is_up = |server| map.data_servers.get(&server).is_some_and(|info| info.up);
        for (pg, config) in &map.pgs {
            let report = config.primary.and_then(|primary| coverage.reported.get(&primary)).copied();
            if report.zip(primaries.since(pg)).is_none_or(|(report, since)| report < since) {
                coverage.uncounted.insert(pg.pool);
            }
            let mut members = config.in_sync.iter().chain(&config.learners).map(|member| member.server);
            if report.is_none() || members.any(|server| is_up(server) && !coverage.has_report(server)) {
                coverage.unmeasured.insert(pg.pool);
            }
        }
        coverage
    }

    /// Whether the server's figures are current.
    pub(super) fn has_report(&self, server: DataServerId) -> bool {
        self.reported.contains_key(&server)
    }

    /// Whether the pool's replicated bytes include every group.
    pub(super) fn is_counted(&self, pool: PoolId) -> bool {
        !self.uncounted.contains(&pool)
    }

    /// The pool's free space. The fullest server decides it, so a missing report cannot raise a zero.
    pub(super) fn available(&self, pool: &PoolStatus) -> Option<u64> {
        pool.available.filter(|bytes| *bytes == 0 || !self.unmeasured.contains(&pool.id))
    }
}

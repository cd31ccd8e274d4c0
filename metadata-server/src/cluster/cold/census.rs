//! What primaries have told this leader about their stripes.

use protocol::cold::{PoolReport, Report, Tally};
use protocol::map::{ClusterMap, MapDelta};
use protocol::split::Extent;
use protocol::{DataServerId, MapEpoch, PoolId};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Default)]
pub(crate) struct Census {
    /// The last reports of running servers.
    reports: BTreeMap<DataServerId, Report>,
    sums: BTreeMap<PoolId, Tally>,
    /// Servers, pools and the CRUSH map have not changed since this epoch.
    changed_at: Option<MapEpoch>,
    /// The servers that are down or out. Each has taken no new fragments since this epoch.
    closed_at: BTreeMap<DataServerId, MapEpoch>,
}

impl Census {
    pub(super) fn note(&mut self, map: &ClusterMap, server: DataServerId, report: Report) {
        if self.changed_at.is_none() {
            self.follow(map);
        }
        self.forget(server);
        report.pools.iter().for_each(|(id, pool)| self.sums.entry(*id).or_default().add(&pool.tally));
        self.reports.extend((!report.pools.is_empty()).then_some((server, report)));
    }

    fn forget(&mut self, server: DataServerId) {
        for (id, pool) in self.reports.remove(&server).unwrap_or_default().pools {
            self.sums.entry(id).or_default().subtract(&pool.tally);
        }
    }

    pub(crate) fn handle_map(&mut self, map: &ClusterMap, delta: &MapDelta) {
        if delta.data_servers.is_some() || delta.pools.is_some() || delta.crush.is_some() {
            self.follow(map);
        }
    }

    fn follow(&mut self, map: &ClusterMap) {
        self.changed_at = Some(map.epoch);
        let closed = map.data_servers.iter().filter(|(_, info)| !info.up || info.reweight == 0);
        self.closed_at = closed.map(|(id, _)| (*id, *self.closed_at.get(id).unwrap_or(&map.epoch))).collect();
        let is_down = |id: &DataServerId| map.data_servers.get(id).is_none_or(|info| !info.up);
        for server in self.reports.keys().copied().filter(is_down).collect::<Vec<_>>() {
            self.forget(server);
        }
    }

    pub(crate) fn striped_pools(&self) -> BTreeSet<PoolId> {
        let pools = self.reports.values().flat_map(|report| &report.pools);
        pools.filter(|(_, pool)| pool.has_stripes).map(|(id, _)| *id).collect()
    }

    pub(crate) fn tally(&self, pool: PoolId) -> Tally {
        self.sums.get(&pool).cloned().unwrap_or_default()
    }

    pub(crate) fn coded_bytes(&self, pool: PoolId) -> u64 {
        self.sums.get(&pool).map_or(0, |tally| tally.coded)
    }

    pub(super) fn has_unreadable_stripes(&self) -> bool {
        self.sums.values().any(|tally| tally.lost + tally.unavailable > 0)
    }

    fn reports_of(&self, pool: PoolId) -> impl Iterator<Item = (DataServerId, MapEpoch, &PoolReport)> {
        self.reports
            .iter()
            .filter_map(move |(server, report)| Some((*server, report.epoch, report.pools.get(&pool)?)))
    }

    pub(super) fn queued(&self, pool: PoolId) -> u64 {
        self.reports_of(pool).map(|(.., report)| report.queued).sum()
    }

    pub(super) fn coverage(&self, map: &ClusterMap, pool: PoolId) -> Coverage {
        let (mut known, mut current, mut surplus, mut oldest) = (0, 0, 0, map.epoch);
        for (server, epoch, report) in self.reports_of(pool) {
            for (Extent { pg, pg_num }, is_current) in &report.groups {
                if map
                    .pgs
                    .get(pg)
                    .is_some_and(|config| (config.primary, config.pg_num) == (Some(server), *pg_num))
                {
                    (known, oldest) = (known + 1, oldest.min(epoch));
                    current += u32::from(*is_current && Some(epoch) >= self.changed_at);
                } else {
                    surplus += 1;
                }
            }
        }
        let all = map.extents(pool).count() as u32;
        Coverage {
            uncounted: all.saturating_sub(current).max(surplus),
            complete_at: (known == all).then_some(oldest),
        }
    }

    /// Whether the tally has every fragment that the server holds, or will get.
    pub(super) fn knows_all_of(&self, server: DataServerId, coverage: &Coverage) -> bool {
        self.closed_at.get(&server).is_some_and(|closed| coverage.complete_at >= Some(*closed))
    }
}

/// How much of a pool its tally includes.
pub(super) struct Coverage {
    pub(super) uncounted: u32,
    /// The epoch of the oldest report, if every group is in one.
    pub(super) complete_at: Option<MapEpoch>,
}

//! What data servers have told this leader, and what follows from it.

use super::clones::Claims;
use crate::cluster::placement::Positions;
use crate::replica::{AnyReplica, Clocks};
use crate::state::{key, load};
use protocol::map::{ClusterMap, DataServerInfo};
use protocol::meta::{DataServerReport, DiskRoom, FullRatios, PgReport, RecoveryStatus, ScrubSummary, Space};
use protocol::replication::Holding;
use protocol::space::Model;
use protocol::{DataServerId, PgId, PoolId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Rates of copying are measured over this many milliseconds.
const RATE_WINDOW_MS: u64 = 10_000;

/// What a data server had copied at each of its last reports: milliseconds, objects, bytes. At most one entry per
/// report within the window.
#[derive(Debug, Default)]
pub(crate) struct Rate(VecDeque<(u64, u64, u64)>);

impl Rate {
    fn note(&mut self, now: u64, objects: u64, bytes: u64) {
        if self.0.back().is_some_and(|last| objects < last.1 || bytes < last.2) {
            // A new start of the server counts from zero.
            self.0.clear();
        }
        self.0.push_back((now, objects, bytes));
        while self.0.len() > 2 && self.0.front().is_some_and(|first| now - first.0 > RATE_WINDOW_MS) {
            self.0.pop_front();
        }
    }

    /// Objects and bytes per second.
    fn per_second(&self) -> (u64, u64) {
        let (Some(first), Some(last)) = (self.0.front(), self.0.back()) else { return (0, 0) };
        let ms = (last.0 - first.0).max(1);
        ((last.1 - first.1) * 1000 / ms, (last.2 - first.2) * 1000 / ms)
    }
}

type Reports = BTreeMap<DataServerId, DataServerReport>;
pub(crate) type Rates = BTreeMap<DataServerId, Rate>;
type Since = BTreeMap<DataServerId, u64>;

/// Leader memory about data servers, which every feature of the cluster reads.
#[derive(Debug, Default)]
pub(crate) struct DataServers {
    pub(in crate::cluster) reports: Reports,
    pub(in crate::cluster) rates: Rates,
    pub(in crate::cluster) census: crate::cluster::cold::Census,
    /// Positions of groups as data servers registered.
    pub(in crate::cluster) positions: Positions,
    /// Data servers that came back with another store in this leadership, and when.
    pub(in crate::cluster) emptied: Since,
    pub(in crate::cluster) down_since: Since,
    /// Data servers that hold data of another life of the cluster.
    pub(super) strangers: BTreeSet<DataServerId>,
    pub(super) claims: Claims,
}

/// A data server said how far its groups are. One that it is in and does not name is empty there.
pub(crate) fn store_positions(
    positions: &mut Positions,
    server: DataServerId,
    said: &[(PgId, Holding)],
    map: &ClusterMap,
) {
    let own = (server, PgId::from_u64(0))..=(server, PgId::from_u64(u64::MAX));
    positions.extract_if(own, |_, _| true).for_each(drop);
    let member_of = map.pgs.iter().filter(|(_, config)| config.member(server).is_some());
    positions.extend(member_of.map(|(pg, _)| ((server, *pg), Holding::default())));
    positions.extend(said.iter().map(|(pg, position)| ((server, *pg), *position)));
}

/// Data servers that have been down for `limit` milliseconds and still take part in placement.
pub(crate) fn overdue(down_since: &mut Since, now: u64, map: &ClusterMap, limit: u64) -> Vec<DataServerId> {
    let mut overdue = Vec::new();
    for (id, info) in &map.data_servers {
        if info.up {
            down_since.remove(id);
        } else if now.saturating_sub(*down_since.entry(*id).or_insert(now)) >= limit && info.reweight > 0 {
            overdue.push(*id);
        }
    }
    overdue
}

/// Data servers that were heard after `since`, and after every other that is down was noticed to be.
pub(crate) fn outlived_since(
    clocks: &Clocks,
    down_since: &Since,
    map: &ClusterMap,
    since: u64,
) -> BTreeSet<DataServerId> {
    let down = map.data_servers.iter().filter(|(_, info)| !info.up);
    let noticed: Option<Vec<u64>> = down.map(|(id, _)| down_since.get(id).copied()).collect();
    // One that is not noticed yet is at the next tick.
    let Some(noticed) = noticed else { return BTreeSet::new() };
    let last = noticed.into_iter().fold(since, u64::max);
    let was_heard =
        |info: &DataServerInfo| info.up && clocks.get(&info.session).is_some_and(|clock| clock.heard > last);
    map.data_servers.iter().filter(|(_, info)| was_heard(info)).map(|(id, _)| *id).collect()
}

/// Objects still to be copied, as the groups' present primaries count them: what a server said that has died
/// since, or has handed a group on, is nobody's work any more.
pub(crate) fn recovering(reports: &Reports, map: &ClusterMap) -> u64 {
    let leads = |server, pg| map.pgs.get(pg).is_some_and(|config| config.primary == Some(server));
    let groups = reports.iter().flat_map(|(id, report)| report.groups.iter().map(move |g| (*id, g)));
    groups.filter(|(id, (pg, _))| leads(*id, pg)).map(|(_, (_, group))| group.recovering).sum()
}

/// A data server said what it holds.
pub(crate) fn note_report(
    reports: &mut Reports,
    rates: &mut Rates,
    now: u64,
    server: DataServerId,
    report: DataServerReport,
) {
    rates.entry(server).or_default().note(now, report.copied_objects, report.copied_bytes);
    reports.insert(server, report);
}

/// Milliseconds since a data server's last report.
pub(crate) fn report_age(rates: &Rates, now: u64, server: DataServerId) -> Option<u64> {
    rates.get(&server)?.0.back().map(|(at, ..)| now.saturating_sub(*at))
}

/// What is still to be copied, by the primaries that copy it, as in [`recovering`].
pub(crate) fn recovery(reports: &Reports, rates: &Rates, map: &ClusterMap) -> Vec<RecoveryStatus> {
    let of = |(server, report): (&DataServerId, &DataServerReport)| {
        let leads = |pg: &PgId| map.pgs.get(pg).is_some_and(|config| config.primary == Some(*server));
        let own = report.groups.iter().filter(|(pg, group)| leads(pg) && group.recovering > 0);
        let mut status = RecoveryStatus {
            server: *server,
            groups: 0,
            objects: 0,
            bytes: 0,
            objects_per_second: 0,
            bytes_per_second: 0,
            seconds_left: None,
        };
        for (_, group) in own {
            status.groups += 1;
            status.objects += group.recovering;
            status.bytes += group.recovering_bytes;
        }
        let rate = rates.get(server).map_or((0, 0), Rate::per_second);
        (status.objects_per_second, status.bytes_per_second) = rate;
        let by_bytes = status.bytes.checked_div(rate.1);
        status.seconds_left = by_bytes.max(status.objects.checked_div(rate.0));
        (status.objects > 0).then_some(status)
    };
    reports.iter().filter_map(of).collect()
}

/// What the present primaries said about their groups.
pub(crate) fn led_groups(
    reports: &Reports,
    map: &ClusterMap,
) -> impl Iterator<Item = (DataServerId, PgId, PgReport)> {
    let leads = |server, pg| map.pgs.get(pg).is_some_and(|config| config.primary == Some(server));
    let groups = reports.iter().flat_map(|(id, report)| report.groups.iter().map(move |g| (*id, g)));
    groups.filter(move |(id, (pg, _))| leads(*id, pg)).map(|(id, (pg, report))| (id, *pg, *report))
}

/// What scrubs did and found.
pub(crate) fn scrub_summary(reports: &Reports, map: &ClusterMap) -> ScrubSummary {
    let mut sum = ScrubSummary { oldest_light: u64::MAX, oldest_deep: u64::MAX, ..ScrubSummary::default() };
    for (_, _, PgReport { scrub, .. }) in led_groups(reports, map) {
        sum.running += u32::from(scrub.run.is_some());
        sum.oldest_light = sum.oldest_light.min(scrub.last_light);
        sum.oldest_deep = sum.oldest_deep.min(scrub.last_deep);
        sum.found += scrub.found;
        sum.repaired += scrub.repaired;
        sum.undecided += scrub.undecided;
    }
    if sum.oldest_light == u64::MAX {
        (sum.oldest_light, sum.oldest_deep) = (0, 0);
    }
    sum
}

/// Bytes that the running servers on one file system use, and those that they could.
pub(crate) fn shared_room(reports: &Reports, map: &ClusterMap, disk: DiskRoom) -> (u64, u64) {
    let running = reports.iter().filter(|(id, _)| map.data_servers.get(id).is_some_and(|info| info.up));
    let sharing = running.filter_map(|(_, report)| {
        Some((report.used, report.disk.filter(|own| own.file_system == disk.file_system)?))
    });
    sharing.fold((0, disk.growth), |(all, room), (used, own)| {
        (used.saturating_add(all), room.saturating_add(used).saturating_add(own.spare))
    })
}

/// Space of a pool, replicas counted once: what is in it, and what can be written until the first of the data servers
/// that hold it is full. Each server's share is that of the pool's groups which are on it, so that the one that fills
/// up first decides; or the file system that does, with all servers on it. `None` while none of them has reported.
pub(crate) fn pool_space(
    reports: &Reports,
    map: &ClusterMap,
    pool: PoolId,
    full: FullRatios,
) -> Option<Space> {
    let (mut groups, mut on) = (0u64, BTreeMap::<DataServerId, u64>::new());
    for (_, config) in map.pgs.iter().filter(|(pg, _)| pg.pool == pool) {
        groups += 1;
        for member in config.in_sync.iter().chain(&config.learners) {
            *on.entry(member.server).or_default() += 1;
        }
    }
    let free = space_model(reports, full).available(&on, groups)?;
    let stored: u64 = led_groups(reports, map)
        .filter(|(_, pg, _)| pg.pool == pool)
        .map(|(_, _, report)| report.bytes)
        .sum();
    Some(Space { total: stored.saturating_add(free), free, inodes: 0 })
}

pub(crate) fn space_model(reports: &Reports, ratios: FullRatios) -> Model {
    Model::new(ratios, reports.iter().map(|(id, report)| (*id, report.used, report.capacity, report.disk)))
}

/// When data servers count as full.
pub(crate) fn full_ratios(replica: &AnyReplica<'_>) -> FullRatios {
    load(&replica.machine.committed(), &key::system("full_ratios")).ok().flatten().unwrap_or_default()
}

#[cfg(test)]
mod tests;

//! The cluster as one server sees it.

mod journal;
mod setup;
mod warnings;

pub(crate) use journal::Recorder;
pub(crate) use setup::setup_warnings;

use crate::cluster::failover::Failovers;
use crate::cluster::health::{self, Disks};
use crate::cluster::interface::Summary;
use crate::cluster::placement::{self, Planner};
use crate::cluster::pools::{self, failure_domain, rule_name};
use crate::cluster::{Context, cold, machines, map, space};
use crate::state::DEFAULT_POOL;
use crush::CrushMap;
use protocol::diagnosis::{Code, Codes};
use protocol::meta::{
    ClusterStatus, DataServerStatus, MetadataMember, MetadataServerStatus, PoolStatus, Refusals,
    SERVER_DOMAIN,
};
use protocol::{DataServerId, MetadataServerId, PoolId, Revision};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use warnings::{group_warnings, placement_warnings, space_warnings, vote_warnings};

/// The features that a status describes.
pub(crate) type Sources<'a> = (&'a Planner, &'a Failovers, &'a Disks);

/// Everything from the leader; from others what they know themselves. Without `shows_mounts`, no client is named.
pub(crate) fn cluster_status(
    cx: &mut Context<'_>,
    sources: Sources<'_>,
    shows_mounts: bool,
) -> (ClusterStatus, Codes) {
    let mut summary = cx.ask(|namespace, visit| namespace.summary(visit));
    if !shows_mounts {
        (summary.sessions, summary.stop_warnings, summary.recall_warnings) = Default::default();
    }
    let mut codes = Codes::default();
    let mut status = describe(cx, sources, summary, &mut codes);
    cold::amend_status(cx, &sources.0.committed_crush(cx), &mut status, &mut codes);
    (status, codes)
}

fn describe(
    cx: &Context<'_>,
    (planner, failovers, disks): Sources<'_>,
    summary: Summary,
    codes: &mut Codes,
) -> ClusterStatus {
    let map = cx.replica.machine.map();
    let progress = cx.replica.machine.progress();
    let reports = &cx.servers.reports;
    let (ratios, crush) = (map::full_ratios(cx.replica), planner.committed_crush(cx));
    let mut space = cx.servers.space_of(cx.replica, DEFAULT_POOL);
    space.inodes = summary.files;
    cx.replica.charge(4 * map.pgs.len());
    // Of how many groups each server is a member, and the primary.
    let mut counts = BTreeMap::<DataServerId, (u32, u32)>::new();
    for config in map.pgs.values() {
        config
            .in_sync
            .iter()
            .chain(&config.learners)
            .for_each(|m| counts.entry(m.server).or_default().0 += 1);
        config.primary.into_iter().for_each(|primary| counts.entry(primary).or_default().1 += 1);
    }
    ClusterStatus {
        cluster: cx.replica.config.cluster.to_string(),
        answered_by: cx.replica.config.id,
        metadata: metadata_servers(cx),
        leader: leader_id(cx),
        zab_epoch: progress.zab_epoch,
        revision: Revision(progress.revision),
        map_epoch: map.epoch,
        data: map
            .data_servers
            .iter()
            .map(|(id, info)| {
                let (groups, primaries) = counts.get(id).copied().unwrap_or_default();
                let report = reports.get(id);
                DataServerStatus {
                    id: *id,
                    address: info.address,
                    up: info.up,
                    in_cluster: info.reweight > 0,
                    class: crush.device_class(id.0 as i32).map(str::to_owned),
                    capacity: report.map_or(0, |r| r.capacity),
                    used: report.map_or(0, |r| r.used),
                    groups,
                    primaries,
                    corrupt_blocks: report.map_or(0, |r| r.corrupt_blocks),
                    refused: report.map_or(0, |r| r.refused),
                    outdated: report.map_or(0, |r| r.outdated),
                    silent_ms: map::report_age(&cx.servers.rates, cx.now.ms, *id),
                    failure: info.failure.clone(),
                }
            })
            .collect(),
        groups: placement::states(map).into_iter().collect(),
        recovering: map::recovering(&cx.servers.reports, map),
        space,
        sessions: summary.sessions,
        recovery: map::recovery(&cx.servers.reports, &cx.servers.rates, map),
        scrub: map::scrub_summary(&cx.servers.reports, map),
        pools: pool_statuses(cx, &crush, &summary.files_by_pool),
        refusals: Refusals { requests: cx.replica.refused.get(), ..cx.quorum.refusals() },
        full_ratios: ratios,
        warnings: [
            match &cx.replica.outdated {
                Some(why) => vec![codes.note(Code::Outdated, why.clone())],
                None => cx.complaints.warnings(codes),
            },
            machines::shutdown_warnings(cx),
            space_warnings(cx, ratios, codes),
            Vec::from_iter(space::rebuild_warning(cx, &crush)),
            placement_warnings(cx, &crush),
            group_warnings(cx, planner, codes),
            vote_warnings(cx),
            setup_warnings(cx, &crush),
            machines::maintenance_warnings(cx, codes),
            failovers.failover_warnings(),
            pools::autoscale_warnings(cx, &crush),
            summary.stop_warnings,
            health::quorum_warnings(cx, codes),
            disks.disk_warnings(cx),
            summary.recall_warnings,
            summary.snapshot_warnings,
            machines::fleet_warnings(cx),
            summary.damage_warnings,
        ]
        .concat(),
        balance: planner.balance_status(cx),
    }
}

fn pool_statuses(cx: &Context<'_>, crush: &CrushMap, files: &BTreeMap<PoolId, u64>) -> Vec<PoolStatus> {
    let map = cx.replica.machine.map();
    let ratios = map::full_ratios(cx.replica);
    let mut pools: BTreeMap<PoolId, PoolStatus> = BTreeMap::new();
    for (id, pool) in &map.pools {
        let spread = crush.spread(pool.rule);
        let status = PoolStatus {
            id: *id,
            name: pool.name.clone(),
            default: *id == DEFAULT_POOL,
            size: pool.size,
            min_size: pool.min_size,
            pg_num: pool.pg_num,
            rule: rule_name(crush, pool.rule),
            failure_domain: spread.map_or(SERVER_DOMAIN, failure_domain).to_owned(),
            class: spread.and_then(|spread| spread.class).map(str::to_owned),
            chunk_size: pool.chunk_size,
            inline_limit: pool.inline_limit,
            groups: placement::states_of(map, *id).into_iter().collect(),
            objects: 0,
            bytes: 0,
            available: map::pool_space(&cx.servers.reports, map, *id, ratios).map(|space| space.free),
            inodes: (*id != DEFAULT_POOL).then_some(files.get(id).copied().unwrap_or(0)),
        };
        pools.insert(*id, status);
    }
    for (_, pg, report) in map::led_groups(&cx.servers.reports, map) {
        if let Some(pool) = pools.get_mut(&pg.pool) {
            pool.objects += report.objects;
            pool.bytes += report.bytes;
        }
    }
    pools.into_values().collect()
}

fn leader_id(cx: &Context<'_>) -> Option<MetadataServerId> {
    match cx.replica.role {
        zab::Role::Leading { .. } => Some(cx.replica.config.id),
        zab::Role::Following { leader } | zab::Role::Observing { leader } => Some(MetadataServerId(leader.0)),
        _ => None,
    }
}

fn metadata_servers(cx: &Context<'_>) -> Vec<MetadataServerStatus> {
    let leader = leader_id(cx);
    let peers = cx.quorum.peers();
    // Unknown only where the directory is older than addresses in the membership, and the file lacks it.
    let unknown = SocketAddr::from(([0, 0, 0, 0], 0));
    let members = machines::metadata_members(cx).members;
    members
        .iter()
        .map(|MetadataMember { id, address, votes, .. }| {
            let (role, zxid) = if *id == cx.replica.config.id {
                let role = match cx.replica.role {
                    zab::Role::Leading { .. } => "leader",
                    zab::Role::Following { .. } => "follower",
                    zab::Role::Observing { .. } => "observer",
                    zab::Role::NotMember => "removed",
                    _ => "looking",
                };
                let applied = cx.replica.applied_zxid();
                (role, (applied.epoch, applied.counter))
            } else {
                let peer = peers.iter().find(|p| p.id.0 == id.0);
                let leads = leader == Some(cx.replica.config.id);
                let role = match peer {
                    _ if leader == Some(*id) => "leader",
                    Some(peer) if !peer.connected => "unreachable",
                    Some(peer) => match peer.counts {
                        Some(true) => "follower",
                        Some(false) => "observer",
                        // Only the leader knows who is in sync.
                        None => {
                            if leads {
                                "looking"
                            } else {
                                "follower"
                            }
                        }
                    },
                    None => "unreachable",
                };
                let zxid = peer.and_then(|p| p.acknowledged).unwrap_or_default();
                (role, (zxid.epoch, zxid.counter))
            };
            let address = address.unwrap_or(unknown);
            MetadataServerStatus { id: *id, address, role: role.into(), votes: *votes, zxid }
        })
        .collect()
}

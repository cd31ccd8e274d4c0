//! The cluster as one server sees it.

use super::Turn;
use super::data_server::EMPTIED;
use super::room::REFUSED;
use crate::cluster::map::{awaits_newer_copy, stands_in_for};
use crate::cluster::placement;
use crate::cluster::pools::{failure_domain, rule_name};
use crate::state::key;
use crate::state::layers::Disk;
use crate::state::prep::{DEFAULT_POOL, load};
use crate::state::record::{Inode, SessionKind};
use crush::CrushMap;
use protocol::map::Pool;
use protocol::meta::{
    ClusterStatus, DataServerReport, DataServerStatus, FullRatios, MetadataMember, MetadataServerStatus,
    PoolStatus, Refusals, SERVER_DOMAIN, SessionStatus, Space,
};
use protocol::{DataServerId, InodeId, MetadataServerId, PoolId, Revision};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

/// That a server came back empty is said while it is being filled, for an hour at most.
const EMPTIED_SAID_MS: u64 = 3_600_000;
/// Pairs of data servers that do not reach each other: more are not named.
const CUT_OFF_SAID_MAX: usize = 8;

impl<D: Disk, T> Turn<'_, D, T> {
    /// Everything from the leader; from others what they know themselves.
    pub(super) fn status(&self) -> ClusterStatus {
        let core = &*self.core;
        let map = core.machine.map();
        let progress = core.machine.progress();
        let reports = &core.leader.reports;
        let (ratios, crush) = (self.full_ratios(), core.crush());
        let mut space = self.space_of(DEFAULT_POOL);
        space.inodes = core.machine.inodes();
        core.charge(4 * map.pgs.len());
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
            cluster: core.config.cluster.to_string(),
            answered_by: core.config.id,
            metadata: self.metadata_servers(),
            leader: self.leader_id(),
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
                        silent_ms: core.leader.silence(self.now.ms, *id),
                        failure: info.failure.clone(),
                    }
                })
                .collect(),
            groups: placement::states(map).into_iter().collect(),
            recovering: core.leader.recovering(map),
            space,
            sessions: self.client_sessions(),
            recovery: core.leader.recovery(map),
            scrub: core.leader.scrub_summary(map),
            pools: self.pools(&crush),
            refusals: Refusals { requests: core.refused.get(), ..self.quorum.refusals() },
            full_ratios: ratios,
            warnings: [
                core.leader
                    .lineage
                    .outdated()
                    .map_or_else(|| core.leader.complaints.warnings(), |why| vec![why.clone()]),
                self.shutdown_warnings(),
                self.space_warnings(ratios),
                self.placement_warnings(&crush),
                self.group_warnings(),
                self.vote_warnings(),
                self.setup_warnings(&crush),
                self.maintenance_warnings(),
                self.failover_warnings(),
                self.autoscale_warnings(&crush),
                self.stop_warnings(),
                self.quorum_warnings(),
                self.disk_warnings(),
                self.recall_warnings(),
                self.snapshot_warnings(),
                self.fleet_warnings(),
                core.leader.audit.warnings.clone(),
            ]
            .concat(),
            balance: self.balance_status(),
        }
    }

    /// When data servers count as full.
    pub(super) fn full_ratios(&self) -> FullRatios {
        load(&self.core.machine.committed(), &key::system("full_ratios")).ok().flatten().unwrap_or_default()
    }

    /// Space of a pool; nothing while nobody has reported.
    pub(super) fn space_of(&self, pool: PoolId) -> Space {
        let map = self.core.machine.map();
        self.core.leader.space(map, pool, self.full_ratios()).unwrap_or_default()
    }

    /// Space of the pool that an inode names.
    pub(super) fn space_at(&self, inode: InodeId) -> Space {
        let inode: Option<Inode> = load(&self.core.machine.committed(), &key::inode(inode)).ok().flatten();
        self.space_of(inode.map_or(DEFAULT_POOL, |inode| inode.pool))
    }

    /// Only the leader knows whose acknowledgements count.
    fn vote_warnings(&self) -> Vec<String> {
        let peers = self.quorum.peers();
        let counts = |id: MetadataServerId| {
            let peer = peers.iter().find(|peer| peer.id.0 == id.0);
            peer.is_none_or(|peer| !peer.connected || peer.counts != Some(false))
        };
        let members = self.metadata_members().members.into_iter();
        let silent = members.filter(|member| member.votes && !counts(member.id));
        silent
            .map(|MetadataMember { id, .. }| {
                format!(
                    "the vote of metadata server {id} does not count: it is being brought up to date, or lost its directory \
                     (then `zabfs metadata replace {id}`)"
                )
            })
            .collect()
    }

    fn space_warnings(&self, ratios: FullRatios) -> Vec<String> {
        let map = self.core.machine.map();
        let warning = |(id, report): (&DataServerId, &DataServerReport)| {
            let is_up = map.data_servers.get(id).is_some_and(|server| server.up);
            let percent = report.used as f64 * 100.0 / report.capacity.max(1) as f64;
            if !is_up || report.capacity == 0 {
                return None;
            }
            if report.used < ratios.nearfull_at(report.capacity) {
                let (used, room) = self.core.leader.shared_room(map, report.disk?);
                return (used > 0 && used >= ratios.nearfull_at(room)).then(|| {
                    let percent = used as f64 * 100.0 / room as f64;
                    let state = if used >= ratios.full_at(room) { "full" } else { "nearly full" };
                    format!("data server {id} is {state} ({percent:.1} % of what its file system has room for); delete files or add data servers")
                });
            }
            Some(if report.used >= ratios.full_at(report.capacity) {
                format!(
                    "data server {id} is full ({percent:.1} %): writes that need space on it are refused with ENOSPC; delete \
                     files, add data servers or take it out"
                )
            } else if report.used >= ratios.backfill_until(report.capacity) {
                format!(
                    "data server {id} is nearly full ({percent:.1} %), and recovery may have to wait for room there; delete files or add \
                     data servers"
                )
            } else {
                format!("data server {id} is nearly full ({percent:.1} %); delete files or add data servers")
            })
        };
        let own = self.core.room.is_short().then(|| {
            format!("the disk of metadata server {} is nearly full: {}", self.core.config.id, REFUSED)
        });
        self.core.leader.reports.iter().filter_map(warning).chain(own).collect()
    }

    fn placement_warnings(&self, crush: &CrushMap) -> Vec<String> {
        let (map, in_reach) = (self.core.machine.map(), crush.devices_in_reach());
        let servers = map
            .data_servers
            .iter()
            .filter(|(id, info)| info.reweight > 0 && !in_reach.contains(&(id.0 as i32)));
        let strays = servers.map(|(id, info)| {
            format!(
                "data server {id} on host {} gets no data, as no rule of the CRUSH map reaches it: 'zabfs crush get', \
                 'zabfs crush move' and 'zabfs crush set' give it a place",
                crush::host_name(&info.host)
            )
        });
        let pools = map.pools.values().filter(|pool| crush.rule(pool.rule).is_none());
        let unplaced = pools.map(|Pool { name, .. }| {
            format!("no data server is left of the class that pool '{name}' takes: give one that class, or the pool another")
        });
        let is_filled = |id: &&DataServerId| {
            map.pgs.values().any(|config| config.learners.iter().any(|m| m.server == **id))
        };
        let emptied = self
            .core
            .leader
            .emptied
            .iter()
            .filter(|(_, at)| self.now.ms.saturating_sub(**at) < EMPTIED_SAID_MS);
        let emptied =
            emptied.map(|(id, _)| id).filter(is_filled).map(|id| format!("data server {id} {EMPTIED}"));
        strays.chain(unplaced).chain(emptied).collect()
    }

    /// What keeps groups from being well, and does not show in their states.
    fn group_warnings(&self) -> Vec<String> {
        let (core, map) = (&*self.core, self.core.machine.map());
        let crowded = core.planner.crowded.iter().filter(|_| core.is_leader()).filter_map(|(pool, groups)| {
            let Pool { name, size, .. } = map.pools.get(pool)?;
            Some(format!(
                "{groups} placement groups of pool '{name}' keep a copy on a server that is out, or in a failure domain that \
                 has another, as its rule finds no {size} places: add data servers elsewhere, or lower the pool's size"
            ))
        });
        let running = |id: &DataServerId| map.data_servers.get(id).filter(|info| info.up);
        let members = map.pgs.values().flat_map(|config| &config.in_sync);
        let replaced = members.filter_map(|m| {
            let store = running(&m.server).map(|info| info.store).filter(|store| *store != m.store)?;
            Some((m.server, (stands_in_for(m, store), awaits_newer_copy(m, store))))
        });
        let replaced: BTreeMap<DataServerId, (bool, bool)> = replaced.collect();
        let waits =
            core.leader.led_groups(map).filter_map(|(primary, _, report)| Some((primary, report.waits_for?)));
        let waits: BTreeSet<_> =
            waits.filter(|(_, member)| running(member).is_some() && !replaced.contains_key(member)).collect();
        let cut_off = waits.iter().take(CUT_OFF_SAID_MAX).map(|(primary, member)| {
            format!("writes wait, as data server {member} runs and does not answer data server {primary}: check the network between them")
        });
        let replaced = replaced.iter().map(|(id, stand_in)| match stand_in {
            (false, _) => format!(
                "placement groups wait for the store that data server {id} had before it began anew: put that back, or give it \
                 up with 'zabfs data lost {id}'"
            ),
            (true, true) => format!(
                "the disk of data server {id} was rolled back, and placement groups wait for what it had: put the newer disk \
                 back, or start all data servers and run 'zabfs data lost {id}' and 'zabfs data salvage'"
            ),
            (true, false) => format!(
                "placement groups have moved from data server {id} to a disk that the restored metadata does not know: start \
                 or mount that, and run 'zabfs disk add' for it; or give them up with 'zabfs data lost {id}'"
            ),
        });
        crowded.chain(cut_off).chain(replaced).collect()
    }

    fn pools(&self, crush: &CrushMap) -> Vec<PoolStatus> {
        let (map, state) = (self.core.machine.map(), self.core.machine.committed());
        let ratios = self.full_ratios();
        let mut pools: BTreeMap<PoolId, PoolStatus> = BTreeMap::new();
        for (id, pool) in &map.pools {
            let spread = crush.spread(pool.rule);
            let inodes: Option<u64> = load(&state, &key::pool_inodes(*id)).ok().flatten();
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
                available: self.core.leader.space(map, *id, ratios).map(|space| space.free),
                inodes: (*id != DEFAULT_POOL).then_some(inodes.unwrap_or(0)),
            };
            pools.insert(*id, status);
        }
        for (_, pg, report) in self.core.leader.led_groups(map) {
            if let Some(pool) = pools.get_mut(&pg.pool) {
                pool.objects += report.objects;
                pool.bytes += report.bytes;
            }
        }
        pools.into_values().collect()
    }

    fn client_sessions(&self) -> Vec<SessionStatus> {
        let now = self.now.ms;
        let clients = self.core.leader.clocks.iter().filter(|(_, c)| c.session.kind == SessionKind::Client);
        clients
            .filter(|(id, _)| !self.core.leader.mounts.is_stale(**id))
            .map(|(id, clock)| SessionStatus {
                session: *id,
                info: clock.session.info.clone(),
                certificate: clock.session.certificate.clone(),
                expires_in_ms: (clock.heard + u64::from(clock.session.timeout_ms)).saturating_sub(now),
            })
            .collect()
    }

    fn leader_id(&self) -> Option<MetadataServerId> {
        match self.core.role {
            zab::Role::Leading { .. } => Some(self.core.config.id),
            zab::Role::Following { leader } | zab::Role::Observing { leader } => {
                Some(MetadataServerId(leader.0))
            }
            _ => None,
        }
    }

    fn metadata_servers(&self) -> Vec<MetadataServerStatus> {
        let leader = self.leader_id();
        let peers = self.quorum.peers();
        // Unknown only where the directory is older than addresses in the membership, and the file lacks it.
        let unknown = SocketAddr::from(([0, 0, 0, 0], 0));
        let members = self.metadata_members().members;
        members
            .iter()
            .map(|MetadataMember { id, address, votes, .. }| {
                let (role, zxid) = if *id == self.core.config.id {
                    let role = match self.core.role {
                        zab::Role::Leading { .. } => "leader",
                        zab::Role::Following { .. } => "follower",
                        zab::Role::Observing { .. } => "observer",
                        zab::Role::NotMember => "removed",
                        _ => "looking",
                    };
                    let applied = self.core.applied_zxid();
                    (role, (applied.epoch, applied.counter))
                } else {
                    let peer = peers.iter().find(|p| p.id.0 == id.0);
                    let leads = leader == Some(self.core.config.id);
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
}

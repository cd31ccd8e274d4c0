//! Where groups should be: what CRUSH says, with the overrides in force; and which overrides would spread them more evenly.
//!
//! Pure. The leader decides, a transaction stores the overrides, applying it stores them. An override is in force as
//! long as CRUSH chooses the server that it replaces and the other one keeps the pool's rule, so that no change of the
//! map can make a target that breaks the rule. What is not in force any more, the planner drops.

use super::planner;
use crush::balance::{Domains, Fullness, Request};
use crush::{CrushMap, Scratch};
use protocol::map::{ClusterMap, DataServerInfo, Overrides, Pool, WEIGHT_ONE};
use protocol::meta::{PoolBalance, ReplicaMove, Shares};
use protocol::{DataServerId, PgId, PoolId};
use std::collections::BTreeMap;

/// Most groups with overrides. What would need more is not moved.
pub const OVERRIDES_MAX: usize = 4096;
/// How far above its share the fullest server may stay.
const TOLERANCE: f64 = 0.05;
/// Most replicas that the automatic balancer moves at a time.
const AUTO_MOVES_MAX: usize = 32;
/// Nor more than one out of so many.
const AUTO_SHARE: usize = 20;

/// A change of one group's overrides: valid only if they are still as they were.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OverrideUpdate {
    /// The group.
    pub pg: PgId,
    /// Its overrides; empty for none.
    pub based_on: Overrides,
    /// What they become; empty for none.
    pub to: Overrides,
}

/// What the balancer wants.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Proposal {
    /// By pool.
    pub pools: Vec<PoolBalance>,
    /// For one transaction.
    pub updates: Vec<OverrideUpdate>,
}

/// What CRUSH has said of groups, for as long as its inputs stay the same.
#[derive(Default)]
pub(crate) struct Placements {
    crush: String,
    weights: Vec<u32>,
    /// With each pool's rule and size; one entry for each of its groups.
    pools: BTreeMap<PoolId, ((u32, u32), Vec<Devices>)>,
}

/// `None` until CRUSH was asked.
type Devices = Option<Box<[i32]>>;

impl Placements {
    /// Forgets what does not hold for this map.
    pub(super) fn follow(&mut self, map: &ClusterMap, weights: &[u32]) {
        if self.crush != map.crush || self.weights != weights {
            *self = Self { crush: map.crush.clone(), weights: weights.to_vec(), pools: BTreeMap::new() };
        }
        self.pools
            .retain(|id, (shape, groups)| map.pools.get(id).is_some_and(|pool| is_of(pool, *shape, groups)));
        for (id, pool) in &map.pools {
            self.pools
                .entry(*id)
                .or_insert_with(|| ((pool.rule, pool.size), vec![None; pool.pg_num as usize]));
        }
    }

    /// Of a group of the map that it follows.
    pub(super) fn entry(&mut self, pg: PgId) -> &mut Devices {
        &mut self.pools.get_mut(&pg.pool).expect("it follows the map").1[pg.seed as usize]
    }

    fn of_pool(&self, map: &ClusterMap, weights: &[u32], id: PoolId) -> &[Devices] {
        let known = self.pools.get(&id).filter(|_| self.crush == map.crush && self.weights == weights);
        known
            .filter(|(shape, groups)| is_of(&map.pools[&id], *shape, groups))
            .map_or(&[], |(_, groups)| groups)
    }

    /// For how many of the map's groups CRUSH has yet to be asked.
    pub(crate) fn missing(&self, map: &ClusterMap) -> usize {
        let weights = weights(map);
        let known = |id: &PoolId| self.of_pool(map, &weights, *id).iter().flatten().count();
        map.pools.iter().map(|(id, pool)| pool.pg_num as usize - known(id)).sum()
    }
}

fn is_of(pool: &Pool, shape: (u32, u32), groups: &[Devices]) -> bool {
    (pool.rule, pool.size) == shape && pool.pg_num as usize == groups.len()
}

/// Where the groups of one pool should be.
pub(super) struct Targets<'a> {
    map: &'a ClusterMap,
    crush: &'a CrushMap,
    id: PoolId,
    pool: &'a Pool,
    weights: &'a [u32],
    /// Only if there are overrides to judge.
    domains: Option<Domains>,
    scratch: Scratch,
    devices: Vec<i32>,
}

impl<'a> Targets<'a> {
    pub(super) fn new(
        map: &'a ClusterMap,
        crush: &'a CrushMap,
        (id, pool): (PoolId, &'a Pool),
        weights: &'a [u32],
    ) -> Self {
        let overridden = overrides_of(map, id).next().is_some();
        let domains = overridden.then(|| Domains::new(crush, pool.rule, weights).ok()).flatten();
        Self { map, crush, id, pool, weights, domains, scratch: Scratch::default(), devices: Vec::new() }
    }

    /// The servers of one group, the wanted primary first, and what is to become of its overrides.
    ///
    /// `known`: what CRUSH has said of it. It is filled in if it is empty.
    pub(super) fn with_known(
        &mut self,
        seed: u32,
        known: &mut Devices,
    ) -> (Vec<DataServerId>, Option<OverrideUpdate>) {
        let pg = PgId { pool: self.id, seed };
        let (rule, size) = (self.pool.rule, self.pool.size as usize);
        let raw = known.get_or_insert_with(|| {
            let (pool, x) = (self.id.0.into(), crush::pps(self.id.0, seed, self.pool.pg_num));
            self.crush.do_rule_in_pool(
                pool,
                rule,
                x,
                size,
                self.weights,
                &mut self.scratch,
                &mut self.devices,
            );
            self.devices[..].into()
        });
        raw[..].clone_into(&mut self.devices);
        let update = self.map.overrides.get(&pg).and_then(|overrides| {
            let pairs = devices_of(overrides);
            let in_force = self.domains.as_ref().map(|domains| domains.place(&mut self.devices, &pairs));
            let to = servers_of(&in_force.unwrap_or_default());
            (to != *overrides).then(|| OverrideUpdate { pg, based_on: overrides.clone(), to })
        });
        let mut servers = Vec::with_capacity(size);
        for id in self.devices.iter().filter_map(|device| u32::try_from(*device).ok().map(DataServerId)) {
            // An administrator's rule may name a device twice, or take one that is out without choosing it.
            if self.weights.get(id.0 as usize).is_some_and(|weight| *weight > 0) && !servers.contains(&id) {
                servers.push(id);
            }
        }
        (servers, update)
    }
}

/// The overrides of groups that no pool has.
pub(super) fn orphans(map: &ClusterMap) -> Vec<OverrideUpdate> {
    let gone = |pg: &PgId| map.pools.get(&pg.pool).is_none_or(|pool| pg.seed >= pool.pg_num);
    let rows = map.overrides.iter().filter(|(pg, _)| gone(pg));
    rows.map(|(pg, row)| OverrideUpdate { pg: *pg, based_on: row.clone(), to: Vec::new() }).collect()
}

/// What to move so that the fullest server of each pool has at most its share and 5 %, or less than one group more.
/// Ends at `moves_max` replicas in all pools together, and where more than [`OVERRIDES_MAX`] groups would have overrides.
pub(super) fn propose(map: &ClusterMap, crush: &CrushMap, moves_max: usize, known: &Placements) -> Proposal {
    let mut left = moves_max.min(OVERRIDES_MAX.saturating_sub(map.overrides.len()));
    let (mut proposal, weights) = (Proposal::default(), weights(map));
    for (id, pool) in &map.pools {
        let old = overrides_of(map, *id).map(|(pg, row)| (pg.seed, devices_of(row))).collect();
        let request = Request {
            map: crush,
            rule: pool.rule,
            pool: id.0,
            pg_num: pool.pg_num,
            num_rep: pool.size as usize,
            weights: &weights,
            overrides: &old,
            moves_max: left,
            tolerance: TOLERANCE,
        };
        // A pool that has no place for its replicas cannot be balanced.
        let Ok(plan) = crush::balance::plan_with(&request, known.of_pool(map, &weights, *id)) else {
            continue;
        };
        left -= plan.moves.len();
        let server = |device: i32| DataServerId(device as u32);
        let pg = |seed| PgId { pool: *id, seed };
        let moves = plan.moves.iter();
        proposal.pools.push(PoolBalance {
            pool: *id,
            name: pool.name.clone(),
            replicas: pool.pg_num.saturating_mul(pool.size),
            before: shares(plan.before),
            after: shares(plan.after),
            moves: moves
                .map(|(seed, from, to)| ReplicaMove { pg: pg(*seed), from: server(*from), to: server(*to) })
                .collect(),
        });
        for seed in 0..pool.pg_num {
            let row = |overrides: Option<&Vec<(i32, i32)>>| {
                overrides.map(|pairs| servers_of(pairs)).unwrap_or_default()
            };
            let (based_on, to) = (row(old.get(&seed)), row(plan.overrides.get(&seed)));
            if based_on != to {
                proposal.updates.push(OverrideUpdate { pg: pg(seed), based_on, to });
            }
        }
    }
    proposal
}

/// How many replicas the automatic balancer may move at a time.
pub(crate) fn auto_moves(map: &ClusterMap) -> usize {
    let replicas: usize = map.pools.values().map(|pool| pool.pg_num as usize * pool.size as usize).sum();
    (replicas / AUTO_SHARE).clamp(1, AUTO_MOVES_MAX)
}

/// Why nothing should be moved for balance now: copies that are missing come first.
pub fn waits_for(map: &ClusterMap) -> Option<String> {
    let down = map.data_servers.iter().find(|(_, info)| info.reweight > 0 && !info.up);
    if let Some((id, _)) = down {
        return Some(format!(
            "data server {id} is in but down: start it, or take it out with 'zabfs data out {id}'"
        ));
    }
    let states = planner::states(map);
    let unclean: u32 = states.iter().filter(|(state, _)| *state != "active+clean").map(|(_, n)| n).sum();
    (unclean > 0).then(|| {
        format!("{unclean} placement groups are not clean: 'zabfs recovery wait' waits until they are")
    })
}

/// The worst of some pools.
pub fn worst<'a>(pools: impl IntoIterator<Item = &'a PoolBalance>) -> Shares {
    let worse = |a: Shares, b: Shares| Shares {
        fullest: a.fullest.max(b.fullest),
        emptiest: a.emptiest.min(b.emptiest),
        deviation: a.deviation.max(b.deviation),
    };
    pools.into_iter().map(|pool| pool.after).reduce(worse).unwrap_or_default()
}

/// Reweight by device id, 0 for ids that do not exist.
pub(super) fn weights(map: &ClusterMap) -> Vec<u32> {
    weights_of(map.data_servers.iter())
}

/// The same of servers in the order of their numbers.
pub(super) fn weights_of<'a>(
    servers: impl Iterator<Item = (&'a DataServerId, &'a DataServerInfo)>,
) -> Vec<u32> {
    let mut weights = Vec::new();
    for (id, info) in servers {
        weights.resize(id.0 as usize, 0);
        weights.push(info.reweight.min(WEIGHT_ONE));
    }
    weights
}

fn overrides_of(map: &ClusterMap, pool: PoolId) -> impl Iterator<Item = (&PgId, &Overrides)> {
    map.overrides.range(PgId { pool, seed: 0 }..=PgId { pool, seed: u32::MAX })
}

fn devices_of(overrides: &Overrides) -> Vec<(i32, i32)> {
    // Ids of servers are small, see the core's `DATA_SERVER_ID_MAX`.
    overrides.iter().map(|(from, to)| (from.0 as i32, to.0 as i32)).collect()
}

fn servers_of(pairs: &[(i32, i32)]) -> Overrides {
    pairs.iter().map(|(from, to)| (DataServerId(*from as u32), DataServerId(*to as u32))).collect()
}

fn shares(fullness: Fullness) -> Shares {
    // Saturates: nobody needs to know how far above a million times its share a server is.
    let thousandths = |ratio: f64| (ratio * 1000.0).round() as u32;
    let Fullness { fullest, emptiest, deviation } = fullness;
    Shares {
        fullest: thousandths(fullest),
        emptiest: thousandths(emptiest),
        deviation: thousandths(deviation),
    }
}

#[cfg(test)]
mod tests;

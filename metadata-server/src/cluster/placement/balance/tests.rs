use crate::cluster::placement::planner::tests::plan;
use crate::cluster::placement::planner::{PlanInput, Positions};
use protocol::map::{DataServerInfo, PgConfig};
use protocol::{SessionId, StoreUuid};
use std::collections::{BTreeMap, BTreeSet};

use super::*;
use proptest::prelude::*;

const POOL: PoolId = PoolId(1);
const CLASS: &str = "ssd";

/// A map, and servers and primaries that do at once what they should.
struct World {
    map: ClusterMap,
    crush: CrushMap,
    /// Servers of class [`CLASS`].
    class: BTreeSet<u32>,
}

fn server(host: u32, weight: u32, id: u32) -> DataServerInfo {
    DataServerInfo {
        address: "127.0.0.1:1".parse().expect("an address"),
        host: format!("h{host}"),
        up: true,
        session: SessionId(u64::from(id)),
        store: StoreUuid(u128::from(id)),
        incarnation: 1,
        crush_weight: weight * WEIGHT_ONE / 4,
        reweight: WEIGHT_ONE,
        failure: None,
    }
}

fn pool(pg_num: u32) -> Pool {
    let name = "data".to_owned();
    Pool {
        name,
        size: 3,
        min_size: 2,
        pg_num,
        rule: 0,
        chunk_size: 1,
        inline_limit: 1,
        first_chunk_size: None,
    }
}

impl World {
    /// Servers of equal weight on as many hosts.
    fn new(servers: u32, pg_num: u32) -> Self {
        let mut world =
            World { map: ClusterMap::default(), crush: crush::flat_hosts(&[]), class: BTreeSet::new() };
        for id in 1..=servers {
            world.map.data_servers.insert(DataServerId(id), server(id, 4, id));
        }
        world.map.pools.insert(POOL, pool(pg_num));
        world.rebuild();
        world
    }

    /// As the metadata servers do after every change of the servers.
    fn rebuild(&mut self) {
        let mut hosts: BTreeMap<String, Vec<(i32, u32)>> = BTreeMap::new();
        for (id, info) in &self.map.data_servers {
            let weight = if info.reweight == 0 { 0 } else { info.crush_weight };
            hosts.entry(info.host.clone()).or_default().push((id.0 as i32, weight));
        }
        let of_class = self.class.iter().map(|id| *id as i32).collect();
        self.crush = crush::flat_map(&hosts.into_iter().collect::<Vec<_>>(), &[(CLASS.to_owned(), of_class)]);
    }

    fn store(&mut self, updates: &[OverrideUpdate]) {
        for OverrideUpdate { pg, based_on, to } in updates {
            assert_eq!(self.map.overrides.get(pg).cloned().unwrap_or_default(), *based_on);
            self.map.overrides.remove(pg);
            if !to.is_empty() {
                self.map.overrides.insert(*pg, to.clone());
            }
        }
    }

    /// One plan, carried out.
    fn step(&mut self) -> usize {
        let (map, positions) = (&self.map, &Positions::new());
        let outlived = &map.data_servers.keys().copied().collect();
        let plan = plan(&PlanInput { map, crush: &self.crush, positions, outlived, start_small: true });
        self.store(&plan.overrides);
        for update in &plan.groups {
            let config = PgConfig { version: update.based_on + 1, ..update.config.clone() };
            self.map.pgs.insert(update.pg, config);
        }
        for config in self.map.pgs.values_mut() {
            config.activated = config.primary.is_some();
            let learners = std::mem::take(&mut config.learners);
            config.in_sync.extend(learners);
        }
        plan.groups.len() + plan.overrides.len()
    }

    fn settle(&mut self) {
        for _ in 0..20 {
            if self.step() == 0 {
                return;
            }
        }
        panic!("the planner does not come to rest");
    }

    fn places(&self) -> BTreeSet<(PgId, DataServerId)> {
        let of = |(pg, config): (&PgId, &PgConfig)| {
            config.in_sync.iter().map(|member| (*pg, member.server)).collect::<Vec<_>>()
        };
        self.map.pgs.iter().flat_map(of).collect()
    }

    fn targets(&self) -> Vec<(PgId, Vec<DataServerId>)> {
        let weights = weights(&self.map);
        let mut all = Vec::new();
        for (id, pool) in &self.map.pools {
            let mut targets = Targets::new(&self.map, &self.crush, (*id, pool), &weights);
            all.extend(
                (0..pool.pg_num)
                    .map(|seed| (PgId { pool: *id, seed }, targets.with_known(seed, &mut None).0)),
            );
        }
        all
    }

    fn counts(&self) -> BTreeMap<DataServerId, u32> {
        let mut counts = BTreeMap::new();
        self.places().iter().for_each(|(_, id)| *counts.entry(*id).or_insert(0) += 1);
        counts
    }

    fn server(&mut self, id: u32) -> &mut DataServerInfo {
        self.map.data_servers.get_mut(&DataServerId(id)).expect("known")
    }
}

#[test]
fn an_override_moves_the_replica_that_it_names_and_goes_without_a_trace() {
    let mut world = World::new(6, 32);
    world.settle();
    let before = world.places();
    let Proposal { pools, updates } = propose(&world.map, &world.crush, 4);
    assert!((1..=4).contains(&pools[0].moves.len()), "{pools:?}");
    world.store(&updates);
    world.settle();
    let mut wanted = before.clone();
    for ReplicaMove { pg, from, to } in &pools[0].moves {
        assert!(wanted.remove(&(*pg, *from)) && wanted.insert((*pg, *to)));
    }
    assert_eq!(world.places(), wanted);
    world.map.overrides.clear();
    world.settle();
    assert_eq!(world.places(), before);
}

#[test]
fn run_after_run_the_fullest_server_comes_within_five_percent() {
    let mut world = World::new(12, 256);
    world.settle();
    let mut moved = 0;
    for _ in 0..100 {
        let Proposal { pools, updates } = propose(&world.map, &world.crush, auto_moves(&world.map));
        if updates.is_empty() {
            break;
        }
        moved += pools[0].moves.len();
        assert!(pools[0].after.deviation <= pools[0].before.deviation, "{pools:?}");
        world.store(&updates);
        world.settle();
        assert_eq!(waits_for(&world.map), None);
    }
    // 64 each.
    let counts = world.counts();
    assert!(counts.values().all(|count| *count <= 67), "{counts:?}");
    assert!((4..=768 / 10).contains(&moved), "{moved} of 768 replicas moved");
    assert!(worst(&propose(&world.map, &world.crush, 0).pools).fullest <= 1050);
}

#[test]
fn what_does_not_apply_any_more_is_dropped() {
    let mut world = World::new(6, 32);
    world.settle();
    let updates = propose(&world.map, &world.crush, 12).updates;
    let (pg, (from, to)) = (updates[0].pg, updates[0].to[0]);
    world.store(&updates);
    world.settle();
    assert_eq!(world.map.overrides.len(), updates.len());
    // The server that stands in is out.
    world.server(to.0).reweight = 0;
    world.rebuild();
    world.settle();
    assert!(!world.map.overrides.contains_key(&pg), "{:?}", world.map.overrides);
    assert!(world.map.overrides.values().flatten().all(|(_, other)| *other != to));
    // The one that is replaced is out, too.
    world.server(from.0).reweight = 0;
    world.rebuild();
    world.settle();
    assert!(world.map.overrides.values().flatten().all(|(other, _)| *other != from));
    // Nobody is of the class.
    assert!(!world.map.overrides.is_empty());
    let kept = world.map.overrides.clone();
    world.map.pools.get_mut(&POOL).expect("the pool").rule = crush::flat_rule(Some(0), true);
    world.settle();
    assert!(world.map.overrides.is_empty());
    // The pool is gone.
    world.map.overrides = kept;
    world.map.pools.clear();
    world.step();
    assert!(world.map.overrides.is_empty());
}

#[test]
fn beyond_the_bound_nothing_moves() {
    let mut world = World::new(10, 64);
    world.settle();
    assert!(propose(&world.map, &world.crush, 100).updates.len() > 3, "there is more to do");
    let elsewhere = |seed| PgId { pool: PoolId(9), seed };
    let pair = vec![(DataServerId(1), DataServerId(2))];
    let rows = |count: usize| (0..count as u32).map(|seed| (elsewhere(seed), pair.clone())).collect();
    world.map.overrides = rows(OVERRIDES_MAX - 3);
    let Proposal { pools, updates } = propose(&world.map, &world.crush, 100);
    assert_eq!(pools[0].moves.len(), 3);
    world.store(&updates);
    assert!(world.map.overrides.len() <= OVERRIDES_MAX);
    world.map.overrides = rows(OVERRIDES_MAX);
    assert!(propose(&world.map, &world.crush, 100).updates.is_empty());
}

#[test]
fn the_balancer_waits_for_copies_that_are_missing() {
    let mut world = World::new(4, 32);
    assert!(waits_for(&world.map).is_some_and(|why| why.contains("32 placement groups are not clean")));
    world.settle();
    assert_eq!(waits_for(&world.map), None);
    world.server(3).up = false;
    assert!(waits_for(&world.map).is_some_and(|why| why.contains("data server 3 is in but down")));
}

#[derive(Clone, Debug)]
enum Op {
    Add { host: u32, weight: u32 },
    Remove(usize),
    Out(usize, bool),
    Weight(usize, u32),
    Class(usize, bool),
    Rule { by_class: bool, hosts: bool },
    Size(u32),
    Split,
    AddPool(u32),
    RemovePool,
    Balance(usize),
}

fn op() -> impl Strategy<Value = Op> {
    let which = 0..64usize;
    prop_oneof![
        (0..6u32, 1..9u32).prop_map(|(host, weight)| Op::Add { host, weight }),
        which.clone().prop_map(Op::Remove),
        (which.clone(), any::<bool>()).prop_map(|(at, out)| Op::Out(at, out)),
        (which.clone(), 1..9u32).prop_map(|(at, weight)| Op::Weight(at, weight)),
        (which, any::<bool>()).prop_map(|(at, is)| Op::Class(at, is)),
        (any::<bool>(), any::<bool>()).prop_map(|(by_class, hosts)| Op::Rule { by_class, hosts }),
        (2..5u32).prop_map(Op::Size),
        Just(Op::Split),
        (8..40u32).prop_map(Op::AddPool),
        Just(Op::RemovePool),
        (1..40usize).prop_map(Op::Balance),
        (1..40usize).prop_map(Op::Balance),
    ]
}

impl World {
    fn apply(&mut self, op: &Op) {
        let ids: Vec<u32> = self.map.data_servers.keys().map(|id| id.0).collect();
        let at = |at: &usize| ids[at % ids.len()];
        match op {
            Op::Add { host, weight } => {
                let id = ids.last().map_or(1, |last| last + 1);
                self.map.data_servers.insert(DataServerId(id), server(*host, *weight, id));
            }
            Op::Remove(_) if ids.len() <= 2 => {}
            Op::Remove(which) => {
                self.map.data_servers.remove(&DataServerId(at(which)));
                self.class.remove(&at(which));
            }
            Op::Out(which, out) => self.server(at(which)).reweight = if *out { 0 } else { WEIGHT_ONE },
            Op::Weight(which, weight) => self.server(at(which)).crush_weight = weight * WEIGHT_ONE / 4,
            Op::Class(which, true) => drop(self.class.insert(at(which))),
            Op::Class(which, false) => drop(self.class.remove(&at(which))),
            Op::Rule { by_class, hosts } => {
                let pool = self.map.pools.get_mut(&POOL).expect("the first pool stays");
                pool.rule = crush::flat_rule(by_class.then_some(0), *hosts);
            }
            Op::Size(size) => self.map.pools.get_mut(&POOL).expect("the first pool stays").size = *size,
            Op::Split => {
                let pool = self.map.pools.get_mut(&POOL).expect("the first pool stays");
                pool.pg_num = (pool.pg_num + 7).min(100);
            }
            Op::AddPool(pg_num) => drop(self.map.pools.insert(PoolId(2), pool(*pg_num))),
            Op::RemovePool => drop(self.map.pools.remove(&PoolId(2))),
            Op::Balance(moves) => {
                let updates = propose(&self.map, &self.crush, *moves).updates;
                self.store(&updates);
            }
        }
        self.rebuild();
    }

    /// No target breaks its pool's rule, and there are as many as CRUSH has.
    fn check(&self) {
        assert!(self.map.overrides.len() <= OVERRIDES_MAX);
        let mut plain = World { map: self.map.clone(), crush: self.crush.clone(), class: self.class.clone() };
        plain.map.overrides.clear();
        for ((pg, targets), (_, raw)) in self.targets().iter().zip(plain.targets()) {
            assert_eq!(targets.len(), raw.len(), "{pg}");
            let spread = self.crush.spread(self.map.pools[&pg.pool].rule);
            let (is_by_host, class) = spread.map_or((false, None), |s| (s.failure_domain.is_some(), s.class));
            let domains: BTreeSet<&str> =
                targets.iter().map(|id| self.map.data_servers[id].host.as_str()).collect();
            let distinct: BTreeSet<&DataServerId> = targets.iter().collect();
            assert_eq!(distinct.len(), targets.len(), "{pg}: {targets:?}");
            assert!(!is_by_host || domains.len() == targets.len(), "{pg}: {targets:?}");
            for id in targets {
                assert!(self.map.data_servers[id].reweight > 0, "{pg} is wanted on {id}, which is out");
                assert!(class.is_none() || self.class.contains(&id.0), "{pg} is wanted on {id}");
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(32) })]

    #[test]
    fn whatever_changes_targets_keep_the_rule(ops in prop::collection::vec(op(), 1..25)) {
        let mut world = World::new(5, 32);
        for op in &ops {
            world.apply(op);
            world.check();
            // What the planner drops moves nothing: it was not in force.
            let before = world.targets();
            let plan = plan(&PlanInput {
                map: &world.map,
                crush: &world.crush,
                positions: &Positions::new(),
                outlived: &BTreeSet::new(),
                start_small: true,
            });
            world.store(&plan.overrides);
            prop_assert_eq!(&world.targets(), &before);
            let groups = world.map.pools.iter().map(|(id, pool)| (*id, pool.pg_num));
            let groups: BTreeMap<PoolId, u32> = groups.collect();
            for pg in world.map.overrides.keys() {
                prop_assert!(groups.get(&pg.pool).is_some_and(|pg_num| pg.seed < *pg_num));
            }
        }
    }
}

fn propose(map: &ClusterMap, crush: &CrushMap, moves_max: usize) -> Proposal {
    super::propose(map, crush, moves_max, &Placements::default())
}

//! Decides the next configuration of each placement group from the committed map.
//!
//! Pure: the same map gives the same decisions. One step at a time; each step is safe by itself, and the next
//! plan, made on the map that contains it, goes on. The rules (and why they lose nothing):
//!
//! 1. A member whose server is gone is dropped only if `min_size` living, certain members remain; otherwise the
//!    list stays, so that nobody forgets who may hold the newest writes. If only one remains it has to serve first, and to have been
//!    heard since: two that lost their power together are not known to be dead at the same moment.
//! 2. Only a living, certain, in-sync member becomes primary: every acknowledged write is on all of these.
//! 3. If all members are uncertain, the one with the largest position is taken once *all* of them are back
//!    ([`Holding::best`]).
//! 4. After a restored backup the members may be those of long ago. Nobody becomes primary before every server that is in
//!    is back, or was taken out; members that were removed since, or lost their stores, do not count. If one that is no member
//!    holds more than all members, the group moved there after the backup, and that one is taken.
//! 5. A server that CRUSH wants and that is no member becomes a learner, whatever it holds.
//! 6. A member that CRUSH does not want goes only after everybody whom it wants is in sync, and only if these are
//!    as many as the pool wants replicas: a copy that has no successor is not given up.

use super::balance::{OverrideUpdate, Targets, orphans, weights};
use super::prep::PgUpdate;
use crush::CrushMap;
use protocol::map::{ClusterMap, Member, PgConfig, Pool};
use protocol::replication::{Holding, Position};
use protocol::{DataServerId, PgId, PoolId};
use std::collections::{BTreeMap, BTreeSet};
use zab::mutant;

/// Changes of one plan: they become one transaction.
pub(crate) const UPDATES_MAX: usize = 1024;

/// What a server holds of a group, as it said when it registered.
pub type Positions = BTreeMap<(DataServerId, PgId), Holding>;

/// What the plan is made from.
pub struct PlanInput<'a> {
    /// The committed map.
    pub map: &'a ClusterMap,
    /// Its CRUSH map, parsed.
    pub crush: &'a CrushMap,
    /// What servers hold.
    pub positions: &'a Positions,
    /// Servers that were heard after all those that are down were noticed to be.
    pub outlived: &'a BTreeSet<DataServerId>,
    /// New groups may start with `min_size` members instead of waiting for `size` servers.
    pub start_small: bool,
}

/// What should change now.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// Groups that get another configuration, at most [`UPDATES_MAX`]: the next plan sees these changed and goes on.
    pub groups: Vec<PgUpdate>,
    /// Overrides that do not apply any more.
    pub overrides: Vec<OverrideUpdate>,
    /// Groups of each pool that keep a living copy where CRUSH does not want it, as it has too few places (rule 6).
    pub crowded: BTreeMap<PoolId, u32>,
}

impl Plan {
    /// Nothing should change.
    pub fn is_empty(&self) -> bool {
        self.groups.is_empty() && self.overrides.is_empty()
    }
}

/// See the module.
pub fn plan(input: &PlanInput<'_>) -> Plan {
    let mut plan = Plan { overrides: orphans(input.map), ..Plan::default() };
    let weights = weights(input.map);
    for (pool_id, pool) in &input.map.pools {
        let mut wanted = Targets::new(input.map, input.crush, (*pool_id, pool), &weights);
        for seed in 0..pool.pg_num {
            let pg = PgId { pool: *pool_id, seed };
            let (targets, stale) = wanted.of(seed);
            plan.overrides.extend(stale);
            let empty = PgConfig::default();
            let current = match input.map.pgs.get(&pg) {
                Some(config) => config,
                // Its objects are in another group, which will be split.
                None if input.map.holder(*pool_id, seed).is_some() => continue,
                None => &empty,
            };
            let step = Step { input, pool, pg, targets: &targets };
            if step.is_crowded(current) {
                *plan.crowded.entry(*pool_id).or_default() += 1;
            }
            if let Some(config) = step.next(current) {
                plan.groups.push(PgUpdate { pg, based_on: current.version, config });
                if plan.groups.len() >= UPDATES_MAX {
                    return plan;
                }
            }
        }
    }
    plan
}

struct Step<'a> {
    input: &'a PlanInput<'a>,
    pool: &'a Pool,
    pg: PgId,
    targets: &'a [DataServerId],
}

impl Step<'_> {
    fn next(&self, current: &PgConfig) -> Option<PgConfig> {
        if current.version == 0 {
            return self.create();
        }
        let mut config = current.clone();
        self.drop_dead(&mut config);
        self.appoint(&mut config);
        self.add_learners(&mut config);
        if config.primary != current.primary {
            // The old primary stays a member until the new one has activated: every write of the new one needs
            // its acknowledgement, so it learns that it was replaced before anything can change behind its back.
            config.activated = mutant!("new-primary-active-at-once");
        }
        self.remove_surplus(&mut config);
        (config != *current).then_some(config)
    }

    /// A group that holds nothing yet starts where CRUSH wants it.
    fn create(&self) -> Option<PgConfig> {
        let in_sync: Vec<Member> = self.targets.iter().filter_map(|id| self.member(*id)).collect();
        let needed = if self.input.start_small { self.pool.min_size } else { self.pool.size };
        if in_sync.len() < needed as usize {
            return None;
        }
        let primary = in_sync.first().map(|m| m.server);
        let pg_num = self.pool.pg_num;
        Some(PgConfig { version: 0, primary, in_sync, learners: Vec::new(), pg_num, ..PgConfig::default() })
    }

    fn drop_dead(&self, config: &mut PgConfig) {
        config.learners.retain(|m| self.alive(m));
        let remaining = config.certain().filter(|m| self.alive(m)).count();
        if remaining < self.pool.min_size as usize && !mutant!("dead-members-dropped-below-min-size") {
            return;
        }
        let serves = config.activated
            && config.in_sync.iter().any(|m| Some(m.server) == config.primary && self.alive(m));
        match remaining {
            // The last copy may turn out to lack something that is being repaired. Until it serves, the others may be needed.
            1 if !serves => {
                config.in_sync.iter_mut().filter(|m| !self.alive(m)).for_each(|m| m.uncertain = true);
            }
            // It may be as dead, and only not known to be.
            1 if !config.primary.is_some_and(|primary| self.input.outlived.contains(&primary))
                && !mutant!("last-copy-is-believed-to-live") => {}
            _ => config.in_sync.retain(|m| self.alive(m)),
        }
    }

    fn appoint(&self, config: &mut PgConfig) {
        let able = |m: &&Member| (!m.uncertain || mutant!("uncertain-member-leads")) && self.alive(m);
        let candidates: Vec<DataServerId> = config.in_sync.iter().filter(able).map(|m| m.server).collect();
        let wanted = self.targets.iter().copied().find(|t| candidates.contains(t));
        let current = config.primary.filter(|p| candidates.contains(p));
        config.primary = match (current, wanted) {
            // Moving a primary interrupts the group for a moment: only when it is otherwise settled.
            (Some(now), Some(first)) if now != first && self.settled(config) => Some(first),
            (Some(now), _) => Some(now),
            (None, wanted) => wanted.or(candidates.first().copied()),
        };
        if config.primary.is_none() {
            self.appoint_uncertain(config);
        }
    }

    /// Rules 3 and 4.
    fn appoint_uncertain(&self, config: &mut PgConfig) {
        // A server that said what it holds, and not this group, holds nothing of it: it began after that with a split that
        // this server lacks.
        let spoke = |server| {
            let first = PgId { pool: PoolId(0), seed: 0 };
            let mut said = self.input.positions.range((server, first)..);
            said.next().is_some_and(|((other, _), _)| *other == server).then(Holding::default)
        };
        let holding =
            |m: &Member| self.input.positions.get(&(m.server, self.pg)).copied().or_else(|| spoke(m.server));
        let mut members = config.in_sync.clone();
        members.retain(|m| !self.has_left(m));
        let most = members.iter().filter_map(holding).max().unwrap_or_default().at;
        let is_restored = most.version < self.input.map.generation.revision;
        if !is_restored {
            members.clone_from(&config.in_sync);
        }
        let all_back = members.iter().all(|m| m.uncertain && self.alive(m));
        let all_back = all_back || mutant!("uncertain-members-do-not-wait-for-all");
        let Some(held) = members.iter().map(holding).collect::<Option<Vec<_>>>().filter(|_| all_back) else {
            return;
        };
        if is_restored && !self.may_all_be_here() {
            return;
        }
        if let Some(holder) = self.moved_to(&members, most).filter(|_| is_restored) {
            config.primary = Some(holder.server);
            config.interrupt(holding(&holder).unwrap_or_default().at);
            members.push(holder);
        } else if let Some(best) = Holding::best(
            &held,
            self.pool.size as usize,
            if is_restored { 1 } else { self.pool.min_size as usize },
        ) {
            let best = if mutant!("any-uncertain-member-leads") { held.len() - 1 } else { best };
            members[best].uncertain = false;
            config.primary = Some(members[best].server);
            config.interrupt(held[best].at);
        } else {
            return;
        }
        config.in_sync = members;
    }

    /// Rule 4: a member of the time of the backup that was removed since, or lost its store, never comes back.
    fn has_left(&self, member: &Member) -> bool {
        let info = self.input.map.data_servers.get(&member.server);
        info.is_none_or(|info| info.up && info.store != member.store)
    }

    /// Rule 4: whoever may hold more than the members had time to say so.
    fn may_all_be_here(&self) -> bool {
        self.input.start_small
            && self.input.map.data_servers.values().all(|info| info.up || info.reweight == 0)
    }

    /// Rule 4: the server that is no member and holds more than all of them, of a group that was not written to since a
    /// backup was restored.
    fn moved_to(&self, members: &[Member], most: Position) -> Option<Member> {
        let position = |server| self.input.positions.get(&(server, self.pg)).copied().unwrap_or_default().at;
        let is_member = |id: &DataServerId| members.iter().any(|m| m.server == *id);
        let others = self.input.map.data_servers.keys().filter(|id| !is_member(id));
        let best = others.filter_map(|id| self.member(*id)).max_by_key(|m| position(m.server))?;
        let held = position(best.server);
        (held > most && held.version < self.input.map.generation.revision).then_some(best)
    }

    fn add_learners(&self, config: &mut PgConfig) {
        for target in self.targets {
            if config.member(*target).is_none()
                && let Some(member) = self.member(*target)
            {
                let returns = mutant!("dropped-member-returns-in-sync");
                (if returns { &mut config.in_sync } else { &mut config.learners }).push(member);
            }
        }
    }

    fn remove_surplus(&self, config: &mut PgConfig) {
        let wanted = |m: &Member| self.targets.contains(&m.server);
        config.learners.retain(wanted);
        if !self.settled(config) && !mutant!("copy-given-up-before-its-successor") {
            return;
        }
        // The primary goes last: first another one takes over and activates.
        let primary = config.primary;
        let is_first = |m: &Member| Some(m.server) == primary;
        let mut surplus: Vec<Member> = config.in_sync.iter().filter(|m| !wanted(m)).copied().collect();
        surplus.sort_by_key(|m| (!is_first(m), m.uncertain));
        let spare = (self.pool.size as usize).saturating_sub(self.targets.len());
        surplus.truncate(spare);
        config.in_sync.retain(|m| wanted(m) || is_first(m) || surplus.contains(m));
    }

    fn is_crowded(&self, config: &PgConfig) -> bool {
        let is_unwanted = |m: &Member| self.alive(m) && !self.targets.contains(&m.server);
        self.targets.len() < self.pool.size as usize && config.in_sync.iter().any(is_unwanted)
    }

    /// Everybody whom CRUSH wants is in sync, and the group serves.
    fn settled(&self, config: &PgConfig) -> bool {
        let in_sync =
            |id: &DataServerId| config.in_sync_member(*id).is_some_and(|m| !m.uncertain && self.alive(m));
        config.activated
            && self.targets.len() >= self.pool.min_size as usize
            && self.targets.iter().all(in_sync)
    }

    fn alive(&self, member: &Member) -> bool {
        self.member(member.server)
            .is_some_and(|now| now.store == member.store && now.incarnation == member.incarnation)
    }

    /// The server as a certain member, if it is up.
    fn member(&self, server: DataServerId) -> Option<Member> {
        let info = self.input.map.data_servers.get(&server).filter(|info| info.up)?;
        Some(Member { server, store: info.store, incarnation: info.incarnation, uncertain: false })
    }
}

/// Number of groups by state, in Ceph's words.
pub fn states(map: &ClusterMap) -> BTreeMap<String, u32> {
    let mut states = BTreeMap::new();
    for pool in map.pools.keys() {
        for (state, count) in states_of(map, *pool) {
            *states.entry(state).or_insert(0) += count;
        }
    }
    states
}

/// Number of a pool's groups by state.
pub fn states_of(map: &ClusterMap, id: PoolId) -> BTreeMap<String, u32> {
    let mut states = BTreeMap::new();
    for (_, state) in group_states(map, id) {
        *states.entry(state).or_insert(0) += 1;
    }
    states
}

/// The state of each of a pool's groups, by its number.
pub fn group_states(map: &ClusterMap, id: PoolId) -> impl Iterator<Item = (u32, String)> {
    let groups =
        map.pools.get(&id).into_iter().flat_map(|pool| (0..pool.pg_num).map(move |seed| (pool, seed)));
    groups.filter_map(move |(pool, seed)| {
        let config = map.pgs.get(&PgId { pool: id, seed });
        // A group does not exist before the one that holds its objects is split.
        (config.is_some() || map.holder(id, seed).is_none()).then(|| (seed, state(map, pool, config)))
    })
}

fn state(map: &ClusterMap, pool: &Pool, config: Option<&PgConfig>) -> String {
    let Some(config) = config else { return "creating".into() };
    let up = |m: &&Member| map.data_servers.get(&m.server).is_some_and(|s| s.up && s.store == m.store);
    let living = config.certain().filter(up).count();
    let mut words = Vec::new();
    match config.primary {
        None if config.in_sync.iter().all(|m| m.uncertain) => words.push("uncertain"),
        None => words.push("down"),
        Some(_) if !config.activated => words.push("peering"),
        Some(_) if living < pool.min_size as usize => words.push("undersized"),
        Some(_) => words.push("active"),
    }
    if config.pg_num < pool.pg_num {
        words.push("splitting");
    }
    if !config.learners.is_empty() || config.in_sync.iter().any(|m| m.uncertain) {
        words.push("recovering");
    }
    if living < pool.size as usize {
        words.push("degraded");
    }
    if words == ["active"] {
        words.push("clean");
    }
    words.join("+")
}

#[cfg(test)]
mod tests {
    use super::*;
    use protocol::map::{DataServerInfo, WEIGHT_ONE};
    use protocol::{SessionId, StoreUuid};
    use std::collections::BTreeSet;

    struct World {
        map: ClusterMap,
        crush: CrushMap,
        positions: Positions,
        /// Taken for alive, and not heard of.
        silent: BTreeSet<DataServerId>,
    }

    impl World {
        fn new(servers: u32) -> Self {
            let mut map = ClusterMap::default();
            for id in 1..=servers {
                map.data_servers.insert(
                    DataServerId(id),
                    DataServerInfo {
                        address: "127.0.0.1:1".parse().expect("an address"),
                        host: format!("h{id}"),
                        up: true,
                        session: SessionId(u64::from(id)),
                        store: StoreUuid(u128::from(id)),
                        incarnation: 1,
                        crush_weight: WEIGHT_ONE,
                        reweight: WEIGHT_ONE,
                        failure: None,
                    },
                );
            }
            let pool = Pool {
                name: "data".into(),
                size: 3,
                min_size: 2,
                pg_num: 16,
                rule: 0,
                chunk_size: 1,
                inline_limit: 1,
                first_chunk_size: None,
            };
            map.pools.insert(PoolId(1), pool);
            let hosts: Vec<_> =
                (1..=servers).map(|id| (format!("h{id}"), vec![(id as i32, WEIGHT_ONE)])).collect();
            let crush = crush::flat_hosts(&hosts);
            Self { map, crush, positions: Positions::new(), silent: BTreeSet::new() }
        }

        /// One plan; activates what it configured as primaries would.
        fn step(&mut self) -> usize {
            let up = self.map.data_servers.iter().filter(|(id, info)| info.up && !self.silent.contains(id));
            let updates = plan(&PlanInput {
                map: &self.map,
                crush: &self.crush,
                positions: &self.positions,
                outlived: &up.map(|(id, _)| *id).collect(),
                start_small: false,
            })
            .groups;
            let changed = updates.len();
            for update in updates {
                let config = PgConfig { version: update.based_on + 1, ..update.config };
                self.map.pgs.insert(update.pg, config);
            }
            changed
        }

        fn pool(&mut self) -> &mut Pool {
            self.map.pools.get_mut(&PoolId(1)).expect("the pool")
        }

        fn activate(&mut self) {
            for config in self.map.pgs.values_mut().filter(|c| c.primary.is_some()) {
                config.activated = true;
            }
        }

        fn promote(&mut self) {
            for config in self.map.pgs.values_mut() {
                let learners = std::mem::take(&mut config.learners);
                config.in_sync.extend(learners);
            }
        }

        fn settle(&mut self) {
            for _ in 0..10 {
                if self.step() == 0 {
                    return;
                }
                self.activate();
                self.promote();
            }
            panic!("the planner does not come to rest");
        }

        fn down(&mut self, id: u32) {
            self.map.data_servers.get_mut(&DataServerId(id)).expect("known").up = false;
        }
    }

    #[test]
    fn copies_that_share_a_host_for_want_of_another_are_counted() {
        let mut world = World::new(3);
        world.settle();
        let hosts = [("a", vec![(1, WEIGHT_ONE), (2, WEIGHT_ONE)]), ("b", vec![(3, WEIGHT_ONE)])];
        let two_hosts = crush::flat_hosts(&hosts.map(|(name, devices)| (name.to_owned(), devices)));
        let (map, positions, outlived) = (&world.map, &world.positions, &BTreeSet::new());
        let crowded =
            |crush| plan(&PlanInput { map, crush, positions, outlived, start_small: false }).crowded;
        assert_eq!([crowded(&world.crush), crowded(&two_hosts)], [[].into(), [(PoolId(1), 16)].into()]);
    }

    #[test]
    fn groups_wait_for_enough_servers_and_then_start_where_crush_wants_them() {
        let mut world = World::new(2);
        assert_eq!(world.step(), 0);
        let mut world = World::new(3);
        world.settle();
        assert_eq!(states(&world.map), BTreeMap::from([("active+clean".to_string(), 16)]));
    }

    #[test]
    fn a_dead_member_goes_but_never_below_min_size() {
        let mut world = World::new(3);
        world.settle();
        world.down(1);
        world.settle();
        assert!(world.map.pgs.values().all(|c| c.in_sync.len() == 2 && c.primary != Some(DataServerId(1))));
        world.down(2);
        world.step();
        assert!(world.map.pgs.values().all(|c| c.in_sync.len() == 2), "the list stays");
        assert!(world.map.pgs.values().all(|c| c.primary == Some(DataServerId(3))));
        world.down(3);
        world.step();
        assert!(world.map.pgs.values().all(|c| c.primary.is_none() && c.in_sync.len() == 2));
    }

    #[test]
    fn a_new_primary_activates_its_group_itself() {
        let mut world = World::new(3);
        world.settle();
        let led: Vec<PgId> = world
            .map
            .pgs
            .iter()
            .filter(|(_, c)| c.primary == Some(DataServerId(1)))
            .map(|(pg, _)| *pg)
            .collect();
        world.down(1);
        world.step();
        assert!(!led.is_empty() && led.iter().all(|pg| !world.map.pgs[pg].activated));
    }

    #[test]
    fn a_fourth_server_is_filled_before_anybody_leaves() {
        let mut world = World::new(3);
        world.settle();
        let old: Vec<_> = world.map.pgs.values().cloned().collect();
        let four = World::new(4);
        world.map.data_servers = four.map.data_servers;
        world.crush = four.crush;
        world.step();
        for (before, after) in old.iter().zip(world.map.pgs.values()) {
            assert_eq!(before.in_sync, after.in_sync, "learners come first");
        }
        world.promote();
        world.settle();
        let on_four = world.map.pgs.values().filter(|c| c.in_sync_member(DataServerId(4)).is_some()).count();
        assert!(on_four > 4, "the new server holds its share, got {on_four}");
        assert!(world.map.pgs.values().all(|c| c.in_sync.len() == 3));
    }

    /// The least is what the one server holds: everything else could stay where it is.
    #[test]
    fn adding_or_losing_one_of_six_servers_copies_what_crush_moves_and_no_more() {
        let replicas = |world: &World| -> BTreeSet<(PgId, DataServerId)> {
            let groups = world.map.pgs.iter();
            groups.flat_map(|(pg, c)| c.in_sync.iter().map(|member| (*pg, member.server))).collect()
        };
        let copies_until_rest = |world: &mut World| {
            let (before, mut copies) = (replicas(world), 0);
            while world.step() > 0 {
                copies += world.map.pgs.values().map(|config| config.learners.len()).sum::<usize>();
                world.activate();
                world.promote();
            }
            assert_eq!(copies, replicas(world).difference(&before).count(), "none is made in vain");
            copies
        };
        let held = |world: &World, id| replicas(world).iter().filter(|(_, server)| server.0 == id).count();
        let (mut world, six) = (World::new(5), World::new(6));
        world.pool().pg_num = 1024;
        world.settle();
        (world.map.data_servers, world.crush) = (six.map.data_servers, six.crush);
        let added = copies_until_rest(&mut world);
        println!("a sixth server: {added} copies, it holds {}", held(&world, 6));
        assert!(added * 10 <= held(&world, 6) * 11);
        let least = held(&world, 3);
        world.down(3);
        world.map.data_servers.get_mut(&DataServerId(3)).expect("known").reweight = 0;
        let lost = copies_until_rest(&mut world);
        println!("one of six lost: {lost} copies, it held {least}");
        assert!(lost * 10 <= least * 11, "{lost} copies for {least} that were lost");
    }

    #[test]
    fn if_all_are_uncertain_the_longest_history_wins_once_everybody_is_back() {
        let mut world = World::new(3);
        world.settle();
        for config in world.map.pgs.values_mut() {
            config.primary = None;
            config.in_sync.iter_mut().for_each(|m| m.uncertain = true);
        }
        assert_eq!(world.step(), 0, "positions are not known yet");
        for seed in 0..16 {
            for id in 1..=3 {
                let pg = PgId { pool: PoolId(1), seed };
                let position = Position { version: 5, sequence: u64::from(id % 3) };
                world.positions.insert((DataServerId(id), pg), Holding::complete(position));
            }
        }
        world.down(1);
        assert_eq!(world.step(), 0, "one is missing");
        world.map.data_servers.get_mut(&DataServerId(1)).expect("known").up = true;
        world.step();
        assert!(world.map.pgs.values().all(|c| c.primary == Some(DataServerId(2))));
        let most = |(pg, _): (&PgId, _)| (1..=3).map(|id| world.positions[&(DataServerId(id), *pg)].at).max();
        let ends = |c: &PgConfig| c.interruptions.iter().map(|i| i.end).max();
        assert!(world.map.pgs.iter().all(|(pg, c)| ends(c) == most((pg, ()))), "clients may know of more");
    }

    #[test]
    fn after_a_restored_backup_the_server_that_holds_most_leads_wherever_the_group_was() {
        let mut world = World::new(4);
        world.settle();
        let pg = *world.map.pgs.keys().next().expect("a group");
        let members: Vec<DataServerId> = world.map.pgs[&pg].in_sync.iter().map(|m| m.server).collect();
        let other =
            (1..=4).map(DataServerId).find(|id| !members.contains(id)).expect("four are more than three");
        world.map.generation.revision = 1 << 40;
        world.map.pgs.retain(|id, _| *id == pg);
        world.map.pools.get_mut(&PoolId(1)).expect("the pool").pg_num = 1;
        let config = world.map.pgs.get_mut(&pg).expect("the group");
        (config.primary, config.activated) = (None, false);
        config.in_sync.iter_mut().for_each(|m| m.uncertain = true);
        for id in &members {
            world.positions.insert((*id, pg), Holding::complete(Position { version: 5, sequence: 7 }));
        }
        world.positions.insert((other, pg), Holding::complete(Position { version: 6, sequence: 9 }));
        let look = |world: &World, start_small| {
            let (map, crush, positions) = (&world.map, &world.crush, &world.positions);
            let outlived = &BTreeSet::new();
            let updates = plan(&PlanInput { map, crush, positions, outlived, start_small }).groups;
            updates.into_iter().find(|update| update.pg == pg).and_then(|update| update.config.primary)
        };
        assert_eq!(look(&world, false), None, "others may not have said what they hold");
        world.down(other.0);
        assert_eq!(look(&world, true), None, "one that is in is missing");
        world.map.data_servers.get_mut(&other).expect("known").up = true;
        assert_eq!(look(&world, true), Some(other));
        world.positions.insert((other, pg), Holding::complete(Position { version: 5, sequence: 6 }));
        let first = look(&world, true).expect("all are back");
        assert!(members.contains(&first));
        // Since the backup one was removed, and one got another disk.
        let replace = |world: &mut World, id: DataServerId| {
            world.map.data_servers.get_mut(&id).expect("known").store = StoreUuid(77);
            world.positions.insert((id, pg), Holding::complete(Position::default()));
        };
        world.map.data_servers.remove(&members[0]);
        replace(&mut world, members[1]);
        assert_eq!(look(&world, true), Some(members[2]), "those two never come back");
        replace(&mut world, members[2]);
        assert_eq!(look(&world, true), Some(other), "nobody else has it");
    }

    #[test]
    fn a_last_copy_replaces_the_others_only_once_it_serves() {
        let mut world = World::new(2);
        (world.pool().size, world.pool().min_size) = (2, 1);
        world.settle();
        world.down(1);
        world.step();
        let led = |config: &&PgConfig| !config.activated;
        assert!(world.map.pgs.values().any(|config| led(&config)));
        for config in world.map.pgs.values().filter(led) {
            let others: Vec<&Member> = config.in_sync.iter().filter(|m| m.uncertain).collect();
            assert_eq!((config.primary, others.len()), (Some(DataServerId(2)), 1), "{config:?}");
        }
        world.activate();
        world.settle();
        assert!(world.map.pgs.values().all(|config| config.in_sync.len() == 1));
    }

    /// Two that lost their power together: the second one is taken for alive a little longer.
    #[test]
    fn a_last_copy_replaces_the_others_only_if_it_outlived_them() {
        let mut world = World::new(2);
        (world.pool().size, world.pool().min_size) = (2, 1);
        world.settle();
        world.silent.insert(DataServerId(2));
        world.down(1);
        world.settle();
        assert!(world.map.pgs.values().all(|config| config.in_sync.len() == 2));
        world.silent.clear();
        world.activate();
        world.settle();
        assert!(world.map.pgs.values().all(|config| config.in_sync.len() == 1));
    }

    impl World {
        /// As the leader does: out is weightless.
        fn rebuild_crush(&mut self) {
            let host = |(id, s): (&DataServerId, &DataServerInfo)| {
                let weight = if s.reweight == 0 { 0 } else { s.crush_weight };
                (s.host.clone(), vec![(id.0 as i32, weight)])
            };
            self.crush = crush::flat_hosts(&self.map.data_servers.iter().map(host).collect::<Vec<_>>());
        }

        /// Where the groups are: (group, server).
        fn places(&self) -> BTreeSet<(PgId, DataServerId)> {
            let of =
                |(pg, c): (&PgId, &PgConfig)| c.in_sync.iter().map(|m| (*pg, m.server)).collect::<Vec<_>>();
            self.map.pgs.iter().flat_map(of).collect()
        }

        /// Settles, and counts the copies that were made meanwhile, needed in the end or not.
        fn copies(&mut self) -> usize {
            let mut copied = 0;
            for _ in 0..30 {
                let before: BTreeSet<_> = self.all_members();
                let changed = self.step();
                copied += self.all_members().difference(&before).count();
                if changed == 0 {
                    return copied;
                }
                self.activate();
                self.promote();
            }
            panic!("the planner does not come to rest");
        }

        fn all_members(&self) -> BTreeSet<(PgId, DataServerId)> {
            let of = |(pg, c): (&PgId, &PgConfig)| {
                c.in_sync.iter().chain(&c.learners).map(|m| (*pg, m.server)).collect::<Vec<_>>()
            };
            self.map.pgs.iter().flat_map(of).collect()
        }
    }

    fn six_of_many_groups() -> World {
        let mut world = World::new(6);
        world.map.pools.get_mut(&PoolId(1)).expect("the pool").pg_num = 512;
        world.settle();
        world
    }

    #[test]
    fn a_lost_server_of_six_moves_what_it_held_and_its_removal_nothing() {
        let mut world = six_of_many_groups();
        let held = world.places().iter().filter(|(_, server)| *server == DataServerId(4)).count();
        world.down(4);
        world.map.data_servers.get_mut(&DataServerId(4)).expect("known").reweight = 0;
        world.rebuild_crush();
        let copied = world.copies();
        assert!(copied * 10 <= held * 11, "{copied} copies for {held} that were lost");
        assert!(world.map.pgs.values().all(|c| c.in_sync.len() == 3));
        world.map.data_servers.remove(&DataServerId(4));
        world.rebuild_crush();
        assert_eq!(world.copies(), 0);
    }

    #[test]
    fn a_drained_server_of_six_moves_what_it_held() {
        let mut world = six_of_many_groups();
        let held = world.places().iter().filter(|(_, server)| *server == DataServerId(2)).count();
        world.map.data_servers.get_mut(&DataServerId(2)).expect("known").reweight = 0;
        world.rebuild_crush();
        let copied = world.copies();
        assert!(copied * 10 <= held * 11, "{copied} copies for {held} that were held");
        assert!(world.map.pgs.values().all(|c| c.member(DataServerId(2)).is_none() && c.in_sync.len() == 3));
    }

    #[test]
    fn an_added_server_moves_no_more_than_the_mappings_differ() {
        let mut world = six_of_many_groups();
        let before = world.places();
        world.map.data_servers = World::new(7).map.data_servers;
        world.rebuild_crush();
        let copied = world.copies();
        let differ = world.places().difference(&before).count();
        assert!(copied * 10 <= differ * 11, "{copied} copies where the mappings differ in {differ}");
        let share = 512 * 3 / 7;
        assert!(copied * 10 <= share * 13, "{copied} copies for a share of {share}");
    }

    #[test]
    fn a_pool_that_wants_more_or_fewer_replicas_gets_them_step_by_step() {
        let mut world = World::new(5);
        world.settle();
        world.pool().size = 4;
        let before = world.map.pgs.clone();
        world.step();
        for (before, after) in before.values().zip(world.map.pgs.values()) {
            assert_eq!((&before.in_sync, after.learners.len()), (&after.in_sync, 1), "a learner first");
        }
        world.promote();
        world.settle();
        assert!(world.map.pgs.values().all(|c| c.in_sync.len() == 4));
        world.pool().size = 2;
        world.settle();
        assert!(world.map.pgs.values().all(|c| c.in_sync.len() == 2 && c.learners.is_empty()));
        assert_eq!(states(&world.map), BTreeMap::from([("active+clean".to_string(), 16)]));
    }

    #[test]
    fn a_pool_of_another_class_moves_there_and_loses_no_copy_on_the_way() {
        let mut world = World::new(6);
        world.settle();
        let hosts: Vec<_> = (1..=6).map(|id| (format!("h{id}"), vec![(id, WEIGHT_ONE)])).collect();
        world.crush = crush::flat_map(&hosts, &[("ssd".into(), vec![4, 5, 6])]);
        world.pool().rule = crush::flat_rule(Some(0), true);
        for _ in 0..20 {
            let changed = world.step();
            assert!(world.map.pgs.values().all(|c| c.certain().count() >= 3), "a copy went too early");
            world.activate();
            world.promote();
            if changed == 0 {
                break;
            }
        }
        let settled = |c: &PgConfig| c.in_sync.len() == 3 && c.in_sync.iter().all(|m| m.server.0 > 3);
        assert!(world.map.pgs.values().all(settled), "{:?}", world.map.pgs);
        // A class that nobody has any more moves nothing.
        world.crush = crush::flat_hosts(&hosts);
        assert_eq!(world.step(), 0);
    }

    #[test]
    fn groups_to_come_wait_for_those_that_hold_their_objects_and_then_move() {
        let mut world = World::new(5);
        world.settle();
        world.pool().pg_num = 32;
        assert_eq!(world.step(), 0, "nothing begins empty");
        let split = BTreeMap::from([("active+splitting".to_string(), 16)]);
        assert_eq!(states(&world.map), split);
        let parents: Vec<PgId> = world.map.pgs.keys().copied().collect();
        for pg in parents {
            let config = world.map.pgs.get_mut(&pg).expect("a group");
            let holders: Vec<DataServerId> = config.certain().map(|m| m.server).collect();
            let (seed, child) = config.divide(pg.seed, 32, &holders).flatten().expect("a child");
            world.map.pgs.insert(PgId { seed, ..pg }, PgConfig { version: 1, ..child });
        }
        let before = world.places();
        world.activate();
        world.settle();
        assert_eq!(states(&world.map), BTreeMap::from([("active+clean".to_string(), 32)]));
        assert_ne!(world.places(), before, "the children go where they are wanted");
    }

    #[test]
    fn who_lacks_a_group_that_began_later_does_not_keep_it_from_its_primary() {
        let mut world = World::new(3);
        world.settle();
        let pg = PgId { pool: PoolId(1), seed: 3 };
        let config = world.map.pgs.get_mut(&pg).expect("a group");
        (config.primary, config.activated) = (None, false);
        config.in_sync.iter_mut().for_each(|m| m.uncertain = true);
        // Server 3 spoke before the group began, and lacks it.
        let other = PgId { seed: 1, ..pg };
        for (id, pg, sequence) in [(1, pg, 4), (2, pg, 5), (3, other, 9)] {
            world
                .positions
                .insert((DataServerId(id), pg), Holding::complete(Position { version: 5, sequence }));
        }
        world.step();
        assert_eq!(world.map.pgs[&pg].primary, Some(DataServerId(2)));
    }

    #[test]
    fn a_copy_without_a_successor_is_not_given_up() {
        let mut world = World::new(3);
        world.settle();
        world.map.data_servers.get_mut(&DataServerId(2)).expect("known").reweight = 0;
        world.rebuild_crush();
        world.copies();
        assert!(world.map.pgs.values().all(|c| c.in_sync.len() == 3), "nobody can replace it");
        world
            .map
            .data_servers
            .insert(DataServerId(4), World::new(4).map.data_servers[&DataServerId(4)].clone());
        world.rebuild_crush();
        world.copies();
        assert!(world.map.pgs.values().all(|c| c.in_sync.len() == 3 && c.member(DataServerId(2)).is_none()));
    }
}

//! Decides the next configuration of each placement group from the committed map.
//!
//! Pure: the same map gives the same decisions. One step at a time; each step is safe by itself, and the next
//! plan, made on the map that contains it, goes on. The rules (and why they lose nothing):
//!
//! 1. A member whose server is gone is dropped only if `min_size` living, certain members remain; otherwise the
//!    list stays, so that nobody forgets who may hold the newest writes. If only one remains it has to serve first, and to have been
//!    heard since: two that lost their power together are not known to be dead at the same moment. A takeover waits for all
//!    certain members, so dead ones become uncertain once the living have been heard since. These then serve reads, and fill
//!    others. If the living go before the takeover has ended, prep makes the former certain again.
//! 2. Only a living, certain, in-sync member becomes primary: every acknowledged write is on all of these.
//! 3. If all members are uncertain, the one with the largest position is taken once *all* of them are back
//!    ([`Holding::best`]).
//! 4. After a restored backup the members may be those of long ago. Nobody becomes primary before every server that is in
//!    is back, or was taken out; members that were removed since, or lost their stores, do not count. If one that is no member
//!    holds more than all members, the group moved there after the backup, and that one is taken. If it has moved to a
//!    store that is absent, it waits (`cluster/map/stand_in.rs`).
//! 5. A server that CRUSH wants and that is no member becomes a learner, whatever it holds.
//! 6. A member that CRUSH does not want goes only after everybody whom it wants is in sync, and only if these are
//!    as many as the pool wants replicas: a copy that has no successor is not given up. If one member is left, it activates
//!    again before the others delete their copies.
//! 7. A server whose primary lease has ended counts as gone in the groups that have `min_size` members without it. The others
//!    gain nothing by that, and wait for its session to end.
//! 8. A server with a slow disk leaves the groups that have `min_size` other members, and two at least. If it is the primary,
//!    another takes over first.
//! 9. A server that clients cannot reach is a primary only where no other member can be.

use super::balance::{OverrideUpdate, Placements, Targets, orphans, weights};
use crate::cluster::map::{PgUpdate, awaits_newer_copy, stands_in_for, vacate};
use crush::CrushMap;
use protocol::map::{ClusterMap, Member, PgConfig, Pool};
use protocol::replication::{Holding, Position};
use protocol::{DataServerId, PgId, PoolId};
use std::collections::{BTreeMap, BTreeSet};

/// Changes of one plan: they become one transaction.
const UPDATES_MAX: usize = 1024;

/// Planning one group takes as long as reading so many rows, without CRUSH.
const GROUP_ROWS: usize = 2;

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

/// The servers of rules 7 to 9.
#[derive(Clone, Copy)]
pub(crate) struct Sick<'a> {
    pub(crate) unresponsive: &'a BTreeSet<DataServerId>,
    pub(crate) slow: &'a BTreeSet<DataServerId>,
    pub(crate) unreachable: &'a BTreeSet<DataServerId>,
}

/// A plan for some groups.
pub(crate) struct Slice {
    pub(crate) plan: Plan,
    /// The first group after them.
    pub(crate) next: Option<PgId>,
    /// All of them are where they should be, so that time alone changes nothing.
    pub(crate) is_settled: bool,
}

/// Plans from the group `from` on. `is_over` is told the work for each group, in rows.
pub(super) fn plan_slice(
    input: &PlanInput<'_>,
    sick: Sick<'_>,
    placements: &mut Placements,
    from: Option<PgId>,
    mut is_over: impl FnMut(usize) -> bool,
) -> Slice {
    let overrides = if from.is_none() { orphans(input.map) } else { Vec::new() };
    let mut slice = Slice { plan: Plan { overrides, ..Plan::default() }, next: None, is_settled: true };
    let (weights, from) = (weights(input.map), from.unwrap_or(PgId { pool: PoolId(0), seed: 0 }));
    placements.follow(input.map, &weights);
    for (pool_id, pool) in input.map.pools.range(from.pool..) {
        let mut wanted = Targets::new(input.map, input.crush, (*pool_id, pool), &weights);
        for seed in if *pool_id == from.pool { from.seed } else { 0 }..pool.pg_num {
            let pg = PgId { pool: *pool_id, seed };
            let known = placements.entry(pg);
            let rows =
                if known.is_some() { GROUP_ROWS } else { GROUP_ROWS + input.map.data_servers.len() / 16 };
            let (targets, stale) = wanted.with_known(seed, known);
            slice.plan.overrides.extend(stale);
            slice.add(Step {
                input,
                pool,
                pg,
                targets: &targets,
                unresponsive: Some(sick.unresponsive),
                slow: Some(sick.slow),
                unreachable: sick.unreachable,
            });
            if is_over(rows) || slice.plan.groups.len() >= UPDATES_MAX {
                slice.next = Some(PgId { seed: seed + 1, ..pg });
                return slice;
            }
        }
    }
    slice
}

impl Slice {
    fn add(&mut self, mut step: Step<'_>) {
        let (map, pg, empty) = (step.input.map, step.pg, PgConfig::default());
        let current = match map.pgs.get(&pg) {
            Some(config) => config,
            // Its objects are in another group, which will be split.
            None if map.holder(pg.pool, pg.seed).is_some() => return,
            None => &empty,
        };
        let min_size = step.pool.min_size as usize;
        if current.certain().filter(|m| step.alive(m)).count() < min_size {
            step.unresponsive = None;
        }
        if current.certain().filter(|m| step.alive(m) && !step.is_slow(m.server)).count() < min_size.max(2) {
            step.slow = None;
        }
        if step.is_crowded(current) {
            *self.plan.crowded.entry(pg.pool).or_default() += 1;
        }
        self.is_settled &= step.settled(current) && current.in_sync.iter().all(|m| step.alive(m));
        let update = step.next(current).map(|config| PgUpdate { pg, based_on: current.version, config });
        self.plan.groups.extend(update);
    }
}

struct Step<'a> {
    input: &'a PlanInput<'a>,
    pool: &'a Pool,
    pg: PgId,
    targets: &'a [DataServerId],
    /// Servers that count as gone although they are up.
    unresponsive: Option<&'a BTreeSet<DataServerId>>,
    /// Servers that the group does without.
    slow: Option<&'a BTreeSet<DataServerId>>,
    unreachable: &'a BTreeSet<DataServerId>,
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
            config.activated = false;
        }
        self.drop_slow(&mut config);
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
        let serves = config.activated
            && config.in_sync.iter().any(|m| Some(m.server) == config.primary && self.alive(m));
        if remaining < self.pool.min_size as usize {
            let has_outlived =
                config.certain().any(|m| self.alive(m) && self.input.outlived.contains(&m.server));
            if has_outlived && !serves {
                config.in_sync.iter_mut().filter(|m| !self.alive(m)).for_each(|m| m.uncertain = true);
            }
            return;
        }
        match remaining {
            // The last copy may turn out to lack something that is being repaired. Until it serves, the others may be needed.
            1 if !serves => {
                config.in_sync.iter_mut().filter(|m| !self.alive(m)).for_each(|m| m.uncertain = true);
            }
            // It may be as dead, and only not known to be.
            1 if !config.primary.is_some_and(|primary| self.input.outlived.contains(&primary)) => {}
            _ => config.in_sync.retain(|m| self.alive(m)),
        }
    }

    fn appoint(&self, config: &mut PgConfig) {
        let able = |m: &&Member| !m.uncertain && self.alive(m);
        let members = config.in_sync.iter().filter(able).map(|m| m.server);
        let mut candidates: Vec<DataServerId> = members.filter(|server| !self.is_slow(*server)).collect();
        if candidates.iter().any(|server| !self.unreachable.contains(server)) {
            candidates.retain(|server| !self.unreachable.contains(server));
        }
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
        let holding = |m: &Member| self.holding(m.server).or_else(|| spoke(m.server));
        let mut members = config.in_sync.clone();
        members.retain(|m| !self.has_left(m));
        let is_older_copy = |m: &Member| {
            self.input.map.data_servers.get(&m.server).is_some_and(|info| awaits_newer_copy(m, info.store))
        };
        if config.in_sync.iter().any(is_older_copy) {
            return;
        }
        let most = members.iter().filter_map(holding).max().unwrap_or_default().at;
        let is_restored = most.version < self.input.map.generation.revision;
        if !is_restored {
            members.clone_from(&config.in_sync);
        }
        let all_back = members.iter().all(|m| m.uncertain && self.alive(m));
        let Some(held) = members.iter().map(holding).collect::<Option<Vec<_>>>().filter(|_| all_back) else {
            return;
        };
        if is_restored && !self.may_all_be_here() {
            return;
        }
        if let Some(holder) =
            self.moved_to(&members, most).or_else(|| self.moved_empty(config)).filter(|_| is_restored)
        {
            config.primary = Some(holder.server);
            config.interrupt(holding(&holder).unwrap_or_default().at);
            config.learners.retain(|learner| learner.server != holder.server);
            members.push(holder);
        } else if is_restored && most == Position::default() && self.vacate_handed_over(config) {
            return;
        } else if let Some(best) = Holding::best(
            &held,
            self.pool.size as usize,
            if is_restored { 1 } else { self.pool.min_size as usize },
        ) {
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

    fn holding(&self, server: DataServerId) -> Option<Holding> {
        let said = self.input.positions.get(&(server, self.pg))?;
        Some(if *said == Holding::HANDED_OVER { Holding::default() } else { *said })
    }

    /// Rule 4: a group is not empty if a member has left its data to others. Returns whether one has.
    fn vacate_handed_over(&self, config: &mut PgConfig) -> bool {
        let has_handed_over = |m: &Member| {
            let is_stand_in = self.member(m.server).is_some_and(|now| stands_in_for(m, now.store));
            is_stand_in || self.input.positions.get(&(m.server, self.pg)) == Some(&Holding::HANDED_OVER)
        };
        let has_moved = config.in_sync.iter().any(has_handed_over);
        for index in 0..config.in_sync.len() {
            if has_moved && self.alive(&config.in_sync[index]) {
                vacate(config, index, 0);
            }
        }
        has_moved
    }

    /// Rule 4: whoever may hold more than the members had time to say so.
    fn may_all_be_here(&self) -> bool {
        self.input.start_small
            && self.input.map.data_servers.values().all(|info| info.up || info.reweight == 0)
    }

    /// Rule 4: the server that is no member and holds more than all of them, of a group that was not written to since a
    /// backup was restored.
    fn moved_to(&self, members: &[Member], most: Position) -> Option<Member> {
        let position = |server| self.holding(server).unwrap_or_default().at;
        let is_member = |id: &DataServerId| members.iter().any(|m| m.server == *id);
        let others = self.input.map.data_servers.keys().filter(|id| !is_member(id));
        let best = others.filter_map(|id| self.member(*id)).max_by_key(|m| position(m.server))?;
        let held = position(best.server);
        (held > most && held.version < self.input.map.generation.revision).then_some(best)
    }

    /// Rule 4: a server that has taken over a group which was never written to, from members that have all been retired since.
    fn moved_empty(&self, config: &PgConfig) -> Option<Member> {
        let servers = &self.input.map.data_servers;
        if config.in_sync.is_empty() || config.in_sync.iter().any(|m| servers.contains_key(&m.server)) {
            return None;
        }
        let empty = Holding::complete(Position::default());
        servers
            .keys()
            .filter(|id| self.input.positions.get(&(**id, self.pg)) == Some(&empty))
            .find_map(|id| self.member(*id))
    }

    fn add_learners(&self, config: &mut PgConfig) {
        for target in self.targets {
            if config.member(*target).is_none()
                && !self.is_slow(*target)
                && let Some(member) = self.member(*target)
            {
                config.learners.push(member);
            }
        }
    }

    /// Rule 8. An old primary stays until the new one has activated.
    fn drop_slow(&self, config: &mut PgConfig) {
        if config.activated {
            config.in_sync.retain(|m| !self.is_slow(m.server));
            config.learners.retain(|m| !self.is_slow(m.server));
        }
    }

    fn is_slow(&self, server: DataServerId) -> bool {
        self.slow.is_some_and(|slow| slow.contains(&server))
    }

    fn remove_surplus(&self, config: &mut PgConfig) {
        let wanted = |m: &Member| self.targets.contains(&m.server);
        config.learners.retain(wanted);
        if !self.settled(config) {
            return;
        }
        // The primary goes last: first another one takes over and activates.
        let primary = config.primary;
        let is_first = |m: &Member| Some(m.server) == primary;
        let mut surplus: Vec<Member> = config.in_sync.iter().filter(|m| !wanted(m)).copied().collect();
        surplus.sort_by_key(|m| (!is_first(m), m.uncertain));
        let spare = (self.pool.size as usize).saturating_sub(self.targets.len());
        surplus.truncate(spare);
        let had_others = config.in_sync.len() > 1;
        config.in_sync.retain(|m| wanted(m) || is_first(m) || surplus.contains(m));
        if had_others && config.in_sync.len() == 1 {
            // It may be dead, and not known to be. The others keep their copies until it has activated again.
            config.activated = false;
        }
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
        let responds = self.unresponsive.is_none_or(|silent| !silent.contains(&server));
        let info = self.input.map.data_servers.get(&server).filter(|info| info.up && responds)?;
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
pub(crate) fn states_of(map: &ClusterMap, id: PoolId) -> BTreeMap<String, u32> {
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
pub(super) mod tests;

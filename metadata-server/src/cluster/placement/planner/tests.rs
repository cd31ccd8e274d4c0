use protocol::map::{DataServerInfo, WEIGHT_ONE};
use protocol::{SessionId, StoreUuid};
use std::collections::BTreeSet;

use super::*;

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
    let crowded = |crush| plan(&PlanInput { map, crush, positions, outlived, start_small: false }).crowded;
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
    let led: Vec<PgId> =
        world.map.pgs.iter().filter(|(_, c)| c.primary == Some(DataServerId(1))).map(|(pg, _)| *pg).collect();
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
    let other = (1..=4).map(DataServerId).find(|id| !members.contains(id)).expect("four are more than three");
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
        let config = updates.into_iter().find(|update| update.pg == pg)?.config;
        assert!(config.learners.iter().all(|learner| config.in_sync_member(learner.server).is_none()));
        config.primary
    };
    let learner = Member { server: other, uncertain: false, ..world.map.pgs[&pg].in_sync[0] };
    let learner = Member { store: world.map.data_servers[&other].store, ..learner };
    world.map.data_servers.get_mut(&members[0]).expect("known").reweight = 0;
    world.map.pgs.get_mut(&pg).expect("the group").learners.push(learner);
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
    world.positions.insert((other, pg), Holding::complete(Position::default()));
    assert_eq!(look(&world, true), None, "the lost stores may have had data");
    world.map.data_servers.retain(|id, _| *id == other);
    assert_eq!(look(&world, true), Some(other), "it has taken the empty group over from retired servers");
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
        let of = |(pg, c): (&PgId, &PgConfig)| c.in_sync.iter().map(|m| (*pg, m.server)).collect::<Vec<_>>();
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
        world.positions.insert((DataServerId(id), pg), Holding::complete(Position { version: 5, sequence }));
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
    world.map.data_servers.insert(DataServerId(4), World::new(4).map.data_servers[&DataServerId(4)].clone());
    world.rebuild_crush();
    world.copies();
    assert!(world.map.pgs.values().all(|c| c.in_sync.len() == 3 && c.member(DataServerId(2)).is_none()));
}

pub(in crate::cluster::placement) fn plan(input: &PlanInput<'_>) -> Plan {
    let none = &BTreeSet::new();
    let sick = Sick { unresponsive: none, slow: none, unreachable: &BTreeSet::new() };
    plan_slice(input, sick, &mut Placements::default(), None, |_| false).plan
}

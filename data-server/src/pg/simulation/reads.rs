//! What a member that is not primary answers, one rule per test. Nobody else is at work in these worlds.

use protocol::data::{DataError, DataReply, DataResponse, ReadFloor};
use protocol::replication::Position;
use protocol::{DataServerId, MapEpoch};

use super::meta::TIMEOUT_MS;
use super::world::{Faults, World};
use super::{check, seeds};

/// Knows nothing.
pub(super) const ANY: ReadFloor = ReadFloor { known: MapEpoch(0), at: Position { version: 0, sequence: 0 } };
pub(super) const INODE: u64 = 50;

/// A healthy group without clients that holds two objects; its primary and the two other members.
pub(super) fn world(seed: u64) -> (World, DataServerId, [DataServerId; 2]) {
    let mut world = World::new(seed, 3, 1, Faults::NONE);
    // A member that misses the last word of a commit leaves its reads to the primary.
    world.is_lossless = true;
    world.meta.chunk_size = 1 << 16;
    world.clients.stopping = true;
    assert!(world.run_until(20_000, |world| world.meta.is_healthy()), "seed {seed}");
    world.run_until(500, |_| false);
    let primary = world.meta.config().primary.expect("healthy");
    let others: Vec<DataServerId> = world.ids().into_iter().filter(|id| *id != primary).collect();
    for (number, inode) in [INODE, INODE + 1].into_iter().enumerate() {
        world.write_known(inode, number as u64 + 1);
    }
    world.run_until(1000, |_| false);
    check(&mut world, seed);
    (world, primary, [others[0], others[1]])
}

fn is_left_to_the_primary(response: &DataResponse) -> bool {
    matches!(response, Err(DataError::NotPrimary { .. }))
}

/// The map epoch of a member that answered.
fn answered(response: &DataResponse) -> Option<MapEpoch> {
    match response {
        Ok(DataReply::Data { member, .. }) => *member,
        _ => None,
    }
}

#[test]
fn a_member_answers_what_is_written_everywhere_and_nothing_else() {
    for seed in seeds(20) {
        let (mut world, primary, [one, other]) = world(seed);
        let epoch = MapEpoch(world.meta.epoch);
        assert_eq!(answered(&world.read_at(one, INODE, ANY)), Some(epoch), "seed {seed}");
        assert!(matches!(world.read_at(primary, INODE, ANY), Ok(DataReply::Data { member: None, .. })));
        world.cut_link(primary, other, 400);
        world.write_known(INODE, 9);
        world.run_until(350, |_| false);
        let response = world.read_at(one, INODE, ANY);
        assert!(is_left_to_the_primary(&response), "seed {seed}: one member lacks it: {response:?}");
        assert_eq!(answered(&world.read_at(one, INODE + 1, ANY)), Some(epoch), "seed {seed}: another object");
        world.run_until(3000, |_| false);
        assert_eq!(answered(&world.read_at(one, INODE, ANY)), Some(epoch), "seed {seed}: all have it");
        check(&mut world, seed);
    }
}

#[test]
fn a_member_answers_nobody_who_knows_more() {
    for seed in seeds(20) {
        let (mut world, _, [one, _]) = world(seed);
        let Ok(DataReply::Data { at, member: Some(epoch), .. }) = world.read_at(one, INODE, ANY) else {
            panic!("seed {seed}: no answer");
        };
        let ask = |world: &mut World, known, version, sequence| {
            world.read_at(one, INODE, ReadFloor { known, at: Position { version, sequence } })
        };
        assert!(answered(&ask(&mut world, epoch, at.version, at.sequence)).is_some(), "seed {seed}");
        for (known, version, sequence) in [
            (MapEpoch(epoch.0 + 1), at.version, at.sequence),
            (epoch, at.version + 1, 0),
            (epoch, at.version, at.sequence + 1),
            (epoch, at.version - 1, at.sequence + 1),
        ] {
            let response = ask(&mut world, known, version, sequence);
            assert!(is_left_to_the_primary(&response), "seed {seed}: {response:?}");
        }
        check(&mut world, seed);
    }
}

#[test]
fn a_member_that_does_not_know_of_its_end_says_how_old_its_map_is() {
    for seed in seeds(20) {
        let (mut world, primary, [one, _]) = world(seed);
        world.cut_link(primary, one, 60_000);
        world.isolate(one, 60_000);
        world.meta.left_out.clear();
        world.write_known(INODE, 9);
        // Until its session ends, it may be made a learner again.
        let is_dropped = |world: &World| {
            world.meta.left_out.contains(&one)
                && world.meta.config().in_sync.iter().all(|member| member.server != one)
        };
        assert!(world.run_until(TIMEOUT_MS, is_dropped), "seed {seed}: it is dropped");
        let now = MapEpoch(world.meta.epoch);
        let response = world.read_at(one, INODE, ReadFloor { known: now, ..ANY });
        assert!(is_left_to_the_primary(&response), "seed {seed}: {response:?}");
        let epoch = answered(&world.read_at(one, INODE, ANY));
        assert!(epoch.is_none_or(|epoch| epoch < now), "seed {seed}: {epoch:?} of {now}");
        world.run_until(TIMEOUT_MS, |_| false);
        let response = world.read_at(one, INODE, ANY);
        assert!(is_left_to_the_primary(&response), "seed {seed}: its session has ended: {response:?}");
        check(&mut world, seed);
    }
}

#[test]
fn nobody_answers_while_a_new_primary_takes_over() {
    for seed in seeds(20) {
        let (mut world, _, [one, other]) = world(seed);
        world.hold_up_others(other, 1500);
        world.move_primary(one);
        world.run_until(700, |_| false);
        assert!(!world.meta.config().activated, "seed {seed}: the new primary stands still");
        let response = world.read_at(other, INODE, ANY);
        assert!(is_left_to_the_primary(&response), "seed {seed}: {response:?}");
        world.run_until(10_000, |world| world.meta.is_healthy());
        world.run_until(1000, |_| false);
        assert!(answered(&world.read_at(other, INODE, ANY)).is_some(), "seed {seed}: it is over");
        check(&mut world, seed);
    }
}

#[test]
fn a_member_that_may_have_lost_something_answers_nothing_before_it_is_certain() {
    for seed in seeds(20) {
        let (mut world, _, [one, _]) = world(seed);
        world.stop(one, true, Some(20));
        let mut met = 0;
        let began = world.now;
        for ms in 1..1500 {
            let left = (began + ms).saturating_sub(world.now);
            world.run_until(left, |_| false);
            let certain = world.meta.config().certain().any(|member| member.server == one);
            if !certain {
                met += 1;
                let response = world.read_at(one, INODE, ANY);
                assert_eq!(answered(&response), None, "seed {seed}: {response:?}");
            }
        }
        assert!(met > 0, "seed {seed}: it was certain all the time");
        assert!(answered(&world.read_at(one, INODE, ANY)).is_some(), "seed {seed}: it is caught up");
        check(&mut world, seed);
    }
}

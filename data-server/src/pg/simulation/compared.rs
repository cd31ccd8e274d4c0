//! A backfill sends only the objects that differ.

use protocol::DataServerId;

use super::lost::KEY;
use super::moments::miss_an_object;
use super::reads::{INODE, world};
use super::store::Spoil;
use super::world::World;
use super::{check, seeds, settle};
use crate::store::ObjectKey;

const FIRST: u64 = INODE + 10;
const OBJECTS: u64 = 60;

fn key(number: u64) -> ObjectKey {
    ObjectKey { inode: FIRST + number, ..KEY }
}

/// A group with many objects. One member has all of them on its disk, and has stopped.
fn world_with_absent_member(seed: u64, loses_power: bool) -> (World, DataServerId) {
    let (mut world, _, [absent, _]) = world(seed);
    for number in 0..OBJECTS {
        world.write_known(FIRST + number, 10 + number);
        world.run_until(100, |_| false);
    }
    world.run_until(5_000, |_| false);
    world.store(absent).set_durable(u64::MAX);
    world.stop(absent, loses_power, Some(60_000));
    assert!(world.run_until(20_000, |world| world.meta.config().member(absent).is_none()), "seed {seed}");
    (world, absent)
}

/// Changes the first object more often than the log remembers. Returns how many objects the member is then sent.
fn copied_after_many_writes(world: &mut World, seed: u64) -> u64 {
    for number in 0..2 * world.log_max as u64 {
        world.write_filled(FIRST, 1000 + number, number as u8);
        world.run_until(100, |_| false);
    }
    let before = world.copied;
    assert!(world.run_until(600_000, |world| world.meta.is_healthy()), "seed {seed}\n{}", world.describe());
    assert_eq!(world.divergence(), None, "seed {seed}");
    check(world, seed);
    world.copied - before
}

#[test]
fn a_member_that_was_away_gets_what_has_changed() {
    for seed in seeds(6) {
        let (mut world, _) = world_with_absent_member(seed, seed % 2 == 0);
        world.write_filled(FIRST + 20, 500, 7);
        world.write_known(FIRST + OBJECTS, 501);
        (25..45).chain([50]).for_each(|number| world.cut_to_nothing(FIRST + number));
        assert_eq!(copied_after_many_writes(&mut world, seed), 3, "seed {seed}");
        settle(&mut world, seed);
    }
}

#[test]
fn equal_versions_prove_nothing() {
    for seed in seeds(3) {
        let (mut world, absent) = world_with_absent_member(seed, true);
        world.store(absent).spoil(key(5), Spoil::Alter);
        world.store(absent).spoil(key(6), Spoil::Lose);
        world.store(absent).spoil(ObjectKey { chunk: 1, ..key(40) }, Spoil::Invent);
        assert_eq!(copied_after_many_writes(&mut world, seed), 3, "seed {seed}");
    }
}

#[test]
fn an_object_that_the_member_has_given_up_is_sent() {
    for seed in seeds(3) {
        let (mut world, absent) = world_with_absent_member(seed, false);
        world.store(absent).damaged.insert((KEY, 0));
        miss_an_object(world.store(absent));
        assert_eq!(copied_after_many_writes(&mut world, seed), 2, "seed {seed}");
        assert!(world.damaged(absent).is_empty(), "seed {seed}");
    }
}

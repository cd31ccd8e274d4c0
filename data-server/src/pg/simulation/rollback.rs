//! A write that was never acknowledged is corrupt on the primary, and the only other member lacks it.
//! Its payload is gone, so it cannot be [replayed](super::replay).

use protocol::DataServerId;
use protocol::data::DataError;

use super::lost::{KEY, SIZE, await_promotion, await_repair, promoted, with_large_object};
use super::reads::{ANY, INODE};
use super::world::World;
use super::{check, seeds};
use crate::store::ObjectKey;

/// The group is down to its primary and one member, which have synced.
pub(super) fn with_two_members(seed: u64) -> (World, DataServerId, [DataServerId; 2]) {
    let (mut world, primary, [member, dropped]) = with_large_object(seed);
    world.stop(dropped, false, None);
    assert!(world.run_until(10_000, |world| world.meta.config().member(dropped).is_none()), "seed {seed}");
    world.run_until(2000, |_| false);
    world.sync(primary, world.end(primary));
    world.run_until(500, |_| false);
    (world, primary, [member, dropped])
}

fn write_and_rot(world: &mut World, primary: DataServerId, rotten_block: u64) {
    world.write_range(INODE, 9, 0..8, 7);
    world.forget_payloads(primary);
    world.store(primary).damaged.insert((KEY, rotten_block));
}

fn assert_rolled_back(world: &World, server: DataServerId, seed: u64) {
    assert_eq!(world.known(server, INODE..INODE + 1)[&KEY].data, [5; SIZE as usize], "seed {seed}");
}

#[test]
fn the_member_is_awaited_however_long_it_is_away() {
    for seed in seeds(5) {
        let (mut world, primary, [away, dropped]) = with_two_members(seed);
        world.stop(away, false, Some(120_000));
        write_and_rot(&mut world, primary, 0);
        if seed % 2 == 1 {
            world.take_over_without(away);
        }
        world.destroy(dropped);
        assert!(!world.run_until(110_000, |world| !promoted(world).is_empty()), "seed {seed}");
        assert_eq!(world.known(DataServerId(3), INODE + 1..INODE + 2).len(), 1, "the rest is copied");
        let at_once = world.read_first(primary, INODE, 8, ANY);
        world.run_until(1000, |_| false);
        let read = world.late_answer().unwrap_or(at_once);
        assert!(matches!(read, Err(DataError::Unavailable(_))), "seed {seed}: {read:?}");
        await_repair(&mut world, 100_000, seed);
        assert_rolled_back(&world, primary, seed);
    }
}

#[test]
fn declaring_the_member_lost_ends_the_wait() {
    let (mut world, primary, [away, dropped]) = with_two_members(0);
    world.stop(away, false, None);
    write_and_rot(&mut world, primary, 0);
    world.destroy(dropped);
    assert!(!world.run_until(60_000, |world| !promoted(world).is_empty()));
    world.destroy(away);
    await_promotion(&mut world, 0);
}

#[test]
fn rot_beside_the_write_is_no_reason_to_wait() {
    for seed in seeds(4) {
        let (mut world, primary, [away, dropped]) = with_two_members(seed);
        world.stop(away, false, None);
        write_and_rot(&mut world, primary, 1);
        if seed % 2 == 1 {
            world.take_over_without(away);
        }
        world.destroy(dropped);
        await_promotion(&mut world, seed);
    }
}

#[test]
fn the_member_is_awaited_while_it_reaches_only_the_primary() {
    for seed in seeds(5) {
        let (mut world, primary, [away, dropped]) = with_two_members(seed);
        world.isolate(away, 60_000);
        world.silence(primary, away, 5000);
        write_and_rot(&mut world, primary, 0);
        world.take_over_without(away);
        world.destroy(dropped);
        await_repair(&mut world, 200_000, seed);
        assert_rolled_back(&world, primary, seed);
    }
}

#[test]
fn a_group_that_has_lost_other_blocks_rolls_back_too() {
    for seed in seeds(5) {
        let (mut world, primary, others) = with_large_object(seed);
        let lost = (ObjectKey { inode: INODE + 1, ..KEY }, 0);
        world.store(primary).damaged.insert(lost);
        others.into_iter().for_each(|other| world.destroy(other));
        let away = await_promotion(&mut world, seed);
        for other in world.ids() {
            world.silence(primary, other, 3000);
        }
        write_and_rot(&mut world, primary, 0);
        world.take_over_without(away);
        let is_repaired = |world: &World| *world.damaged(primary) == [lost].into();
        assert!(world.run_until(60_000, is_repaired), "seed {seed}\n{}", world.describe());
        world.run_until(10_000, |_| false);
        assert_rolled_back(&world, primary, seed);
    }
}

/// The write may have been acknowledged, so the member's older bytes must not come back.
#[test]
fn a_member_that_lost_power_is_filled() {
    for seed in seeds(5) {
        let (mut world, primary, [away, _]) = with_two_members(seed);
        world.stop(away, true, Some(200));
        write_and_rot(&mut world, primary, 0);
        assert!(world.run_until(5000, |world| world.meta.config().certain().count() == 1), "seed {seed}");
        assert!(world.run_until(30_000, |world| world.meta.config().certain().count() == 2), "seed {seed}");
        assert!(world.damaged(away).contains(&(KEY, 0)), "seed {seed}");
        assert_eq!(world.store(away).older_blocks, [((KEY, 0), vec![5; 4096].into())].into(), "seed {seed}");
        check(&mut world, seed);
    }
}

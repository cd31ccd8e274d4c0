//! Backfills from a primary with corrupt blocks, one rule per test.

use std::collections::BTreeSet;

use protocol::DataServerId;
use protocol::data::DataError;

use super::reads::{ANY, INODE, world};
use super::world::{PG, World};
use super::{check, seeds, settle};
use crate::store::{BLOCK_BYTES, ObjectKey};

pub(super) const KEY: ObjectKey = ObjectKey { pg: PG.to_u64(), inode: INODE, chunk: 0 };
/// Of the object: three blocks, the last one in part.
pub(super) const SIZE: u64 = 2 * BLOCK_BYTES as u64 + 100;

pub(super) fn with_large_object(seed: u64) -> (World, DataServerId, [DataServerId; 2]) {
    let (mut world, primary, others) = world(seed);
    // A piece has a few bytes here, and costs a block.
    world.recovery_credit = 100_000;
    world.write_range(INODE, 8, 0..SIZE, 5);
    world.run_until(1000, |_| false);
    (world, primary, others)
}

/// Damages any of the object's blocks, and at least one.
fn rot(world: &mut World, server: DataServerId, seed: u64) -> BTreeSet<(ObjectKey, u64)> {
    let blocks = (0..3).filter(|block| (seed % 7 + 1) >> block & 1 == 1);
    world.store(server).damaged.extend(blocks.map(|block| (KEY, block)));
    world.damaged(server).clone()
}

/// The certain members that have replaced one of the first three servers.
pub(super) fn promoted(world: &World) -> Vec<DataServerId> {
    world.meta.config().certain().map(|member| member.server).filter(|server| server.0 >= 3).collect()
}

pub(super) fn await_promotion(world: &mut World, seed: u64) -> DataServerId {
    assert!(
        world.run_until(100_000, |world| !promoted(world).is_empty()),
        "seed {seed}\n{}",
        world.describe()
    );
    world.run_until(5000, |_| false);
    promoted(world)[0]
}

pub(super) fn await_repair(world: &mut World, limit_ms: u64, seed: u64) {
    let is_repaired =
        |world: &World| world.meta.is_healthy() && world.ids().iter().all(|id| world.damaged(*id).is_empty());
    assert!(world.run_until(limit_ms, is_repaired), "seed {seed}\n{}", world.describe());
    settle(world, seed);
}

#[test]
fn rot_in_the_last_replica_costs_only_its_blocks() {
    for seed in seeds(14) {
        let (mut world, primary, others) = with_large_object(seed);
        let rotten = rot(&mut world, primary, seed);
        others.into_iter().for_each(|other| world.destroy(other));
        let fresh = await_promotion(&mut world, seed);
        world.write_known(INODE + 2, 9);
        let written = world.end(primary);
        world.sync(primary, written);
        world.run_until(1000, World::has_late_answer);
        assert!(matches!(world.late_answer(), Some(Ok(_))), "seed {seed}\n{}", world.describe());
        let copy = world.known(fresh, INODE..INODE + 3);
        assert_eq!((copy.len(), world.damaged(fresh)), (3, &rotten), "seed {seed}");
        assert_eq!(copy, world.known(primary, INODE..INODE + 3), "seed {seed}");

        world.move_primary(fresh);
        world.run_until(10_000, |_| false);
        let at_once = world.read_first(fresh, INODE, SIZE as u32, ANY);
        world.run_until(1000, |_| false);
        let read = world.late_answer().unwrap_or(at_once);
        assert!(matches!(read, Err(DataError::Corrupt(_))), "seed {seed}: {read:?}");
        assert_eq!(promoted(&world), [fresh], "seed {seed}: the group stays below its size");
        world.write_range(INODE, 10, 0..SIZE, 6);
        await_repair(&mut world, 100_000, seed);
    }
}

#[test]
fn a_server_that_returns_repairs_the_blocks_that_were_copied_as_lost() {
    for seed in seeds(14) {
        let (mut world, primary, [away, other]) = with_large_object(seed);
        let rotten = rot(&mut world, primary, seed);
        world.stop(other, false, None);
        world.run_until(10_000, |world| world.meta.config().member(other).is_none());
        world.stop(away, false, Some(120_000));
        world.destroy(other);
        assert!(
            !world.run_until(10_000, |world| !promoted(world).is_empty()),
            "seed {seed}: a restart is awaited"
        );
        assert!(world.store(primary).corrupt_reads < 20, "seed {seed}: the bad disk is read again and again");
        let fresh = await_promotion(&mut world, seed);
        assert_eq!((world.damaged(fresh), world.meta.config().member(away)), (&rotten, None), "seed {seed}");
        // Each remembers what it lacks.
        world.stop([primary, fresh][seed as usize % 2], false, Some(100));
        await_repair(&mut world, 200_000, seed);
        assert_eq!(world.known(fresh, INODE..INODE + 1)[&KEY].data, [5; SIZE as usize], "seed {seed}");
    }
}

/// With all its members back, the group would have a returning server delete the last valid bytes.
#[test]
fn members_that_take_turns_do_not_complete_a_group_with_lost_blocks() {
    for seed in seeds(7) {
        let (mut world, primary, others) = with_large_object(seed);
        rot(&mut world, primary, seed);
        others.into_iter().for_each(|other| world.destroy(other));
        let first = await_promotion(&mut world, seed);
        world.stop(first, false, Some(80_000));
        let is_replaced = |world: &World| world.meta.config().member(first).is_none();
        assert!(world.run_until(80_000, is_replaced), "seed {seed}\n{}", world.describe());
        assert!(!world.run_until(100_000, |world| promoted(world).len() > 1), "seed {seed}");
        assert!(world.meta.config().member(first).is_some(), "seed {seed}: it is back");
        check(&mut world, seed);
    }
}

/// The member has missed writes to the object, or a truncation of its file.
#[test]
fn a_fill_does_not_replace_the_last_valid_bytes() {
    for seed in seeds(10) {
        let (mut world, primary, [away, other]) = with_large_object(seed);
        world.stop(away, false, Some(15_000));
        assert!(world.run_until(10_000, |world| world.meta.config().member(away).is_none()), "seed {seed}");
        for number in 9..19 {
            world.run_until(300, |_| false);
            world.write_range(INODE + seed % 2, number, 0..8, 7);
        }
        if seed % 2 == 1 {
            world.cut_to(INODE, SIZE - 1);
        }
        world.run_until(300, |_| false);
        for server in [primary, other] {
            world.store(server).damaged.insert((KEY, 1));
        }
        let is_repaired = |world: &World| world.meta.is_healthy() && world.damaged(primary).is_empty();
        assert!(world.run_until(60_000, is_repaired), "seed {seed}\n{}", world.describe());
        check(&mut world, seed);
    }
}

#[test]
fn a_range_is_repaired_from_copies_that_have_other_corrupt_blocks() {
    for seed in seeds(5) {
        let (mut world, primary, [one, other]) = with_large_object(seed);
        for (block, server) in (0..).zip([primary, one, other]) {
            world.store(server).damaged.insert((KEY, block));
        }
        assert!(world.read_first(primary, INODE, SIZE as u32, ANY).is_err(), "seed {seed}: it waits");
        world.run_until(1000, |_| false);
        let read = world.late_answer();
        assert!(matches!(read, Some(Ok(_))), "seed {seed}: {read:?}");
    }
}

/// The member that has the bytes may have another corrupt block.
#[test]
fn an_answer_that_is_damaged_on_its_way_is_asked_for_again() {
    for seed in seeds(6) {
        let (mut world, primary, [one, other]) = with_large_object(seed);
        for server in [primary, one] {
            world.store(server).damaged.insert((KEY, 0));
        }
        world.store(other).damaged.extend((seed % 2 == 1).then_some((KEY, 2)));
        world.garbled_answers = 3;
        assert!(world.read_first(primary, INODE, SIZE as u32, ANY).is_err(), "seed {seed}: it waits");
        world.run_until(5000, |_| false);
        let read = world.late_answer();
        assert!(matches!(read, Some(Ok(_))), "seed {seed}: {read:?}");
    }
}

#[test]
fn answers_that_stay_damaged_fail_the_read_and_give_up_no_block() {
    let (mut world, primary, _) = with_large_object(0);
    world.store(primary).damaged.insert((KEY, 0));
    world.garbled_answers = u32::MAX;
    assert!(world.read_first(primary, INODE, SIZE as u32, ANY).is_err(), "it waits");
    world.run_until(10_000, |_| false);
    assert!(matches!(world.late_answer(), Some(Err(DataError::Corrupt(_)))));
    world.garbled_answers = 0;
    await_repair(&mut world, 5000, 0);
}

#[test]
fn a_block_that_rots_during_its_backfill_is_repaired_from_the_old_copy() {
    for seed in seeds(6) {
        let (mut world, primary, [away, other]) = with_large_object(seed);
        world.stop(away, false, Some(15_000));
        assert!(world.run_until(10_000, |world| world.meta.config().member(away).is_none()), "seed {seed}");
        for number in 9..19 {
            world.run_until(300, |_| false);
            world.write_range(INODE, number, 0..8, 7);
        }
        let has_first_piece = |world: &World| world.known(away, INODE..INODE + 1)[&KEY].data[0] == 7;
        assert!(world.run_until(30_000, has_first_piece), "seed {seed}\n{}", world.describe());
        for server in [primary, other] {
            world.store(server).damaged.insert((KEY, 2));
        }
        let is_repaired = |world: &World| world.meta.is_healthy() && world.damaged(primary).is_empty();
        assert!(world.run_until(60_000, is_repaired), "seed {seed}\n{}", world.describe());
        check(&mut world, seed);
    }
}

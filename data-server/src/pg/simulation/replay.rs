//! A write is corrupt on the primary, and no member can roll it back: it is replayed, or its client gets an error.

use std::ops::Range;

use protocol::DataServerId;
use protocol::data::{DataError, DataResponse};
use protocol::replication::Position;

use super::lost::{KEY, SIZE, await_promotion};
use super::reads::INODE;
use super::rollback::with_two_members;
use super::world::World;
use super::{check, seeds};
use crate::store::ObjectKey;

/// The request number of that write.
const WRITE: u64 = 20;

fn is_final(answer: &DataResponse) -> bool {
    !matches!(answer, Err(DataError::Unavailable(_) | DataError::NotPrimary { .. }))
}

fn write_and_rot(world: &mut World, primary: DataServerId, range: Range<u64>) {
    world.write_range(INODE, WRITE, range, 7);
    world.store(primary).damaged.insert((KEY, 0));
}

/// Retries the write as a client does.
fn finish_write(world: &mut World, range: Range<u64>) -> DataResponse {
    for _ in 0..2000 {
        match world.answer_to_write(WRITE) {
            Some(answer) if is_final(&answer) => return answer,
            Some(_) => world.write_range(INODE, WRITE, range.clone(), 7),
            None => {}
        }
        world.run_until(200, |_| false);
    }
    panic!("the write hangs\n{}", world.describe());
}

fn finish_sync(world: &mut World, server: DataServerId, written: Position) -> DataResponse {
    for _ in 0..2000 {
        let answer = world.sync(server, written).or_else(|| {
            world.run_until(100_000, World::has_late_answer);
            world.late_answer()
        });
        if let Some(answer) = answer.filter(is_final) {
            return answer;
        }
        world.run_until(200, |_| false);
    }
    panic!("the sync hangs\n{}", world.describe());
}

fn assert_written(world: &mut World, servers: [DataServerId; 2], length: usize, seed: u64) {
    let expected = [vec![7; length], vec![5; SIZE as usize - length]].concat();
    let has_it = |world: &World, server: DataServerId| {
        world.damaged(server).is_empty() && world.known(server, INODE..INODE + 1)[&KEY].data == expected
    };
    let all_have_it = |world: &World| servers.into_iter().all(|server| has_it(world, server));
    assert!(world.run_until(30_000, all_have_it), "seed {seed}\n{}", world.describe());
    check(world, seed);
}

#[test]
fn the_block_is_rebuilt_from_a_member_that_lost_power() {
    for seed in seeds(5) {
        let (mut world, primary, [away, _]) = with_two_members(seed);
        world.stop(away, true, Some(200));
        write_and_rot(&mut world, primary, 0..8);
        assert_written(&mut world, [primary, away], 8, seed);
        assert!(finish_write(&mut world, 0..8).is_ok(), "seed {seed}");
    }
}

#[test]
fn the_block_is_rebuilt_from_an_incomplete_member_or_saved_there() {
    for seed in seeds(6) {
        let (mut world, primary, [member, _]) = with_two_members(seed);
        world.store(member).damaged.insert((ObjectKey { inode: INODE + 1, ..KEY }, 0));
        world.silence(member, primary, 3000);
        world.write_range(INODE + 1, 9, 1..2, 6);
        world.run_until(500, |_| false);
        assert!(
            world.store(member).is_incomplete([super::world::PG].into_iter()),
            "seed {seed}\n{}",
            world.describe()
        );
        world.silence(primary, member, 2500);
        write_and_rot(&mut world, primary, 0..8);
        if seed % 2 == 0 {
            assert_written(&mut world, [primary, member], 8, seed);
        } else {
            world.forget_payloads(primary);
            assert!(matches!(finish_write(&mut world, 0..8), Err(DataError::Corrupt(_))), "seed {seed}");
            assert_eq!(world.store(member).older_blocks[&(KEY, 0)], vec![5; 4096], "seed {seed}");
        }
    }
}

#[test]
fn a_whole_block_is_rebuilt_without_a_member() {
    for seed in seeds(4) {
        let (mut world, primary, others) = with_two_members(seed);
        world.stop(others[0], false, None);
        write_and_rot(&mut world, primary, 0..4096);
        if seed % 2 == 1 {
            // Only the retry has the payload.
            world.forget_payloads(primary);
            world.write_range(INODE, WRITE, 0..4096, 7);
        }
        others.into_iter().for_each(|other| world.destroy(other));
        let fresh = await_promotion(&mut world, seed);
        assert!(finish_write(&mut world, 0..4096).is_ok(), "seed {seed}");
        assert_written(&mut world, [primary, fresh], 4096, seed);
    }
}

#[test]
fn a_write_whose_block_is_lost_fails() {
    for seed in seeds(6) {
        let (mut world, primary, others) = with_two_members(seed);
        world.stop(others[0], false, None);
        write_and_rot(&mut world, primary, 0..8);
        others.into_iter().for_each(|other| world.destroy(other));
        if seed % 2 == 1 {
            let fresh = await_promotion(&mut world, seed);
            world.move_primary(fresh);
        }
        let answer = finish_write(&mut world, 0..8);
        assert!(matches!(answer, Err(DataError::Corrupt(_))), "seed {seed}: {answer:?}");
    }
}

#[test]
fn the_sync_of_a_write_whose_block_is_lost_fails() {
    for seed in seeds(6) {
        let (mut world, mut primary, others) = with_two_members(seed);
        write_and_rot(&mut world, primary, 0..8);
        assert!(finish_write(&mut world, 0..8).is_ok(), "seed {seed}");
        let written = world.end(primary);
        // So many push it out of the log.
        for number in 100..if seed % 4 < 2 { 100 } else { 400 } {
            world.write_known(INODE + 1, number);
            world.run_until(200, |_| false);
        }
        others.into_iter().for_each(|other| world.destroy(other));
        if seed % 2 == 1 {
            primary = await_promotion(&mut world, seed);
            world.stop(primary, false, Some(100));
            world.run_until(10_000, |_| false);
            world.move_primary(primary);
        }
        let answer = finish_sync(&mut world, primary, written);
        assert_eq!(answer, Err(DataError::LostWrites), "seed {seed}\n{}", world.describe());
        await_promotion(&mut world, seed);
        world.write_known(INODE + 2, WRITE + 1);
        let written = world.end(primary);
        assert!(finish_sync(&mut world, primary, written).is_ok(), "seed {seed}");
    }
}

#[test]
fn a_pending_write_that_is_lost_fails_no_sync_of_other_writes() {
    let (mut world, primary, others) = with_two_members(0);
    world.stop(others[0], false, None);
    write_and_rot(&mut world, primary, 0..8);
    world.write_known(INODE + 2, WRITE + 1);
    let written = world.end(primary);
    others.into_iter().for_each(|other| world.destroy(other));
    await_promotion(&mut world, 0);
    assert!(finish_sync(&mut world, primary, written).is_ok());
}

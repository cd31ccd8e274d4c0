//! Unequal disks that fill up. The model of space has to keep its promises.

use super::super::store::RATIOS;
use super::*;
use protocol::space::{Growth, Usage};

/// Each code's fragments of so many bytes are multiples of 64.
const BYTES: u32 = 768;
const FIRST: u64 = 1000;

/// An empty pool on disks that differ up to fourfold.
fn unequal(seed: u64) -> World {
    let (hosts, disks, code, most) =
        [(3, 1, (2, 1), 1), (3, 2, (4, 2), 2), (4, 1, (2, 1), 1), (3, 3, (4, 2), 2), (6, 1, (3, 2), 1)]
            [(seed % 5) as usize];
    let mut world = World::new(seed, hosts * disks, 2, Faults::NONE);
    world.clients.stopping = true;
    world.begin_cold(hosts, policy(Some(code), most, false));
    let size = |disk| [1, 1, 2, 4][crush::hash::hash4(seed as u32, disk, 0, 0) as usize % 4];
    let smallest = u64::from(48 * BYTES / u32::from(code.0));
    world.limit_stores(&Vec::from_iter((0..hosts * disks).map(|disk| size(disk) * smallest)), BYTES);
    // Only the lack of space makes these convert.
    world.cold().policy.iter_mut().for_each(|policy| policy.after_s = seed / 5 % 2 * 86_400);
    rest(&mut world, seed);
    world
}

/// Writes files of one chunk until there are so many bytes, or no room. Returns their number.
fn fill(world: &mut World, seed: u64, most: u64) -> u64 {
    let mut files = 0;
    for number in 1.. {
        world.write_range(FIRST + files, number, 0..BYTES.into(), files as u8);
        let answer = (0..1000).find_map(|_| {
            world.run_until(20, |_| false);
            world.answer_to_write(number)
        });
        match answer {
            Some(Ok(_)) => files += 1,
            Some(Err(DataError::Unavailable(_))) => {}
            Some(Err(DataError::Full)) => break,
            answer => panic!("seed {seed}: {answer:?}"),
        }
        assert!(number < 10_000, "seed {seed}: the writer waits for ever");
        if files * u64::from(BYTES) >= most {
            break;
        }
    }
    check(world, seed);
    files
}

fn verify_files(world: &mut World, seed: u64, files: u64) {
    for file in 0..files {
        let crc = read_checksum(world, seed, FIRST + file, BYTES);
        assert_eq!(crc, Ok(crc32c(&[file as u8; BYTES as usize])), "seed {seed}: file {file}");
    }
    for id in world.ids() {
        assert_eq!(world.store(id).overflows, 0, "seed {seed}: server {id}");
    }
}

#[test]
fn one_writer_fills_what_the_model_announces() {
    for seed in seeds(10) {
        let mut world = unequal(seed);
        let announced = world.space_model().holds(&world.form(), &Usage::default()).expect("it has places");
        let files = fill(&mut world, seed, u64::MAX);
        let share = (files * u64::from(BYTES)) as f64 / announced as f64;
        assert!(share >= 0.85, "seed {seed}: {share:.2} of {announced}");
        verify_files(&mut world, seed, files);
    }
}

#[test]
fn a_dead_disk_is_rebuilt_if_the_model_has_room_for_it() {
    let mut rebuilt = 0;
    for seed in seeds(6).map(|seed| seed / 3 * 5 + 2 + seed % 3) {
        let mut world = unequal(seed);
        world.cold().policy.iter_mut().for_each(|policy| policy.after_s = 0);
        let announced = world.space_model().holds(&world.form(), &Usage::default()).expect("it has places");
        let files = fill(&mut world, seed, announced * (3 + seed / 5 % 5) / 10);
        let usage = Usage { fragments: rest(&mut world, seed).held, ..Usage::default() };
        let members = world.meta.config().in_sync.clone();
        let is_member = |id: &DataServerId| members.iter().any(|member| member.server == *id);
        let dead = world.ids().into_iter().find(|id| !is_member(id)).expect("there are more than three");
        let after = [("data", world.form().without(dead), &usage)];
        let has_room = world.space_model().absorbs(&Growth::new(), after).is_ok();

        world.stop(dead, true, None);
        if has_room {
            until(&mut world, seed, "the rebuild", |world| {
                world
                    .cold_report()
                    .is_some_and(|now| now.tally.degraded == 0 && !now.tally.held.contains_key(&dead))
            });
            rebuilt += 1;
        } else {
            world.run_until(20_000, |_| false);
        }
        for id in world.ids() {
            let store = world.store(id);
            let limit = RATIOS.full_at(store.capacity.expect("it has one")) + u64::from(BYTES);
            assert!(store.used() < limit, "seed {seed}: the rebuild has filled server {id}");
        }
        verify_files(&mut world, seed, files);
    }
    assert_happened(rebuilt, "had the model room for a dead disk");
}

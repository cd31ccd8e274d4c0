//! Cold data on disks that are running out of space.

use super::*;

fn holds(world: &World, server: DataServerId) -> bool {
    !world.fragments_on(server).is_empty()
}

#[test]
fn a_rebuild_passes_a_disk_that_refuses_it() {
    for seed in seeds(8) {
        // Servers 0 and 4 share a host.
        let mut world = coded(seed, (4, 2, (2, 2), 1, (0, 0)), 0);
        let dead =
            [0, 4].map(DataServerId).into_iter().find(|id| holds(&world, *id)).expect("each host has one");
        let small = DataServerId(4 - dead.0);
        // A conversion that the members have not heard of would be repeated, and may pass the limit.
        world.run_until(1000, |_| false);
        let before = world.fragments_on(small);
        world.store(small).room = Room::Little;
        world.cold().knows_room = seed.is_multiple_of(2);
        world.stop(dead, true, None);
        until(&mut world, seed, "the rebuild", |world| {
            world
                .cold_report()
                .is_some_and(|now| now.tally.degraded == 0 && !now.tally.held.contains_key(&dead))
        });
        assert!(world.fragments_on(small).iter().all(|id| before.contains(id)), "seed {seed}");
        read_all(&mut world, seed);
    }
}

#[test]
fn only_a_stripe_without_a_spare_fragment_passes_the_backfill_limit() {
    for seed in seeds(4) {
        let mut world = coded(seed, (4, 1, (2, 1), 1, (0, 0)), 0);
        let members = Vec::from_iter(world.meta.config().in_sync.iter().map(|member| member.server));
        let leaving = (0..4).map(DataServerId).find(|id| !members.contains(id)).expect("there are four");
        let before = rest(&mut world, seed).held;
        members.iter().for_each(|id| world.store(*id).room = Room::Little);
        (world.cold().knows_room, world.cold().drained) = (seed.is_multiple_of(2), Some(leaving));
        world.run_until(10_000, |_| false);
        let stays = |world: &World| world.cold_report().is_some_and(|now| now.tally.held == before);
        until(&mut world, seed, "a drain that moves nothing", stays);

        world.stop(leaving, true, None);
        until(&mut world, seed, "the rebuild", |world| {
            world
                .cold_report()
                .is_some_and(|now| now.tally.unclean == 0 && !now.tally.held.contains_key(&leaving))
        });
    }
}

#[test]
fn nearly_full_disks_convert_early_and_writes_wait_only_for_that() {
    for seed in seeds(4) {
        let mut world = quiet(seed, 3, 3);
        world.cold().policy = policy(Some((2, 1)), 1, false);
        world.cold().policy.iter_mut().for_each(|policy| policy.after_s = 86_400);
        assert_eq!(rest(&mut world, seed).coded, 0, "seed {seed}");
        if seed.is_multiple_of(2) {
            world.cold().nearly_full = Some(DataServerId(1));
        } else {
            world.fill_all_stores();
        }
        let all: u64 = KNOWN.map(|inode| contents(inode).len() as u64).sum();
        until(&mut world, seed, "the conversion", |world| {
            world.cold_report().is_some_and(|now| now.tally.coded == all)
        });

        world.fill_all_stores();
        let write = |world: &mut World, number| {
            world.write_known(KNOWN.end, number);
            world.answer_to_write(number)
        };
        let waits = write(&mut world, 1000);
        assert!(matches!(waits, Some(Err(DataError::Unavailable(_)))), "seed {seed}: {waits:?}");
        world.run_until(3000, |_| false);
        assert_eq!(write(&mut world, 1001), Some(Err(DataError::Full)), "seed {seed}");
    }
}

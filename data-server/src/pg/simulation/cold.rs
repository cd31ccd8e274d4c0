//! Worlds whose pool codes every chunk at once, while clients and snapshots use them. `world/cold/checks.rs` has the invariants.

mod filling;
mod returning;
mod space;

use super::snapshots::{end, file, go_on, verify};
use super::store::Spoil;
use super::world::{CHUNK, Faults, PG, World, policy};
use super::{assert_happened, check, everything_and_worse, read_everything, seeds, settle};
use crate::store::ObjectKey;
use protocol::DataServerId;
use protocol::cold::{Policy, Tally};
use protocol::crc32c::crc32c;
use protocol::data::{DataError, DataReply, ReadFloor};
use protocol::replication::Room;
use std::collections::BTreeMap;
use std::ops::Range;

/// Hosts, disks on each, the code, and fragments per host; then the hosts and the further disks that may be lost.
type Shape = (u32, u32, (u8, u8), u8, (u32, u32));
const SHAPES: [Shape; 7] = [
    (3, 1, (2, 1), 1, (1, 0)),
    (3, 2, (4, 2), 2, (1, 0)),
    (3, 2, (4, 2), 2, (0, 2)),
    (3, 3, (5, 4), 3, (1, 1)),
    (4, 2, (5, 3), 2, (1, 1)),
    (5, 1, (3, 2), 1, (2, 0)),
    (6, 1, (4, 2), 1, (2, 0)),
];
const KNOWN: Range<u64> = 301..304;

fn off() -> Option<Policy> {
    policy(None, 1, false)
}

#[track_caller]
fn until(world: &mut World, seed: u64, what: &str, done: impl Fn(&World) -> bool) {
    let is_done = world.run_until(400_000, done);
    check(world, seed);
    assert!(is_done, "seed {seed}: {what} does not end: {:?}\n{}", world.unrest(), world.describe());
}

#[track_caller]
fn rest(world: &mut World, seed: u64) -> Tally {
    // The next tick notices the last writes.
    world.run_until(200, |_| false);
    until(world, seed, "background work", |world| {
        world.all_are_up() && world.meta.is_healthy() && world.unrest().is_none()
    });
    world.cold_report().expect("it is at rest").tally
}

/// Everything is repaired and swept, and all copies are equal. After `off` no fragment is left.
fn finish(mut world: World, seed: u64) -> BTreeMap<&'static str, u64> {
    world.cold().drained = None;
    world.resize(3);
    verify(&mut world, seed);
    world.clients.stopping = true;
    // Some worlds backfill one object per second, and these have many.
    until(&mut world, seed, "the backfill", |world| world.meta.is_healthy());
    settle(&mut world, seed);
    for _ in 0..2 {
        world.scrub_all(true);
        until(&mut world, seed, "a scrub", |world| world.cold_report().is_some());
    }
    world.run_until(4000, |_| false);
    world.sweep_again();
    rest(&mut world, seed);
    if seed.is_multiple_of(2) {
        read_everything(&mut world, seed);
        world.cold().policy = off();
        assert_eq!(rest(&mut world, seed), Tally::default(), "seed {seed}");
    }
    let seen = world.cold().seen.clone();
    end(world, seed);
    seen
}

fn busy(seed: u64, faults: Faults) -> World {
    let (servers, hosts, code, most) =
        [(4, 4, (2, 1), 1), (6, 3, (4, 2), 2), (6, 6, (3, 2), 1), (5, 3, (2, 2), 2), (3, 3, (2, 1), 1)]
            [(seed / 2 % 5) as usize];
    let mut world = World::new(seed, servers, 3, faults);
    let choices = vec![
        policy(Some(code), most, false),
        policy(Some(code), most, true),
        policy(None, 1, true),
        policy(Some((2, 1)), 1, true),
        off(),
        None,
    ];
    world.begin_cold(hosts, choices[(seed % 7 % 3) as usize].clone());
    world.cold().choices = choices;
    world.begin_snapshots();
    file(&mut world).may_be_coded = true;
    world
}

fn through_faults(seed: u64) -> BTreeMap<&'static str, u64> {
    let every_ms = [500, 1000, 2500][(seed / 3 % 3) as usize];
    let mut world = busy(
        seed,
        Faults { every_ms, split: seed % 4 < 2, disks: seed % 3 == 1, ..everything_and_worse(seed) },
    );
    go_on(&mut world, seed, 15_000);
    finish(world, seed)
}

fn through_power_cuts(seed: u64) -> BTreeMap<&'static str, u64> {
    let mut world = busy(seed, Faults { split: true, ..Faults::NONE });
    go_on(&mut world, seed, 2500 + seed * 37 % 900);
    world.kill_all();
    go_on(&mut world, seed, 1500);
    world.grow(2);
    go_on(&mut world, seed, seed * 53 % 1500);
    let now = world.now;
    world.clients.lose_unsynced(now);
    file(&mut world).lose_unsynced();
    world.lose_all_power();
    verify(&mut world, seed);
    go_on(&mut world, seed, 1000);
    finish(world, seed)
}

#[test]
fn clients_and_snapshots_notice_no_coding_through_faults() {
    let mut all = BTreeMap::<_, u64>::new();
    seeds(200).flat_map(through_faults).for_each(|(what, count)| *all.entry(what).or_default() += count);
    println!("{all:#?}");
    for what in [
        "a segment was erasure-coded",
        "a segment was compressed",
        "a fragment was read",
        "a spoiled fragment was read",
        "bytes were promoted",
        "a write has cut a coded chunk",
        "an orphan was swept",
        "a punch was recorded",
        "a referral was followed",
        "a referral has failed",
    ] {
        assert_happened(all.get(what).copied().unwrap_or(0), what);
    }
}

#[test]
fn stripes_survive_kills_and_power_cuts_of_all_servers() {
    let coded = seeds(60).filter_map(|seed| through_power_cuts(seed).remove("a segment was erasure-coded"));
    assert_happened(coded.sum(), "was a segment coded");
}

/// A world without clients, with synced files that are not coded yet.
fn quiet(seed: u64, servers: u32, hosts: u32) -> World {
    let mut world = World::new(seed, servers, 2, Faults::NONE);
    world.clients.stopping = true;
    world.begin_cold(hosts, None);
    settle(&mut world, seed);
    KNOWN.for_each(|inode| world.write_known(inode, inode));
    settle(&mut world, seed);
    until(&mut world, seed, "writing", |world| world.end(primary(world)).sequence >= KNOWN.count() as u64);
    world.sync(primary(&world), world.end(primary(&world)));
    until(&mut world, seed, "a sync", World::has_late_answer);
    world
}

fn coded(seed: u64, (hosts, disks, code, most, _): Shape, spare_hosts: u32) -> World {
    let mut world = quiet(seed, (hosts + spare_hosts) * disks, hosts + spare_hosts);
    world.cold().policy = policy(Some(code), most, seed.is_multiple_of(2));
    assert_eq!(rest(&mut world, seed).coded, KNOWN.map(|inode| contents(inode).len() as u64).sum::<u64>());
    world
}

fn primary(world: &World) -> DataServerId {
    world.meta.config().primary.expect("the group serves")
}

fn contents(inode: u64) -> Vec<u8> {
    vec![inode as u8; CHUNK as usize - inode as usize % 7]
}

fn read_checksum(world: &mut World, seed: u64, inode: u64, length: u32) -> Result<u32, DataError> {
    until(world, seed, "a takeover", World::primary_is_quiet);
    let mut response = world.read_first(primary(world), inode, length, ReadFloor::default());
    if response == Err(DataError::Overloaded) {
        until(world, seed, "a read", World::has_late_answer);
        response = world.late_answer().expect("it has come");
    }
    let DataReply::Data { crc, .. } = response? else { panic!("seed {seed}: a read got no data") };
    Ok(crc)
}

/// Whatever it gets has the right bytes.
fn read(world: &mut World, seed: u64, inode: u64) -> Result<(), DataError> {
    let crc = read_checksum(world, seed, inode, CHUNK)?;
    assert_eq!(crc, crc32c(&contents(inode)), "seed {seed}: wrong bytes in {inode}");
    Ok(())
}

#[track_caller]
fn read_all(world: &mut World, seed: u64) {
    for inode in KNOWN {
        assert_eq!(read(world, seed, inode), Ok(()), "seed {seed}");
    }
}

/// The sets of servers that are so many whole hosts and further disks.
fn losses((hosts, disks, .., (whole, more)): Shape) -> Vec<Vec<DataServerId>> {
    let is_lost = |set: u32, host: u32| (0..disks).all(|disk| set & 1 << (host + disk * hosts) != 0);
    let fits = |set: &u32| {
        set.count_ones() == whole * disks + more
            && (0..hosts).filter(|host| is_lost(*set, *host)).count() as u32 >= whole
    };
    (0..1 << (hosts * disks))
        .filter(fits)
        .map(|set| (0..32).filter(|id| set & 1 << id != 0).map(DataServerId).collect())
        .collect()
}

#[test]
fn every_loss_that_a_layout_allows_is_read_through_and_repaired() {
    for (seed, shape) in seeds(2).flat_map(|seed| SHAPES.map(|shape| (seed, shape))) {
        for lost in losses(shape) {
            let mut world = coded(seed, shape, 0);
            lost.iter().for_each(|id| world.destroy(*id));
            read_all(&mut world, seed);
            assert_eq!(
                Vec::from_iter(rest(&mut world, seed).spare_disks.into_keys()),
                [shape.2.1],
                "seed {seed}: {shape:?}"
            );
            read_all(&mut world, seed);
        }
    }
}

#[test]
fn a_dead_host_is_rebuilt_on_the_others_and_takes_its_share_again() {
    for (seed, shape) in seeds(2).flat_map(|seed| SHAPES.map(|shape| (seed, shape))) {
        let mut world = coded(seed, shape, 1);
        let (before, dead) = (
            rest(&mut world, seed),
            Vec::from_iter((0..shape.1).map(|disk| DataServerId(disk * (shape.0 + 1)))),
        );
        dead.iter().for_each(|id| world.stop(*id, true, Some(20_000)));
        let is_rebuilt =
            |tally: Tally| tally.unclean == 0 && dead.iter().all(|id| !tally.held.contains_key(id));
        until(&mut world, seed, "the rebuild", |world| {
            world.cold_report().is_some_and(|report| is_rebuilt(report.tally))
        });
        read_all(&mut world, seed);
        assert_eq!(rest(&mut world, seed), before, "seed {seed}");
    }
}

#[test]
fn below_k_fragments_reads_wait_or_fail_and_files_can_be_overwritten_and_deleted() {
    for seed in seeds(6) {
        let mut world = coded(seed, (7, 1, (6, 1), 1, (0, 0)), 0);
        let holders = [3, 4, 5, 6].map(DataServerId);
        let failures =
            |world: &mut World| Vec::from_iter(KNOWN.filter_map(|inode| read(world, seed, inode).err()));
        holders.iter().for_each(|id| world.stop(*id, true, Some(15_000)));
        until(&mut world, seed, "noticing", |world| {
            world.cold_report().is_some_and(|report| report.tally.unavailable > 0)
        });
        let waiting = failures(&mut world);
        assert!(
            !waiting.is_empty() && waiting.iter().all(|error| matches!(error, DataError::Unavailable(_))),
            "seed {seed}: {waiting:?}"
        );
        rest(&mut world, seed);
        read_all(&mut world, seed);

        holders.iter().for_each(|id| world.destroy(*id));
        until(&mut world, seed, "giving up", |world| {
            world.cold_report().is_some_and(|report| report.tally.held.len() == 3)
        });
        let lost = failures(&mut world);
        assert!(
            !lost.is_empty() && lost.iter().all(|error| matches!(error, DataError::Corrupt(_))),
            "seed {seed}: {lost:?}"
        );
        world.write_known(KNOWN.start, 1000);
        KNOWN.skip(1).for_each(|inode| world.cut_to_nothing(inode));
        assert_eq!(rest(&mut world, seed).coded, contents(KNOWN.start).len() as u64, "seed {seed}");
        assert_eq!(read(&mut world, seed, KNOWN.start), Ok(()), "seed {seed}");
    }
}

#[test]
fn wrong_and_missing_fragments_are_read_around_and_scrubbed() {
    for seed in seeds(6) {
        let mut world = coded(seed, SHAPES[1], 0);
        for (id, how) in [(DataServerId(1), Spoil::Alter), (DataServerId(4), Spoil::Lose)] {
            world.fragments_on(id).into_iter().for_each(|fragment| world.spoil_fragment(id, fragment, how));
        }
        read_all(&mut world, seed);
        world.scrub_all(true);
        let stripes = rest(&mut world, seed).spare_disks[&2];
        assert_eq!(
            world.scrub_record().map(|record| (record.found, record.repaired)),
            Some((2 * stripes, 2 * stripes)),
            "seed {seed}"
        );
    }
}

#[test]
fn damage_found_outside_a_scrub_is_still_counted_by_the_next_primary() {
    let counts = |world: &World| world.scrub_record().map(|record| (record.found, record.repaired));
    let members = |world: &World| Vec::from_iter(world.meta.config().in_sync.iter().map(|one| one.server));
    for (seed, is_new) in seeds(6).flat_map(|seed| [(seed, false), (seed, true)]) {
        let mut world = coded(seed, SHAPES[1], 0);
        let before = members(&world);
        let holder = (0..6).map(DataServerId).find(|id| !before.contains(id)).expect("there are six");
        let lost = world.fragments_on(holder);
        lost.iter().for_each(|fragment| world.spoil_fragment(holder, *fragment, Spoil::Lose));
        world.stop(holder, true, Some(1000));
        rest(&mut world, seed);
        let all = Some((lost.len() as u64, lost.len() as u64));
        assert_eq!(counts(&world), all, "seed {seed}");

        let mut next = *before.iter().find(|id| **id != primary(&world)).expect("there are three");
        if is_new {
            world.stop(next, true, Some(8000));
            rest(&mut world, seed);
            next = members(&world).into_iter().find(|id| !before.contains(id)).expect("it was replaced");
        }
        world.move_primary(next);
        rest(&mut world, seed);
        assert_eq!((primary(&world), counts(&world)), (next, all), "seed {seed}, new: {is_new}");
    }
}

#[test]
fn damage_found_during_a_handover_is_counted() {
    for seed in seeds(30) {
        let mut world = coded(seed, SHAPES[1], 0);
        let members = Vec::from_iter(world.meta.config().in_sync.iter().map(|one| one.server));
        let holder = (0..6).map(DataServerId).find(|id| !members.contains(id)).expect("there are six");
        let lost = world.fragments_on(holder);
        lost.iter().for_each(|fragment| world.spoil_fragment(holder, *fragment, Spoil::Lose));
        world.stop(holder, true, Some(1000));
        until(&mut world, seed, "finding", |world| world.scrub_record().is_some_and(|one| one.found > 0));
        world.move_primary(*members.iter().find(|id| **id != primary(&world)).expect("there are three"));
        rest(&mut world, seed);
        let record = world.scrub_record().expect("it is at rest");
        assert_eq!((record.found, record.repaired), (lost.len() as u64, lost.len() as u64), "seed {seed}");
    }
}

#[test]
fn a_holder_that_starts_without_its_fragments_gets_them_back() {
    for seed in seeds(2) {
        let (mut world, id) = (coded(seed, SHAPES[1], 0), DataServerId(5));
        let held = world.fragments_on(id);
        held.iter().for_each(|fragment| world.spoil_fragment(id, *fragment, Spoil::Lose));
        world.stop(id, false, Some(20));
        rest(&mut world, seed);
        assert_eq!(world.fragments_on(id).len(), held.len(), "seed {seed}");
    }
}

#[test]
fn a_scrub_finds_zeros_that_hide_coded_bytes() {
    for seed in seeds(6) {
        let mut world = coded(seed, SHAPES[0], 0);
        let key = ObjectKey { pg: PG.to_u64(), inode: KNOWN.start, chunk: 0 };
        world.store(DataServerId((seed % 3) as u32)).spoil(key, Spoil::FillHole);
        world.scrub_all(false);
        rest(&mut world, seed);
        settle(&mut world, seed);
        read_all(&mut world, seed);
    }
}

#[test]
fn compressed_data_is_degraded_until_it_has_the_copies_of_a_larger_size() {
    for seed in seeds(4) {
        let mut worlds = (seed * 100..).map(|seed| quiet(seed, 4, 4));
        let found = worlds.find_map(|mut world| world.cold().can_compress().then_some(world));
        let mut world = found.expect("the seeds have no end");
        world.resize(2);
        world.cold().policy = policy(None, 1, true);
        let before = rest(&mut world, seed);
        assert!(before.coded > 0, "seed {seed}");
        // As after a restore of metadata without the settings.
        let keeps_policy = seed.is_multiple_of(2);
        world.cold().policy.take_if(|_| !keeps_policy);
        world.resize(3);
        until(&mut world, seed, "the count", |world| {
            world.cold_report().is_some_and(|now| now.tally.degraded > 0)
        });
        let after = rest(&mut world, seed);
        assert_eq!(after.raw, if keeps_policy { before.raw / 2 * 3 } else { 0 }, "seed {seed}");
        read_all(&mut world, seed);
    }
}

#[test]
fn trims_save_coded_bytes_one_at_a_time_and_only_with_plenty_of_room() {
    for seed in seeds(4) {
        let mut world = coded(seed, SHAPES[1], 0);
        let (first, second) = (KNOWN.start, KNOWN.start + 1);
        let trim = |world: &mut World, inode| {
            until(world, seed, "a quiet primary", World::primary_is_quiet);
            world.cut_under(Some(5), inode, 0);
            world.late_answer()
        };
        let succeeds = |world: &mut World| {
            until(world, seed, "a trim", World::has_late_answer);
            assert!(matches!(world.late_answer(), Some(Ok(_))), "seed {seed}");
        };
        let server = primary(&world);
        world.store(server).room = Room::Little;
        assert_eq!(trim(&mut world, first), Some(Err(DataError::Full)), "seed {seed}");
        world.store(server).room = Room::Plenty;
        assert_eq!(trim(&mut world, first), None, "seed {seed}");
        world.cut_under(Some(5), second, 0);
        until(&mut world, seed, "a refusal", World::has_late_answer);
        assert_eq!(world.late_answer(), Some(Err(DataError::Overloaded)), "seed {seed}");
        succeeds(&mut world);
        assert_eq!(trim(&mut world, second), None, "seed {seed}");
        succeeds(&mut world);
    }
}

#[test]
fn full_stores_convert_repair_and_delete_but_promote_nothing() {
    for seed in seeds(4) {
        let mut world = quiet(seed, 6, 3);
        world.fill_all_stores();
        world.cold().policy = policy(Some((4, 2)), 2, false);
        let coded = rest(&mut world, seed).coded;
        let holder = DataServerId(4);
        world.spoil_fragment(holder, world.fragments_on(holder)[0], Spoil::Alter);
        world.scrub_all(true);
        rest(&mut world, seed);
        world.cold().policy = off();
        world.run_until(3000, |_| false);
        assert!(
            coded > 0 && world.cold_report().is_some_and(|report| report.tally.coded == coded),
            "seed {seed}"
        );
        KNOWN.for_each(|inode| world.cut_to_nothing(inode));
        assert_eq!(rest(&mut world, seed), Tally::default(), "seed {seed}");
        settle(&mut world, seed);
        assert_eq!(world.record_count(), 0, "seed {seed}");
    }
}

fn crash(world: &mut World, seed: u64, kind: u64) {
    let (leader, members) = (primary(world), world.meta.config().in_sync.clone());
    let others = Vec::from_iter(members.iter().map(|member| member.server).filter(|id| *id != leader));
    match kind {
        0 => world.lose_all_power(),
        1 => world.stop(leader, false, Some(2500)),
        // The primary leads alone and dies. A member that was away is reinstated, with its shorter log.
        _ => {
            others.iter().for_each(|id| world.cut_link(leader, *id, 6000));
            others.iter().for_each(|id| world.take_over_without(*id));
            until(world, seed, "leading alone", |world| world.meta.config().activated);
            world.stop(leader, true, Some(8000));
            until(world, seed, "a reinstatement", |world| {
                world.meta.config().primary.is_some_and(|id| id != leader)
            });
        }
    }
}

/// Encoding, moving, recoding and promoting, with one crash. Returns whether they have that many steps.
fn with_a_crash_at(seed: u64, step: u64, kind: u64) -> bool {
    let mut world = quiet(seed, 4, 4);
    world.cold().steps = (0, step);
    let changes = [
        (policy(Some((2, 1)), 1, false), None),
        (policy(Some((2, 1)), 1, false), Some(DataServerId(3))),
        (policy(None, 1, true), None),
        (off(), None),
    ];
    for (policy, drained) in changes {
        (world.cold().policy, world.cold().drained) = (policy, drained);
        if !world.run_until(60_000, |world| world.unrest().is_none()) {
            world.cold().steps.1 = u64::MAX;
            check(&mut world, seed);
            crash(&mut world, seed, kind);
            rest(&mut world, seed);
            settle(&mut world, seed);
            read_all(&mut world, seed);
            return true;
        }
    }
    false
}

#[test]
fn a_crash_after_any_step_loses_nothing_and_leaves_nothing() {
    for (seed, kind) in seeds(1).flat_map(|seed| [0, 1, 2].map(|kind| (seed, kind))) {
        let steps = (1..).take_while(|step| with_a_crash_at(seed, *step, kind)).count();
        assert!(steps > 40, "seed {seed}: only {steps} steps");
    }
}

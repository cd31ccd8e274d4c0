//! Worlds in which a [file with snapshots](super::snapshotted) is in use beside the other clients' files.

use super::snapshotted::{Counts, Mode, SnapshottedFile};
use super::world::{Faults, World};
use super::{assert_happened, check, everything_and_worse, read_everything, seeds, settle};

const SEEDS: u64 = 200;

fn begin(seed: u64, faults: Faults, for_ms: u64) -> World {
    let mut world = World::new(seed, 3 + (seed % 2) as u32, 3, faults);
    world.begin_snapshots();
    go_on(&mut world, seed, for_ms);
    world
}

pub(super) fn file(world: &mut World) -> &mut SnapshottedFile {
    world.file.as_mut().expect("this world has one")
}

pub(super) fn go_on(world: &mut World, seed: u64, for_ms: u64) {
    file(world).mode = Mode::Everything;
    world.run_until(for_ms, |_| false);
    check(world, seed);
}

fn come_to_rest(world: &mut World, seed: u64) {
    file(world).mode = Mode::Quiet;
    let is_idle = world.run_until(60_000, |world| world.file.as_ref().is_some_and(SnapshottedFile::is_idle));
    check(world, seed);
    assert!(is_idle, "seed {seed}: work on the file does not end: {:?}\n{}", world.file, world.describe());
}

/// Ends the faults, and reads all of every snapshot.
pub(super) fn verify(world: &mut World, seed: u64) {
    world.heal();
    come_to_rest(world, seed);
    file(world).check_all();
    come_to_rest(world, seed);
}

/// The snapshots are right, also after half of them are deleted, and nothing is left after the last.
pub(super) fn end(mut world: World, seed: u64) -> Counts {
    verify(&mut world, seed);
    file(&mut world).delete(|revision| revision % 2 == 0);
    verify(&mut world, seed);
    file(&mut world).delete(|_| true);
    come_to_rest(&mut world, seed);
    settle(&mut world, seed);
    assert_eq!(world.hidden_objects(), [], "seed {seed}: versions outlast their snapshots");
    read_everything(&mut world, seed);
    file(&mut world).counts
}

fn assert_all_happened(all: &[Counts]) {
    let total = |count: fn(&Counts) -> u64| all.iter().map(count).sum();
    assert_happened(total(|counts| counts.old_reads), "did a snapshot differ from its file");
    assert_happened(total(|counts| counts.trims), "was a truncation collected");
    assert_happened(total(|counts| counts.prunes), "was a snapshot reclaimed");
    assert_happened(total(|counts| counts.fences), "was a writer fenced");
}

#[test]
fn snapshots_stay_as_they_were_through_faults_and_splits() {
    let live = |seed: u64| {
        let faults = Faults { split: seed % 4 < 2, disks: seed % 3 == 1, ..everything_and_worse(seed) };
        end(begin(seed, faults, 8000), seed)
    };
    assert_all_happened(&seeds(SEEDS).map(live).collect::<Vec<_>>());
}

#[test]
fn ready_snapshots_survive_kills_and_power_cuts_of_all_servers() {
    let live = |seed: u64| {
        let mut world = begin(seed, Faults { split: true, ..Faults::NONE }, 1500 + seed % 700);
        world.kill_all();
        go_on(&mut world, seed, 1500);
        world.grow(2);
        go_on(&mut world, seed, seed % 400);
        let now = world.now;
        world.clients.lose_unsynced(now);
        file(&mut world).lose_unsynced();
        world.lose_all_power();
        verify(&mut world, seed);
        go_on(&mut world, seed, 1000);
        end(world, seed)
    };
    assert_all_happened(&seeds(SEEDS / 2).map(live).collect::<Vec<_>>());
}

#[test]
fn snapshots_are_deleted_on_full_stores() {
    let mut had_versions = 0;
    for seed in seeds(20) {
        let mut world = begin(seed, Faults::NONE, 2000);
        verify(&mut world, seed);
        settle(&mut world, seed);
        had_versions += world.hidden_objects().len() as u64;
        world.fill_all_stores();
        for last in [false, true] {
            file(&mut world).delete(|revision| last || revision % 2 == 0);
            come_to_rest(&mut world, seed);
        }
        assert_eq!(world.hidden_objects(), [], "seed {seed}");
    }
    assert_happened(had_versions, "did a chunk have versions");
}

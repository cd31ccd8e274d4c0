//! Simulation of a placement group: crashes with and without loss of unsynced writes, broken and silent
//! links, pauses, lost contact with the metadata cluster, moved primaries, fenced sessions, damaged objects,
//! busy stores, pools that get other numbers of replicas; in `split` several groups, which are split and moved, and
//! clients that learn of it late; slow, full, failing and lying disks, machines lost for good, links
//! that are silent in one direction or change bytes. Checked are
//!
//! * linearizability of every register (acknowledged writes stay, nothing is executed twice or goes back), also where
//!   members that are not primary answer reads,
//! * that a fenced session changes nothing once somebody who knows of it was answered,
//! * that nobody acknowledges while another primary serves,
//! * truncations, against a model of the file,
//! * in `snapshots`, that each shows its file as it was, and leaves nothing behind,
//! * in `cold`, all of this while chunks are erasure-coded and compressed,
//! * that what a sync was answered for is on the disk of every certain member,
//! * after the faults: the groups become whole, all copies are equal, every object is in the group that it belongs to, and nobody waits for an answer that never comes.
//!
//! One seed is one run: `SEED=17 cargo test -p data-server --lib pg::simulation` repeats one. `SEEDS=100000` runs so
//! many, `FIRST=500000` begins there.

mod absence;
mod check;
mod clients;
mod cold;
mod compared;
mod failover;
mod lost;
mod masks;
mod member;
mod meta;
mod moments;
mod pieces;
mod reads;
mod replay;
mod resumed;
mod rollback;
mod scrub;
mod snapshots;
mod snapshotted;
mod split;
mod store;
mod world;

use world::{Coverage, Faults, World};

/// Seeds per run of `scripts/test --long`: many short worlds find more than few long ones.
const SEEDS: u64 = 2000;
/// Without `SEEDS` in the environment, a test runs this many seeds and a fifth of its others.
const SEEDS_ALWAYS: u64 = 20;

fn seeds(count: u64) -> std::ops::Range<u64> {
    match std::env::var("SEED").ok().and_then(|seed| seed.parse().ok()) {
        Some(seed) => seed..seed + 1,
        None => {
            let count = std::env::var("SEEDS")
                .ok()
                .and_then(|n| n.parse().ok())
                .map_or(count.min(SEEDS_ALWAYS) + count.saturating_sub(SEEDS_ALWAYS) / 5, |n: u64| {
                    count * n / SEEDS
                });
            let first = std::env::var("FIRST").ok().and_then(|n| n.parse().ok()).unwrap_or(0);
            first..first + count
        }
    }
}

/// Fails unless the situation that a test checks has arisen. One seed that is run again need not show it.
#[track_caller]
fn assert_happened(count: u64, what: &str) {
    assert!(count > 0 || std::env::var_os("SEED").is_some(), "in no seed {what}");
}

/// Faults end: everything heals, and what the clients saw is consistent.
fn settle(world: &mut World, seed: u64) {
    world.heal();
    world.clients.stopping = true;
    let healed = world.run_until(60_000, |world| {
        world.all_are_up() && world.meta.is_healthy() && world.clients.idle() && world.primary_is_quiet()
    });
    check(world, seed);
    assert!(
        healed,
        "seed {seed}: the group does not become whole: {:?}\n{}",
        world.meta.groups,
        world.describe()
    );
    let equal = world.run_until(10_000, |world| world.divergence().is_none());
    check(world, seed);
    assert!(equal, "seed {seed}: {}\n{}", world.divergence().unwrap_or_default(), world.describe());
    let answered = world.run_until(5000, |world| world.unanswered() == 0);
    check(world, seed);
    assert!(
        answered,
        "seed {seed}: {} requests are never answered\n{}",
        world.unanswered(),
        world.describe()
    );
}

fn check(world: &mut World, seed: u64) {
    if let Some(problem) = &world.problem {
        panic!("seed {seed}: {problem}");
    }
}

fn read_everything(world: &mut World, seed: u64) {
    world.clients.revive_first();
    world.clients.stopping = true;
    for register in world.clients.all_registers() {
        let now = world.now;
        world.clients.read_register(register, now);
        world.nudge_first_client();
        let read = world.run_until(30_000, |world| world.clients.idle());
        check(world, seed);
        assert!(read, "seed {seed}: register {register:?} cannot be read");
    }
    if let Some(violation) = world.clients.violation() {
        panic!("seed {seed}: {violation}");
    }
}

fn run(seed: u64, faults: Faults, for_ms: u64) -> World {
    let servers = if seed.is_multiple_of(2) { 4 } else { 3 };
    let mut world = World::new(seed, servers, 4, faults);
    world.run_until(for_ms, |_| false);
    check(&mut world, seed);
    world
}

/// What goes wrong in the world of this seed.
fn everything(seed: u64) -> Faults {
    Faults {
        every_ms: 400,
        power_loss: true,
        damage: seed.is_multiple_of(5),
        resize: seed.is_multiple_of(3),
        ..Faults::NONE
    }
}

/// The same with worse disks and links, in a third of the worlds twice as often.
fn everything_and_worse(seed: u64) -> Faults {
    let every_ms = if seed.is_multiple_of(3) { 200 } else { 400 };
    Faults { every_ms, disks: true, ..everything(seed) }
}

/// One world from its beginning to its end. Panics if something is wrong.
fn live(seed: u64, faults: Faults) -> World {
    let mut world = run(seed, faults, 8000);
    settle(&mut world, seed);
    read_everything(&mut world, seed);
    world
}

/// Lives through the worlds of these seeds, and says what was met.
fn live_through(what: &str, seeds: impl Iterator<Item = u64>, faults: fn(u64) -> Faults) {
    let (mut done, mut faults_seen, mut worlds, mut coverage) = (0, 0, 0, Coverage::default());
    let (mut aside, mut lost, mut compared) = ((0, 0), 0, 0);
    for seed in seeds {
        let world = live(seed, faults(seed));
        done += world.clients.done();
        faults_seen += world.faults_seen;
        lost += world.lost_transactions;
        aside = (aside.0 + world.clients.aside.0, aside.1 + world.clients.aside.1);
        worlds += 1;
        compared += u64::from(world.coverage.count("Push keeps") > 0);
        coverage.add(&world.coverage);
    }
    println!(
        "{what}: {worlds} worlds, {done} operations completed, {} of them reads that members answered ({} discarded), \
         {faults_seen} faults",
        aside.0, aside.1
    );
    assert!(faults_seen > worlds && done > worlds, "too few faults or operations");
    if worlds > 1 {
        assert_happened(lost, "did a crash take a transaction back");
        println!("backfills found equal objects in {compared} worlds");
        assert_happened(compared, "did a backfill find equal objects");
    }
    assert!(aside.0 > done / 20, "members answer hardly any reads");
    println!("{} pairs of operation and phase:\n{}", coverage.len(), coverage.lines().join("\n"));
}

#[test]
fn faults_lose_nothing_and_the_group_heals() {
    live_through("faults", seeds(SEEDS), everything);
}

#[test]
fn bad_disks_and_links_lose_nothing() {
    live_through("bad disks and links", seeds(SEEDS * 3 / 4), everything_and_worse);
}

/// A long run over fresh worlds: `scripts/soak-data`. Without its settings a few.
#[test]
fn soak() {
    let number = |name: &str| std::env::var(name).ok().and_then(|value| value.parse::<u64>().ok());
    let first = number("ZABFS_SOAK_FIRST").unwrap_or(900_000);
    let end = number("ZABFS_SOAK_END").unwrap_or(first + 20);
    let seconds = number("ZABFS_SOAK_SECONDS").unwrap_or(u64::MAX);
    let begun = std::time::Instant::now();
    let mut told = 0;
    let timely = (first..end).take_while(|seed| {
        let passed = begun.elapsed().as_secs();
        if passed >= told + 60 {
            told = passed;
            println!("seed {seed} after {passed} s");
        }
        passed < seconds
    });
    live_through("soak", timely, soaking);
}

fn soaking(seed: u64) -> Faults {
    if seed.is_multiple_of(2) { everything(seed) } else { everything_and_worse(seed) }
}

#[test]
fn without_faults_nothing_waits() {
    for seed in seeds(20) {
        let mut world = run(seed, Faults::NONE, 4000);
        assert!(world.clients.done() > 60, "seed {seed}: only {} operations", world.clients.done());
        settle(&mut world, seed);
        read_everything(&mut world, seed);
    }
}

#[test]
fn all_processes_killed_at_once_lose_nothing() {
    let mut lost = 0;
    for seed in seeds(100) {
        let mut world = run(seed, Faults::NONE, 1500);
        world.kill_all();
        world.run_until(1500, |_| false);
        world.kill_all();
        settle(&mut world, seed);
        read_everything(&mut world, seed);
        lost += world.lost_transactions;
    }
    assert_happened(lost, "was a transaction in flight at the kill");
}

#[test]
fn power_lost_everywhere_keeps_what_was_synced() {
    let mut lost = 0;
    for seed in seeds(200) {
        // Some worlds had a life before it: members that were dropped, filled and promoted.
        let eventful = seed.is_multiple_of(2);
        let every_ms = if eventful { 500 } else { 0 };
        let faults = Faults { every_ms, resize: eventful, ..Faults::NONE };
        let mut world = run(seed, faults, if eventful { 6000 } else { 1500 + seed % 700 });
        let now = world.now;
        world.clients.lose_unsynced(now);
        world.lose_all_power();
        settle(&mut world, seed);
        read_everything(&mut world, seed);
        lost += world.lost_transactions;
    }
    assert_happened(lost, "did the power loss take a transaction back");
}

/// A world with few faults, or with none.
fn eventful_or_calm(seed: u64) -> World {
    let eventful = seed.is_multiple_of(2);
    let every_ms = if eventful { 500 } else { 0 };
    run(seed, Faults { every_ms, resize: eventful, ..Faults::NONE }, 1500 + seed % 3000)
}

#[test]
fn what_was_synced_survives_on_any_one_replica() {
    let mut lost = 0;
    for seed in seeds(300) {
        let mut world = eventful_or_calm(seed);
        let now = world.now;
        if !world.may_lose_all_but_one() {
            continue;
        }
        world.clients.lose_unsynced(now);
        world.lose_all_but_one();
        lost += 1;
        settle(&mut world, seed);
        read_everything(&mut world, seed);
    }
    assert_happened(lost, "was a group left with one replica that lost its power");
}

/// Each machine that is gone is declared lost some time later, one after the other.
#[test]
fn what_was_acknowledged_survives_on_the_one_machine_that_is_left() {
    let mut left = 0;
    for seed in seeds(200) {
        let mut world = eventful_or_calm(seed);
        if !world.may_lose_all_but_one() {
            continue;
        }
        world.lose_all_others();
        left += 1;
        settle(&mut world, seed);
        read_everything(&mut world, seed);
    }
    assert_happened(left, "was a group left with one machine");
}

/// The metadata cluster and the clients reach every server, but nobody reaches the primary from another.
#[test]
fn a_primary_that_no_member_hears_hands_the_group_on() {
    for seed in seeds(20) {
        let mut world = run(seed, Faults::NONE, 1500);
        let deaf = world.meta.config().primary.expect("a group that serves has a primary");
        for other in world.ids().into_iter().filter(|id| *id != deaf) {
            world.cut_link(deaf, other, 60_000);
        }
        let before = world.clients.done();
        let served = world.run_until(30_000, |world| world.clients.done() > before + 40);
        check(&mut world, seed);
        assert!(served, "seed {seed}: nothing is written any more\n{}", world.describe());
        assert_ne!(world.meta.config().primary, Some(deaf), "seed {seed}");
        settle(&mut world, seed);
        read_everything(&mut world, seed);
    }
}

#[test]
fn one_seed_is_one_run() {
    let digests = |seed| {
        let [one, other] =
            [(); 2].map(|()| live(seed, Faults { damage: true, ..everything_and_worse(seed) }));
        assert_eq!(one.digest, other.digest, "seed {seed}");
        one.digest
    };
    let different: std::collections::BTreeSet<u64> = (5..15).map(digests).collect();
    assert_eq!(different.len(), 10, "worlds differ");
}

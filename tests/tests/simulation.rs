//! A bounded run of the simulation of whole metadata clusters. `sim` lives through more and longer worlds; its
//! failures print the seed that shows them again.

use cluster_tests::sim::{self, Counts, Decided, Report, TraceMode};
use std::time::{Duration, Instant};

/// Simulated time of a world.
const WORLD_MS: u64 = 60_000;

fn live(seed: u64) -> Report {
    match sim::run(seed, WORLD_MS, None, TraceMode::Off) {
        Ok(report) => report,
        Err(failure) => {
            panic!("{failure}\nagain: sim --seed {seed} --hours {}", WORLD_MS as f64 / 3_600_000.0)
        }
    }
}

#[test]
fn one_seed_is_one_world() {
    for seed in [3, 77] {
        assert_eq!(live(seed), live(seed));
    }
    assert_ne!(live(3).digest, live(4).digest);
}

/// As many worlds as there is time for; never fewer than show that everything takes part.
#[test]
fn worlds_keep_every_promise_and_recover() {
    const ALWAYS: u64 = 12;
    let begun = Instant::now();
    let (mut total, mut decided, mut worlds) = (Counts::default(), Decided::default(), 0);
    for seed in 10_000.. {
        if worlds >= ALWAYS && begun.elapsed() > Duration::from_secs(25) {
            break;
        }
        let report = live(seed);
        worlds += 1;
        total.add(&report.counts);
        decided.linearizable += report.decided.linearizable;
        decided.undecided += report.decided.undecided;
    }
    println!("{worlds} worlds: {total:?} {decided:?}");
    // A simulation in which nothing happens proves nothing.
    assert!(total.committed >= 50 * worlds, "too few transactions: {total:?}");
    assert!(total.leaders >= 2 * worlds, "too few leaders: {total:?}");
    assert!(total.grants > 0 && total.ended > 0 && total.installs > 0, "{total:?}");
    assert!(decided.linearizable > 10 * decided.undecided, "{decided:?}");
    let mounts = total.mounts;
    assert!(mounts.calls >= 300 * worlds && mounts.orphan_reads > 0 && mounts.unknown > 0, "{mounts:?}");
    assert!(
        mounts.cache_hits > mounts.calls / 4 && mounts.invalidations > 0,
        "kernels cache too little: {mounts:?}"
    );
    assert!(mounts.batches >= 5 * worlds && mounts.recalls >= worlds, "mounts defer too little: {mounts:?}");
    assert!(mounts.cached_reads > 0 && mounts.audits > 0, "{mounts:?}");
}

fn live_with_contents(seed: u64) -> Report {
    // The length of `sim`'s default.
    sim::run_with_contents(seed, 108_000, None, TraceMode::Off)
        .unwrap_or_else(|failure| panic!("{failure}\nagain: sim --data --seed {seed}"))
}

#[test]
fn worlds_with_contents_lose_nothing_and_become_whole() {
    let reports: Vec<Report> = (0..10).map(live_with_contents).collect();
    let calls: u64 = reports.iter().map(|report| report.counts.data_calls).sum();
    assert!(calls > 10_000, "data servers answered only {calls} calls");
    assert!(reports.iter().any(|report| report.counts.member_reads > 0), "only primaries answered reads");
    assert_eq!(live_with_contents(3), reports[3], "one seed is one world");
}

#[test]
fn zookeeper_clients_keep_their_guarantees_and_recover() {
    let live = |seed| {
        sim::run_with_zookeeper(seed, WORLD_MS, None, TraceMode::Off)
            .unwrap_or_else(|failure| panic!("{failure}\nagain: sim --zookeeper --seed {seed}"))
    };
    let reports: Vec<Report> = (0..8).map(live).collect();
    let mut total = sim::ZooKeeperCounts::default();
    reports.iter().for_each(|report| total.add(&report.counts.zookeeper));
    assert!(total.replies > 5_000 && total.increments > 100 && total.events > 100, "{total:?}");
    assert!(total.resumed > 50 && total.expired > 0 && total.missed_events > 0, "{total:?}");
    assert_eq!(live(3), reports[3], "one seed is one run");
}

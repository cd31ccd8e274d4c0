//! A bounded run of the simulation of whole metadata clusters. `sim` lives through more and longer worlds; its
//! failures print the seed that shows them again.
//!
//! Every test asserts that the situations which it checks did happen. If a change of the code makes one disappear, add
//! seeds or a fault that forces it.

use std::ops::Range;

use cluster_tests::sim::{self, Counts, Decided, Failure, Report, TraceMode, Variant};
use fs_client::simulation::Race;

/// Simulated time of a world.
const WORLD_MS: u64 = 60_000;

/// Seeds that are tried for a situation before a test gives up.
const SEARCHED_SEEDS_MAX: u64 = 200;

/// The invariants of mounts that only a run with file contents can exercise.
const NEED_CONTENTS: [&str; 4] =
    ["WritesAreAtomic", "SyncedDataSurvives", "ChunkWritesHaveALease", "ChunkWritesShowTheFence"];
/// The invariants of mounts that need lost changes.
const NEED_LOSSES: [&str; 6] = [
    "NoChangeFollowsALoss",
    "CrashesLeaveAPrefix",
    "SyncedChangesSurvive",
    "SeenChangesSurvive",
    "LossesAreBounded",
    "LossesAreReported",
];

const NEED_SNAPSHOTS: [&str; 7] = [
    "SnapshotsShowOneInstant",
    "SnapshotsNeverChange",
    "CoverageIsReachability",
    "MirrorsEqualSnapshots",
    "RestoresEqualSnapshots",
    "DeletedSnapshotsAreRightOrStale",
    "SnapshotsLeaveNothing",
];

const NEED_LIBRARY: [&str; 2] = ["ObjectsChangeAtomically", "ObjectsAreFiles"];

type Run = fn(u64, u64, Variant, TraceMode) -> Result<Report, Box<Failure>>;

/// A kind of simulation run.
struct Kind {
    run: Run,
    /// Its flag of `sim`.
    flag: &'static str,
    simulated_ms: u64,
    has_library: bool,
    has_snapshots: bool,
    caching: Option<sim::Caching>,
    is_overloaded: bool,
}

const PLAIN: Kind = Kind {
    run: sim::run,
    flag: "",
    simulated_ms: WORLD_MS,
    has_library: false,
    has_snapshots: false,
    caching: None,
    is_overloaded: false,
};
const FULL: Kind = Kind { flag: " --cache full", caching: Some(sim::Caching::Full), ..PLAIN };
const LOSSES: Kind = Kind { run: sim::run_with_losses, flag: " --losses", ..PLAIN };
const ZOOKEEPER: Kind = Kind { run: sim::run_with_zookeeper, flag: " --zookeeper", ..PLAIN };
/// As long as `sim`'s default.
const CONTENTS: Kind = Kind { run: sim::run_with_contents, flag: " --data", simulated_ms: 108_000, ..PLAIN };
const SNAPSHOTS: Kind = Kind { flag: " --data --snapshots", has_snapshots: true, ..CONTENTS };
const OVERLOADED: Kind =
    Kind { flag: " --overloaded", is_overloaded: true, simulated_ms: CONTENTS.simulated_ms, ..PLAIN };

impl Kind {
    fn live(&self, seed: u64) -> Report {
        (self.run)(
            seed,
            self.simulated_ms,
            Variant {
                has_library: self.has_library,
                has_snapshots: self.has_snapshots,
                caching: self.caching,
                is_overloaded: self.is_overloaded,
            },
            TraceMode::Off,
        )
        .unwrap_or_else(|failure| {
            let hours = self.simulated_ms as f64 / 3_600_000.0;
            let library = if self.has_library { " --library" } else { "" };
            panic!("{failure}\nagain: sim{}{library} --seed {seed} --hours {hours}", self.flag)
        })
    }

    fn total(&self, seeds: Range<u64>) -> (Counts, Decided) {
        let (mut total, mut decided) = (Counts::default(), Decided::default());
        for report in seeds.map(|seed| self.live(seed)) {
            total.add(&report.counts);
            decided.linearizable += report.decided.linearizable;
            decided.undecided += report.decided.undecided;
        }
        (total, decided)
    }
}

/// The number of seeds in CI, or with `scripts/test --long`.
fn size(ci: u64, long: u64) -> u64 {
    if std::env::var("ZABFS_TEST_SIZE").is_ok_and(|size| size != "ci") { long } else { ci }
}

#[track_caller]
fn assert_exercised(total: &Counts, is_expected: impl Fn(&str) -> bool) {
    let missing: Vec<String> =
        total.exercised.missing().into_iter().filter(|name| is_expected(name)).collect();
    assert!(
        missing.is_empty(),
        "no run had a situation in which {missing:?} can fail: {:?}",
        total.exercised
    );
}

#[test]
fn one_seed_is_one_world() {
    let third = PLAIN.live(3);
    assert_eq!(third, PLAIN.live(3));
    (77..77 + size(0, 1)).for_each(|seed| assert_eq!(PLAIN.live(seed), PLAIN.live(seed)));
    assert_ne!(third.digest, PLAIN.live(4).digest);
    assert_eq!(CONTENTS.live(3), CONTENTS.live(3));
    assert_eq!(ZOOKEEPER.live(3), ZOOKEEPER.live(3));
}

#[test]
fn worlds_keep_every_promise_and_recover() {
    let worlds = size(20, 40);
    let (total, decided) = PLAIN.total(10_000..10_000 + worlds);
    // A simulation in which nothing happens proves nothing.
    assert!(total.committed >= 50 * worlds, "too few transactions: {total:?}");
    assert!(total.leaders >= 2 * worlds, "too few leaders: {total:?}");
    assert!(total.grants > 0 && total.ended > 0 && total.installs > 0, "{total:?}");
    assert!(total.archive_syncs >= worlds / 2 && total.archive_reads >= worlds, "{total:?}");
    assert!(total.resumed_transfers > 0 && total.cold_reads >= 20 * worlds, "{total:?}");
    assert!(total.changes > 0 && total.checkpoints > 0, "{total:?}");
    assert!(decided.linearizable > 10 * decided.undecided, "{decided:?}");
    let mounts = total.mounts;
    assert!(mounts.calls >= 300 * worlds && mounts.orphan_reads > 0 && mounts.unknown > 0, "{mounts:?}");
    assert!(
        mounts.cache_hits > mounts.calls / 4 && mounts.invalidations > 0,
        "kernels cache too little: {mounts:?}"
    );
    assert!(mounts.batches >= 5 * worlds && mounts.recalls >= worlds, "mounts defer too little: {mounts:?}");
    assert!(
        mounts.cached_reads > 0
            && mounts.lowered > 0
            && mounts.raised > 0
            && mounts.kept_closed_pages > 0
            && mounts.audits > 0,
        "{mounts:?}"
    );
    // One in 60 of these worlds has it, and one in six of those with only full mounts.
    assert!(
        mounts.placed_mtimes > 0 || (0..60).any(|seed| FULL.live(seed).counts.mounts.placed_mtimes > 0),
        "no mount has put an mtime in place"
    );
    assert_exercised(&total, |name| {
        ![&NEED_CONTENTS[..], &NEED_LOSSES, &NEED_SNAPSHOTS, &NEED_LIBRARY].concat().contains(&name)
    });
}

#[test]
fn mounts_that_lose_deferred_changes_keep_a_prefix_and_report_it() {
    let worlds = size(12, 40);
    let (mut total, _) = LOSSES.total(0..worlds);
    let mounts = total.mounts;
    assert!(mounts.audits >= worlds && mounts.lost >= worlds, "mounts lose too little: {mounts:?}");
    assert!(mounts.evictions > 0 && mounts.allowed > 0 && mounts.tails > 0, "{mounts:?}");
    // Some situations are so rare that the first worlds may have none.
    for seed in worlds..4 * worlds {
        if total.exercised.missing().iter().any(|name| NEED_LOSSES.contains(&name.as_str())) {
            total.add(&LOSSES.live(seed).counts);
        }
    }
    assert_exercised(&total, |name| NEED_LOSSES.contains(&name));
}

#[test]
fn worlds_with_contents_lose_nothing_and_become_whole() {
    let worlds = size(6, 10);
    let (mut total, _) = CONTENTS.total(0..worlds);
    // The first worlds may all draw other faults.
    for seed in worlds..4 * worlds {
        if total.hung_disks == 0 {
            total.add(&CONTENTS.live(seed).counts);
        }
    }
    assert!(total.data_calls > 1_000 * worlds, "data servers answered only {} calls", total.data_calls);
    assert!(total.member_reads > 0, "only primaries answered reads");
    assert!(total.mounts.staged > 0, "no file was staged: {:?}", total.mounts);
    assert!(total.power_losses > 0 && total.lost_disks > 0 && total.trims > 0, "{total:?}");
    assert!(total.hung_disks > 0, "no disk's syncs hung");
    assert_exercised(&total, |name| NEED_CONTENTS.contains(&name));
}

#[test]
fn snapshots_show_one_instant_for_good_and_leave_nothing_behind() {
    let (total, _) = SNAPSHOTS.total(0..size(4, 20));
    assert_exercised(&total, |name| NEED_SNAPSHOTS.contains(&name));
}

#[test]
fn a_library_client_keeps_the_promises_of_a_mount_although_it_drops_futures() {
    let mut total = Counts::default();
    for (kind, worlds) in [(PLAIN, size(5, 20)), (LOSSES, size(3, 20)), (CONTENTS, size(1, 6))] {
        total.add(&Kind { has_library: true, ..kind }.total(0..worlds).0);
    }
    assert!(total.mounts.library_calls > 3_000 && total.mounts.dropped_futures > 50, "{:?}", total.mounts);
    assert_exercised(&total, |name| NEED_LIBRARY.contains(&name));
    let kind = Kind { has_library: true, ..PLAIN };
    assert_eq!(kind.live(3), kind.live(3));
}

#[test]
fn zookeeper_clients_keep_their_guarantees_and_recover() {
    let (all, _) = ZOOKEEPER.total(0..8);
    let total = all.zookeeper;
    assert!(all.parts > 0 && total.dispersed >= 8 * 1_900, "{all:?}");
    assert!(total.replies > 5_000 && total.increments > 100 && total.events > 100, "{total:?}");
    assert!(
        total.resumed > 50 && total.expired > 0 && total.missed_events > 0 && total.survivors > 8,
        "{total:?}"
    );
}

/// Runs seeds from `first` on, until one has the situation. `first` is the last seed that was known to have it, so a change of
/// the code that makes it stale costs only time.
fn search(kind: &Kind, first: u64, situation: &str, has_it: impl Fn(&Counts) -> bool) {
    let found = (first..first + SEARCHED_SEEDS_MAX).find(|seed| has_it(&kind.live(*seed).counts));
    let seed = found
        .unwrap_or_else(|| panic!("no seed from {first} on has {situation}; add a workload that forces it"));
    if seed != first {
        println!("seed {first} no longer has {situation}, and {seed} does");
    }
}

/// Long runs found a bug in each of these.
#[test]
fn mounts_that_meet_rare_races_keep_every_promise() {
    for (race, first) in [
        (Race::CorrectionDuringGrowth, 0),
        (Race::DisjointInlineWrite, 1),
        (Race::FillDuringResize, 6),
        (Race::ReaderBlockedWithoutFill, 5),
        (Race::LookupAfterLastRetry, 1),
        (Race::LateRetryMeetsTwin, 1),
    ] {
        search(&OVERLOADED, first, &format!("{race:?}"), |counts| counts.races.contains(&race));
    }
}

/// Each race is met in a world where the invariant that it broke is at stake.
#[test]
fn races_of_starved_callers_break_no_invariant() {
    for (race, invariant, first) in [
        (Race::CallerOutlastsGracePeriod, "MappingsKeepTheirBytes", 0),
        (Race::OutgrownUnseenStat, "MappingsKeepTheirBytes", 0),
        (Race::RivalInView, "MappingsKeepTheirBytes", 1),
        (Race::ReadYieldsAgain, "ReadsEndWithTheFile", 49),
        (Race::SizeBesideCachedWrite, "ReadsEndWithTheFile", 1),
        (Race::ModeBesideUntakenSize, "AccessFollowsModes", 1),
    ] {
        let has_both = |counts: &Counts| counts.races.contains(&race) && is_at_stake(counts, invariant);
        search(&OVERLOADED, first, &format!("{race:?} and {invariant}"), has_both);
    }
}

fn is_at_stake(counts: &Counts, invariant: &str) -> bool {
    !counts.exercised.missing().iter().any(|name| name == invariant)
}

#[test]
fn starved_threads_uncover_nothing_stale() {
    let (total, _) = OVERLOADED.total(0..size(10, 200));
    let needed = [
        "MappingsKeepTheirBytes",
        "StatShowsGrowth",
        "AccessFollowsModes",
        "FormerOwnersChangeNothing",
        "LateTimeoutsAreRevoked",
        "RenamesCarryNoStaleName",
    ];
    assert_exercised(&total, |name| needed.contains(&name));
}

/// A primary cannot read a write that it alone has, and takes over again while the other member is away.
#[test]
fn an_unreadable_write_that_was_never_acknowledged_is_undone() {
    search(&CONTENTS, 1, "a reinstatement", |counts| counts.reinstatements > 0);
}

#[test]
fn accidents_show_no_foreign_bytes_and_their_cures_work() {
    let (total, _) = Kind { run: sim::run_with_accidents, flag: " --accidents", ..CONTENTS }.total(0..6);
    assert_eq!(total.accidents.len(), 8, "{:?}", total.accidents);
}

//! Lives through simulated worlds of whole metadata clusters, one per seed.
//!
//! ```text
//! sim --seed 42                    one world, two simulated minutes at least
//! sim --seed 42 --hours 5          the same for longer
//! sim --seeds 0..1000              many
//! sim --seeds 0..1000 --data       with real data servers and their clients
//! sim --seeds 0..1000 --zookeeper  with ZooKeeper clients
//! sim --seeds 0..1000 --losses     with mounts that often lose deferred changes
//! sim --seeds 0..1000 --accidents  with restores, rollbacks and clones
//! sim --seeds 0..1000 --cache full with this cache mode on all mounts
//! sim --seed 42 --trace            every line of what happens
//! ```

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Context;
use clap::{Parser, ValueEnum};
use cluster_tests::sim::{self, Caching, Counts, Decided, MountCounts, TraceMode};

/// Simulates whole metadata clusters from a seed: one seed is one world.
#[derive(Debug, Parser)]
#[command(name = "sim")]
struct Cli {
    /// The world
    #[arg(long, default_value_t = 0, conflicts_with = "seeds")]
    seed: u64,
    /// Several worlds, one after the other: FIRST..END, END excluded
    #[arg(long, value_name = "FIRST..END")]
    seeds: Option<String>,
    /// Simulated hours of each world
    #[arg(long, default_value_t = 0.03)]
    hours: f64,
    /// No new world begins after so many seconds of real time
    #[arg(long, value_name = "SECONDS")]
    stop_after: Option<u64>,
    /// With data servers that hold contents, and clients that read, write and sync them
    #[arg(long)]
    data: bool,
    /// With an exported directory and ZooKeeper clients
    #[arg(long, conflicts_with = "data")]
    zookeeper: bool,
    /// With full mounts that are often killed or cut off while they have deferred changes
    #[arg(long, conflicts_with_all = ["data", "zookeeper"])]
    losses: bool,
    /// With restored backups, disks that are rolled back, and cloned servers
    #[arg(long, conflicts_with_all = ["data", "zookeeper", "losses", "overloaded"])]
    accidents: bool,
    /// The cache modes of the mounts [default: chosen by the seed]
    #[arg(long)]
    cache: Option<Caching>,
    /// With a client of the library, which drops some of its futures, beside two mounts
    #[arg(long)]
    library: bool,
    /// With snapshots that are taken, read, mirrored and deleted
    #[arg(long, requires = "data")]
    snapshots: bool,
    /// Only the workloads that starve threads, again and again
    #[arg(long, conflicts_with_all = ["data", "zookeeper", "losses"])]
    overloaded: bool,
    /// Go on with the next world after a failure
    #[arg(long)]
    keep_going: bool,
    /// Print what happens
    #[arg(long)]
    trace: bool,
    /// Print which message met which phase, and how often each invariant of mounts was exercised
    #[arg(long)]
    coverage: bool,
}

fn main() -> ExitCode {
    match run(&Cli::parse()) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("sim: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(cli: &Cli) -> anyhow::Result<bool> {
    let (first, end) = match &cli.seeds {
        None => (cli.seed, cli.seed + 1),
        Some(text) => {
            let (first, end) = text.split_once("..").context("--seeds is FIRST..END, such as 0..100")?;
            (first.parse().context("the first seed")?, end.parse().context("the end of the seeds")?)
        }
    };
    let mode = if cli.trace { TraceMode::Print } else { TraceMode::Off };
    let is_one = end == first + 1;
    let (begun, cpu_begun) = (Instant::now(), cpu_time());
    let (mut total, mut decided, mut simulated_ms, mut worlds) =
        (Counts::default(), Decided::default(), 0, 0);
    let mut is_good = true;
    let (live, flag): (fn(_, _, _, _) -> _, _) = match (cli.data, cli.zookeeper) {
        (true, _) => (sim::run_with_contents, " --data"),
        (_, true) => (sim::run_with_zookeeper, " --zookeeper"),
        _ if cli.losses => (sim::run_with_losses, " --losses"),
        _ if cli.accidents => (sim::run_with_accidents, " --accidents"),
        _ => (sim::run, ""),
    };
    let cache = cli.cache.and_then(|cache| cache.to_possible_value());
    let flag = cache.map_or(flag.to_owned(), |cache| format!("{flag} --cache {}", cache.get_name()));
    let flag = if cli.library { format!("{flag} --library") } else { flag };
    let flag = if cli.snapshots { format!("{flag} --snapshots") } else { flag };
    let flag = if cli.overloaded { format!("{flag} --overloaded") } else { flag };
    for seed in first..end {
        if cli.stop_after.is_some_and(|limit| begun.elapsed() >= Duration::from_secs(limit)) {
            break;
        }
        match live(
            seed,
            (cli.hours * 3_600_000.0) as u64,
            sim::Variant {
                caching: cli.cache,
                has_library: cli.library,
                has_snapshots: cli.snapshots,
                is_overloaded: cli.overloaded,
            },
            mode,
        ) {
            Ok(report) => {
                if is_one {
                    println!("seed {seed}: digest {:016x}", report.digest);
                }
                worlds += 1;
                simulated_ms += report.simulated_ms;
                decided.linearizable += report.decided.linearizable;
                decided.undecided += report.decided.undecided;
                decided.calls += report.decided.calls;
                for race in report.counts.races.difference(&total.races).filter(|_| cli.coverage) {
                    println!("seed {seed} is the first with {race:?}");
                }
                total.add(&report.counts);
            }
            Err(failure) => {
                println!("{failure}");
                println!(
                    "again: cargo run --release -p cluster-tests --bin sim -- --seed {seed} --hours {}{flag}",
                    cli.hours
                );
                is_good = false;
                if !cli.keep_going {
                    break;
                }
            }
        }
    }
    summary(&total, decided, simulated_ms, worlds, begun.elapsed(), cpu_time().saturating_sub(cpu_begun));
    total.accidents.iter().for_each(|(accident, count)| println!("{count} times {accident}"));
    if cli.coverage {
        println!("{}\n{:?}", total.coverage.table(), total.exercised);
    }
    Ok(is_good)
}

/// Processor time of this process so far, as the kernel counts it in hundredths of a second.
fn cpu_time() -> Duration {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    // The name may hold blanks; it ends with the last parenthesis.
    let fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace().skip(11).take(2);
    Duration::from_millis(fields.filter_map(|field| field.parse::<u64>().ok()).sum::<u64>() * 10)
}

fn summary(total: &Counts, decided: Decided, simulated_ms: u64, worlds: u64, took: Duration, cpu: Duration) {
    let hours = simulated_ms as f64 / 3_600_000.0;
    let per_minute = |time: Duration| hours / (time.as_secs_f64().max(0.01) / 60.0);
    println!(
        "{worlds} worlds, {hours:.2} simulated hours in {:.1} s and {:.1} s of one core: {:.1} simulated hours per \
         minute, {:.1} per minute of the core",
        took.as_secs_f64(),
        cpu.as_secs_f64(),
        per_minute(took),
        per_minute(cpu)
    );
    println!(
        "{} events, {} faults, {} starts, {} leaders, {} proposals, {} committed, {} checkpoints, {} snapshots installed, {} changes \
         of the membership",
        total.steps,
        total.faults,
        total.boots,
        total.leaders,
        total.proposals,
        total.committed,
        total.checkpoints,
        total.installs,
        total.changes
    );
    println!(
        "{} answers, {} locks granted, {} sessions ended, {} trims; histories: {} linearizable, {} undecided, {} calls",
        total.answers,
        total.grants,
        total.ended,
        total.trims,
        decided.linearizable,
        decided.undecided,
        decided.calls
    );
    let MountCounts { calls, cache_hits, invalidations, orphan_reads, unknown, .. } = total.mounts;
    println!(
        "mounts: {calls} system calls, {cache_hits} hits in kernel caches, {invalidations} invalidations, {orphan_reads} reads of \
         unlinked files, {unknown} changes without a result"
    );
    let MountCounts { batches, tails, staged, allowed, recalls, cached_reads, audits, lost, .. } =
        total.mounts;
    println!(
        "cache=full: {batches} deferred batches, {allowed} of them below a quota, {tails} with a tail, {staged} staged files, {recalls} recalls of \
         write-behind leases, {cached_reads} reads through the page cache, {audits} private trees checked after a lost session, {lost} changes lost in them"
    );
    println!("invariants of mounts that were not exercised: {:?}", total.exercised.missing());
    if total.data_calls > 0 {
        println!(
            "{} reads, writes and syncs of blocks; members answered {} reads",
            total.data_calls, total.member_reads
        );
    }
    if total.zookeeper.replies > 0 {
        println!("{:?}", total.zookeeper);
    }
    println!("{} pairs of message and phase", total.coverage.pairs());
}

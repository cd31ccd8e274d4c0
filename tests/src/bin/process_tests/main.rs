//! The process tests: real programs and real faults on a cluster of real processes.
//!
//! Each test has a process, a directory, a network namespace and a deadline of its own. However it ends,
//! every mount below that directory is taken out of the tree and every process that it started is ended, by
//! pid. `process-tests` runs the set that CI runs; `--full` takes the sizes and durations of a soak.
//!
//! Tests run concurrently, `--jobs` at a time, except those that [`schedule`] lists.

mod appends;
mod backup;
mod balance;
mod bit_rot;
mod bounds;
mod coherence;
mod config;
mod coordination;
mod crash;
mod deferral;
mod disks;
mod failover;
mod first_day;
mod fsck;
mod growth;
mod hosts;
mod install;
mod joining;
mod load;
mod local;
mod locks;
mod maintenance;
mod membership;
mod modes;
mod monitoring;
mod mount_command;
mod onlooker;
mod pools;
mod power;
mod programs;
mod quotas;
mod recovery;
mod released;
mod scenarios;
mod scene;
mod schedule;
mod security;
mod space;
mod suites;
mod times;
mod upgrade;
mod zookeeper;

use std::fs;
use std::num::NonZeroUsize;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Context;
use clap::Parser;
use cluster_tests::harness::{Cluster, clean_up_cut_disk, detach, isolate_network, log_tails, mounts_below};
use cluster_tests::programs::kill_group;

use modes::Mode;
use scene::{PATIENCE, Scene};

/// One test, in one cache mode.
#[derive(Clone, Copy)]
struct Test {
    /// `module::what_it_shows`
    name: &'static str,
    /// Deadline in seconds: in CI's sizes, in full sizes.
    limit: (u64, u64),
    run: fn(&Scene) -> anyhow::Result<()>,
    mode: Mode,
}

impl Test {
    /// Its name in reports.
    fn label(&self) -> String {
        match self.mode {
            Mode::Strict => self.name.to_owned(),
            mode => format!("{} [{mode}]", self.name),
        }
    }

    /// Its deadline in seconds on an ordinary machine, which is also the estimate of its length.
    fn seconds(&self, cli: &Cli) -> u64 {
        if cli.full { self.limit.1 } else { self.limit.0 }
    }
}

/// Lines of each log that a failure prints.
const TAIL_LINES: usize = 40;

/// In a test's directory: why it failed, in the words of its own process.
const FAILURE: &str = "failure";

/// In a test's directory: what its process prints.
const OUTPUT: &str = "test-output";

/// Where the tests' directories go: on a disk, and short, since the path of a unix socket on a mount below
/// has at most 107 bytes.
const ROOT: &str = "/var/tmp/zabfs-tests";

/// Runs the process tests: real programs and real faults on clusters of real processes.
#[derive(Debug, Parser)]
#[command(name = "process-tests")]
struct Cli {
    /// Run only tests whose name contains one of these
    filters: Vec<String>,
    /// Only print the names
    #[arg(long)]
    list: bool,
    /// The sizes and durations of a soak instead of those of CI
    #[arg(long)]
    full: bool,
    /// Run only in this cache mode the tests that hold in it [default: all in strict, and a few in the other modes too]
    #[arg(long)]
    cache: Option<Mode>,
    /// How many tests run at once; those that need the machine to themselves always run alone
    #[arg(long, short, env = "ZABFS_TEST_JOBS", default_value = "2")]
    jobs: NonZeroUsize,
    /// Seed of every random choice
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Keep the directories of tests that pass, too
    #[arg(long)]
    keep: bool,
    /// Where the tests' directories go; without it, /var/tmp/zabfs-tests
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Run the one test of exactly this name in this process (what each test's own process is told)
    #[arg(long, hide = true)]
    only: Option<String>,
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    let tests = all();
    match &cli.only {
        Some(name) => run_here(&tests, name, &cli),
        None => run_all(&tests, &cli),
    }
}

fn all() -> Vec<Test> {
    [
        programs::TESTS,
        suites::TESTS,
        local::TESTS,
        install::TESTS,
        joining::TESTS,
        mount_command::TESTS,
        first_day::TESTS,
        coherence::TESTS,
        times::TESTS,
        appends::TESTS,
        locks::TESTS,
        scenarios::TESTS,
        config::TESTS,
        deferral::TESTS,
        quotas::TESTS,
        zookeeper::TESTS,
        coordination::TESTS,
        security::TESTS,
        bounds::TESTS,
        bit_rot::TESTS,
        crash::TESTS,
        disks::TESTS,
        maintenance::TESTS,
        upgrade::TESTS,
        growth::TESTS,
        monitoring::TESTS,
        pools::TESTS,
        balance::TESTS,
        recovery::TESTS,
        membership::TESTS,
        backup::TESTS,
        released::TESTS,
        fsck::TESTS,
        space::TESTS,
        failover::TESTS,
        power::TESTS,
    ]
    .into_iter()
    .flatten()
    .map(|(name, limit, run)| Test { name, limit: *limit, run: *run, mode: Mode::Strict })
    .collect()
}

/// A row of a module's table: name, deadlines in seconds (CI, full), the test.
type Row = (&'static str, (u64, u64), fn(&Scene) -> anyhow::Result<()>);

/// The body of a test's own process.
fn run_here(tests: &[Test], name: &str, cli: &Cli) -> ExitCode {
    let Some((test, dir)) = tests.iter().find(|test| test.name == name).zip(cli.dir.as_ref()) else {
        eprintln!("there is no test {name}, or it has no --dir");
        return ExitCode::FAILURE;
    };
    let scene = Scene::new(dir, cli.full, cli.seed).in_mode(cli.cache.unwrap_or(Mode::Strict));
    // No other test can then take one of its ports, even while the server that owns the port is down.
    match isolate_network().and_then(|()| scene.run(test.run)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let text = format!("{error:#}");
            // If it cannot be written, stderr has it still.
            let _ = fs::write(dir.join(FAILURE), &text);
            eprintln!("{text}");
            ExitCode::FAILURE
        }
    }
}

fn run_all(tests: &[Test], cli: &Cli) -> ExitCode {
    let in_modes = |test: &Test| {
        let test = *test;
        Mode::of(test.name, cli.cache).into_iter().map(move |mode| Test { mode, ..test })
    };
    let tests: Vec<Test> = tests.iter().flat_map(in_modes).collect();
    let chosen = tests.iter().enumerate().filter(|(_, test)| {
        cli.filters.is_empty() || cli.filters.iter().any(|filter| test.name.contains(filter.as_str()))
    });
    if cli.list {
        chosen.for_each(|(_, test)| println!("{}", test.label()));
        return ExitCode::SUCCESS;
    }
    let root = cli.dir.clone().unwrap_or_else(|| PathBuf::from(ROOT));
    let length = |(_, test): &(usize, &Test)| test.seconds(cli);
    let run = |(number, test)| run_and_report(test, cli, &root.join(directory_name(number, test)));
    let (alone, concurrent) = chosen.partition(|(_, test)| schedule::runs_alone(test.name));
    let mut results = schedule::longest_first(concurrent, cli.jobs, length, run);
    results.extend(schedule::longest_first(alone, NonZeroUsize::MIN, length, run));
    let passed = results.iter().filter(|result| result.is_ok()).count();
    let failed: Vec<String> = results.into_iter().filter_map(Result::err).collect();
    for failure in &failed {
        println!("failed: {failure}");
    }
    let verdict = if failed.is_empty() { "ok" } else { "FAILED" };
    println!("test result: {verdict}. {passed} passed; {} failed", failed.len());
    if failed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Runs a test, then prints its output, verdict and time in one piece. The error is its name and the cause.
fn run_and_report(test: &Test, cli: &Cli, dir: &Path) -> Result<(), String> {
    let start = Instant::now();
    let mut output = String::new();
    let result = run_guarded(test, cli, dir, &mut output);
    let alone = if schedule::runs_alone(test.name) { ", alone" } else { "" };
    // scripts/test reads the times from these lines.
    let time = format!("({:.1} s{alone})", start.elapsed().as_secs_f64());
    match &result {
        Ok(()) => println!("{output}test {} ... ok {time}", test.label()),
        Err(error) => println!("{output}test {} ... FAILED {time}\n{error:#}\n", test.label()),
    }
    result.map_err(|error| format!("{}: {}", test.label(), error.root_cause()))
}

/// Short and distinct: the test's number and module.
fn directory_name(number: usize, test: &Test) -> String {
    format!("{:02}-{}", number + 1, test.name.split("::").next().unwrap_or_default())
}

/// Runs a test in a process of its own, and leaves nothing of it behind but what it printed, in `output`.
fn run_guarded(test: &Test, cli: &Cli, dir: &Path, output: &mut String) -> anyhow::Result<()> {
    clean_up(dir)?;
    if dir.exists() {
        fs::remove_dir_all(dir).with_context(|| format!("remove {}", dir.display()))?;
    }
    fs::create_dir_all(dir).with_context(|| format!("create {}", dir.display()))?;
    let result = run_child(test, cli, dir);
    let printed = fs::read(dir.join(OUTPUT)).unwrap_or_default();
    output.extend(String::from_utf8_lossy(&printed).lines().flat_map(|line| [line, "\n"]));
    let tails = if result.is_err() { cluster_logs(dir) } else { String::new() };
    clean_up(dir)?;
    match result {
        Ok(()) => {
            if !cli.keep {
                fs::remove_dir_all(dir).with_context(|| format!("remove {}", dir.display()))?;
            }
            Ok(())
        }
        Err(error) => Err(error.context(format!("{tails}everything is kept in {}", dir.display()))),
    }
}

fn run_child(test: &Test, cli: &Cli, dir: &Path) -> anyhow::Result<()> {
    let limit = Duration::from_secs(test.seconds(cli)) * PATIENCE;
    let own = std::env::current_exe().context("find this program")?;
    let mut command = Command::new(own);
    command.args(["--only", test.name, "--seed", &cli.seed.to_string(), "--dir"]).arg(dir);
    command.args(["--cache", &test.mode.to_string()]);
    if cli.full {
        command.arg("--full");
    }
    let output = fs::File::create(dir.join(OUTPUT)).context("create the file for the test's output")?;
    command.stdin(Stdio::null()).stderr(output.try_clone().context("duplicate a descriptor")?).stdout(output);
    // A backtrace says nothing about a failure of the programs under test.
    let mut child = command.env("RUST_BACKTRACE", "0").process_group(0).spawn().context("start the test")?;
    let deadline = Instant::now() + limit;
    loop {
        if let Some(status) = child.try_wait().context("look after the test")? {
            if status.success() {
                return Ok(());
            }
            let text = fs::read_to_string(dir.join(FAILURE));
            anyhow::bail!("{}", text.unwrap_or_else(|_| format!("the test ended with {status}")));
        }
        if Instant::now() >= deadline {
            kill_group(i32::try_from(child.id()).context("a pid fits into 31 bits")?);
            anyhow::bail!("the test did not end within {limit:?}");
        }
        thread::sleep(Duration::from_millis(20));
    }
}

/// Ends every process of every cluster in `dir` and takes every mount below it out of the tree.
fn clean_up(dir: &Path) -> anyhow::Result<()> {
    for cluster in clusters(dir) {
        cluster.abandon()?;
    }
    clean_up_cut_disk(dir)?;
    for mountpoint in mounts_below(dir).into_iter().rev() {
        detach(&mountpoint)?;
    }
    Ok(())
}

fn cluster_logs(dir: &Path) -> String {
    clusters(dir).iter().map(|cluster| log_tails(&cluster.layout().logs(), TAIL_LINES)).collect()
}

fn clusters(dir: &Path) -> Vec<Cluster> {
    // A mount whose servers are gone does not even tell whether it holds a cluster.
    let mounts = mounts_below(dir);
    let entries = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut found: Vec<PathBuf> = entries.filter(|path| !mounts.contains(path)).collect();
    found.sort();
    found.iter().filter_map(|path| Cluster::open(path).ok()).collect()
}

//! Runs a test in a process, a directory and a network namespace of its own, with a deadline.
//!
//! However the test ends, every mount below that directory is taken out of the tree and every process that it started
//! is ended, by pid. A runner's timeout could not do that: it kills the process that would clean up.

use std::fs;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Context;
use cluster_tests::harness::{Cluster, clean_up_cut_disk, detach, isolate_network, log_tails, mounts_below};
use cluster_tests::programs::kill_group;

use crate::Test;
use crate::plan::Plan;
use crate::scene::{PATIENCE, Scene};

/// Lines of each log that a failure prints.
const TAIL_LINES: usize = 40;

/// In a test's directory: why it failed, in the words of its own process.
const FAILURE: &str = "failure";

/// In a test's directory: what its process prints.
const OUTPUT: &str = "test-output";

/// The first argument of a test's own process. The second is the test's number.
const CHILD: &str = "--supervised";

/// Runs the test with this number in the plan, and prints its output.
pub(crate) fn run(number: usize, test: &Test, plan: &Plan) -> anyhow::Result<()> {
    let dir = &directory(number, test, plan);
    clean_up(dir)?;
    if dir.exists() {
        fs::remove_dir_all(dir).with_context(|| format!("remove {}", dir.display()))?;
    }
    fs::create_dir_all(dir).with_context(|| format!("create {}", dir.display()))?;
    let result = run_child(number, test, dir);
    print!("{}", String::from_utf8_lossy(&fs::read(dir.join(OUTPUT)).unwrap_or_default()));
    let tails = if result.is_err() { cluster_logs(dir) } else { String::new() };
    clean_up(dir)?;
    if let Err(error) = result {
        // `scripts/test` repeats the first line at its end.
        anyhow::bail!("cause of {}: {error:#}\n{tails}everything is kept in {}", test.label(), dir.display());
    }
    if !plan.keep {
        fs::remove_dir_all(dir).with_context(|| format!("remove {}", dir.display()))?;
    }
    Ok(())
}

/// If this is a test's own process, runs the test and returns the exit status.
pub(crate) fn run_if_child(tests: &[Test], plan: &Plan) -> Option<ExitCode> {
    let mut arguments = std::env::args().skip(1);
    arguments.next().filter(|first| first == CHILD)?;
    let number: usize = arguments.next()?.parse().ok()?;
    let test = tests.get(number)?;
    let dir = directory(number, test, plan);
    let scene = Scene::new(&dir, plan.size, plan.seed, test.variant);
    // No other test can then take one of its ports, even while the server that owns the port is down.
    let Err(error) = isolate_network().and_then(|()| scene.run(test.run)) else {
        return Some(ExitCode::SUCCESS);
    };
    let text = format!("{error:#}");
    if fs::write(dir.join(FAILURE), &text).is_err() {
        eprintln!("{text}");
    }
    Some(ExitCode::FAILURE)
}

/// Short and distinct: the test's number and module.
fn directory(number: usize, test: &Test, plan: &Plan) -> PathBuf {
    plan.root.join(format!("{:02}-{}", number + 1, test.name.split("::").next().unwrap_or_default()))
}

fn run_child(number: usize, test: &Test, dir: &Path) -> anyhow::Result<()> {
    let limit = Duration::from_secs(test.seconds) * PATIENCE;
    let mut command = Command::new(std::env::current_exe().context("find this program")?);
    command.args([CHILD, &number.to_string()]).envs(test.variant.environment());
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

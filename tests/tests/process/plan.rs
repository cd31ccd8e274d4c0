//! The sizes, seed and cache mode of a run. `scripts/test` turns its flags into these variables.

use std::path::PathBuf;

use anyhow::{Context, anyhow, ensure};
use clap::ValueEnum;
use cluster_tests::programs::workspace;

use crate::Row;
use crate::modes::Mode;
use crate::scene::Scene;

pub(crate) const TESTS: &[Row] = &[("plan::every_filter_of_the_schedule_names_a_test", (20, 20), schedule)];

/// Where the tests' directories go: on a disk, and short, since the path of a unix socket on a mount below
/// has at most 107 bytes.
const ROOT: &str = "/var/tmp/zabfs-tests";

/// How large the workloads are.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Size {
    Ci,
    Long,
    Soak,
}

#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub(crate) size: Size,
    /// Run only in this mode the tests that hold in it. Without one, `variants` chooses.
    pub(crate) cache: Option<Mode>,
    /// Seed of every random choice.
    pub(crate) seed: u64,
    /// Keep the directories of tests that pass, too.
    pub(crate) keep: bool,
    /// The parent of the tests' directories.
    pub(crate) root: PathBuf,
}

impl Plan {
    pub(crate) fn from_environment() -> anyhow::Result<Plan> {
        let seed = variable("ZABFS_TEST_SEED").map(|seed| seed.parse()).transpose();
        Ok(Plan {
            size: choice("ZABFS_TEST_SIZE")?.unwrap_or(Size::Ci),
            cache: choice("ZABFS_TEST_CACHE")?,
            seed: seed.context("ZABFS_TEST_SEED is not a number")?.unwrap_or(1),
            keep: variable("ZABFS_TEST_KEEP").is_some(),
            root: variable("ZABFS_TEST_DIR").unwrap_or_else(|| ROOT.to_owned()).into(),
        })
    }
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

fn choice<T: ValueEnum>(name: &str) -> anyhow::Result<Option<T>> {
    variable(name).map(|value| T::from_str(&value, false).map_err(|why| anyhow!("{name}: {why}"))).transpose()
}

/// nextest accepts a filter that matches nothing, so a renamed test would lose its place in the schedule unnoticed.
fn schedule(_: &Scene) -> anyhow::Result<()> {
    let config = std::fs::read_to_string(workspace().join(".config/nextest.toml"))?;
    let (_, overrides) =
        config.split_once("[profile.process]").context("no profile for the process tests")?;
    let prefixes: Vec<&str> =
        overrides.split("test(#").skip(1).filter_map(|rest| rest.split('*').next()).collect();
    ensure!(!prefixes.is_empty(), "the schedule has no filter of the form test(#PREFIX*)");
    for prefix in prefixes {
        let mut rows = crate::rows().chain(crate::long_rows());
        ensure!(rows.any(|(name, ..)| name.starts_with(prefix)), "no test starts with {prefix}");
    }
    Ok(())
}

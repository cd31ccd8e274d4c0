//! In which cache modes the tests run.

use std::fmt;

use anyhow::ensure;
use clap::ValueEnum;

use crate::Row;
use crate::scene::Scene;

pub(crate) const TESTS: &[Row] =
    &[("modes::every_prefix_names_a_test_that_holds_in_every_mode", (20, 20), prefixes)];

/// The cache modes of a test's mounts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Mode {
    /// Every mount is strict
    Strict,
    /// Every mount has the default of a new cluster, which is full
    Full,
    /// Full and strict in turn; with an even seed, strict first. A test's only mount is full, and a strict one reads
    /// along
    Mixed,
}

/// Tests whose name starts with one of these hold in every mode. The others run only with the default, or choose their modes.
const EVERY_MODE: &[&str] = &[
    "appends::",
    "coherence::",
    "coordination::",
    "library::",
    "local::",
    "locks::",
    "programs::",
    "scenarios::",
    "suites::",
    "times::",
];

/// What a run without `--cache` repeats in another mode. Ordinary users' mounts and the library are strict.
const SELECTION: &[(Mode, &str)] = &[
    (Mode::Strict, "appends::"),
    (Mode::Strict, "coherence::a_write_is_seen"),
    (Mode::Strict, "coherence::who_reads_in_sequence"),
    (Mode::Strict, "library::a_client_and_a_mount"),
    (Mode::Strict, "library::random_calls"),
    (Mode::Strict, "library::tasks"),
    (Mode::Strict, "local::idioms"),
    (Mode::Strict, "locks::flock_and_fcntl"),
    (Mode::Strict, "scenarios::a_mapping_writes_back"),
    (Mode::Strict, "scenarios::a_read_into_a_mapping"),
    (Mode::Strict, "scenarios::linux_acls"),
    (Mode::Strict, "scenarios::linux_holes"),
    (Mode::Strict, "suites::pjdfstest"),
    (Mode::Mixed, "coherence::mapped_pages"),
    (Mode::Mixed, "coherence::the_next_call"),
    (Mode::Mixed, "scenarios::a_holder_whose_lock"),
    (Mode::Mixed, "scenarios::the_kernel_caches"),
];

impl Mode {
    /// The modes in which a test runs if `--cache` is `chosen`.
    pub(crate) fn of(name: &str, chosen: Option<Mode>) -> Vec<Mode> {
        match chosen {
            None => {
                let more = SELECTION.iter().filter(|(_, prefix)| name.starts_with(prefix));
                std::iter::once(Mode::Full).chain(more.map(|(mode, _)| *mode)).collect()
            }
            Some(mode) if mode == Mode::Full || holds_in_every_mode(name) => vec![mode],
            Some(_) => Vec::new(),
        }
    }

    /// The values of `-o cache` that mounts get in turn.
    pub(crate) fn mount_caches(self, seed: u64) -> Vec<String> {
        let names: &[&str] = match self {
            Mode::Full => &[],
            Mode::Strict => &["strict"],
            Mode::Mixed if seed.is_multiple_of(2) => &["strict", "full"],
            Mode::Mixed => &["full", "strict"],
        };
        names.iter().map(|name| (*name).to_owned()).collect()
    }
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().expect("no variant is skipped").get_name())
    }
}

fn holds_in_every_mode(name: &str) -> bool {
    EVERY_MODE.iter().any(|prefix| name.starts_with(prefix))
}

fn prefixes(_: &Scene) -> anyhow::Result<()> {
    for prefix in EVERY_MODE.iter().chain(SELECTION.iter().map(|(_, prefix)| prefix)) {
        let row = crate::rows().find(|(name, ..)| name.starts_with(prefix));
        ensure!(row.is_some_and(|(name, ..)| holds_in_every_mode(name)), "{prefix}");
    }
    Ok(())
}

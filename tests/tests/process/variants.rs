//! The cache mode and the network threads with which a test runs.
//!
//! Servers with more than two cores have network threads, so half of the fault tests get them. With `--long`, every fault
//! test runs with threads, and also with strict mounts.

use std::fmt;

use anyhow::ensure;

use crate::Row;
use crate::modes::Mode;
use crate::plan::Size;
use crate::scene::Scene;

pub(crate) const TESTS: &[Row] = &[("variants::fault_tests_run_as_users_run_zabfs", (20, 20), shares)];

/// The modules with fault tests.
const FAULTS: &[&str] = &["bit_rot::", "crash::", "disks::", "failover::", "power::", "recovery::"];

/// The tests that also run contained: always, and with `--long`.
const CONTAINED: &[&str] = &[
    "callers::a_rename",
    "callers::after_eintr",
    "callers::everyday",
    "callers::with_write_through",
    "coherence::the_next_call",
];
const CONTAINED_IF_LONG: &[&str] = &["callers::", "coherence::", "local::", "scenarios::the_kernel_caches"];

/// A new cluster on a machine with two cores.
const DEFAULT: Variant = Variant { mode: Mode::Full, has_threads: false, is_contained: false };
const THREADS: Variant = Variant { has_threads: true, ..DEFAULT };
const STRICT: Variant = Variant { mode: Mode::Strict, ..DEFAULT };
/// The fault tests of a module get these in turn.
const TURNS: [Variant; 2] = [THREADS, DEFAULT];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Variant {
    pub(crate) mode: Mode,
    pub(crate) has_threads: bool,
    /// Its mounts have pid namespaces of their own.
    pub(crate) is_contained: bool,
}

impl Variant {
    /// The variants in which a test runs if `--cache` is `chosen`.
    pub(crate) fn of(name: &str, size: Size, chosen: Option<Mode>) -> Vec<Variant> {
        let Some(module) = FAULTS.iter().find(|module| name.starts_with(**module)) else {
            let mut variants: Vec<_> =
                Mode::of(name, chosen).into_iter().map(|mode| Variant { mode, ..DEFAULT }).collect();
            let mut contained = CONTAINED.iter().chain(CONTAINED_IF_LONG.iter().filter(|_| size != Size::Ci));
            if contained.any(|prefix| name.starts_with(prefix)) {
                variants.extend(variants.last().map(|last| Variant { is_contained: true, ..*last }));
            }
            return variants;
        };
        let usual = TURNS[names_in(module).take_while(|earlier| *earlier != name).count() % TURNS.len()];
        match chosen {
            None if size == Size::Ci => vec![usual],
            None => vec![THREADS, STRICT],
            Some(mode) => [THREADS, STRICT].into_iter().filter(|variant| variant.mode == mode).collect(),
        }
    }

    /// Variables for every process of the test. They make it independent of the machine's cores and speed.
    pub(crate) fn environment(self) -> Vec<(&'static str, &'static str)> {
        match self.has_threads {
            true => vec![("ZABFS_NETWORK_THREADS", "2"), ("ZABFS_EAGER_NETWORK_THREADS", "yes")],
            false => vec![("ZABFS_NETWORK_THREADS", "0")],
        }
    }
}

/// The suffix of a test's name in reports.
impl fmt::Display for Variant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.mode != Mode::Full {
            write!(f, "/{}", self.mode)?;
        }
        f.write_str(if self.is_contained { "/contained" } else { "" })?;
        f.write_str(if self.has_threads { "/threads" } else { "" })
    }
}

fn names_in(module: &str) -> impl Iterator<Item = &'static str> {
    crate::rows().map(|(name, ..)| *name).filter(move |name| name.starts_with(module))
}

fn shares(_: &Scene) -> anyhow::Result<()> {
    for module in FAULTS {
        let usual: Vec<_> = names_in(module).flat_map(|name| Variant::of(name, Size::Ci, None)).collect();
        ensure!(usual.iter().all(|variant| variant.mode == Mode::Full), "{module} runs as {usual:?}");
        let threaded = usual.iter().filter(|variant| variant.has_threads).count();
        ensure!(threaded > 0 && usual.len().abs_diff(2 * threaded) <= 1, "{module} runs as {usual:?}");
        for name in names_in(module) {
            let long = Variant::of(name, Size::Long, None);
            ensure!(
                long.contains(&THREADS) && long.contains(&STRICT),
                "with --long, {name} runs as {long:?}"
            );
        }
    }
    Ok(())
}

//! The process tests: real programs and real faults on a cluster of real processes.
//!
//! `scripts/test process` runs them with nextest. `.config/nextest.toml` says which of them share the machine, [`plan`]
//! reads the sizes, seed and cache mode from the environment, and [`supervisor`] isolates a test and cleans up after it.

mod accidents;
mod aging;
mod alerts;
mod allocation;
mod appends;
mod authority;
mod backup;
mod balance;
mod bit_rot;
mod bounds;
mod callers;
mod catching_up;
mod coherence;
mod cold;
mod config;
mod coordination;
mod crash;
mod deferral;
mod disks;
mod failover;
mod first_day;
mod fsck;
mod gateways;
mod growth;
mod hosts;
mod illness;
mod install;
mod joining;
mod kernels;
mod kubernetes;
mod library;
mod load;
mod local;
mod locks;
mod maintenance;
mod membership;
mod modes;
mod monitoring;
mod mount_command;
mod onlooker;
mod outages;
mod plan;
mod pools;
mod power;
mod programs;
mod quotas;
mod recovery;
mod released;
mod scenarios;
mod scene;
mod second_day;
mod security;
mod sharing;
mod shutdown;
mod snapshots;
mod space;
mod suites;
mod supervisor;
mod tasks;
mod terms;
mod times;
mod upgrade;
mod variants;
mod zookeeper;

use std::process::ExitCode;

use cluster_tests::harness::isolate_mounts;
use libtest_mimic::{Arguments, Trial};

use plan::{Plan, Size};
use scene::Scene;
use variants::Variant;

/// A row of a module's table: name, deadlines in seconds (CI and `--long`, soak), the test.
type Row = (&'static str, (u64, u64), fn(&Scene) -> anyhow::Result<()>);

/// One test, in one variant.
#[derive(Clone, Copy)]
struct Test {
    /// `module::what_it_shows`
    name: &'static str,
    /// Deadline in seconds on an ordinary machine.
    seconds: u64,
    run: fn(&Scene) -> anyhow::Result<()>,
    variant: Variant,
}

impl Test {
    /// Its name in reports.
    fn label(&self) -> String {
        format!("{}{}", self.name, self.variant)
    }
}

fn main() -> anyhow::Result<ExitCode> {
    if let Some(checked) = kernels::run_if_guest() {
        return checked.map(|()| ExitCode::SUCCESS);
    }
    let plan = Plan::from_environment()?;
    let tests = planned(&plan);
    if let Some(status) = supervisor::run_if_child(&tests, &plan) {
        return Ok(status);
    }
    let arguments = Arguments::from_args();
    // nextest starts this program once for each test.
    if !arguments.list {
        isolate_mounts()?;
    }
    let trials = tests.into_iter().enumerate().map(|(number, test)| {
        let plan = plan.clone();
        Trial::test(test.label(), move || {
            supervisor::run(number, &test, &plan).map_err(|error| format!("{error:#}").into())
        })
    });
    Ok(libtest_mimic::run(&arguments, trials.collect()).exit_code())
}

/// Every test, once for each variant in which `plan` runs it.
fn planned(plan: &Plan) -> Vec<Test> {
    let in_modes = |&(name, (usual, soak), run): &Row| {
        let seconds = if plan.size == Size::Soak { soak } else { usual };
        Variant::of(name, plan.size, plan.cache).into_iter().map(move |variant| Test {
            name,
            seconds,
            run,
            variant,
        })
    };
    rows().chain(long_rows().filter(|_| plan.size != Size::Ci)).flat_map(in_modes).collect()
}

/// The tests that only `--long` runs.
fn long_rows() -> impl Iterator<Item = &'static Row> {
    [
        shutdown::TESTS,
        alerts::LONG_TESTS,
        gateways::LONG_TESTS,
        cold::LONG_TESTS,
        outages::LONG_TESTS,
        released::LONG_TESTS,
        kubernetes::LONG_TESTS,
        kernels::LONG_TESTS,
    ]
    .into_iter()
    .flatten()
}

fn rows() -> impl Iterator<Item = &'static Row> {
    [
        programs::TESTS,
        suites::TESTS,
        local::TESTS,
        install::TESTS,
        authority::TESTS,
        joining::TESTS,
        second_day::TESTS,
        accidents::TESTS,
        mount_command::TESTS,
        first_day::TESTS,
        tasks::TESTS,
        coherence::TESTS,
        times::TESTS,
        allocation::TESTS,
        appends::TESTS,
        locks::TESTS,
        library::TESTS,
        scenarios::TESTS,
        config::TESTS,
        deferral::TESTS,
        terms::TESTS,
        sharing::TESTS,
        outages::TESTS,
        callers::TESTS,
        quotas::TESTS,
        zookeeper::TESTS,
        coordination::TESTS,
        security::TESTS,
        bounds::TESTS,
        bit_rot::TESTS,
        crash::TESTS,
        disks::TESTS,
        cold::TESTS,
        kubernetes::TESTS,
        illness::TESTS,
        catching_up::TESTS,
        aging::TESTS,
        maintenance::TESTS,
        upgrade::TESTS,
        upgrade::release_tests(),
        growth::TESTS,
        monitoring::TESTS,
        alerts::TESTS,
        pools::TESTS,
        balance::TESTS,
        recovery::TESTS,
        membership::TESTS,
        backup::TESTS,
        released::first::TESTS,
        released::second::TESTS,
        released::third::TESTS,
        released::fourth::TESTS,
        released::fifth::TESTS,
        released::interface::TESTS,
        snapshots::TESTS,
        gateways::TESTS,
        fsck::TESTS,
        space::TESTS,
        failover::TESTS,
        power::TESTS,
        load::TESTS,
        modes::TESTS,
        variants::TESTS,
        plan::TESTS,
    ]
    .into_iter()
    .flatten()
}

//! The shipped alert rules, each against a cluster in its state: `tests/monitoring/test_*alerts.py`.

use anyhow::Context;
use cluster_tests::harness::{Options, Settings};
use cluster_tests::programs;

use crate::Row;
use crate::scene::Scene;
use crate::zookeeper::{finish, pytest};

pub(crate) const TESTS: &[Row] =
    &[("alerts::each_fires_in_its_state", (240, 240), |scene| run(scene, "test_alerts.py"))];

pub(crate) const LONG_TESTS: &[Row] =
    &[("alerts::late_backups_and_missed_snapshots_fire", (400, 400), |scene| {
        run(scene, "test_slow_alerts.py")
    })];

fn run(scene: &Scene, file: &str) -> anyhow::Result<()> {
    let settings = Settings { capacity: Some(400 << 20), metrics_port: Some(9100), ..Settings::default() };
    let cluster = scene.cluster_with(&Options { data: 4, settings, ..Options::default() })?;
    let rescue = scene.dir().join("rescue");
    scene.mount_with(
        &cluster,
        "a",
        &format!("cache=full,metrics_listen=9300,rescue_dir={}", rescue.display()),
    )?;
    let mut command = pytest(scene, &cluster)?;
    command.current_dir(programs::workspace().join("tests/monitoring"));
    command.env("CLUSTER", env!("CARGO_BIN_EXE_cluster"));
    command.env("PROMTOOL", programs::target_directory().join("tools/bin/promtool"));
    command.args(["-x", "--durations=3", file]);
    finish(programs::spawn(&mut command).context("`scripts/install-tools` installs pytest")?)
}

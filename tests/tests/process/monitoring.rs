//! What `docs/operate/MONITORING.md` describes, and `zabfs maintenance`: the pytest files in `tests/monitoring`.

use anyhow::Context;
use cluster_tests::harness::{Options, Settings};
use cluster_tests::programs;

use crate::Row;
use crate::scene::Scene;
use crate::zookeeper::{finish, pytest};

pub(crate) const TESTS: &[Row] = &[
    ("monitoring::metrics_top_doctor_and_maintenance", (120, 120), commands),
    ("monitoring::the_dashboard_follows_dying_servers_in_chromium", (240, 240), dashboard),
];

fn commands(scene: &Scene) -> anyhow::Result<()> {
    run(scene, &["metrics", "top", "doctor", "maintenance"])
}

fn dashboard(scene: &Scene) -> anyhow::Result<()> {
    run(scene, &["dashboard"])
}

/// Runs these files in order, with the environment that their `conftest.py` describes.
fn run(scene: &Scene, files: &[&str]) -> anyhow::Result<()> {
    let settings = Settings {
        down_out: Some(3),
        metrics_port: Some(9100),
        zookeeper_port: Some(2181),
        ..Settings::default()
    };
    let cluster = scene.cluster_with(&Options { data: 4, settings, ..Options::default() })?;
    scene.mount_with(&cluster, "a", "metrics_listen=9300")?;
    scene.mount(&cluster, "b")?;
    let mut command = pytest(scene, &cluster)?;
    command.current_dir(programs::workspace().join("tests/monitoring"));
    command.env("CLUSTER", env!("CARGO_BIN_EXE_cluster"));
    command.env("PROMTOOL", programs::target_directory().join("tools/bin/promtool"));
    command.arg("--durations=3").args(files.iter().map(|file| format!("test_{file}.py")));
    finish(programs::spawn(&mut command).context("`scripts/install-tools` installs pytest")?)
}

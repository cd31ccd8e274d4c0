//! What `docs/use/S3.md` and `docs/use/NBD.md` describe: the pytest files in `tests/gateways`.

use std::process::Command;

use anyhow::Context;
use cluster_tests::harness::{Cluster, CutDisk, Options, Settings};
use cluster_tests::programs;

use crate::Row;
use crate::power::{DISK_BYTES, cluster_on};
use crate::scene::Scene;
use crate::zookeeper::{finish, pytest_in};

pub(crate) const TESTS: &[Row] = &[
    ("gateways::objects_are_files_and_bad_requests_change_nothing", (240, 240), |scene| {
        run(scene, &["test_objects.py", "test_multipart.py", "test_bad_requests.py"])
    }),
    ("gateways::s3_clients_work_unmodified", (200, 200), |scene| run(scene, &["test_s3_clients.py"])),
    ("gateways::s3_outlasts_races_and_kills", (300, 600), |scene| run(scene, &["test_s3_faults.py"])),
    ("gateways::images_are_disks_with_one_writer", (240, 240), |scene| run(scene, &["test_nbd.py"])),
    ("gateways::every_call_is_carried_out_or_refused", (400, 400), |scene| run(scene, &["test_model.py"])),
    ("gateways::web_applications_can_move_in", (240, 240), |scene| {
        run(scene, &["test_requests.py", "test_web.py"])
    }),
    ("gateways::a_moving_guest_loses_nothing", (300, 900), |scene| run(scene, &["test_fencing.py"])),
    ("gateways::a_full_cluster_refuses_writes_and_loses_nothing", (200, 200), full_cluster),
    ("power::what_the_gateways_acknowledged_survives_a_cut", (200, 200), power_cut),
];

pub(crate) const LONG_TESTS: &[Row] =
    &[("gateways::browsers_and_sdks_work_unmodified", (300, 300), |scene| {
        let cluster = scene.cluster_with(&Options::default())?;
        execute(
            pytest(scene, &cluster)?
                .arg("test_web_clients.py")
                .env("PYTHONPATH", "../zookeeper:../monitoring"),
        )
    })];

fn run(scene: &Scene, files: &[&str]) -> anyhow::Result<()> {
    let cluster = scene.cluster_with(&Options::default())?;
    scene.mount_with(&cluster, "b", "cache=full")?;
    execute(pytest(scene, &cluster)?.args(files))
}

fn full_cluster(scene: &Scene) -> anyhow::Result<()> {
    let settings = Settings { capacity: Some(256 << 20), ..Settings::default() };
    let cluster = scene.cluster_with(&Options { settings, ..Options::default() })?;
    execute(pytest(scene, &cluster)?.arg("test_full_cluster.py"))
}

fn power_cut(scene: &Scene) -> anyhow::Result<()> {
    let disk = CutDisk::create(scene.dir(), DISK_BYTES)?;
    let (mut power, cluster) = (disk.power_on()?, cluster_on(&disk, scene)?);
    cluster.start_all()?;
    execute(pytest(scene, &cluster)?.arg("test_power.py::test_before").env("POWER_SWITCH", disk.switch()))?;
    cluster.abandon()?;
    power.off(&disk)?;
    power = disk.power_on()?;
    cluster.start_all().context("start the cluster after the cut")?;
    execute(pytest(scene, &cluster)?.arg("test_power.py::test_after"))?;
    cluster.down()?;
    power.off(&disk)
}

/// Mounts `a`, and prepares pytest with the environment that `conftest.py` describes.
pub(crate) fn pytest(scene: &Scene, cluster: &Cluster) -> anyhow::Result<Command> {
    scene.mount_with(cluster, "a", "cache=strict")?;
    let mut command = pytest_in("gateways", scene, cluster)?;
    command.current_dir(programs::workspace().join("tests/gateways")).arg("--durations=3");
    command.env("CLUSTER", env!("CARGO_BIN_EXE_cluster")).env("FULL", scene.sizes("", "1", "1"));
    Ok(command)
}

fn execute(pytest: &mut Command) -> anyhow::Result<()> {
    finish(programs::spawn(pytest).context("`scripts/install-tools` installs pytest and the clients")?)
}

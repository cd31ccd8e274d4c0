//! The state that release 7de7b38 stored.

use super::{BACKUP, FIRST, interrupt_the_raise, settings, use_further, verify_in_flight, verify_locks};
use crate::Row;
use crate::scene::Scene;

pub(crate) const TESTS: &[Row] = &[
    ("released::state_of_a_stopped_cluster_is_read", (120, 120), stopped),
    ("released::state_of_a_killed_cluster_is_recovered", (120, 120), killed),
    ("released::a_metadata_backup_is_restored", (120, 120), restored),
];

fn stopped(scene: &Scene) -> anyhow::Result<()> {
    let cluster = FIRST.unpack(scene, "stopped", &settings())?;
    interrupt_the_raise(&cluster)?;
    cluster.start_all()?;
    let mnt = scene.mount(&cluster, "mnt")?;
    FIRST.verify(scene, &cluster, &mnt)?;
    use_further(scene, &cluster, &mnt)
}

fn killed(scene: &Scene) -> anyhow::Result<()> {
    let cluster = FIRST.unpack(scene, "killed", &settings())?;
    cluster.start_all()?;
    let mnt = scene.mount(&cluster, "mnt")?;
    verify_locks(scene, &mnt.join(".zabfs/locks"))?;
    verify_in_flight(scene, &mnt)?;
    FIRST.verify(scene, &cluster, &mnt)?;
    use_further(scene, &cluster, &mnt)
}

fn restored(scene: &Scene) -> anyhow::Result<()> {
    let cluster = FIRST.restore(scene, &settings(), BACKUP)?;
    cluster.start_all()?;
    FIRST.verify(scene, &cluster, &scene.mount(&cluster, "mnt")?)
}

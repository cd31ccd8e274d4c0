//! Restores and imports beside the other features. `tests/scenarios/restores.sh` has the steps.

use cluster_tests::harness::{Cluster, Options, Settings};
use cluster_tests::programs::workspace;

use super::commands::small;
use super::{delete_all, demand_empty, prelude};
use crate::outages::stage;
use crate::scene::Scene;

fn play(scene: &Scene, cluster: &Cluster, call: &str) -> anyhow::Result<()> {
    let script = workspace().join("tests/scenarios/restores.sh");
    scene.bash(100, &format!("{}set -E; . '{}'; {call}", prelude(cluster)?, script.display())).map(drop)
}

pub(super) fn checks(scene: &Scene) -> anyhow::Result<()> {
    play(scene, &stage(scene, "session_timeout=10")?.cluster, "obstacles; identities; accounts")
}

pub(super) fn full(scene: &Scene) -> anyhow::Result<()> {
    let settings = Settings { capacity: Some(256 << 20), ..Settings::default() };
    let cluster = scene.cluster_with(&Options { settings, ..small() })?;
    scene.mount(&cluster, "a")?;
    play(scene, &cluster, "without_room")?;
    delete_all(&cluster)?;
    demand_empty(&cluster)
}

pub(super) fn state(scene: &Scene) -> anyhow::Result<()> {
    let old = stage(scene, "session_timeout=10")?;
    play(scene, &old.cluster, "all_state")?;
    old.cluster.abandon()?;
    let new = Cluster::create(&scene.dir().join("new"), &small())?;
    let imported =
        new.start_all().and_then(|()| scene.mount(&new, "c")).and_then(|_| play(scene, &new, "imported"));
    imported.and(new.abandon())
}

pub(super) fn paused(scene: &Scene) -> anyhow::Result<()> {
    let stage = stage(scene, "rw")?;
    stage.play(
        "outages",
        "a_snapshot_spares_a_silent_writer",
        &[&stage.first_mount()?, &crate::outages::command(&stage)?],
    )
}

pub(super) fn mounted(scene: &Scene) -> anyhow::Result<()> {
    let cluster = scene.cluster_with(&small())?;
    scene.mount(&cluster, "a")?;
    play(scene, &cluster, "as_subtree")
}

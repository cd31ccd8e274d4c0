//! `zabfs snapshot run`, and `docs/operate/OFFSITE.md`. `tests/scenarios/jobs.sh` has the steps.

use std::fs;

use anyhow::ensure;
use cluster_tests::harness::Cluster;
use cluster_tests::programs::workspace;

use super::commands::small;
use super::prelude;
use crate::scene::Scene;

fn play(scene: &Scene, cluster: &Cluster, call: &str) -> anyhow::Result<()> {
    let (prelude, root) = (prelude(cluster)?, workspace());
    let root = root.display();
    scene
        .bash(100, &format!("{prelude}set -E; root='{root}'; . \"$root/tests/scenarios/jobs.sh\"; {call}"))
        .map(drop)
}

/// Writes the commands below each heading of the page to a file of that name, with the test's paths.
fn extract_manual(scene: &Scene) -> anyhow::Result<()> {
    let (page, sections) =
        (fs::read_to_string(workspace().join("docs/operate/OFFSITE.md"))?, scene.scratch("manual")?);
    for section in page.split("\n## ").skip(1) {
        let commands: String = section.split("```").skip(1).step_by(2).collect();
        ensure!(!commands.is_empty(), "a section has no commands: {section}");
        let commands = commands.replace("https://s3.example.org", "http://127.0.0.1:9000");
        let commands = commands.replace(" /etc/default/", " ./").replace(" /srv/", " ./");
        fs::write(sections.join(section.lines().next().unwrap_or_default()), commands)?;
    }
    Ok(())
}

/// Runs `body` with a further cluster.
fn with_cluster(
    scene: &Scene,
    name: &str,
    body: impl FnOnce(&Cluster) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let cluster = Cluster::create(&scene.dir().join(name), &small())?;
    cluster.start_all().and_then(|()| body(&cluster)).and(cluster.abandon())
}

pub(super) fn manual(scene: &Scene) -> anyhow::Result<()> {
    extract_manual(scene)?;
    with_cluster(scene, "remote", |_| {
        let old = scene.cluster_with(&small())?;
        scene.mount(&old, "old")?;
        play(scene, &old, "two_nights")?;
        old.abandon()?;
        with_cluster(scene, "second", |new| {
            scene.mount_with(new, "new", "cache=full")?;
            play(scene, new, "lost_site")
        })
    })
}

pub(super) fn accidents(scene: &Scene) -> anyhow::Result<()> {
    let cluster = scene.cluster_with(&small())?;
    scene.mount(&cluster, "a")?;
    play(scene, &cluster, "refusals; failures; signals; lateness; dropped_links")
}

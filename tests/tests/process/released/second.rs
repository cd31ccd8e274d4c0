//! The state that release dd5ae17 stored. Later recordings have the same parts, and share these tests.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};
use cluster_tests::harness::{Cluster, MountCall, Settings, wait_until};
use cluster_tests::programs::{self, zabfs_binary};

use super::{
    BACKUP, LIMIT, Release, SECOND, interrupt_the_raise, use_further, verify_in_flight, verify_locks,
};
use crate::Row;
use crate::hosts::{Host, Site};
use crate::maintenance::zabfs;
use crate::scene::Scene;

pub(crate) const TESTS: &[Row] = &[
    ("released::dd5ae17_killed_cluster_is_recovered", (120, 120), |scene| killed(scene, SECOND)),
    ("released::dd5ae17_joined_machines_serve_and_admit_another", (120, 120), joined),
];

fn settings() -> Settings {
    Settings { zookeeper_port: Some(2181), ..super::settings() }
}

/// What the release stored is still enforced and usable: ACLs, flags, quotas, the trash, queues and revocations.
fn exercise(
    release: Release,
    cluster: &Cluster,
    mnt: &Path,
    variables: &[(&str, &str)],
) -> anyhow::Result<()> {
    cluster.mount(&MountCall::at(mnt))?;
    let mut script = Command::new(release.recorded("use-state"));
    script.arg(mnt).env("ZABFS_BIN", zabfs_binary()?).env("ZABFS_DIR", cluster.layout().dir());
    script.env("KAZOO_PYTHON", programs::target_directory().join("tools/kazoo/bin/python"));
    script.env("GATEWAYS_PYTHON", programs::target_directory().join("tools/gateways/bin/python"));
    script.envs(variables.iter().copied());
    programs::run(&mut script, LIMIT)?.success()?;
    cluster.umount(mnt)
}

pub(super) fn stopped(scene: &Scene, release: Release) -> anyhow::Result<()> {
    let cluster = release.unpack(scene, "stopped", &settings())?;
    interrupt_the_raise(&cluster)?;
    cluster.start_all()?;
    let mnt = scene.mount(&cluster, "mnt")?;
    release.verify(scene, &cluster, &mnt)?;
    exercise(release, &cluster, &mnt, &[])?;
    use_further(scene, &cluster, &mnt)
}

pub(super) fn killed(scene: &Scene, release: Release) -> anyhow::Result<()> {
    let cluster = release.unpack(scene, "killed", &settings())?;
    cluster.start_all()?;
    let mnt = scene.mount(&cluster, "mnt")?;
    verify_locks(scene, &mnt.join(".zabfs/locks"))?;
    verify_in_flight(scene, &mnt)?;
    // A dead mount had a write-behind lease on this directory, and had synced these files.
    let written = fs::read(scene.dir().join("in-flight"))?;
    for number in 0..20 {
        let found = fs::read(mnt.join(format!("in-flight/deferred/{number}")))?;
        ensure!(found == written[..100 * number], "the deferred file {number} differs");
    }
    fs::write(mnt.join("in-flight/deferred/new"), "the lease has ended")?;
    // A consumer had read the first record, and not closed the queue.
    for record in ["taken\n", "waiting\n"] {
        let found = fs::read_to_string(mnt.join(".zabfs/queues/in-flight"))?;
        ensure!(found == record, "the queue gives {found:?}, not {record:?}");
    }
    wait_until("the ephemeral znode to go", LIMIT, || {
        let listed = zabfs(&cluster, &["znode", "ls", "/in-flight"], LIMIT)?.success()?;
        ensure!(listed.is_empty(), "{listed} is there");
        Ok(())
    })?;
    release.verify(scene, &cluster, &mnt)?;
    exercise(release, &cluster, &mnt, &[])?;
    use_further(scene, &cluster, &mnt)
}

pub(super) fn restored(scene: &Scene, release: Release) -> anyhow::Result<()> {
    restored_from(scene, release, BACKUP)
}

pub(super) fn restored_from(scene: &Scene, release: Release, backup: &str) -> anyhow::Result<()> {
    let cluster = release.restore(scene, &settings(), backup)?;
    // A restore ends every join token.
    scene.bash(20, "sed -i '/^token /d' expected.txt")?;
    cluster.start_all()?;
    let mnt = scene.mount(&cluster, "mnt")?;
    release.verify(scene, &cluster, &mnt)?;
    exercise(release, &cluster, &mnt, &[("RESTORED", "yes")])
}

/// The machines of the recording were directories below `/var/lib/zabfs`, each with a loopback address of its own.
fn joined(scene: &Scene) -> anyhow::Result<()> {
    let site = Site::new(scene, &["site"])?;
    let host = site.boot("site")?;
    SECOND.extract("joined", &host.dir.join("disk"))?;
    let run = || {
        start_and_grow(&host)?;
        let on_node2 = |command: &str| format!("ZABFS_DIR=/var/lib/zabfs/node2/etc zabfs {command}");
        host.run("mkdir second")?;
        host.wait("zabfs upgrade finish")?;
        host.run(&on_node2("disk replace 2 second"))?;
        host.wait("zabfs machine list | grep -E '^node1 +up .*Z$'")?;
        host.run(
            "cd /mnt; sha256sum --quiet --check /var/lib/zabfs/files.sha256; cp size-300000 new; sync new",
        )
        .map(drop)
    };
    site.explain(run())
}

/// Starts the recorded machines, checks their files, and lets a third server join.
pub(super) fn start_and_grow(host: &Host) -> anyhow::Result<()> {
    host.run(
        r#"for node in node1 node2; do setsid zabfs serve --dir /var/lib/zabfs/$node/etc >>"$LOG" 2>&1 & done
            export ZABFS_DIR=/var/lib/zabfs/node2/etc
            until zabfs status --check >/dev/null 2>&1; do sleep 0.2; done
            zabfs mount --dir /var/lib/zabfs/laptop/etc /mnt
            (cd /mnt && sha256sum --quiet --check /var/lib/zabfs/files.sha256)
            [ "$(zabfs config get cache)" = full ]
            zabfs token create >token"#,
    )
    .context("start the joined machines")?;
    // The stored authority signs the new machine's certificates, and the cluster grows as it was told to.
    host.serve("zabfs join $(cat token) --name node3 --address 127.0.0.3")?;
    host.wait("[ $(zabfs metadata list | grep -cE 'leader|follower') = 3 ]")?;
    host.wait("zabfs pool show data --json | jq -e '.size == 3' && zabfs status --check")
}

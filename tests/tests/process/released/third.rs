//! The state that release ada61a4 stored: also snapshots, streams, mirrors, S3 objects and a machine with two disks.

use super::second::{killed, start_and_grow};
use super::{Release, THIRD};
use crate::Row;
use crate::hosts::Site;
use crate::scene::Scene;

pub(crate) const TESTS: &[Row] = &[
    ("released::ada61a4_killed_cluster_is_recovered", (120, 120), |scene| killed(scene, THIRD)),
    ("released::ada61a4_joined_machines_keep_their_disks", (120, 120), |scene| joined(scene, THIRD)),
];

pub(super) fn joined(scene: &Scene, release: Release) -> anyhow::Result<()> {
    joined_with(scene, release, "true")
}

/// `check` runs on the machine with two disks, before it removes one.
pub(super) fn joined_with(scene: &Scene, release: Release, check: &str) -> anyhow::Result<()> {
    let site = Site::new(scene, &["site"])?;
    let host = site.boot("site")?;
    release.extract("joined", &host.dir.join("disk"))?;
    let run = || {
        host.run(
            "for backup in disk/node1/state/backups/*.bak; do zabfs metadata backup $backup --verify; done",
        )?;
        start_and_grow(&host)?;
        host.wait("zabfs upgrade finish")?;
        host.run(&format!("export ZABFS_DIR=/var/lib/zabfs/node2/etc; set +o pipefail; {check}"))?;
        host.run(
            r#"export ZABFS_DIR=/var/lib/zabfs/node2/etc
            [ "$(zabfs disk list | grep -c ' up ')" = 2 ]
            zabfs events | grep laptop
            zabfs disk remove /var/lib/zabfs/node2/disk2
            mkdir fresh; zabfs mount fresh; cd fresh
            sha256sum --quiet --check /var/lib/zabfs/files.sha256"#,
        )
        .map(drop)
    };
    site.explain(run())
}

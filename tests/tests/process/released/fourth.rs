//! The state that release e6e1eb6 stored: also stripes, holds, bucket settings, and work that was half done.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use cluster_tests::harness::{Cluster, Server, wait_until};
use cluster_tests::programs::zabfs_binary;
use serde_json::Value;

use super::second::killed;
use super::{FOURTH, LIMIT, Release, settings};
use crate::Row;
use crate::maintenance::zabfs;
use crate::scene::Scene;

pub(crate) const TESTS: &[Row] =
    &[("released::e6e1eb6_killed_cluster_is_recovered", (120, 120), |scene| killed(scene, FOURTH))];

/// Size of the file that was being converted.
const CONVERTED_BYTES: u64 = 16 << 20;

pub(super) fn interrupted(scene: &Scene, release: Release) -> anyhow::Result<()> {
    release.extract_from("interrupted.tar.xz", "interrupted", scene.dir())?;
    let cluster = Cluster::adopt(&scene.dir().join("cluster"), &settings())?;
    cluster.start_all()?;
    let mnt = scene.mount(&cluster, "mnt")?;
    let script = format!(
        r#"export ZABFS_DIR=$PWD/cluster; zabfs() {{ '{}' "$@"; }}
        held() {{ zabfs snapshot list /restored --json | jq '.[] | select(.name == "good").held'; }}
        cd mnt; sha256sum --quiet --check ../cold.sha256
        if sha256sum --status --check ../restored.sha256; then echo 'the restore was not half done'; exit 1; fi
        [ "$(held)" = true ]
        zabfs snapshot restore /restored good
        sha256sum --quiet --check ../restored.sha256; diff -r restored restored/.snap/good
        [ "$(held)" = false ]

        [ ! -e rescued/directory ]
        tar --extract --file '{}' --directory ..
        zabfs rescue restore ../rescue/*
        cd rescued
        [ "$(cat link renamed; stat -c %a directory; getfattr --only-values -n user.kind link)" = $'savedcommitted750\ntext' ]"#,
        zabfs_binary()?.display(),
        release.recorded("saved-work.tar").display()
    );
    scene.bash(60, &script)?;
    wait_until("the conversion to end", LIMIT, || {
        let shown = zabfs(&cluster, &["pool", "show", "converted", "--json"], LIMIT)?.success()?;
        let cold = serde_json::from_str::<Value>(&shown)?["cold"].take();
        ensure!(cold["coded"] == CONVERTED_BYTES && cold["queued"] == 0, "{cold}");
        Ok(())
    })?;
    zabfs(&cluster, &["fsck"], LIMIT)?.success()?;
    read_parity(scene, &cluster, &mnt)
}

/// Only a read without some data fragments shows that the release's parity still decodes.
fn read_parity(scene: &Scene, cluster: &Cluster, mnt: &Path) -> anyhow::Result<()> {
    cluster.umount(mnt)?;
    cluster.stop(Server::data(1))?;
    wait_until("the release's stripes to lack a fragment", Duration::from_secs(60), || {
        let shown = zabfs(cluster, &["pool", "show", "coded", "--json"], LIMIT)?.success()?;
        ensure!(serde_json::from_str::<Value>(&shown)?["cold"]["degraded"].as_u64() > Some(0), "{shown}");
        Ok(())
    })?;
    scene.mount(cluster, "mnt")?;
    scene
        .bash(30, "cd mnt; sha256sum --quiet --check ../cold.sha256")
        .map(drop)
        .context("without data server 1")
}

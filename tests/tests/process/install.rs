//! What `contrib/` and `scripts/package` have for installations.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use cluster_tests::harness::{Options, is_mounted, wait_until};
use cluster_tests::programs;

use crate::Row;
use crate::scene::Scene;

pub(crate) const TESTS: &[Row] = &[
    ("install::the_helper_of_mount_mounts", (60, 60), mount_helper),
    ("install::the_packages_work_for_root_and_an_ordinary_user", (120, 120), packages),
    ("install::the_readme_sets_up_four_machines_under_systemd", (300, 300), readme),
    ("install::a_release_continues_after_an_interruption", (60, 60), release),
];

/// Called as mount(8) does it for a line of fstab.
fn mount_helper(scene: &Scene) -> anyhow::Result<()> {
    let cluster = scene.cluster()?;
    let mnt = scene.scratch("mnt")?;
    let bin = scene.scratch("bin")?;
    symlink(programs::zabfs_binary()?, bin.join("zabfs"))?;
    let helper = Path::new(env!("CARGO_MANIFEST_DIR")).join("../contrib/mount.fuse.zabfs");
    scene.bash(
        40,
        &format!(
            "export PATH='{}':$PATH; '{}' '{}' '{}' -o rw,_netdev,nofail",
            bin.display(),
            helper.display(),
            cluster.layout().dir().display(),
            mnt.display()
        ),
    )?;
    ensure!(is_mounted(&mnt), "nothing is mounted");
    fs::write(mnt.join("file"), "x").context("write a file")?;
    scene.bash(20, &format!("umount '{}'", mnt.display()))?;
    wait_until("the mount to be gone", Duration::from_secs(20), || {
        if is_mounted(&mnt) { Err("it is there") } else { Ok(()) }
    })?;
    let name = mnt.display().to_string().trim_matches('/').replace('/', "-");
    fs::remove_file(format!("/var/log/zabfs-mount-{name}.log")).context("remove the mount's log")
}

/// The Debian system that `scripts/install-tools systemd` downloads.
pub(crate) const SYSTEM: &str = concat!(env!("CARGO_TARGET_TMPDIR"), "/bookworm");

/// Puts the three packages into the test's directory: those that `ZABFS_TEST_PACKAGES` names, or uncompressed ones of the binary
/// under test.
pub(crate) fn provide_packages(scene: &Scene) -> anyhow::Result<()> {
    let script = match std::env::var("ZABFS_TEST_PACKAGES") {
        Ok(_) => r#"cp "$ZABFS_TEST_PACKAGES"/zabfs* ."#.to_owned(),
        Err(_) => format!(
            "ZABFS_BIN='{}' DPKG_DEB_COMPRESSOR_TYPE=none ZABFS_RPM_PAYLOAD=w0.gzdio GZIP=-1 '{}/scripts/package' .",
            std::path::absolute(programs::zabfs_binary()?)?.display(),
            programs::workspace().display()
        ),
    };
    scene.bash(60, &script).map(drop)
}

fn packages(scene: &Scene) -> anyhow::Result<()> {
    let _cluster = scene.cluster_with(&Options { metadata: 1, data: 1, ..Options::default() })?;
    provide_packages(scene)?;
    let script = programs::workspace().join("tests/scenarios/packages.sh");
    scene
        .bash(60, &format!("unshare --mount --pid --fork --kill-child --mount-proc '{}'", script.display()))
        .map(drop)
}

/// In CI only the last server has two disks.
fn readme(scene: &Scene) -> anyhow::Result<()> {
    provide_packages(scene)?;
    let script = programs::workspace().join("tests/scenarios/install.sh");
    let with_two_disks = scene.sizes("node3", "node1 node2 node3", "node1 node2 node3");
    let command = format!("unshare -m -n '{}' \"$PWD\"/*.deb '{SYSTEM}' {with_two_disks}", script.display());
    print!("{}", scene.bash(240, &command)?);
    Ok(())
}

fn release(scene: &Scene) -> anyhow::Result<()> {
    scene.bash(50, &format!("'{}/tests/scenarios/release.sh'", programs::workspace().display())).map(drop)
}

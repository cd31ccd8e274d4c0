//! Today's binary against what the release left behind: its stored state and its interface.
//!
//! `tests/released/README.md` says how both were recorded.

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use cluster_tests::harness::{Cluster, MountCall, Options, Settings, wait_until};
use cluster_tests::programs::{self, workspace, zabfs_binary};
use cluster_tests::workload::bytes;

use crate::maintenance::zabfs;
use crate::scene::Scene;
use crate::{Row, quotas};

pub(crate) const TESTS: &[Row] = &[
    ("released::state_of_a_stopped_cluster_is_read", (120, 120), stopped),
    ("released::state_of_a_killed_cluster_is_recovered", (120, 120), killed),
    ("released::a_metadata_backup_is_restored", (120, 120), restored),
    ("released::commands_flags_mount_options_and_json_keys_remain", (120, 120), interface),
];

const LIMIT: Duration = Duration::from_secs(120);

/// Capacity of each data server in the recorded clusters.
const CAPACITY: u64 = 1 << 30;

fn recorded(name: &str) -> PathBuf {
    workspace().join("tests/released").join(name)
}

fn settings() -> Settings {
    Settings { capacity: Some(CAPACITY), ..Settings::default() }
}

/// Unpacks `stopped` or `killed` into the test's directory. The cluster's fixed ports are free, because every test has a
/// network namespace of its own.
fn unpack(scene: &Scene, state: &str) -> anyhow::Result<Cluster> {
    let mut tar = Command::new("tar");
    tar.args(["--extract", "--xz", "--strip-components=2", "--file"]).arg(recorded("state.tar.xz"));
    tar.arg("--directory").arg(scene.dir()).arg(format!("./{state}"));
    programs::run(&mut tar, LIMIT)?.success()?;
    Cluster::adopt(&scene.dir().join("cluster"), &settings())
}

/// Files, pools and the CRUSH map are as the release described them, and `zabfs fsck` finds no error. Unmounts `mnt`.
fn verify(scene: &Scene, cluster: &Cluster, mnt: &Path) -> anyhow::Result<()> {
    let mut describe = Command::new(recorded("describe-state"));
    describe.arg(mnt).env("ZABFS_BIN", zabfs_binary()?).env("ZABFS_DIR", cluster.layout().dir());
    let found = programs::run(&mut describe, LIMIT)?.success()?;
    fs::write(scene.dir().join("found.txt"), found)?;
    scene
        .bash(20, "diff expected.txt found.txt")
        .context("the state differs from what the release stored")?;
    // The release kept no totals. This waits until the leader has computed them.
    zabfs(cluster, &["quota", "get", "/"], LIMIT)?.success()?;
    let (totals, walked) = (quotas::totals(mnt)?, quotas::walk(mnt)?);
    ensure!(totals == walked, "the totals are {totals:?}, and a walk gives {walked:?}");
    cluster.umount(mnt)?;
    zabfs(cluster, &["fsck"], LIMIT)?.success()?;
    Ok(())
}

/// Old files take new writes, and both are there after a crash.
fn use_further(scene: &Scene, cluster: &Cluster, mnt: &Path) -> anyhow::Result<()> {
    cluster.mount(&MountCall::at(mnt))?;
    let mut wanted = Vec::new();
    for name in ["first-data/size-9000", "first-data/truncated", "first-small/regrown"] {
        let old = fs::read(mnt.join(name))?;
        let new = bytes(scene.seed(), 100_000);
        io::copy(&mut new.as_slice(), &mut OpenOptions::new().append(true).open(mnt.join(name))?)?;
        wanted.push((name, [old, new].concat()));
    }
    cluster.umount(mnt)?;
    cluster.kill_all_servers()?;
    cluster.start_all()?;
    // The released authority still issues certificates.
    cluster.issue_client("new-client", false)?;
    cluster.mount(&MountCall { identity: "new-client".to_owned(), ..MountCall::at(mnt) })?;
    for (name, contents) in wanted {
        ensure!(fs::read(mnt.join(name))? == contents, "{name} differs after an append and a restart");
    }
    Ok(())
}

fn stopped(scene: &Scene) -> anyhow::Result<()> {
    let cluster = unpack(scene, "stopped")?;
    cluster.start_all()?;
    let mnt = scene.mount(&cluster, "mnt")?;
    verify(scene, &cluster, &mnt)?;
    use_further(scene, &cluster, &mnt)
}

fn killed(scene: &Scene) -> anyhow::Result<()> {
    let cluster = unpack(scene, "killed")?;
    cluster.start_all()?;
    let mnt = scene.mount(&cluster, "mnt")?;
    verify_locks(scene, &mnt.join(".zabfs/locks"))?;
    let written = fs::read(scene.dir().join("in-flight"))?;
    for (name, wanted) in [("inline", &written[..500]), ("chunked", &written), ("appended", &written)] {
        let found = fs::read(mnt.join("in-flight").join(name)).with_context(|| format!("read {name}"))?;
        ensure!(found == wanted, "{name} differs: {} bytes, and {} were written", found.len(), wanted.len());
    }
    verify(scene, &cluster, &mnt)?;
    use_further(scene, &cluster, &mnt)
}

/// The session that holds `held` lasts 300 s after the start, the one that holds `expires` 10 s.
fn verify_locks(scene: &Scene, locks: &Path) -> anyhow::Result<()> {
    let try_lock = |name: &str| -> io::Result<File> {
        OpenOptions::new().read(true).write(true).custom_flags(libc::O_NONBLOCK).open(locks.join(name))
    };
    let token = holder_token(&fs::read_to_string(scene.dir().join("lock.txt"))?)?;
    let found = holder_token(&fs::read_to_string(locks.join("held"))?)?;
    ensure!(found == token, "the lock is held with token {found}, not {token}");
    let refusal = try_lock("held").err().context("a lock that was held was granted again")?;
    ensure!(refusal.raw_os_error() == Some(libc::EAGAIN), "taking the held lock gives {refusal}");

    let mut granted = wait_until("the lock of an expired session", LIMIT, || try_lock("expires"))?;
    let mut next = String::new();
    granted.read_to_string(&mut next)?;
    ensure!(next.trim().parse::<u64>()? > token, "the next token is {next}, after {token}");
    Ok(())
}

fn holder_token(listing: &str) -> anyhow::Result<u64> {
    let holder = listing.lines().find(|line| line.starts_with("holder "));
    let token = holder.and_then(|line| line.split(' ').skip_while(|word| *word != "token").nth(1));
    Ok(token.with_context(|| format!("no holder with a token in {listing:?}"))?.parse()?)
}

fn restored(scene: &Scene) -> anyhow::Result<()> {
    let cluster = unpack(scene, "stopped")?;
    scene.bash(20, "find cluster/metadata-* -mindepth 1 -maxdepth 1 ! -name tls -exec rm -r {} +")?;
    let backup = scene.dir().join("metadata.backup");
    let backup = backup.to_str().context("the test's directory is not UTF-8")?;
    zabfs(&cluster, &["metadata", "backup", backup, "--verify"], LIMIT)?.success()?;
    zabfs(&cluster, &["metadata", "restore", backup], LIMIT)?.success()?;
    cluster.start_all()?;
    verify(scene, &cluster, &scene.mount(&cluster, "mnt")?)
}

fn interface(scene: &Scene) -> anyhow::Result<()> {
    let cluster = scene.cluster_with(&Options { data: 4, settings: settings(), ..Options::default() })?;
    let mut describe = Command::new(recorded("describe-interface"));
    describe.arg(zabfs_binary()?).arg(cluster.layout().dir());
    let today = programs::run(&mut describe, 2 * LIMIT)?.success()?;
    let breaks = breaks(&fs::read_to_string(recorded("interface.txt"))?, &today);
    ensure!(breaks.is_empty(), "the released interface is broken:\n{}", breaks.join("\n"));
    Ok(())
}

/// Released facts that no longer hold, and new requirements of released commands. Dropping a requirement is no break.
fn breaks(released: &str, today: &str) -> Vec<String> {
    const REQUIRES: &str = ": requires ";
    let released: BTreeSet<&str> = released.lines().collect();
    let today: BTreeSet<&str> = today.lines().collect();
    let gone = released.difference(&today).filter(|fact| !fact.contains(REQUIRES));
    let is_released = |command: &str| released.contains(format!("{command}: exists").as_str());
    let required = today
        .difference(&released)
        .filter(|fact| fact.split_once(REQUIRES).is_some_and(|(command, _)| is_released(command)));
    gone.map(|fact| format!("gone: {fact}")).chain(required.map(|fact| format!("new: {fact}"))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const RELEASED: &str = "zabfs init: exists\nzabfs init: --dir VALUE\nzabfs init: requires --dir";

    #[test]
    fn additions_and_dropped_requirements_are_compatible() {
        let today = "zabfs init: exists\nzabfs init: --dir VALUE\nzabfs up: exists\nzabfs up: requires --id";
        assert_eq!(breaks(RELEASED, today), [""; 0]);
    }

    #[test]
    fn removals_and_new_requirements_are_breaks() {
        let today = "zabfs init: exists\nzabfs init: requires --path";
        assert_eq!(
            breaks(RELEASED, today),
            ["gone: zabfs init: --dir VALUE", "new: zabfs init: requires --path"]
        );
    }
}

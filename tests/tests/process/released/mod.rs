//! Today's binary against what the releases left behind: their stored state and their interfaces.
//!
//! `tests/released/README.md` says how these were recorded.

pub(crate) mod fifth;
pub(crate) mod first;
pub(crate) mod fourth;
pub(crate) mod interface;
pub(crate) mod second;
pub(crate) mod third;

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use cluster_tests::harness::{Cluster, MountCall, Settings, wait_until};
use cluster_tests::programs::{self, workspace, zabfs_binary};
use cluster_tests::workload::bytes;

use crate::Row;
use crate::maintenance::zabfs;
use crate::quotas;
use crate::scene::Scene;

/// A release's killed cluster has all that its stopped one and its backup have, and CI reads that. CI also reads the oldest
/// stopped cluster, restores the oldest and the newest backup, and finishes the newest interrupted work.
pub(crate) const LONG_TESTS: &[Row] = &[
    ("released::dd5ae17_stopped_cluster_is_read", (120, 120), |scene| second::stopped(scene, SECOND)),
    ("released::dd5ae17_backup_is_restored", (120, 120), |scene| second::restored(scene, SECOND)),
    ("released::ada61a4_stopped_cluster_is_read", (120, 120), |scene| second::stopped(scene, THIRD)),
    ("released::ada61a4_backup_is_restored", (120, 120), |scene| second::restored(scene, THIRD)),
    ("released::e6e1eb6_stopped_cluster_is_read", (120, 120), |scene| second::stopped(scene, FOURTH)),
    ("released::e6e1eb6_backup_is_restored", (120, 120), |scene| second::restored(scene, FOURTH)),
    ("released::e6e1eb6_joined_machines_keep_their_disks", (120, 120), |scene| third::joined(scene, FOURTH)),
    ("released::e6e1eb6_interrupted_work_is_finished", (120, 120), |scene| {
        fourth::interrupted(scene, FOURTH)
    }),
    ("released::32d40bd1_stopped_cluster_is_read", (120, 120), |scene| second::stopped(scene, FIFTH)),
    ("released::32d40bd1_backup_is_restored", (120, 120), |scene| second::restored(scene, FIFTH)),
];

const LIMIT: Duration = Duration::from_secs(120);

/// Capacity of each data server in the recorded clusters.
const CAPACITY: u64 = 1 << 30;

/// The directory of a release's recordings, below `tests/released`.
#[derive(Clone, Copy)]
struct Release(&'static str);

/// Commit 7de7b38.
const FIRST: Release = Release(".");
const SECOND: Release = Release("dd5ae17");
const THIRD: Release = Release("ada61a4");
const FOURTH: Release = Release("e6e1eb6");
const FIFTH: Release = Release("32d40bd1");

/// The arguments that name a backup in the directory `stopped`.
const BACKUP: &str = "metadata.backup";
const ENCRYPTED_BACKUP: &str = "encrypted.backup --key backup.key";

fn settings() -> Settings {
    Settings { capacity: Some(CAPACITY), ..Settings::default() }
}

impl Release {
    fn recorded(self, name: &str) -> PathBuf {
        workspace().join("tests/released").join(self.0).join(name)
    }

    /// Unpacks one directory of the archive into `into`.
    fn extract(self, state: &str, into: &Path) -> anyhow::Result<()> {
        self.extract_from("state.tar.xz", state, into)
    }

    /// Unpacks one directory of the named archive into `into`.
    fn extract_from(self, archive: &str, state: &str, into: &Path) -> anyhow::Result<()> {
        let mut tar = Command::new("tar");
        tar.args(["--extract", "--xz", "--strip-components=2", "--file"]).arg(self.recorded(archive));
        tar.arg("--directory").arg(into).arg(format!("./{state}"));
        programs::run(&mut tar, LIMIT)?.success().map(drop)
    }

    /// Unpacks `stopped` or `killed` into the test's directory. The cluster's fixed ports are free, because every test has a
    /// network namespace of its own.
    fn unpack(self, scene: &Scene, state: &str, settings: &Settings) -> anyhow::Result<Cluster> {
        self.extract(state, scene.dir())?;
        Cluster::adopt(&scene.dir().join("cluster"), settings)
    }

    /// The stopped cluster, with its metadata servers made anew from the backup. Starts nothing.
    fn restore(self, scene: &Scene, settings: &Settings, backup: &str) -> anyhow::Result<Cluster> {
        let cluster = self.unpack(scene, "stopped", settings)?;
        scene.bash(20, "find cluster/metadata-* -mindepth 1 -maxdepth 1 ! -name tls -exec rm -r {} +")?;
        let metadata = format!("'{}' metadata", zabfs_binary()?.display());
        scene.bash(
            60,
            &format!("{metadata} backup {backup} --verify; {metadata} restore {backup} --dir cluster"),
        )?;
        Ok(cluster)
    }

    /// The state is as the release described it, and `zabfs fsck` finds no error. Unmounts `mnt`.
    fn verify(self, scene: &Scene, cluster: &Cluster, mnt: &Path) -> anyhow::Result<()> {
        let mut describe = Command::new(self.recorded("describe-state"));
        describe.arg(mnt).env("ZABFS_BIN", zabfs_binary()?).env("ZABFS_DIR", cluster.layout().dir());
        let found = programs::run(&mut describe, LIMIT)?.success()?;
        fs::write(scene.dir().join("found.txt"), found)?;
        scene
            .bash(20, "diff expected.txt found.txt")
            .context("the state differs from what the release stored")?;
        // The first release kept no totals. This waits until the leader has computed them.
        zabfs(cluster, &["quota", "get", "/"], LIMIT)?.success()?;
        let (totals, walked) = (quotas::totals(mnt)?, quotas::walk(mnt)?);
        ensure!(totals == walked, "the totals are {totals:?}, and a walk gives {walked:?}");
        cluster.umount(mnt)?;
        zabfs(cluster, &["fsck"], LIMIT)?.success()?;
        Ok(())
    }
}

/// Kills all servers as soon as they have a leader, whose first transaction raises the state's version. The later rounds
/// interrupt the conversions that follow.
fn interrupt_the_raise(cluster: &Cluster) -> anyhow::Result<()> {
    for _ in 0..3 {
        cluster.servers()?.into_iter().try_for_each(|server| cluster.start(server))?;
        cluster.leader(LIMIT)?;
        cluster.kill_all_servers()?;
    }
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

/// The files that were written just before the kill are whole.
fn verify_in_flight(scene: &Scene, mnt: &Path) -> anyhow::Result<()> {
    let written = fs::read(scene.dir().join("in-flight"))?;
    for (name, wanted) in [("inline", &written[..500]), ("chunked", &written), ("appended", &written)] {
        let found = fs::read(mnt.join("in-flight").join(name)).with_context(|| format!("read {name}"))?;
        ensure!(found == wanted, "{name} differs: {} bytes, and {} were written", found.len(), wanted.len());
    }
    Ok(())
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

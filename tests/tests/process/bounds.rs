//! Full disks, the memory of caches, and the embedded cluster of `zabfs dev`.

use std::fs;
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use cluster_tests::harness::{
    Cluster, MountCall, Options, Settings, Signal, Target, is_mounted, spawn_logged, wait_until,
};
use cluster_tests::programs::{self, zabfs_binary};
use cluster_tests::workload::bytes;

use crate::maintenance::zabfs;
use crate::programs::SHORT;
use crate::scene::Scene;
use crate::{Row, quotas};

pub(crate) const TESTS: &[Row] = &[
    ("bounds::full_data_servers_give_enospc_and_recover", (180, 180), full),
    ("bounds::dev_mounts_and_keeps_its_files", (60, 60), dev),
    ("bounds::walks_stay_within_the_memory_of_mounts_and_leader", (180, 1800), walks),
    ("bounds::a_huge_directory_is_listed_and_removed", (120, 3600), huge_directory),
];

/// What each data server may hold.
const CAPACITY: u64 = 256 << 20;

fn full(scene: &Scene) -> anyhow::Result<()> {
    let cluster = scene.cluster_with(&Options {
        settings: Settings { capacity: Some(CAPACITY), ..Settings::default() },
        ..Options::default()
    })?;
    let mnt = scene.mount(&cluster, "mnt")?;
    fs::write(mnt.join("before"), bytes(1, 3 << 20))?;
    let fill = mnt.join("fill");
    let (written, error) = write_until_full(&fill)?;
    println!("{} MiB fitted into {} MiB", written >> 20, CAPACITY >> 20);
    ensure!(error.raw_os_error() == Some(libc::ENOSPC), "a full cluster gives {error}");
    ensure!(written > CAPACITY / 2, "only {written} bytes fitted");
    // What was acknowledged is there, the rest of the file system works.
    let file = fs::File::open(&fill)?;
    let mut piece = vec![0; 1 << 20];
    for number in 0..written >> 20 {
        file.read_exact_at(&mut piece, number << 20)?;
        ensure!(piece == bytes(number, 1 << 20), "MiB {number} of the full file");
    }
    ensure!(fs::read(mnt.join("before"))? == bytes(1, 3 << 20), "an earlier file");
    fs::create_dir(mnt.join("names"))?;
    fs::rename(mnt.join("before"), mnt.join("names/moved"))?;
    fs::remove_file(&fill)?;
    drop(file);
    wait_until("space to be free again", Duration::from_secs(60), || {
        fs::write(mnt.join("again"), bytes(7, 20 << 20)).map_err(|error| error.to_string())
    })?;
    ensure!(fs::read(mnt.join("again"))? == bytes(7, 20 << 20), "a file written after the full one went");
    Ok(())
}

fn check_peak_memory(cluster: &Cluster, target: &Target, limit_mib: u64) -> anyhow::Result<()> {
    let status = fs::read_to_string(format!("/proc/{}/status", cluster.find(target)?.1.pid()))?;
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).context("no peak memory")?;
    let peak_mib = peak.trim().trim_end_matches(" kB").parse::<u64>()? >> 10;
    println!("{target:?}: at most {peak_mib} MiB");
    ensure!(peak_mib < limit_mib, "{target:?} took {peak_mib} MiB");
    Ok(())
}

/// A directory of many pages of entries is listed and removed in both cache modes, within bounded memory. `bench/directory`
/// measures the times.
fn huge_directory(scene: &Scene) -> anyhow::Result<()> {
    // The mount's cache, its deferred work, and the inodes that the kernel remembers.
    const MOUNT_MIB: u64 = 384;
    const LEADER_MIB: u64 = 512;
    let entries: u64 = scene.sizes(1_200, 3_000, 1_000_000);
    let cluster = scene.cluster_with(&Options { metadata: 1, data: 0, ..Options::default() })?;
    for mode in ["full", "strict"] {
        let mnt = scene.mount_with(&cluster, mode, &format!("cache={mode}"))?;
        let filler = scene.mount_with(&cluster, "filler", "cache=full")?;
        fs::create_dir(filler.join("d"))?;
        (0..entries).try_for_each(|number| fs::File::create(filler.join(format!("d/{number}"))).map(drop))?;
        ensure!(quotas::totals(&mnt)? == [0, entries, 1], "the totals differ");
        // While another mount caches the names, removing them is synchronous in both modes.
        cluster.umount(&filler)?;
        let listing = format!("ls -U {mode}/d | sort -n | cmp - <(seq 0 {})", entries - 1);
        scene.bash(1200, &listing).context("every entry is listed once")?;
        scene.bash(1200, &format!("rm -r {mode}/d && cat {mode}/.zabfs/sync"))?;
        ensure!(quotas::totals(&mnt)? == [0; 3], "something is left");
        check_peak_memory(&cluster, &Target::Mount(mnt), MOUNT_MIB)?;
    }
    check_peak_memory(&cluster, &Target::Server(cluster.leader(Duration::from_secs(30))?), LEADER_MIB)
}

/// One mount walks a large tree, then many do, each taking as many leases as it gets.
fn walks(scene: &Scene) -> anyhow::Result<()> {
    const LEADER_MIB: u64 = 256;
    let (files, mount_mib, mounts) = scene.size((30_000, 64, 2), (300_000, 256, 50));
    let cluster = scene.cluster_with(&Options { data: 0, ..Options::default() })?;
    let fill = ["bench", "metadata", "--keep", "--rows", "fill", "--znodes", &files.to_string()];
    zabfs(&cluster, &fill, Duration::from_secs(600))?.success()?;
    let check = |target: &Target, limit_mib| check_peak_memory(&cluster, target, limit_mib);
    let mountpoints: Vec<_> =
        (0..mounts).map(|number| scene.scratch(&format!("m{number}"))).collect::<Result<_, _>>()?;
    for (number, mountpoint) in mountpoints.iter().enumerate() {
        cluster.mount(&MountCall {
            options: Some(format!("memory={mount_mib}")),
            ..MountCall::at(mountpoint)
        })?;
        // The others stop at twice their share of the leader's leases.
        let wanted = if number == 0 { files } else { files.min(40_000) };
        let seen = stat_files(mountpoint, wanted)?;
        ensure!(seen == wanted, "only {seen} of {wanted} files were found");
        if number == 0 {
            let status = fs::read_to_string(mountpoint.join(".zabfs/status"))?;
            let cache =
                status.lines().find(|line| line.contains("cache:")).context("no line on the cache")?;
            println!("{cache}");
            ensure!(!cache.contains("cache: 0 of"), "nothing is cached");
            check(&Target::Mount(mountpoint.clone()), mount_mib)?;
        }
    }
    check(&Target::Server(cluster.leader(Duration::from_secs(30))?), LEADER_MIB)
}

/// Calls `lstat` on up to `most` files below `directory`, and returns on how many.
fn stat_files(directory: &Path, most: u64) -> std::io::Result<u64> {
    let mut seen = 0;
    for entry in fs::read_dir(directory)? {
        if seen == most {
            break;
        }
        let entry = entry?;
        seen += if entry.metadata()?.is_dir() { stat_files(&entry.path(), most - seen)? } else { 1 };
    }
    Ok(seen)
}

/// Appends known pieces of 1 MiB until one fails; whole pieces only count.
fn write_until_full(path: &Path) -> anyhow::Result<(u64, std::io::Error)> {
    let mut file = fs::File::create(path)?;
    for number in 0..4096 {
        let result = file.write_all(&bytes(number, 1 << 20)).and_then(|()| file.sync_data());
        if let Err(error) = result {
            return Ok((number << 20, error));
        }
    }
    anyhow::bail!("4 GiB fitted into servers of {CAPACITY} bytes")
}

fn dev(scene: &Scene) -> anyhow::Result<()> {
    let mnt = scene.scratch("mnt")?;
    let state = scene.dir().join("state");
    for round in 0..2_u64 {
        let mut command = Command::new(zabfs_binary()?);
        command.arg("dev").arg("--mount").arg(&mnt).arg("--dir").arg(&state);
        let start = Instant::now();
        let process = spawn_logged(&mut command, &scene.dir().join("dev.log"))?;
        let ready = wait_until("zabfs dev to mount", Duration::from_secs(15), || {
            if !process.is_alive() {
                return Err(fs::read_to_string(scene.dir().join("dev.log")).unwrap_or_default());
            }
            if !is_mounted(&mnt) {
                return Err("it has not mounted".to_owned());
            }
            fs::write(mnt.join(format!("first-{round}")), "x").map_err(|error| error.to_string())
        });
        println!("zabfs dev took its first file after {:?}", start.elapsed());
        let result = ready.map_err(anyhow::Error::from).and_then(|()| use_it(&mnt, round));
        process.signal(Signal::TERM)?;
        let gone = process.wait_gone(SHORT);
        if gone.is_err() {
            process.end()?;
        }
        cluster_tests::harness::detach(&mnt)?;
        result?;
        gone.context("end zabfs dev by SIGTERM")?;
    }
    Ok(())
}

fn use_it(mnt: &Path, round: u64) -> anyhow::Result<()> {
    for earlier in 0..round {
        let found = fs::read(mnt.join(format!("file-{earlier}")))?;
        ensure!(found == bytes(earlier, 9 << 20), "the file of round {earlier} is kept");
    }
    fs::write(mnt.join(format!("file-{round}")), bytes(round, 9 << 20))?;
    programs::bash(mnt, SHORT, "mkdir -p a/b; echo hi > a/b/c; ln -sf a/b/c l; test \"$(cat l)\" = hi")?;
    Ok(())
}

//! What administrators do to a cluster that is in use: empty and remove servers, restart all of them, scrub.

use std::ffi::OsStr;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use cluster_tests::harness::{Cluster, Options, Server, Signal, Target, wait_until};
use cluster_tests::programs;
use cluster_tests::workload::bytes;

use crate::Row;
use crate::bit_rot::{FILE_BYTES, FILES, flip_bytes_of};
use crate::load::Load;
use crate::recovery::follower;
use crate::scene::Scene;

pub(crate) const TESTS: &[Row] = &[
    ("maintenance::a_drained_data_server_is_empty_and_is_removed", (240, 400), drain_and_remove),
    ("maintenance::a_rolling_restart_fails_no_call", (400, 600), rolling_restart),
    ("maintenance::a_deep_scrub_repairs_rot_that_nobody_read", (200, 300), scrub_rot),
    ("maintenance::commands_find_the_leader_through_a_follower", (120, 200), through_a_follower),
];

const HEAL_LIMIT: Duration = Duration::from_secs(120);

/// Runs `zabfs ARGUMENTS --dir CLUSTER` with the administrator's certificate.
pub(crate) fn zabfs<S: AsRef<OsStr>>(
    cluster: &Cluster,
    arguments: &[S],
    limit: Duration,
) -> anyhow::Result<programs::Output> {
    let mut command = Command::new(cluster.command("status", "admin").get_program());
    command.args(arguments).arg("--dir").arg(cluster.layout().dir());
    programs::run(&mut command, limit)
}

pub(crate) fn write_files(mnt: &Path, count: u64) -> anyhow::Result<()> {
    for number in 0..count {
        let path = mnt.join(format!("f{number}"));
        fs::write(&path, bytes(number, 400_000)).with_context(|| format!("write {}", path.display()))?;
        fs::File::open(path)?.sync_all()?;
    }
    Ok(())
}

pub(crate) fn verify_files(mnt: &Path, count: u64) -> anyhow::Result<()> {
    for number in 0..count {
        let path = mnt.join(format!("f{number}"));
        let found = fs::read(&path).with_context(|| format!("read {}", path.display()))?;
        ensure!(found == bytes(number, 400_000), "{} differs", path.display());
    }
    Ok(())
}

fn drain_and_remove(scene: &Scene) -> anyhow::Result<()> {
    let cluster = scene.cluster_with(&Options { data: 4, ..Options::default() })?;
    let mnt = scene.mount(&cluster, "mnt")?;
    write_files(&mnt, 40)?;
    let refused = zabfs(&cluster, &["data", "remove", "2"], HEAL_LIMIT)?;
    ensure!(refused.success().is_err(), "a server that is up and in was removed");

    let drained = zabfs(&cluster, &["data", "drain", "2", "--timeout", "120"], HEAL_LIMIT)?.success()?;
    println!("{drained}");
    ensure!(drained.contains("can be removed"), "the drain says: {drained}");
    zabfs(&cluster, &["recovery", "wait", "--timeout", "100"], HEAL_LIMIT)?.success()?;
    let status = cluster.status()?;
    let second = status.data_server(2).context("data 2 is listed until it is removed")?;
    ensure!(second.groups == 0 && status.clean().is_ok(), "{status:?}");

    zabfs(&cluster, &["data", "remove", "2"], HEAL_LIMIT)?.success()?;
    ensure!(cluster.status()?.data_server(2).is_none(), "data 2 is still listed");
    // Its process stops by itself, and so does every later start on the old store.
    let log = cluster.layout().log(&Server::data(2).name());
    let stopped = || match fs::read_to_string(&log) {
        Ok(text) if text.contains("was removed from the cluster") => Ok(()),
        Ok(_) => Err("the log says nothing of a removal".to_owned()),
        Err(error) => Err(error.to_string()),
    };
    wait_until("the removed server to say so", Duration::from_secs(60), stopped)?;
    ensure!(cluster.status()?.data_server(2).is_none(), "data 2 came back");
    let fresh = scene.mount(&cluster, "fresh")?;
    verify_files(&fresh, 40)
}

/// Bytes flip in one data server's files; a scrub finds and repairs them without a reader.
fn scrub_rot(scene: &Scene) -> anyhow::Result<()> {
    let (cluster, mnt) = scene.mounted()?;
    for number in 0..FILES {
        let path = mnt.join(format!("f{number}"));
        fs::write(&path, bytes(number, FILE_BYTES))?;
        fs::File::open(&path)?.sync_all()?;
    }
    // What was read before, and in the same second, does not count.
    wait_until("the clock to pass the first scrubs", HEAL_LIMIT, || {
        let (oldest, newest) = read_ends(&cluster).map_err(|error| format!("{error:#}"))?;
        let are_over = oldest > 0 && unix_seconds() > newest;
        if are_over { Ok(()) } else { Err(format!("they ended from {oldest} to {newest}")) }
    })?;
    let flipped = flip_bytes_of(&cluster, Server::data(1))?;
    println!("{flipped} bytes flipped");
    deep_scrub(&cluster)?;
    let status = zabfs(&cluster, &["status"], HEAL_LIMIT)?.success()?;
    ensure!(status.contains("scrubs found"), "nothing was found: {status}");
    cluster.wait_status("the corrupt blocks to be counted", HEAL_LIMIT, |status| {
        let counted = status.data_server(1).map_or(0, |server| server.corrupt_blocks);
        if counted > 0 { Ok(()) } else { Err("there are none".to_owned()) }
    })?;
    // Server 1 alone is asked for what the others had to repair: whatever it reads now is right.
    let log = cluster.layout().logs().join("data-1.log");
    let found = || fs::read_to_string(&log).map(|log| log.matches("is corrupt on this server").count());
    let before = found()?;
    for number in 0..FILES {
        let found = fs::read(mnt.join(format!("f{number}")))?;
        ensure!(found == bytes(number, FILE_BYTES), "file {number}");
    }
    ensure!(found()? == before, "readers still found corrupt blocks");
    Ok(())
}

/// The commands cover every kind of request that is sent without a session.
fn through_a_follower(scene: &Scene) -> anyhow::Result<()> {
    let cluster = scene.cluster()?;
    let backup = scene.dir().join("backup").display().to_string();
    let commands: [&[&str]; 6] = [
        &["scrub", "start"],
        &["metadata", "stat", "/", "--sync"],
        &["metadata", "backup", &backup],
        &["fsck"],
        &["token", "list"],
        &["upgrade", "status"],
    ];
    for command in commands {
        let address = cluster.address(follower(&cluster)?)?.to_string();
        let output = zabfs(&cluster, &[command, &["--metadata", &address]].concat(), HEAL_LIMIT)?;
        output.success().with_context(|| format!("{command:?} with the address of a follower"))?;
    }
    Ok(())
}

/// Has every block of every group read.
pub(crate) fn deep_scrub(cluster: &Cluster) -> anyhow::Result<()> {
    let begun = unix_seconds();
    zabfs(cluster, &["scrub", "start", "--deep"], HEAL_LIMIT)?.success()?;
    wait_until("every group to be read", HEAL_LIMIT, || {
        let (oldest, _) = read_ends(cluster).map_err(|error| format!("{error:#}"))?;
        if oldest >= begun { Ok(()) } else { Err(format!("one was read at {oldest}, it is {begun}")) }
    })?;
    Ok(())
}

/// When the groups were last read as a whole, in seconds since 1970: the oldest and the newest end.
fn read_ends(cluster: &Cluster) -> anyhow::Result<(u64, u64)> {
    let listed = zabfs(cluster, &["scrub", "status", "--json"], HEAL_LIMIT)?.success()?;
    let groups: Vec<serde_json::Value> = serde_json::from_str(&listed).context("the list of scrubs")?;
    let ends: Vec<u64> = groups.iter().filter_map(|group| group[2]["scrub"]["last_deep"].as_u64()).collect();
    ensure!(ends.len() >= 32, "{} groups are listed", ends.len());
    Ok((ends.iter().copied().min().unwrap_or(0), ends.iter().copied().max().unwrap_or(0)))
}

fn unix_seconds() -> u64 {
    std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

/// One server after the other, each time waiting until the cluster is whole again.
fn rolling_restart(scene: &Scene) -> anyhow::Result<()> {
    let (cluster, mnt) = scene.mounted()?;
    let load = Load::start(&mnt, &scene.scratch("load")?, scene.seed())?;
    load.wait_for_files(3, Duration::from_secs(60))?;
    let servers = (1..=3).map(Server::data).chain((1..=3).map(Server::metadata));
    for server in servers {
        cluster.kill(&Target::Server(server), Signal::TERM)?;
        let gone = || match cluster.find(&Target::Server(server)) {
            Err(_) => Ok(()),
            Ok(_) => Err(format!("{server} still runs")),
        };
        wait_until("the server to stop", Duration::from_secs(20), gone)?;
        cluster.start(server)?;
        cluster.wait_ready(HEAL_LIMIT)?;
        zabfs(&cluster, &["recovery", "wait", "--timeout", "100"], HEAL_LIMIT)?.success()?;
        load.check().map_err(|error| cluster.with_logs(error))?;
        let stall = load.take_stall();
        println!("{server} restarted: longest call {:?} ({})", stall.longest, stall.what);
    }
    load.wait_for_progress(Duration::from_secs(30))?;
    let finished = load.finish()?;
    finished.verify()?;
    println!("{} files and {} rows, all there", finished.written.len(), finished.rows);
    Ok(())
}

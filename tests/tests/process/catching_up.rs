//! Servers that were away fetch what they have missed, and a cold disk costs no election.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use cluster_tests::harness::{Cluster, Options, Server, Signal, Target, wait_until};

use crate::Row;
use crate::maintenance::zabfs;
use crate::scene::{Scene, TestCluster};
use crate::space::wait_for_text;

pub(crate) const TESTS: &[Row] = &[
    ("catching_up::a_metadata_server_gets_the_log_that_it_has_missed", (90, 90), missed_log),
    ("catching_up::a_transfer_of_the_state_waits_for_room_and_resumes", (120, 120), transfer),
    ("catching_up::a_data_server_gets_the_objects_that_have_changed", (90, 90), changed_objects),
    ("catching_up::a_cold_disk_costs_no_election", (120, 120), cold_disk),
];

const LIMIT: Duration = Duration::from_secs(60);
const MB: u64 = 1_000_000;

fn metadata_cluster(scene: &Scene) -> anyhow::Result<TestCluster> {
    let cluster = scene.cluster_with(&Options { data: 0, ..Options::default() })?;
    scene.mount_with(&cluster, "a", "cache=full")?;
    Ok(cluster)
}

/// Writes so many megabytes in files that the metadata servers store.
fn fill(scene: &Scene, directory: &str, megabytes: u64) -> anyhow::Result<()> {
    let script = format!(
        "mkdir a/{directory}; head -c {megabytes}MB /dev/urandom | split -b 16000 -a 4 - a/{directory}/; cat a/.zabfs/sync"
    );
    scene.bash(60, &script).map(drop)
}

fn follower(cluster: &Cluster) -> anyhow::Result<Server> {
    Ok(Server::metadata(cluster.leader(LIMIT)?.id % 3 + 1))
}

/// Bytes that cross this test's network during `work`.
fn traffic(work: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<u64> {
    let count = || {
        let devices = fs::read_to_string("/proc/thread-self/net/dev")?;
        let (_, counts) = devices.split_once("lo:").context("there is no loopback device")?;
        anyhow::Ok(counts.split_whitespace().next().unwrap_or_default().parse::<u64>()?)
    };
    let before = count()?;
    work()?;
    Ok(count()? - before)
}

fn log_of(cluster: &Cluster, server: Server) -> anyhow::Result<String> {
    Ok(fs::read_to_string(cluster.layout().log(&server.name()))?)
}

fn missed_log(scene: &Scene) -> anyhow::Result<()> {
    let cluster = metadata_cluster(scene)?;
    fill(scene, "old", 80)?;
    let (leader, away) = (cluster.leader(LIMIT)?, follower(&cluster)?);
    cluster.stop(away)?;
    fill(scene, "new", 45)?;
    // Whoever leads next has the log on its disk only.
    cluster.stop(leader)?;
    cluster.start(leader)?;
    cluster.leader(LIMIT)?;
    let sent = traffic(|| cluster.start(away).and_then(|()| cluster.wait_ready(LIMIT)))?;
    ensure!(
        !log_of(&cluster, away)?.contains("Receiving a snapshot") && sent < 100 * MB,
        "{sent} bytes were sent"
    );
    Ok(())
}

fn transfer(scene: &Scene) -> anyhow::Result<()> {
    let cluster = metadata_cluster(scene)?;
    fill(scene, "old", 100)?;
    let (leader, wiped) = (cluster.leader(LIMIT)?, follower(&cluster)?);
    let (directory, all) =
        (cluster.layout().server(&wiped.name()), cluster.layout().dir().display().to_string());
    cluster.stop(wiped)?;
    // The log no longer goes back to the beginning.
    scene.bash(60, "for n in {1..5}; do head -c 16MB /dev/urandom | split -b 16000 -a 4 - a/old/; cat a/.zabfs/sync; done")?;
    scene.bash(
        10,
        &format!(
            "cp -a {0}/tls . && mount -t tmpfs -o size=330M small {0} && cp -a tls {0}",
            directory.display()
        ),
    )?;
    cluster.start(wiped)?;
    wait_for_text(&cluster, "needs the whole state, for which its disk lacks", true)?;

    // At 20 MB/s the transfer can be watched.
    let slow = "tc qdisc add dev lo root tbf rate 160mbit burst 256k latency 20ms";
    scene.bash(10, &format!("{slow}; mount -o remount,size=1G {}", directory.display()))?;
    wait_for_text(&cluster, "is receiving the whole state", true)?;
    wait_until("most of the state to arrive", LIMIT, || {
        let megabytes =
            scene.bash(10, &format!("du -m {}/transfer.redb", directory.display())).unwrap_or_default();
        let megabytes = megabytes.split_whitespace().next().and_then(|count| count.parse::<u64>().ok());
        if megabytes >= Some(70) { Ok(()) } else { Err(format!("it has {megabytes:?} MiB")) }
    })?;
    [wiped, leader]
        .into_iter()
        .try_for_each(|server| cluster.kill(&Target::Server(server), Signal::KILL).map(drop))?;
    scene.bash(10, "tc qdisc del dev lo root")?;
    cluster.start(leader)?;
    scene.bash(30, "mkdir a/later; rm a/old/aaab; cat a/.zabfs/sync")?;
    let sent = traffic(|| {
        cluster.start(wiped)?;
        wait_until("the state to be installed", LIMIT, || match log_of(&cluster, wiped) {
            Ok(log) if log.contains("Installed the snapshot") => Ok(()),
            _ => Err(format!("see {all}/log")),
        })?;
        Ok(())
    })?;
    ensure!(sent < 80 * MB, "{sent} bytes were sent again");
    wait_for_text(&cluster, "the whole state", false)
}

fn changed_objects(scene: &Scene) -> anyhow::Result<()> {
    let cluster = scene.cluster_with(&Options { metadata: 1, ..Options::default() })?;
    zabfs(&cluster, &["pool", "create", "one", "--pg-num", "1"], LIMIT)?.success()?;
    scene.mount_with(&cluster, "a", "cache=strict")?;
    scene.bash(30, "setfattr -n zabfs.pool -v one a; for size in 60 1; do head -c ${size}M /dev/urandom > a/$size; done; sync a/*")?;
    cluster.wait_ready(LIMIT)?;
    cluster.kill(&Target::Server(Server::data(3)), Signal::KILL)?;
    scene.bash(
        60,
        "for round in {1..10}; do dd if=/dev/urandom of=a/1 bs=4k count=256 conv=notrunc,fsync; done",
    )?;
    let sent = traffic(|| {
        cluster.start(Server::data(3))?;
        cluster.wait_ready(LIMIT)?;
        cluster.wait_status("clean groups", LIMIT, |status| status.clean()).map(drop)
    })?;
    ensure!((MB..20 * MB).contains(&sent), "{sent} bytes were sent");
    Ok(())
}

fn cold_disk(scene: &Scene) -> anyhow::Result<()> {
    let cluster = metadata_cluster(scene)?;
    // The files of one directory are scattered over the state.
    let make = "mkdir a/{0..15}; for n in {0..4799}; do echo a/$((n % 16))/$n; done | xargs touch; cat a/.zabfs/sync";
    scene.bash(60, make)?;
    cluster.umount(&scene.dir().join("a"))?;
    cluster.down()?;
    cluster.start_all()?;
    cluster.wait_ready(LIMIT)?;
    scene.mount_with(&cluster, "b", "cache=full")?;
    let leader = cluster.leader(LIMIT)?;
    let (_, process) = cluster.find(&Target::Server(leader))?;
    let roles = || anyhow::Ok(log_of(&cluster, leader)?.matches("This metadata server is now").count());
    let before = roles()?;
    // No page is in memory, and each takes 8 ms. It ends with the server.
    let slow_down = "strace -qqfo /dev/null -e preadv2,pread64 -e inject=preadv2:error=EAGAIN -e inject=pread64:delay_enter=8ms -p";
    let attached =
        format!("until grep -qP 'TracerPid:\\t[1-9]' /proc/{}/status; do sleep 0.1; done", process.pid());
    scene.bash(10, &format!("setsid -f {slow_down} {} > /dev/null 2>&1; {attached}", process.pid()))?;
    scene.bash(90, "[ $(ls -l b/7 | wc -l) = 301 ]; rm -r b/9; cat b/.zabfs/sync; [ ! -e b/9 ]")?;
    ensure!(roles()? == before, "the leader was deposed");
    Ok(())
}

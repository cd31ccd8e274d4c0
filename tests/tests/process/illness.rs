//! Machines that are ill, not dead, and a disk that was full: the others go on, and the health says what to do.

use std::fs;
use std::time::Duration;

use anyhow::ensure;
use cluster_tests::harness::{Cluster, Options, Server, Signal, Status, Target, wait_until};

use crate::Row;
use crate::scene::{Scene, TestCluster};
use crate::space::wait_for_text;

pub(crate) const TESTS: &[Row] = &[
    ("illness::two_data_servers_of_three_serve_after_a_stall_and_a_death", (90, 90), stall_then_death),
    ("illness::a_mount_without_data_servers_is_evicted_and_named", (90, 90), stuck_mount),
    ("illness::a_slow_data_disk_is_avoided_and_named", (90, 90), slow_data_disk),
    ("illness::deleting_cures_a_disk_that_both_servers_share", (120, 120), full_disk),
];

const LIMIT: Duration = Duration::from_secs(60);

fn cluster(scene: &Scene) -> anyhow::Result<TestCluster> {
    scene.cluster_with(&Options { metadata: 1, ..Options::default() })
}

fn wait_until_degraded(cluster: &Cluster) -> anyhow::Result<()> {
    let is_degraded = |status: &Status| match status.groups.keys().eq(["active+degraded"]) {
        true => Ok(()),
        false => Err(format!("groups are {:?}", status.groups)),
    };
    cluster.wait_status("all groups to go on with two members", LIMIT, is_degraded).map(drop)
}

fn stall_then_death(scene: &Scene) -> anyhow::Result<()> {
    let cluster = cluster(scene)?;
    scene.mount(&cluster, "a")?;
    scene.bash(30, "mkdir local; for n in {1..24}; do head -c 50000 /dev/urandom > local/$n; done; cp -r local a; sync a/local/*")?;
    let signal = |id, signal| cluster.kill(&Target::Server(Server::data(id)), signal);
    signal(1, Signal::STOP)?;
    wait_until_degraded(&cluster)?;
    signal(2, Signal::KILL)?;
    signal(1, Signal::CONT)?;
    scene.mount(&cluster, "b")?;
    scene.bash(
        30,
        "diff -r local b/local; for n in {1..24}; do echo more >> b/local/$n; done; sync b/local/*",
    )?;
    wait_until_degraded(&cluster)
}

fn stuck_mount(scene: &Scene) -> anyhow::Result<()> {
    let cluster = cluster(scene)?;
    cluster.configure("recall_timeout", "3s")?;
    let rescue = scene.dir().join("rescue");
    let stuck = scene.mount_with(&cluster, "a", &format!("cache=full,rescue_dir={}", rescue.display()))?;
    scene.mount(&cluster, "b")?;
    let pid =
        cluster.mounts()?.into_iter().find(|(.., at)| *at == stuck).map(|(_, process, _)| process.pid());
    let port = |id| anyhow::Ok(cluster.address(Server::data(id))?.port().to_string());
    let script = format!(
        r#"mkdir a/d; head -c 1M /dev/zero > a/d/first; sync a/d/first
        own=$(ss -Huanp | awk '/pid={},/ {{ sub(/.*:/, "", $4); print $4 }}' | paste -sd,)
        nft "table inet cut {{ chain input {{ type filter hook input priority 0; udp sport {{ $own }} udp dport {{ {} }} drop; }}; }}"
        head -c 5M /dev/zero > a/d/second 2> /dev/null &
        until grep -q 'cannot reach data server' cluster/log/mount-1.log; do sleep 0.1; done
        until grep -q 'has waited for' cluster/log/mount-1.log; do sleep 0.1; done
        if grep 'cannot reach it' cluster/log/metadata-*.log; then exit 1; fi
        ls -l b/d > /dev/null
        rm b/d/second
        nft delete table inet cut
        wait"#,
        pid.unwrap_or_default(),
        [port(1)?, port(2)?, port(3)?].join(",")
    );
    scene.bash(45, &script)?;
    wait_for_text(&cluster, &format!("the mount {} on host", stuck.display()), true)?;
    wait_for_text(&cluster, "was evicted", true)
}

fn slow_data_disk(scene: &Scene) -> anyhow::Result<()> {
    let cluster = cluster(scene)?;
    let mnt = scene.mount(&cluster, "a")?;
    let (_, victim) = cluster.find(&Target::Server(Server::data(2)))?;
    // It ends with the server.
    let slow_down = "strace -qqfo /dev/null -e fdatasync -e inject=fdatasync:delay_enter=800ms -p";
    scene.bash(10, &format!("setsid -f {slow_down} {} > /dev/null 2>&1", victim.pid()))?;
    wait_until("the health to name the disk", LIMIT, || {
        scene
            .bash(30, "dd if=/dev/zero of=a/file bs=100k count=1 conv=fsync")
            .map_err(|error| error.to_string())?;
        let health = fs::read_to_string(mnt.join(".zabfs/health")).map_err(|error| error.to_string())?;
        if health.contains("zabfs data drain 2") { Ok(()) } else { Err(health) }
    })?;
    wait_until_degraded(&cluster)?;
    ensure!(cluster.status()?.data_server(2).is_some_and(|server| server.up), "it was given up for dead");
    Ok(())
}

fn full_disk(scene: &Scene) -> anyhow::Result<()> {
    scene.bash(
        10,
        "mkdir small; mount -t tmpfs -o size=1500M small small; mkdir small/c; ln -s small/c cluster",
    )?;
    let cluster = scene.cluster_with(&Options { metadata: 1, data: 1, ..Options::default() })?;
    scene.mount(&cluster, "a")?;
    scene.bash(
        30,
        r#"free() { df -BM --output=avail small | tr -dc 0-9; }
        [[ $(dd if=/dev/zero of=a/all bs=4M conv=fsync 2>&1) == *'No space left'* ]]
        [ "$(free)" -ge 256 ]
        mkdir a/made-when-full
        rm a/all
        until [ "$(free)" -ge 1000 ]; do sleep 0.1; done
        until dd if=/dev/zero of=a/again bs=4M count=80 conv=fsync; do sleep 0.5; done"#,
    )?;
    Ok(())
}

//! Larger clusters and machines: more placement groups, and network threads.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::ensure;
use cluster_tests::harness::{Options, Server, Settings, Target};
use cluster_tests::workload::bytes;

use crate::Row;
use crate::maintenance::{verify_files, write_files};
use crate::scene::Scene;

pub(crate) const TESTS: &[Row] = &[
    ("growth::a_seventh_data_server_splits_the_default_pool", (240, 240), seventh_server),
    ("growth::bulk_data_moves_to_network_threads", (120, 120), network_threads),
];

const LIMIT: Duration = Duration::from_secs(200);
const FILES: u64 = 12;

fn seventh_server(scene: &Scene) -> anyhow::Result<()> {
    let cluster = scene.cluster_with(&Options { metadata: 1, data: 6, ..Options::default() })?;
    write_files(&scene.mount(&cluster, "mnt")?, FILES)?;
    let groups = cluster.status()?.groups;
    ensure!(groups.values().sum::<u32>() == 32, "six servers have {groups:?}");
    cluster.start(Server::data(7))?;
    cluster.wait_status("128 clean groups", LIMIT, |status| match status.groups.get("active+clean") {
        Some(128) => Ok(()),
        _ => Err(format!("groups are {:?}", status.groups)),
    })?;
    verify_files(&scene.mount(&cluster, "fresh")?, FILES)
}

pub(crate) fn network_threads_of(pid: i32) -> anyhow::Result<usize> {
    let names = fs::read_dir(format!("/proc/{pid}/task"))?
        .flatten()
        .map(|task| fs::read_to_string(task.path().join("comm")));
    Ok(names.flatten().filter(|name| name.starts_with("network-")).count())
}

fn network_threads(scene: &Scene) -> anyhow::Result<()> {
    let settings = Settings { arguments: vec!["--network-threads=2".to_owned()], ..Settings::default() };
    let cluster = scene.cluster_with(&Options { metadata: 1, settings, ..Options::default() })?;
    let mnt = scene.mount_with(&cluster, "mnt", "network_threads=3")?;
    let threads = |target| network_threads_of(cluster.find(&target)?.1.pid());
    let of_mount = || threads(Target::Mount(mnt.clone()));
    fs::write(mnt.join("small"), bytes(1, 20_000))?;
    ensure!(of_mount()? == 0, "small requests left the main thread");
    let (contents, began) = (bytes(2, 32 << 20), std::time::Instant::now());
    let round_trip = |path: &Path| {
        fs::write(path, &contents)?;
        ensure!(fs::read(path)? == contents, "the file is not as it was written");
        Ok(())
    };
    while of_mount()? == 0 || threads(Target::Server(Server::data(1)))? == 0 {
        ensure!(began.elapsed() < LIMIT / 2, "no connection moved to a network thread");
        round_trip(&mnt.join("large"))?;
    }
    round_trip(&mnt.join("large"))?;
    ensure!(
        (of_mount()?, threads(Target::Server(Server::data(1)))?) == (3, 2),
        "the settings are not heeded"
    );
    fs::write(mnt.join("small"), bytes(3, 20_000))?;
    ensure!(fs::read(mnt.join("small"))? == bytes(3, 20_000));
    Ok(())
}

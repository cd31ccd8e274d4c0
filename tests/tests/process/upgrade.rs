//! Rolling upgrades: from an older protocol version, for which `--max-protocol` makes this build stand, and from the
//! released binary, which `scripts/compat` builds.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use cluster_tests::harness::{Cluster, Options, Server, Settings, wait_until};
use cluster_tests::programs::{self, Running};
use protocol::version::{NEWEST, OLDEST};
use serde_json::Value;

use crate::Row;
use crate::hosts::Site;
use crate::load::Load;
use crate::maintenance::{verify_files, write_files, zabfs};
use crate::scene::Scene;
use crate::zookeeper::{finish, pytest_in};

pub(crate) const TESTS: &[Row] = &[("upgrade::a_rolling_upgrade_fails_no_call", (400, 600), rolling_upgrade)];

/// The tests that need a released binary, if the environment names one.
pub(crate) fn release_tests() -> &'static [Row] {
    const TESTS: &[Row] = &[
        ("upgrade::a_cluster_of_the_release_is_upgraded_under_load", (400, 600), from_release),
        ("upgrade::a_client_of_the_release_joins", (120, 120), released_client),
    ];
    if released_binary().is_some() { TESTS } else { &[] }
}

fn released_binary() -> Option<PathBuf> {
    std::env::var_os("ZABFS_RELEASED_BIN").map(PathBuf::from)
}

const LIMIT: Duration = Duration::from_secs(120);
const FILES: u64 = 4;

fn run(cluster: &Cluster, line: &str) -> anyhow::Result<String> {
    zabfs(cluster, &line.split(' ').collect::<Vec<_>>(), LIMIT)?.success()
}

fn refused(cluster: &Cluster, line: &str, message: &str) -> anyhow::Result<()> {
    let result = run(cluster, line).map_err(|error| format!("{error:#}"));
    ensure!(result.as_ref().is_err_and(|error| error.contains(message)), "{line}: {result:?}");
    Ok(())
}

fn restart(cluster: &Cluster, server: Server, load: &Load) -> anyhow::Result<()> {
    cluster.stop(server)?;
    cluster.start(server)?;
    cluster.wait_ready(LIMIT)?;
    load.wait_for_progress(LIMIT).map_err(|error| cluster.with_logs(error))?;
    println!("{server} restarted: longest call {:?}", load.take_stall().longest);
    Ok(())
}

/// Waits until `zabfs status` shows the cluster's version, and the newest of each process in its order.
fn wait_for_versions(cluster: &Cluster, of_cluster: u16, of_processes: &[u16]) -> anyhow::Result<()> {
    Ok(wait_until("the status to show the versions", LIMIT, || {
        let status = run(cluster, "status --json").map_err(|error| format!("{error:#}"))?;
        let versions =
            serde_json::from_str::<Value>(&status).map_err(|error| error.to_string())?["versions"].take();
        let newest = versions["processes"]
            .as_array()
            .into_iter()
            .flatten()
            .map(|process| &process["version"]["newest"]);
        let is_shown = versions["cluster"] == of_cluster
            && newest.eq(of_processes.iter().map(|v| Value::from(*v)).collect::<Vec<_>>().iter());
        if is_shown { Ok(()) } else { Err(versions.to_string()) }
    })?)
}

fn rolling_upgrade(scene: &Scene) -> anyhow::Result<()> {
    let capped = format!("--max-protocol={OLDEST}");
    let settings = Settings { arguments: vec![capped.clone()], ..Settings::default() };
    let cluster = scene.cluster_with(&Options { settings, ..Options::default() })?;
    let (first, second) = (scene.mount(&cluster, "first")?, scene.mount(&cluster, "second")?);
    write_files(&second, FILES)?;
    let load = Load::start(&first, &scene.scratch("load")?, scene.seed())?;
    load.wait_for_files(3, LIMIT)?;

    // A report has a field that only the newest version knows.
    run(&cluster, "quota get /")?;
    // In no convenient order: old and new meet in every role.
    cluster.set_arguments(&[])?;
    for server in
        [Server::data(1), Server::metadata(1), Server::metadata(2), Server::data(2), Server::metadata(3)]
    {
        restart(&cluster, server, &load)?;
    }
    cluster.umount(&second)?;
    scene.mount(&cluster, "second")?;
    verify_files(&second, FILES)?;
    wait_for_versions(&cluster, OLDEST, &[NEWEST, NEWEST, NEWEST, NEWEST, NEWEST, OLDEST, OLDEST, NEWEST])?;
    refused(&cluster, "upgrade finish", &format!("data server 3 speaks protocol versions up to {OLDEST}"))?;

    // Until the upgrade is finished, a server can go back.
    for arguments in [&[capped.as_str()][..], &[]] {
        cluster.set_arguments(arguments)?;
        restart(&cluster, Server::metadata(2), &load)?;
    }
    restart(&cluster, Server::data(3), &load)?;
    wait_until("the upgrade to be finished", LIMIT, || {
        run(&cluster, "upgrade finish").map_err(|error| format!("{error:#}"))
    })?;
    load.wait_for_progress(LIMIT)?;
    wait_for_versions(&cluster, NEWEST, &[NEWEST, NEWEST, NEWEST, NEWEST, NEWEST, NEWEST, OLDEST, NEWEST])?;

    for line in ["quota get /".to_owned(), format!("quota get / {capped}")] {
        run(&cluster, &line)?;
    }
    // Afterwards it cannot.
    for server in [Server::data(3), Server::metadata(3)] {
        cluster.stop(server)?;
        cluster.set_arguments(&[&capped])?;
        cluster.start(server)?;
        wait_until("the old server to be refused", LIMIT, || {
            let log = fs::read_to_string(cluster.layout().log(&server.name())).unwrap_or_default();
            let has_stopped =
                log.contains("install a newer zabfs") && !cluster.is_running(server).unwrap_or(true);
            if has_stopped { Ok(()) } else { Err(format!("{server} has not stopped with that message")) }
        })?;
        cluster.set_arguments(&[])?;
        restart(&cluster, server, &load)?;
    }
    load.finish()?.verify()?;

    // The last mount, under load on the other.
    let load = Load::start(&second, &scene.scratch("later load")?, scene.seed() + 1)?;
    cluster.umount(&first)?;
    scene.mount(&cluster, "first")?;
    verify_files(&first, FILES)?;
    wait_for_versions(&cluster, NEWEST, &[NEWEST; 8])?;
    load.wait_for_files(1, LIMIT)?;
    load.finish()?.verify()
}

/// Waits until this many of the cluster's processes, and no others, announce this build's release.
fn wait_for_new_processes(cluster: &Cluster, count: usize, of: usize) -> anyhow::Result<()> {
    Ok(wait_until("the status to show the releases", LIMIT, || {
        let status = run(cluster, "upgrade status --json").map_err(|error| format!("{error:#}"))?;
        let versions: Value = serde_json::from_str(&status).map_err(|error| error.to_string())?;
        let processes = versions["processes"].as_array().into_iter().flatten();
        let releases: Vec<&str> =
            processes.filter_map(|process| process["version"]["release"].as_str()).collect();
        let new = releases.iter().filter(|release| **release == env!("CARGO_PKG_VERSION")).count();
        if (new, releases.len()) == (count, of) { Ok(()) } else { Err(format!("they are {releases:?}")) }
    })?)
}

/// The release's S3 gateway with a client, and a ZooKeeper client: `tests/gateways/test_upgrade.py`.
struct OtherClients<'a> {
    scene: &'a Scene,
    pytest: Running,
}

impl<'a> OtherClients<'a> {
    fn start(scene: &'a Scene, cluster: &Cluster, binary: &Path) -> anyhow::Result<Self> {
        let mut pytest = pytest_in("gateways", scene, cluster)?;
        pytest.current_dir(programs::workspace().join("tests/gateways")).env("ZABFS_BIN", binary);
        Ok(Self { scene, pytest: programs::spawn(pytest.arg("test_upgrade.py"))? })
    }

    /// Also returns if they have ended. [`finish`](Self::finish) then tells why.
    fn wait_for_progress(&mut self) -> anyhow::Result<()> {
        let progress = self.scene.dir().join("progress");
        Ok(wait_until("the S3 and ZooKeeper clients to make progress", LIMIT, || {
            match self.pytest.is_running().unwrap_or(false) {
                true => fs::remove_file(&progress),
                false => Ok(()),
            }
        })?)
    }

    fn finish(self) -> anyhow::Result<()> {
        fs::write(self.scene.dir().join("stop"), "")?;
        finish(self.pytest)
    }
}

/// The release's `zabfs` joins a cluster of this build, and mounts it.
fn released_client(scene: &Scene) -> anyhow::Result<()> {
    let binary = released_binary().context("ZABFS_RELEASED_BIN is not set")?;
    let site = Site::new(scene, &["node1", "client"])?;
    let (node, client) = (site.boot("node1")?, site.boot("client")?);
    fs::remove_file(client.dir.join("bin/zabfs"))?;
    symlink(binary, client.dir.join("bin/zabfs"))?;
    let join = || {
        let token = crate::joining::bootstrap(&node)?;
        client.run(&format!("zabfs join {token} --role client; zabfs mount /mnt; echo old >/mnt/file"))?;
        let found = node.run("zabfs fs cat /file")?;
        ensure!(found == "old", "the file has {found:?}");
        Ok(())
    };
    site.explain(join())
}

/// The release makes the cluster and serves two loads, one in each cache mode, while every process is replaced.
fn from_release(scene: &Scene) -> anyhow::Result<()> {
    let binary = released_binary().context("ZABFS_RELEASED_BIN is not set")?;
    let settings = Settings { zookeeper_port: Some(2181), ..Settings::default() };
    let old =
        scene.cluster_with(&Options { binary: Some(binary.clone()), settings, ..Options::default() })?;
    let new = Cluster::open(old.layout().dir())?;
    let mounts =
        [scene.mount_with(&old, "strict", "cache=strict")?, scene.mount_with(&old, "full", "cache=full")?];
    let start = |mnt: &PathBuf, number: u64| {
        let load = Load::start(mnt, &scene.scratch(&format!("load-{number}"))?, scene.seed() + number)?;
        load.wait_for_files(3, LIMIT).map(|()| load)
    };
    write_files(&mounts[0], FILES)?;
    run(&old, "znode create /kept before --acl world:anyone:r")?;
    fs::write(mounts[0].join(".zabfs/queues/kept"), "record")?;
    let loads = [start(&mounts[0], 0)?, start(&mounts[1], 1)?];
    // Not earlier: a load keeps copies of the files that are open when it starts.
    let lock = fs::File::create(mounts[0].join(".zabfs/locks/kept"))?;
    wait_for_new_processes(&new, 0, 8)?;
    // Their gateway is a ninth process.
    let mut others = OtherClients::start(scene, &old, &binary)?;
    others.wait_for_progress()?;
    let mut replace = |cluster: &Cluster, server| {
        restart(cluster, server, &loads[0])?;
        others.wait_for_progress()?;
        loads[1].wait_for_progress(LIMIT).map_err(|error| cluster.with_logs(error))
    };

    // A new follower under an old leader, and an old follower under a new one.
    let leader = old.leader(LIMIT)?;
    let followers = [1, 2].map(|step| Server::metadata((leader.id - 1 + step) % 3 + 1));
    [Server::data(1), followers[0], followers[1], leader]
        .into_iter()
        .try_for_each(|server| replace(&new, server))?;
    wait_for_new_processes(&new, 4, 9)?;
    // Until the upgrade is finished, a server can go back.
    [leader, Server::data(1)].into_iter().try_for_each(|server| replace(&old, server))?;
    wait_for_new_processes(&new, 2, 9)?;
    // A new mount among old servers.
    verify_files(&scene.mount(&new, "early")?, FILES)?;
    new.umount(&scene.dir().join("early"))?;
    let remaining = [leader, Server::data(1), Server::data(2), Server::data(3)];
    remaining.into_iter().try_for_each(|server| replace(&new, server))?;
    wait_for_new_processes(&new, 6, 9)?;
    wait_until("the upgrade to be finished", LIMIT, || {
        run(&new, "upgrade finish").map_err(|error| format!("{error:#}"))
    })?;

    others.wait_for_progress()?;
    others.finish()?;
    crate::cold::convert(&new)?;
    verify_files(&mounts[0], FILES).context("coded, on an old mount")?;
    // The old mounts have kept their sessions, and old commands still work.
    loads.iter().try_for_each(|load| load.wait_for_progress(LIMIT))?;
    let fresh = scene.mount(&new, "fresh")?;
    let holders = fs::read_to_string(fresh.join(".zabfs/locks/kept"))?;
    ensure!(holders.contains(&format!("pid {} ", std::process::id())), "the lock was lost: {holders}");
    ensure!(run(&old, "znode get /kept")? == "before", "the znode has changed");
    ensure!(fs::read_to_string(fresh.join(".zabfs/queues/kept"))? == "record", "the record has changed");
    drop(lock);
    run(&new, &format!("config set metadata_backup_recipient {}", crate::authority::PUBLIC))?;
    run(&old, &format!("metadata backup {}", scene.dir().join("encrypted").display()))?;
    run(&new, "cert rotate-ca --timeout 60")?;
    loads.iter().try_for_each(|load| load.wait_for_progress(LIMIT))?;
    let mut written = Vec::new();
    for (load, mnt) in loads.into_iter().zip(&mounts) {
        let finished = load.finish()?;
        finished.verify()?;
        written.extend(finished.written);
        old.umount(mnt)?;
    }
    written.iter().try_for_each(|file| file.verify(&fresh)).context("on a new mount")?;
    verify_files(&fresh, FILES)?;
    wait_for_new_processes(&new, 7, 7)?;
    println!("{} files were written during the upgrade", written.len());
    run(&new, "fsck").map(drop)
}

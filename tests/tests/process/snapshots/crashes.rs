//! Snapshots that are taken while programs run and servers are killed, and everything that could change them afterwards.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use anyhow::{Context, ensure};
use cluster_tests::harness::{Cluster, CutDisk, Options, Server, Signal, Target, wait_until};
use cluster_tests::programs::{bash_command, spawn};

use super::{LIMIT, delete_all, demand_empty, prelude};
use crate::maintenance::zabfs;
use crate::power::DISK_BYTES;
use crate::scene::Scene;

/// Each notes in a local file what has returned.
const SQLITE: &str = r#"sqlite3 a/t/db 'create table t(n, blob); create index i on t(n); create table sum(s); insert into sum values(0)'
    for ((n = 1; ; n++)); do
        [ ! -e stop ] || exit 0
        sqlite3 a/t/db "begin; insert into t values($n, randomblob(9000)); update sum set s = s + $n; commit"
        echo $n >> rows
    done"#;
const GIT: &str = r#"git init -q b/t/git; git() { command git -C b/t/git -c user.name=n -c user.email=n@localhost -c gc.auto=0 "$@"; }
    for ((n = 1; ; n++)); do
        [ ! -e stop ] || exit 0
        head -c $((n % 4 * 9000)) /dev/urandom > b/t/git/f$((n % 5)); git add -A; git commit -q --allow-empty -m $n
        echo $n >> commits; sleep 0.3
    done"#;
/// Where the counter is in its file, which is in chunks.
const OFFSET: u64 = 100_000;

fn counter(path: &Path) -> anyhow::Result<u64> {
    let mut bytes = [0; 8];
    File::open(path)?.read_exact_at(&mut bytes, OFFSET)?;
    Ok(u64::from_le_bytes(bytes))
}

/// Writes each number to one file through one mount, and then to another file through the other.
fn count(files: &[File; 2], returned: &AtomicU64, stop: &AtomicBool) -> std::io::Result<()> {
    for number in (1u64..).take_while(|_| !stop.load(Ordering::Relaxed)) {
        files.iter().try_for_each(|file| file.write_all_at(&number.to_le_bytes(), OFFSET))?;
        returned.store(number, Ordering::SeqCst);
        thread::sleep(std::time::Duration::from_millis(1));
    }
    Ok(())
}

/// Returns for each snapshot the rows, commits and counts that had returned before it.
fn take_snapshots(scene: &Scene, cluster: &Cluster, returned: &AtomicU64) -> anyhow::Result<Vec<[u64; 3]>> {
    let lines =
        |name| fs::read_to_string(scene.dir().join(name)).map_or(0, |text| text.lines().count() as u64);
    let (mut taken, mut killed) = (vec![[0; 3]], None);
    for number in 1..=scene.sizes(12, 50, 200) {
        let (last, now) =
            (taken[number - 1], || [lines("rows"), lines("commits"), returned.load(Ordering::SeqCst)]);
        let has_moved = || {
            Some(now()).filter(|now| now[0] > last[0] && now[1] > 0 && now[2] > last[2]).ok_or("no progress")
        };
        taken.push(wait_until("the programs to go on", LIMIT, has_moved)?);
        if number % 6 == 2 {
            let victim = if number % 12 == 2 {
                cluster.leader(LIMIT)?
            } else {
                Server::data(1 + number as u32 / 12 % 4)
            };
            cluster.kill(&Target::Server(victim), Signal::KILL)?;
            killed = Some(victim);
        }
        let created = zabfs(cluster, &["snapshot", "create", "/t", &number.to_string()], LIMIT)?;
        ensure!(created.stderr.is_empty(), "snapshot {number}: {}", created.stderr);
        created.success()?;
        if let Some(victim) = killed.take_if(|_| number % 6 == 4) {
            cluster.start(victim)?;
            cluster.wait_ready(LIMIT)?;
        }
    }
    killed.map_or(Ok(()), |victim| cluster.start(victim))?;
    Ok(taken)
}

fn check(scene: &Scene, number: usize, [rows, commits, counted]: [u64; 3]) -> anyhow::Result<()> {
    let snapshot = scene.dir().join(format!("b/t/.snap/{number}"));
    let (first, second) = (counter(&snapshot.join("first"))?, counter(&snapshot.join("second"))?);
    ensure!(
        second >= counted && (second..=second + 1).contains(&first),
        "it has {first} and {second} after {counted}"
    );
    let script = format!(
        r#"rm -rf copy; mkdir copy; cp b/t/.snap/{number}/db* copy/
        sqlite3 copy/db 'pragma integrity_check; select count(*) >= {rows} and sum(n) = (select s from sum) from t'
        git() {{ command git -c safe.directory='*' -C b/t/.snap/{number}/git "$@"; }}
        git fsck --no-dangling --no-progress 2>&1; echo $(($(git rev-list --count HEAD) >= {commits}))"#
    );
    let said = scene.bash(60, &script)?;
    ensure!(said == "ok\n1\n1\n", "{said}");
    Ok(())
}

pub(super) fn run(scene: &Scene) -> anyhow::Result<()> {
    let disk = CutDisk::create(scene.dir(), DISK_BYTES)?;
    let power = disk.power_on()?;
    let cluster = Cluster::create(&scene.dir().join("cluster"), &Options { data: 4, ..Options::default() })?;
    cluster.servers()?.into_iter().try_for_each(|server| disk.take_server(&cluster, server))?;
    cluster.start_all()?;
    let (a, b) =
        (scene.mount_with(&cluster, "a", "cache=full")?, scene.mount_with(&cluster, "b", "cache=full")?);
    scene.bash(
        30,
        "mkdir a/t; head -c 5000000 /dev/urandom > a/t/big; truncate -s 200000 a/t/first a/t/second",
    )?;
    let open = |path: &Path| File::options().write(true).open(path);
    let (files, returned, stop) =
        ([open(&a.join("t/first"))?, open(&b.join("t/second"))?], AtomicU64::new(0), AtomicBool::new(false));
    let programs =
        [spawn(&mut bash_command(scene.dir(), SQLITE))?, spawn(&mut bash_command(scene.dir(), GIT))?];
    let taken = thread::scope(|scope| {
        let counting = scope.spawn(|| count(&files, &returned, &stop));
        let taken = take_snapshots(scene, &cluster, &returned);
        stop.store(true, Ordering::Relaxed);
        counting.join().expect("it does not panic").context("the writer on two mounts").and(taken)
    });
    fs::write(scene.dir().join("stop"), "")?;
    programs.into_iter().try_for_each(|program| program.wait(LIMIT)?.success().map(drop))?;
    drop(files);
    for (number, before) in taken.map_err(|error| cluster.with_logs(error))?.into_iter().enumerate().skip(1) {
        check(scene, number, before).with_context(|| format!("snapshot {number}"))?;
    }

    let digest = |mount: &str| {
        scene.bash(
            120,
            &format!("cd {mount}/t/.snap; for s in *; do tar -C $s --sort=name -c . | md5sum; done"),
        )
    };
    let before = digest("b")?;
    let changes = r#"fallocate -p -o 50000 -l 4200000 a/t/big; fallocate -p -o 4096 -l 100000 a/t/db; truncate -s 7 a/t/first
        zabfs pool set data pg_num 64; rm -r a/t/git; truncate -s 70000 a/t/big
        zabfs data drain 4
        truncate -s 0 a/t/big; dd if=/dev/zero of=a/t/db bs=64k count=9 conv=notrunc status=none"#;
    cluster.wait_ready(LIMIT)?;
    scene.bash(120, &(prelude(&cluster)? + changes))?;
    let status: serde_json::Value =
        serde_json::from_str(&zabfs(&cluster, &["status", "--json"], LIMIT)?.success()?)?;
    disk.cut(scene.seed())?;
    cluster.abandon()?;
    power.off(&disk)?;
    let power = disk.power_on()?;
    cluster.start_all().context("start the cluster after the cut")?;
    // They would keep the files that they had open.
    for session in
        status["sessions"].as_array().into_iter().flatten().filter(|session| {
            session["info"]["mountpoint"].as_str().is_some_and(|path| path.starts_with('/'))
        })
    {
        zabfs(&cluster, &["session", "evict", &session["session"].to_string()], LIMIT)?.success()?;
    }
    scene.mount_with(&cluster, "c", "cache=full")?;
    ensure!(digest("c")? == before, "a snapshot has changed");

    scene.bash(60, "rm -r c/t")?;
    delete_all(&cluster)?;
    demand_empty(&cluster)?;
    cluster.down()?;
    power.off(&disk)
}

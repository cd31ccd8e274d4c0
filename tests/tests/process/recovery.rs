//! Servers come, go, and come back with nothing: the data follows.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::thread;
use std::time::Duration;

use anyhow::{Context, ensure};
use cluster_tests::harness::{Cluster, Options, Server, Settings, Signal, Status, Target, wait_until};
use cluster_tests::workload::bytes;

use crate::Row;
use crate::maintenance::zabfs;
use crate::scene::Scene;

pub(crate) const TESTS: &[Row] = &[
    ("recovery::a_fourth_data_server_gets_its_share", (150, 300), fourth_joins),
    ("recovery::a_data_server_that_was_away_catches_up", (180, 300), away_and_back),
    ("recovery::a_lost_data_server_is_replaced_by_the_others", (300, 600), lost_for_good),
    ("recovery::groups_go_on_when_two_of_three_stores_are_declared_lost", (240, 400), declared_lost),
    ("recovery::a_copy_that_was_left_behind_is_salvaged", (240, 400), salvaged),
    ("recovery::a_replaced_disk_is_waited_for_and_gets_zeros_and_holes", (180, 300), replaced_disk),
    ("recovery::clients_are_served_while_one_of_six_is_replaced", (240, 600), beside_clients),
    ("recovery::a_wiped_metadata_server_comes_back_by_snapshot", (180, 300), wiped_metadata),
    ("recovery::an_empty_metadata_server_is_no_survivor", (90, 90), empty_survivor),
    ("recovery::a_metadata_server_that_was_away_catches_up", (180, 300), metadata_away),
];

const HEAL_LIMIT: Duration = Duration::from_secs(120);

fn write_files(mnt: &Path, prefix: &str, count: u64) -> anyhow::Result<()> {
    for number in 0..count {
        let path = mnt.join(format!("{prefix}{number}"));
        fs::write(&path, contents(number)).with_context(|| format!("write {}", path.display()))?;
    }
    Ok(())
}

fn contents(number: u64) -> Vec<u8> {
    // Inline ones, one-chunk ones, and some of two chunks.
    bytes(number, [3000, 300_000, 60_000, 5_000_000][(number % 4) as usize])
}

fn verify_files(mnt: &Path, prefix: &str, count: u64) -> anyhow::Result<()> {
    for number in 0..count {
        let path = mnt.join(format!("{prefix}{number}"));
        let found = fs::read(&path).with_context(|| format!("read {}", path.display()))?;
        ensure!(found == contents(number), "{} differs", path.display());
    }
    Ok(())
}

fn kill(cluster: &Cluster, server: Server) -> anyhow::Result<()> {
    cluster.kill(&Target::Server(server), Signal::KILL).map(drop)
}

fn is_healed(status: &Status) -> Result<(), String> {
    status.clean()?;
    if status.recovering > 0 {
        Err(format!("{} objects are to be copied", status.recovering))
    } else {
        Ok(())
    }
}

fn fourth_joins(scene: &Scene) -> anyhow::Result<()> {
    let (cluster, mnt) = scene.mounted()?;
    write_files(&mnt, "before", 40)?;
    cluster.start(Server::data(4))?;
    write_files(&mnt, "during", 40)?;
    let status = cluster.wait_status("the fourth server to have its share", HEAL_LIMIT, |status| {
        let fourth = status.data_server(4).filter(|server| server.up).ok_or("data 4 is not up")?;
        if fourth.groups == 0 {
            return Err("data 4 is in no placement group".to_owned());
        }
        is_healed(status)
    })?;
    let groups: Vec<u32> = status.data.iter().map(|server| server.groups).collect();
    println!("placement groups by server: {groups:?}");
    ensure!(groups.iter().all(|count| *count * 2 > groups.iter().sum::<u32>() / 4), "uneven: {groups:?}");
    // Its copies are real: with two of the first three gone, it serves what it shares with the third.
    kill(&cluster, Server::data(1))?;
    let fresh = scene.mount(&cluster, "fresh")?;
    for mnt in [&mnt, &fresh] {
        verify_files(mnt, "before", 40)?;
        verify_files(mnt, "during", 40)?;
    }
    Ok(())
}

fn away_and_back(scene: &Scene) -> anyhow::Result<()> {
    let (cluster, mnt) = scene.mounted()?;
    write_files(&mnt, "before", 24)?;
    kill(&cluster, Server::data(2))?;
    write_files(&mnt, "during", 24)?;
    // Some of the earlier files change while it is away.
    for number in 0..8 {
        fs::write(mnt.join(format!("before{number}")), contents(number + 100))?;
        fs::remove_file(mnt.join(format!("before{}", number + 16)))?;
    }
    cluster.start(Server::data(2))?;
    cluster.wait_status("data 2 to catch up", HEAL_LIMIT, |status| {
        status.missing(3, 3)?;
        is_healed(status)
    })?;
    // Now the two that never were away take turns; what data 2 missed it must have by now.
    for gone in [Server::data(1), Server::data(3)] {
        kill(&cluster, gone)?;
        let fresh = scene.mount(&cluster, &format!("without-{}", gone.id))?;
        verify_files(&fresh, "during", 24)?;
        for number in 0..8 {
            let found = fs::read(fresh.join(format!("before{number}")))?;
            ensure!(found == contents(number + 100), "before{number} is old");
            ensure!(!fresh.join(format!("before{}", number + 16)).exists(), "a removed file is back");
        }
        write_files(&fresh, &format!("without-{}-", gone.id), 8)?;
        cluster.start(gone)?;
        cluster.wait_status("the cluster to heal", HEAL_LIMIT, |status| {
            status.missing(3, 3)?;
            is_healed(status)
        })?;
    }
    Ok(())
}

fn lost_for_good(scene: &Scene) -> anyhow::Result<()> {
    let cluster = scene.cluster_with(&Options {
        data: 4,
        settings: Settings { down_out: Some(20), ..Settings::default() },
        ..Options::default()
    })?;
    let mnt = scene.mount(&cluster, "mnt")?;
    write_files(&mnt, "before", 40)?;
    kill(&cluster, Server::data(3))?;
    write_files(&mnt, "during", 20)?;
    cluster.wait_status("the others to hold three copies again", Duration::from_secs(240), |status| {
        let third = status.data_server(3).ok_or("data 3 is not in the status")?;
        if third.groups > 0 {
            return Err(format!("data 3 is in {} placement groups still", third.groups));
        }
        is_healed(status)
    })?;
    kill(&cluster, Server::data(1))?;
    let fresh = scene.mount(&cluster, "fresh")?;
    verify_files(&fresh, "before", 40)?;
    verify_files(&fresh, "during", 20)
}

fn replaced_disk(scene: &Scene) -> anyhow::Result<()> {
    let (cluster, mnt) = scene.mounted()?;
    let file = fs::File::create(mnt.join("image"))?;
    (0..64).try_for_each(|number| file.write_all_at(&vec![0; 100_000], number << 20))?;
    file.sync_all()?;
    drop(file);
    let server = Server::data(2);
    kill(&cluster, server)?;
    let waited = zabfs(&cluster, &["recovery", "wait", "--timeout", "1"], HEAL_LIMIT)?.success();
    ensure!(waited.is_err(), "one that was killed a moment ago is taken to be there: {waited:?}");
    fs::remove_dir_all(cluster.layout().server(&server.name()).join("store"))?;
    cluster.start(server)?;
    zabfs(&cluster, &["recovery", "wait"], HEAL_LIMIT)?.success()?;
    cluster.wait_status("all copies to take the same space", HEAL_LIMIT, |status| {
        let used: Vec<u64> = status.data.iter().map(|server| server.used).collect();
        is_healed(status)?;
        if used == [used[0]; 3] { Ok(()) } else { Err(format!("they take {used:?} bytes")) }
    })?;
    zabfs(&cluster, &["fsck"], HEAL_LIMIT)?.success().map(drop)
}

/// While a server is drained, scattered reads and writes succeed and none is lost. `bench/drain` measures their latency.
fn beside_clients(scene: &Scene) -> anyhow::Result<()> {
    let cluster = scene.cluster_with(&Options { data: 6, ..Options::default() })?;
    let mnt = scene.mount(&cluster, "mnt")?;
    let wait = || zabfs(&cluster, &["recovery", "wait"], 3 * HEAL_LIMIT)?.success();
    wait()?;
    let mut contents = bytes(1, scene.size(32, 1024) << 20);
    let file = fs::File::create_new(mnt.join("file"))?;
    file.write_all_at(&contents, 0)?;
    file.sync_all()?;
    let status = cluster.status()?;
    let fullest = status.data.iter().max_by_key(|server| server.used).context("there is no data server")?;
    let mut served = 0;
    thread::scope(|scope| {
        let draining = scope.spawn(|| {
            zabfs(&cluster, &["data", "out", &fullest.id.to_string()], HEAL_LIMIT)?.success()?;
            wait()
        });
        let mut block = [0; 4096];
        while !draining.is_finished() {
            let offset = served * 100_003 * block.len() % contents.len();
            let wanted = &mut contents[offset..offset + block.len()];
            file.read_exact_at(&mut block, offset as u64)?;
            ensure!(block == *wanted, "wrong bytes at {offset}");
            wanted.copy_from_slice(&bytes(2 + served as u64, block.len()));
            file.write_all_at(wanted, offset as u64)?;
            served += 1;
        }
        draining.join().map_err(|_| anyhow::anyhow!("the drain panicked"))?
    })?;
    ensure!(served >= 20, "only {served} reads and writes ended during the drain");
    cluster.kill(&Target::Server(Server::data(fullest.id)), Signal::KILL)?;
    let found = fs::read(scene.mount(&cluster, "fresh")?.join("file"))?;
    ensure!(found == contents, "a write during the drain is lost");
    Ok(())
}

fn declare(cluster: &Cluster, id: &str, sure: bool) -> anyhow::Result<String> {
    let mut words = vec!["data", "lost", id];
    words.extend(sure.then_some("--yes-i-accept-data-loss"));
    zabfs(cluster, &words, HEAL_LIMIT)?.success()
}

fn declared_lost(scene: &Scene) -> anyhow::Result<()> {
    let (cluster, mnt) = scene.mounted()?;
    write_files(&mnt, "before", 24)?;
    let refusal = |sure, why: &str| {
        let said = declare(&cluster, "1", sure).err().map(|error| format!("{error:#}")).unwrap_or_default();
        ensure!(said.contains(why), "it should say '{why}', and says '{said}'");
        Ok(())
    };
    refusal(false, "--yes-i-accept-data-loss")?;
    refusal(true, "is up")?;
    let lost = [Server::data(1), Server::data(2)];
    lost.iter().try_for_each(|server| kill(&cluster, *server))?;
    let store = |server: Server| cluster.layout().server(&server.name());
    let aside = |server: Server| scene.dir().join(format!("aside-{}", server.id));
    lost.iter().try_for_each(|server| fs::rename(store(*server), aside(*server)))?;
    cluster.wait_status("both to be down", HEAL_LIMIT, |status| {
        match status.data.iter().filter(|server| !server.up).count() {
            2 => Ok(()),
            down => Err(format!("{down} are down")),
        }
    })?;
    let mut declared = Vec::new();
    for server in lost {
        let id = server.id.to_string();
        match declare(&cluster, &id, true) {
            Ok(said) => {
                println!("{said}");
                ensure!(!said.contains("stay down"), "{said}");
                declared.push(server);
            }
            // The groups lost it when the other one was still thought to run.
            Err(error) => {
                ensure!(format!("{error:#}").contains("no placement group waits"), "{error:#}");
                zabfs(&cluster, &["data", "out", &id], HEAL_LIMIT)?.success()?;
            }
        }
    }
    let returning = *declared.last().context("groups waited for one of them")?;
    // One of three members is left, and has everything.
    let fresh = scene.mount(&cluster, "fresh")?;
    verify_files(&fresh, "before", 24)?;
    for id in [4, 5] {
        cluster.start(Server::data(id))?;
    }
    cluster.wait_status("three copies on what is left and the new ones", HEAL_LIMIT, |status| {
        let of = |id| status.data_server(id).map_or(0, |server| server.groups);
        is_healed(status)?;
        let groups = [of(3), of(4), of(5)];
        if groups == [32; 3] { Ok(()) } else { Err(format!("they are in {groups:?} groups")) }
    })?;
    write_files(&mnt, "after", 24)?;
    // What was lost after all comes back, and is not believed.
    fs::rename(aside(returning), store(returning))?;
    let log = cluster.layout().log(&returning.name());
    let started = cluster.start(returning);
    wait_until("the lost server to say why it stops", HEAL_LIMIT, || match fs::read_to_string(&log) {
        Ok(text) if text.contains("declared lost") => Ok(()),
        Ok(_) => Err(format!("the log does not; the start said {started:?}")),
        Err(error) => Err(error.to_string()),
    })?;
    kill(&cluster, Server::data(3))?;
    let last = scene.mount(&cluster, "last")?;
    verify_files(&last, "before", 24)?;
    verify_files(&last, "after", 24)
}

/// One server is stopped, the others go on and then lose their disks.
fn salvaged(scene: &Scene) -> anyhow::Result<()> {
    let (cluster, mnt) = scene.mounted()?;
    let run = |line: &str| zabfs(&cluster, &line.split(' ').collect::<Vec<_>>(), HEAL_LIMIT)?.success();
    let insist =
        |line: &str| wait_until(line, HEAL_LIMIT, || run(line).map_err(|error| format!("{error:#}")));
    write_files(&mnt, "before", 8)?;
    cluster.kill(&Target::Server(Server::data(3)), Signal::TERM)?;
    cluster.wait_status("the groups to drop it", HEAL_LIMIT, |status| match status.data_server(3) {
        Some(third) if third.groups > 0 => Err(format!("it is in {}", third.groups)),
        _ => Ok(()),
    })?;
    write_files(&mnt, "during", 2)?;
    cluster.umount(&mnt)?;
    let lost = [Server::data(1), Server::data(2)];
    lost.iter().try_for_each(|server| kill(&cluster, *server))?;
    wait_until("data server 3 to end and start", HEAL_LIMIT, || {
        cluster.start(Server::data(3)).map_err(|error| format!("{error:#}"))
    })?;
    ensure!(run("data salvage --yes-i-accept-data-loss").is_err(), "nobody was declared lost");
    for server in lost {
        fs::remove_dir_all(cluster.layout().server(&server.name()).join("store"))?;
        cluster.start(server)?;
    }
    wait_until("the advice for a store that was replaced", HEAL_LIMIT, || {
        let status = run("status").unwrap_or_else(|error| format!("{error:#}"));
        if status.contains("give it up with 'zabfs data lost 1'") { Ok(()) } else { Err(status) }
    })?;
    lost.iter().try_for_each(|server| {
        insist(&format!("data lost {} --yes-i-accept-data-loss", server.id)).map(drop)
    })?;
    insist("data salvage --yes-i-accept-data-loss")?;
    insist("data salvage --or-empty --yes-i-accept-data-loss")?;
    run("recovery wait")?;
    let mnt = scene.mount(&cluster, "mnt")?;
    verify_files(&mnt, "before", 8)?;
    write_files(&mnt, "after", 8)?;
    let found = format!("{:#}", run("fsck").err().context("fsck finds nothing")?);
    ensure!(found.contains("/during1") && !found.contains("/before"), "{found}");
    Ok(())
}

/// Any metadata server that does not lead.
pub(crate) fn follower(cluster: &Cluster) -> anyhow::Result<Server> {
    let leader = cluster.leader(Duration::from_secs(10))?;
    (1..=3).map(Server::metadata).find(|server| *server != leader).context("three servers, one leads")
}

fn empty_survivor(scene: &Scene) -> anyhow::Result<()> {
    let (cluster, server) = (scene.stopped_cluster(&Options::default())?, Server::metadata(1));
    cluster.start(server)?;
    wait_until("the server's answer", HEAL_LIMIT, || {
        let status = zabfs(&cluster, &["status"], HEAL_LIMIT)?;
        ensure!(status.stdout.contains("looking"), "{}{}", status.stdout, status.stderr);
        Ok(())
    })?;
    cluster.stop(server)?;
    let (file, dir) = (scene.dir().join("meta.bak"), cluster.layout().server(&server.name()));
    let arguments = [Path::new("metadata"), Path::new("backup"), &file, Path::new("--from"), &dir];
    let error = zabfs(&cluster, &arguments, HEAL_LIMIT)?.stderr;
    ensure!(error.contains("has no metadata") && !file.exists(), "{error}");
    Ok(())
}

fn wiped_metadata(scene: &Scene) -> anyhow::Result<()> {
    let (cluster, mnt) = scene.mounted()?;
    write_files(&mnt, "before", 20)?;
    let server = follower(&cluster)?;
    kill(&cluster, server)?;
    let dir = cluster.layout().server(&server.name());
    for entry in fs::read_dir(&dir)?.flatten().filter(|entry| entry.file_name() != "tls") {
        let path = entry.path();
        if path.is_dir() { fs::remove_dir_all(&path)? } else { fs::remove_file(&path)? }
    }
    write_files(&mnt, "during", 20)?;
    cluster.start(server)?;
    // Its new directory is no voter's: it learns everything and counts for nothing (docs/internals/ZAB.md).
    let caught_up = |status: &Status| {
        let leader =
            status.metadata.iter().find(|server| server.role == "leader").ok_or("there is no leader")?;
        let wiped = status.metadata.iter().find(|known| known.id == server.id).ok_or("it is not listed")?;
        match wiped.role == "observer" && wiped.zxid >= leader.zxid {
            true => Ok(()),
            false => Err(format!(
                "{server} is {} at {:?}, the leader at {:?}",
                wiped.role, wiped.zxid, leader.zxid
            )),
        }
    };
    cluster.wait_status("the wiped server to hold everything", HEAL_LIMIT, caught_up)?;
    write_files(&mnt, "after", 20)?;
    cluster.wait_status("the wiped server to keep up", HEAL_LIMIT, caught_up)?;
    // It finds its state again at the next start, too.
    kill(&cluster, server)?;
    cluster.start(server)?;
    cluster.wait_status("the wiped server to be back", HEAL_LIMIT, caught_up)?;
    let fresh = scene.mount(&cluster, "fresh")?;
    for prefix in ["before", "during", "after"] {
        verify_files(&fresh, prefix, 20)?;
    }
    Ok(())
}

fn metadata_away(scene: &Scene) -> anyhow::Result<()> {
    let (cluster, mnt) = scene.mounted()?;
    let server = follower(&cluster)?;
    kill(&cluster, server)?;
    for number in 0..scene.sizes(600, 3000, 30_000) {
        fs::write(mnt.join(format!("n{number}")), "x")?;
    }
    cluster.start(server)?;
    cluster.wait_ready(HEAL_LIMIT)?;
    let other = (1..=3).map(Server::metadata).find(|other| *other != server).context("three servers")?;
    kill(&cluster, other)?;
    let fresh = scene.mount(&cluster, "fresh")?;
    let count = fs::read_dir(&fresh)?.count();
    ensure!(count == scene.sizes(600, 3000, 30_000), "{count} names after the catch-up");
    Ok(())
}

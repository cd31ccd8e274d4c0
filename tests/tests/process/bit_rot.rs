//! Bytes flip in a server's files: reads return the right data, the fault is logged, and another server's copy takes its place.

use std::collections::BTreeSet;
use std::fs::{self, OpenOptions};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use cluster_tests::harness::{Cluster, Server, Signal, Status, Target, wait_until};
use cluster_tests::programs::{self, Running};
use cluster_tests::workload::bytes;

use crate::Row;
use crate::maintenance::zabfs;
use crate::scene::Scene;

pub(crate) const TESTS: &[Row] = &[
    ("bit_rot::flipped_bytes_are_read_from_another_replica", (120, 120), flipped_bytes),
    ("bit_rot::rot_in_the_last_replica_stops_no_other_file", (240, 240), last_replica),
    ("bit_rot::a_corrupt_unacknowledged_write_is_rolled_back", (240, 240), unacknowledged),
    ("bit_rot::a_write_whose_block_is_lost_fails", (240, 240), lost_write),
    ("bit_rot::a_metadata_leader_whose_state_rots_gets_another", (180, 180), rotten_state),
    ("bit_rot::a_rotten_metadata_server_stays_while_it_is_needed", (240, 240), rotten_and_needed),
];

/// Number and size of the files: enough that every server is primary of some.
pub(crate) const FILES: u64 = 40;
pub(crate) const FILE_BYTES: usize = 600_000;

fn flipped_bytes(scene: &Scene) -> anyhow::Result<()> {
    let (cluster, mnt) = scene.mounted()?;
    for number in 0..FILES {
        let path = mnt.join(format!("f{number}"));
        fs::write(&path, bytes(number, FILE_BYTES))?;
        fs::File::open(&path)?.sync_all()?;
    }
    let victim = Server::data(1);
    println!("{} bytes flipped", flip_bytes_of(&cluster, victim)?);
    for round in 0..2 {
        // An earlier mount would read from its block cache.
        let mnt = scene.mount(&cluster, &format!("reader-{round}"))?;
        for number in 0..FILES {
            let found = fs::read(mnt.join(format!("f{number}")))?;
            ensure!(found == bytes(number, FILE_BYTES), "file {number} in round {round}");
        }
    }
    let status = cluster.wait_status("the fault to be counted", Duration::from_secs(30), |status| {
        match status.data_server(victim.id).map(|server| server.corrupt_blocks) {
            Some(count) if count > 0 => Ok(()),
            other => Err(format!("{victim} reports {other:?} corrupt blocks")),
        }
    })?;
    println!("counted: {:?}", status.data_server(victim.id).map(|server| server.corrupt_blocks));
    let log = fs::read_to_string(cluster.layout().log(&victim.name()))?;
    ensure!(log.contains("checksum") || log.contains("corrupt"), "{victim} logged nothing about it");
    Ok(())
}

fn last_replica(scene: &Scene) -> anyhow::Result<()> {
    let (cluster, mnt) = scene.mounted()?;
    let run = |words: &[&str]| zabfs(&cluster, words, 2 * LIMIT)?.success();
    let write_all = |prefix: &str| {
        (0..FILES).try_for_each(|number| {
            let path = mnt.join(format!("{prefix}{number}"));
            fs::write(&path, bytes(number, FILE_BYTES))?;
            fs::File::open(&path)?.sync_all()
        })
    };
    write_all("rotten")?;
    // First, or a scrub could repair the blocks from them.
    stop_two_of_three(&cluster)?;
    flip_bytes_of(&cluster, Server::data(1))?;
    replace_two_of_three(&cluster)?;
    write_all("new")?;
    let fresh = scene.mount(&cluster, "fresh")?;
    for number in 0..FILES {
        let (path, right, mut block) =
            (fresh.join(format!("rotten{number}")), bytes(number, FILE_BYTES), [0; 4096]);
        let read = fs::read(&path).map(|found| found.len()).map_err(|error| error.raw_os_error());
        ensure!(read == Err(Some(libc::EIO)), "reading rotten file {number} gives {read:?}");
        fs::File::open(&path)?.read_exact_at(&mut block, 8192)?;
        ensure!(block == right[8192..][..4096], "an intact block of file {number} differs");
        ensure!(fs::read(fresh.join(format!("new{number}")))? == right, "new file {number} differs");
        fs::remove_file(path)?;
    }
    run(&["recovery", "wait"]).map(drop)
}

/// Server 2 leaves the groups, and server 3 stays in them.
fn stop_two_of_three(cluster: &Cluster) -> anyhow::Result<()> {
    stop(cluster, Server::data(2))?;
    cluster.wait_status("the groups to drop it", LIMIT, |status| match status.data_server(2) {
        Some(second) if second.groups > 0 => Err(format!("it is in {}", second.groups)),
        _ => Ok(()),
    })?;
    stop(cluster, Server::data(3))
}

fn replace_two_of_three(cluster: &Cluster) -> anyhow::Result<()> {
    let run = |words: &[&str]| zabfs(cluster, words, 2 * LIMIT)?.success();
    let words = ["data", "lost", "3", "--yes-i-accept-data-loss"];
    wait_until("a server to count as lost", LIMIT, || run(&words).map_err(|error| format!("{error:#}")))?;
    run(&["data", "out", "2"])?;
    [4, 5].into_iter().try_for_each(|id| cluster.start(Server::data(id)))
}

/// Overwrites the first `length` bytes of every file, and corrupts the writes that reach the last server.
///
/// Each writer is a process: a child of the test would inherit the test's descriptors, and wait for their writes when it closes them.
fn rot_unacknowledged(
    scene: &Scene,
    cluster: &Cluster,
    mnt: &Path,
    length: usize,
) -> anyhow::Result<Vec<Running>> {
    let payloads = scene.scratch("payloads")?;
    for number in 0..FILES {
        fs::write(path(&payloads, number), &bytes(number, FILE_BYTES)[..length])?;
        fs::write(path(mnt, number), vec![1; FILE_BYTES])?;
    }
    (0..FILES).try_for_each(|number| fs::File::open(path(mnt, number))?.sync_all())?;
    stop_two_of_three(cluster)?;
    let overwrite = |number| {
        let (from, to) = (path(&payloads, number), path(mnt, number));
        let operands = [format!("if={}", from.display()), format!("of={}", to.display())];
        programs::spawn(Command::new("dd").args(operands).args(["bs=1M", "conv=notrunc,nocreat,fsync"]))
    };
    let writers = (0..FILES).map(overwrite).collect::<anyhow::Result<_>>()?;
    wait_until("a write to reach the last server", LIMIT, || match flip_all(cluster, Server::data(1)) {
        Ok(1..) => Ok(()),
        other => Err(format!("flipped: {other:?}")),
    })?;
    Ok(writers)
}

/// The result of each write. It fails if a writer hangs.
fn join(writers: Vec<Running>) -> anyhow::Result<Vec<anyhow::Result<String>>> {
    writers.into_iter().map(|writer| Ok(writer.wait(4 * LIMIT)?.success())).collect()
}

fn path(mnt: &Path, number: u64) -> PathBuf {
    mnt.join(format!("f{number}"))
}

/// The mount dies and the server restarts, so nobody has the payloads any more.
fn unacknowledged(scene: &Scene) -> anyhow::Result<()> {
    let (cluster, mnt) = scene.mounted()?;
    let (writers, last) = (rot_unacknowledged(scene, &cluster, &mnt, FILE_BYTES)?, Server::data(1));
    cluster.kill(&Target::Mount(mnt), Signal::KILL)?;
    ensure!(join(writers)?.iter().all(Result::is_err), "a write succeeded on one server");
    stop(&cluster, last)?;
    let log = |id| fs::read_to_string(cluster.layout().log(&Server::data(id).name())).unwrap_or_default();
    let takeovers = || log(1).matches("serves under configuration").count();
    let before = takeovers();
    cluster.start(last)?;
    wait_until("it to take over alone", LIMIT, || (takeovers() > before).then_some(()).ok_or("it has not"))?;
    cluster.start(Server::data(3))?;
    let fresh = scene.mount(&cluster, "fresh")?;
    for number in 0..FILES {
        let found = fs::read(path(&fresh, number))?;
        ensure!(
            found == [1; FILE_BYTES] || found == bytes(number, FILE_BYTES),
            "file {number} is neither old nor new"
        );
    }
    ensure!(log(3).contains("that is undone"), "no write was rolled back");
    Ok(())
}

/// The whole blocks of a write are rebuilt from its payload. Its last block also needs bytes that nobody has.
fn lost_write(scene: &Scene) -> anyhow::Result<()> {
    const WHOLE: usize = 128 << 10;
    let (cluster, mnt) = scene.mounted()?;
    let writers = rot_unacknowledged(scene, &cluster, &mnt, WHOLE + 100)?;
    replace_two_of_three(&cluster)?;
    let results = join(writers)?;
    let fresh = scene.mount(&cluster, "fresh")?;
    for (number, written) in (0..).zip(&results) {
        let read = fs::read(path(&fresh, number)).map(drop);
        ensure!(
            read.is_ok() || written.is_err(),
            "file {number}: the write gave {written:?}, the read {read:?}"
        );
        let mut whole = vec![0; WHOLE];
        fs::File::open(path(&fresh, number))?.read_exact_at(&mut whole, 0)?;
        ensure!(whole == bytes(number, FILE_BYTES)[..WHOLE], "file {number} differs");
    }
    ensure!(results.iter().any(Result::is_err), "no block was lost");
    Ok(())
}

/// So short that the metadata servers keep the contents themselves.
const SHORT_BYTES: usize = 2000;
const LIMIT: Duration = Duration::from_secs(60);

/// The largest number wins elections where all know the same.
const VICTIM: u32 = 3;
const SET_ASIDE: &str = "is damaged and is kept as";

fn rotten_state(scene: &Scene) -> anyhow::Result<()> {
    let (cluster, mnt) = scene.mounted()?;
    let_state_rot(&cluster, &mnt, 0..FILES)?;
    read_until_noticed(&cluster, &scene.mount(&cluster, "fresh")?)?;
    wait_healed(&cluster, &mnt)
}

/// Its log cannot give it the state back, and another server is away.
fn rotten_and_needed(scene: &Scene) -> anyhow::Result<()> {
    let (cluster, mnt) = scene.mounted()?;
    let (away, victim) = (Server::metadata(1), Server::metadata(VICTIM));
    let first_segment = cluster.layout().server(&victim.name()).join(format!("log-{0:016x}-{0:016x}", 0));
    let filler = fs::File::create(mnt.join("filler"))?;
    while first_segment.exists() {
        filler.write_all_at(&[7; 16_000], 0)?;
        // With `cache=full`, overwrites would merge before they reach the log.
        filler.sync_data()?;
    }
    // Not the first and the last, which may share a page with what a server reads to start.
    let_state_rot(&cluster, &mnt, 10..FILES - 10)?;
    wait_in_role(&cluster)?;
    stop(&cluster, away)?;
    read_until_noticed(&cluster, &scene.mount(&cluster, "fresh")?)?;
    fs::write(mnt.join("meanwhile"), "two servers are a quorum")?;
    ensure!(!has_logged(&cluster, SET_ASIDE), "{victim} gave its state up while it was needed");
    cluster.start(away)?;
    wait_healed(&cluster, &mnt)
}

/// Writes short files, and starts the victim again with a wrong byte in each of `rotten`.
fn let_state_rot(cluster: &Cluster, mnt: &Path, rotten: Range<u64>) -> anyhow::Result<()> {
    for number in 0..FILES {
        fs::write(mnt.join(format!("s{number}")), bytes(number, SHORT_BYTES))?;
    }
    let victim = Server::metadata(VICTIM);
    let dir = cluster.layout().server(&victim.name());
    wait_until("a checkpoint", LIMIT, || {
        match short_files(&dir, 0..FILES).map_err(|error| error.to_string())? {
            (_, places) if places.len() >= FILES as usize => Ok(()),
            (_, places) => Err(format!("the state has {} of {FILES} files", places.len())),
        }
    })?;
    stop(cluster, victim)?;
    let (state, places) = short_files(&dir, rotten)?;
    let file = OpenOptions::new().read(true).write(true).open(&state)?;
    for at in places {
        let mut byte = [0];
        file.read_exact_at(&mut byte, at)?;
        file.write_all_at(&[byte[0] ^ 0x40], at)?;
    }
    cluster.start(victim)
}

fn has_logged(cluster: &Cluster, text: &str) -> bool {
    let log = cluster.layout().log(&Server::metadata(VICTIM).name());
    fs::read_to_string(log).is_ok_and(|log| log.contains(text))
}

fn wait_in_role(cluster: &Cluster) -> anyhow::Result<Status> {
    cluster.wait_status("the rotten server to vote", LIMIT, |status| {
        let state = status.metadata.iter().find(|server| server.id == VICTIM).ok_or("it is not listed")?;
        match state.role.as_str() {
            "leader" | "follower" => Ok(()),
            other => Err(format!("it is {other}")),
        }
    })
}

/// Only the leader reads the rows of files: others are started again until the victim has led.
fn read_until_noticed(cluster: &Cluster, mnt: &Path) -> anyhow::Result<()> {
    for _ in 0..20 {
        wait_in_role(cluster)?;
        let leader = cluster.leader(LIMIT)?;
        if leader.id != VICTIM {
            stop(cluster, leader)?;
            cluster.start(leader)?;
        }
        for number in 0..FILES {
            let found = fs::read(mnt.join(format!("s{number}")))?;
            ensure!(found == bytes(number, SHORT_BYTES), "file {number} differs");
        }
        if has_logged(cluster, "is damaged") {
            return Ok(());
        }
    }
    anyhow::bail!("the rotten server did not notice")
}

fn wait_healed(cluster: &Cluster, mnt: &Path) -> anyhow::Result<()> {
    wait_until("the state to be given up", LIMIT, || {
        has_logged(cluster, SET_ASIDE).then_some(()).ok_or("it is kept")
    })?;
    wait_in_role(cluster)?;
    let dir = cluster.layout().server(&Server::metadata(VICTIM).name());
    wait_until("the damaged state to be removed", LIMIT, || {
        // It goes with the next checkpoint, and only changes bring one about.
        fs::write(mnt.join("change"), "x").map_err(|error| error.to_string())?;
        let names = files_below(&dir).map_err(|error| error.to_string())?;
        let left = names.into_iter().find(|name| name.extension().is_some_and(|end| end == "damaged"));
        left.map_or(Ok(()), |name| Err(format!("{} is there", name.display())))
    })
    .map_err(Into::into)
}

fn stop(cluster: &Cluster, server: Server) -> anyhow::Result<()> {
    cluster.kill(&Target::Server(server), Signal::TERM)?;
    let is_running = || cluster.is_running(server).map_err(|error| error.to_string());
    wait_until("the server to end", LIMIT, || if is_running()? { Err("it runs".to_owned()) } else { Ok(()) })
        .map_err(Into::into)
}

/// A metadata server's state, and where in it a byte of each short file is.
fn short_files(dir: &Path, numbers: Range<u64>) -> anyhow::Result<(PathBuf, Vec<u64>)> {
    let is_state = |path: &PathBuf| path.extension().is_some_and(|end| end == "redb");
    let path = files_below(dir)?.into_iter().find(is_state).context("there is a state")?;
    let contents = fs::read(&path)?;
    let starts: BTreeSet<Vec<u8>> = numbers.map(|number| bytes(number, SHORT_BYTES)[..16].to_vec()).collect();
    let is_start = |at: &usize| starts.contains(&contents[*at..at + 16]);
    let places = (0..contents.len().saturating_sub(16)).filter(is_start).map(|at| at as u64 + 5).collect();
    Ok((path, places))
}

/// Flips bytes of the files in a server's store.
pub(crate) fn flip_bytes_of(cluster: &Cluster, victim: Server) -> anyhow::Result<usize> {
    let flipped = flip_all(cluster, victim)?;
    ensure!(flipped > FILES as usize, "the contents were not found on {victim}: {flipped}");
    Ok(flipped)
}

fn flip_all(cluster: &Cluster, victim: Server) -> anyhow::Result<usize> {
    let store = cluster.layout().server(&victim.name());
    let mut flipped = 0;
    for file in files_below(&store)? {
        flipped += flip(&file).with_context(|| format!("flip bytes in {}", file.display()))?;
    }
    Ok(flipped)
}

/// Flips one byte in each place that holds the start of a 64 KiB piece of one of the files.
fn flip(path: &Path) -> anyhow::Result<usize> {
    let contents = fs::read(path)?;
    if contents.len() < 64 << 10 {
        return Ok(0);
    }
    let file = OpenOptions::new().write(true).open(path)?;
    let mut needles = BTreeSet::new();
    for number in 0..FILES {
        let wanted = bytes(number, FILE_BYTES);
        needles.extend(wanted.chunks(64 << 10).filter_map(|piece| piece.first_chunk::<16>().copied()));
    }
    let mut flipped = 0;
    // Contents lie on 512-byte borders at least in any store; look at every border.
    for at in (0..contents.len() - 16).step_by(512) {
        let Some(window) = contents[at..].first_chunk::<16>() else { break };
        if needles.contains(window) {
            file.write_all_at(&[contents[at + 5] ^ 0x40], at as u64 + 5)?;
            flipped += 1;
        }
    }
    Ok(flipped)
}

fn files_below(dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).with_context(|| format!("list {}", dir.display()))? {
        let path = entry?.path();
        if path.is_dir() {
            found.extend(files_below(&path)?);
        } else {
            found.push(path);
        }
    }
    found.sort();
    Ok(found)
}

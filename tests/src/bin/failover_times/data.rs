//! Faults of data servers, and full load without faults.
//!
//! Threads overwrite blocks in every placement group. A stall is the longest single write, since other groups may go on.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, ensure};
use cluster_tests::group_writer::GroupWriter;
use cluster_tests::harness::{Cluster, Outage, Server};
use cluster_tests::workload::bytes;

use crate::{AWAY, Cli, LIMIT, Victim, distribution};

/// The promised bound of a stall.
const GOAL: Duration = Duration::from_millis(2500);
/// Streams of the full load, and the size of each one's file in MiB.
const STREAMS: u64 = 4;
const STREAM_MIB: u64 = 128;

pub(crate) fn faults(cli: &Cli, cluster: &Cluster, mnt: &Path) -> anyhow::Result<()> {
    let start = |number| GroupWriter::start(&mnt.join(format!("writer-{number}")));
    let writers: Vec<GroupWriter> = (0..cli.writers).map(start).collect::<Result<_, _>>()?;
    let longest_write = || {
        let stalls = writers.iter().map(|writer| writer.take_stall(LIMIT));
        anyhow::Ok(stalls.collect::<Result<Vec<_>, _>>()?.into_iter().max().unwrap_or_default())
    };
    let (mut at_fault, mut at_return) = (Vec::new(), Vec::new());
    for round in 0..cli.times {
        let mut victims = vec![Server::data(round as u32 % 3 + 1)];
        if cli.server == Victim::Both {
            victims.push(cluster.leader(LIMIT)?);
        }
        longest_write()?;
        let begin = |server| Outage::begin(cluster, server, cli.fault.outage());
        let outages: Vec<Outage<'_>> = victims.into_iter().map(begin).collect::<Result<_, _>>()?;
        thread::sleep(AWAY);
        at_fault.push(longest_write()?);
        outages.into_iter().try_for_each(Outage::end)?;
        cluster.wait_ready(LIMIT)?;
        thread::sleep(Duration::from_millis(cli.pause));
        at_return.push(longest_write()?);
    }
    writers.into_iter().try_for_each(GroupWriter::finish)?;
    let within =
        at_fault.iter().zip(&at_return).filter(|(fault, back)| **fault <= GOAL && **back <= GOAL).count();
    println!("{:?} of {:?}, {} writers, no write failed", cli.fault, cli.server, cli.writers);
    println!("stall at the fault: {}", distribution(&at_fault));
    println!("stall at the return: {}", distribution(&at_return));
    println!("{within} of {} with both within {GOAL:?}", cli.times);
    Ok(())
}

/// Any drop or change of a primary raises the map's epoch.
pub(crate) fn full_load(cluster: &Cluster, mnt: &Path, duration: Duration) -> anyhow::Result<()> {
    let small = GroupWriter::start(&mnt.join("small"))?;
    let before = cluster.status()?.map_epoch;
    let (stop, written) = (AtomicBool::new(false), AtomicU64::new(0));
    thread::scope(|scope| {
        let (stop, written) = (&stop, &written);
        let mut threads: Vec<_> = (0..STREAMS)
            .map(|seed| scope.spawn(move || stream(&mnt.join(format!("stream-{seed}")), seed, stop, written)))
            .collect();
        threads.push(scope.spawn(move || churn_names(mnt, stop)));
        let end = Instant::now() + duration;
        while Instant::now() < end && !threads.iter().any(|thread| thread.is_finished()) {
            thread::sleep(Duration::from_millis(200));
        }
        stop.store(true, Ordering::Release);
        threads.into_iter().try_for_each(|thread| thread.join().map_err(|_| anyhow!("a thread panicked"))?)
    })?;
    let stall = small.take_stall(LIMIT)?;
    small.finish()?;
    let changes = cluster.status()?.map_epoch - before;
    println!(
        "{duration:?} at full load: {} MiB written and read back, longest small write {stall:?}, {changes} changes of the map",
        written.into_inner()
    );
    if changes > 0 {
        return Err(cluster.with_logs(anyhow!("the map changed while nothing failed")));
    }
    Ok(())
}

/// Writes a file, syncs it and reads it back, again and again.
fn stream(path: &Path, seed: u64, stop: &AtomicBool, written_mib: &AtomicU64) -> anyhow::Result<()> {
    let (block, mut found) = (bytes(seed, 1 << 20), vec![0; 1 << 20]);
    while !stop.load(Ordering::Acquire) {
        let file = File::options().read(true).write(true).create(true).truncate(true).open(path)?;
        (0..STREAM_MIB).try_for_each(|mib| file.write_all_at(&block, mib << 20)).context("write a stream")?;
        file.sync_all().context("sync a stream")?;
        for mib in 0..STREAM_MIB {
            file.read_exact_at(&mut found, mib << 20).context("read a stream")?;
            ensure!(found == block, "MiB {mib} of {} is not as it was written", path.display());
        }
        written_mib.fetch_add(STREAM_MIB, Ordering::Relaxed);
    }
    Ok(())
}

/// Keeps the metadata servers busy.
fn churn_names(mnt: &Path, stop: &AtomicBool) -> anyhow::Result<()> {
    while !stop.load(Ordering::Acquire) {
        fs::write(mnt.join("name"), b"contents").context("create a file")?;
        fs::remove_file(mnt.join("name")).context("remove a file")?;
    }
    Ok(())
}

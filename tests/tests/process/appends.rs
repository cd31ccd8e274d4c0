//! Sizes of appended files, which a mount commits later: whoever looks sees every append that returned, whatever dies in
//! between.

use std::fs::{File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, ensure};
use cluster_tests::harness::{Cluster, Signal, Target, wait_until};
use cluster_tests::workload::{below, bytes};
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::SeedableRng;

use crate::Row;
use crate::maintenance::zabfs;
use crate::scene::Scene;

pub(crate) const TESTS: &[Row] = &[
    ("appends::are_seen_by_who_looks_next", (180, 300), seen_by_who_looks_next),
    ("appends::go_on_while_others_give_the_right_back", (120, 120), beside_other_calls),
    ("appends::that_returned_outlive_their_mount", (240, 400), outlive_their_mount),
];

/// The longest append.
const LONGEST: u64 = 300_000;

fn append(path: &Path) -> anyhow::Result<File> {
    OpenOptions::new()
        .append(true)
        .create(true)
        .open(path)
        .with_context(|| format!("open {}", path.display()))
}

/// Two mounts append in turns, and read and measure after each other; the file is cut now and then.
fn seen_by_who_looks_next(scene: &Scene) -> anyhow::Result<()> {
    let (cluster, here) = scene.mounted()?;
    let there = scene.mount(&cluster, "other")?;
    let mut rng = ChaCha8Rng::seed_from_u64(scene.seed());
    let mut expected: Vec<u8> = Vec::new();
    let paths = [here.join("log"), there.join("log")];
    let mut files = [append(&paths[0])?, append(&paths[1])?];
    for round in 0..scene.sizes(30, 60, 600) {
        let writer = usize::from(below(&mut rng, 4) == 0);
        for _ in 0..1 + below(&mut rng, 12) {
            let length = if below(&mut rng, 8) == 0 { LONGEST } else { 9_000 };
            let record = bytes(round, 1 + below(&mut rng, length) as usize);
            files[writer].write_all(&record)?;
            expected.extend(record);
        }
        for path in &paths {
            let size = path.metadata()?.len();
            ensure!(size == expected.len() as u64, "round {round}: {} is {size} long", path.display());
        }
        ensure!(std::fs::read(&paths[1 - writer])? == expected, "round {round}: the other mount reads");
        ensure!(std::fs::read(&paths[writer])? == expected, "round {round}: the writer reads");
        if below(&mut rng, 6) == 0 {
            let size = below(&mut rng, expected.len() as u64 + 1);
            files[usize::from(below(&mut rng, 2) == 0)].set_len(size)?;
            expected.truncate(size as usize);
        }
        if expected.len() > 12 << 20 {
            files[writer].set_len(0)?;
            expected.clear();
        }
        if round % 10 == 0 {
            // Longer than the pause after which a mount asks for the right again.
            std::thread::sleep(Duration::from_millis(1_100));
        }
    }
    Ok(())
}

/// A look asks for more of the right to append, a write over the end gives it back at the same moment.
fn beside_other_calls(scene: &Scene) -> anyhow::Result<()> {
    let (cluster, here) = scene.mounted()?;
    let there = scene.mount(&cluster, "other")?;
    let append_and_look = &|name: String| -> anyhow::Result<()> {
        let file = File::create(here.join(&name))?;
        let mut end = 0;
        for round in 0..scene.sizes(5, 12, 60) {
            for _ in 0..4 {
                file.write_all_at(&[1; 5_000], end)?;
                end += 5_000;
            }
            std::thread::scope(|scope| -> anyhow::Result<()> {
                let look = scope.spawn(|| file.metadata());
                file.write_all_at(&[2; 20], end - 10)?;
                look.join().map_err(|_| anyhow::anyhow!("the look panicked"))??;
                Ok(())
            })?;
            end += 10;
            for _ in 0..2 {
                file.write_all_at(&[3; 3_000], end)?;
                end += 3_000;
            }
            let found = there.join(&name).metadata()?.len();
            ensure!(found == end, "{name}, round {round}: {end} bytes returned, another mount sees {found}");
            // Longer than the pause after which a mount asks for the right again.
            std::thread::sleep(Duration::from_millis(1_100));
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let writers: Vec<_> =
            (0..16).map(|number| scope.spawn(move || append_and_look(format!("file-{number}")))).collect();
        writers.into_iter().try_for_each(|w| w.join().map_err(|_| anyhow::anyhow!("a writer panicked"))?)
    })
}

/// The mount dies in the middle of an append, alone, with every server, or while placement groups are split.
fn outlive_their_mount(scene: &Scene) -> anyhow::Result<()> {
    let (cluster, there) = scene.mounted()?;
    let stream = bytes(scene.seed(), 64 << 20);
    for round in 0..scene.size(3, 20) {
        let name = format!("log-{round}");
        let writer = scene.mount_with(&cluster, &format!("writer-{round}"), "session_timeout=5")?;
        let end = [End::Alone, End::WithServers, End::AmongSplits(40 + round)][round as usize % 3];
        let returned = write_until_killed(scene, &cluster, &writer, &name, &stream, end)?;
        let found = std::fs::read(there.join(&name))?;
        ensure!(
            found.len() >= returned && found.len() <= returned + LONGEST as usize,
            "round {round}: {returned} bytes were appended, {} are there",
            found.len()
        );
        ensure!(stream.starts_with(&found), "round {round}: other bytes than were appended");
        // It is a file like any other again.
        append(&there.join(&name))?.write_all(b"end")?;
        ensure!(there.join(&name).metadata()?.len() == found.len() as u64 + 3, "round {round}: appended to");
    }
    Ok(())
}

/// What else happens when the mount dies.
#[derive(Clone, Copy, PartialEq, Eq)]
enum End {
    Alone,
    WithServers,
    /// The pool is about to get so many groups.
    AmongSplits(u64),
}

/// How many bytes appends had returned for.
fn write_until_killed(
    scene: &Scene,
    cluster: &Cluster,
    writer: &Path,
    name: &str,
    stream: &[u8],
    end: End,
) -> anyhow::Result<usize> {
    let returned = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        let writing = scope.spawn(|| -> anyhow::Result<()> {
            // Under `cache=full` only direct writes outlive their mount without an fsync.
            let flags = if scene.defers() { libc::O_DIRECT } else { 0 };
            let mut file =
                OpenOptions::new().create(true).append(true).custom_flags(flags).open(writer.join(name))?;
            let mut rng = ChaCha8Rng::seed_from_u64(1);
            loop {
                let (from, length) = (returned.load(Ordering::SeqCst), 1 + below(&mut rng, LONGEST) as usize);
                if from + length > stream.len() || file.write_all(&stream[from..from + length]).is_err() {
                    return Ok(());
                }
                returned.store(from + length, Ordering::SeqCst);
            }
        });
        let enough = 6 << 20;
        wait_until("some appends", Duration::from_secs(60), || match returned.load(Ordering::SeqCst) {
            bytes if bytes >= enough => Ok(()),
            bytes => Err(format!("{bytes} bytes")),
        })?;
        if let End::AmongSplits(groups) = end {
            let arguments = ["pool", "set", "data", "pg_num", &groups.to_string()];
            zabfs(cluster, &arguments, Duration::from_secs(60))?.success()?;
        }
        cluster.kill(&Target::Mount(writer.to_owned()), Signal::KILL)?;
        if end == End::WithServers {
            cluster.kill_all_servers()?;
            cluster.start_all()?;
        }
        writing.join().map_err(|_| anyhow::anyhow!("the writer panicked"))?
    })?;
    Ok(returned.into_inner())
}

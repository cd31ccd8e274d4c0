//! Two mounts, each in a network namespace of its own as on two machines: what returned on one is seen by the
//! next call on the other.

use std::fs::{self, File, OpenOptions};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use cluster_tests::harness::{MountCall, Namespace, Options};
use cluster_tests::workload::bytes;

use crate::Row;
use crate::scene::Scene;

pub(crate) const TESTS: &[Row] = &[
    ("coherence::the_next_call_on_the_other_mount_sees_it", (180, 600), two_machines),
    ("coherence::a_write_is_seen_as_a_whole_or_not_at_all", (90, 300), whole_writes),
    ("coherence::no_write_is_seen_without_those_before_it", (90, 300), ordered_writes),
    ("coherence::who_reads_in_sequence_sees_what_returned", (90, 300), sequential_reads),
    ("coherence::mapped_pages_bring_nothing_back_that_was_cut", (60, 60), mapped_pages),
    ("coherence::a_local_disk_is_coherent_with_itself", (60, 60), local_disk),
];

/// Bytes that lie in two chunks of 4 MiB.
const BORDER: (u64, usize) = ((4 << 20) - 300_000, 600_000);
/// Calls that each thread makes at least, however slow they are.
const CALLS_MIN: u64 = 20;

fn two_machines(scene: &Scene) -> anyhow::Result<()> {
    let (first, second) = (Namespace::create(0)?, Namespace::create(1)?);
    let cluster = scene.cluster_with(&Options { address: first.host(), ..Options::default() })?;
    let (a, b) = (scene.scratch("a")?, scene.scratch("b")?);
    cluster.mount(&MountCall { namespace: Some(&first), ..MountCall::at(&a) })?;
    cluster.mount(&MountCall { namespace: Some(&second), ..MountCall::at(&b) })?;
    for round in 0..scene.sizes(6, 40, 400) {
        let (here, there) = if round % 2 == 0 { (&a, &b) } else { (&b, &a) };
        let context = || format!("round {round}, from {} to {}", here.display(), there.display());
        names(here, there, round).with_context(context)?;
        contents(here, there, round).with_context(context)?;
        open_handles(here, there, round).with_context(context)?;
    }
    for round in 0..scene.sizes(1, 3, 20) {
        large_file(&a, &b, round)?;
        large_file(&b, &a, round)?;
        read_in_sequence(&a, &b, round)?;
        read_in_sequence(&b, &a, round)?;
    }
    for mount in [&a, &b] {
        let status = fs::read_to_string(mount.join(".zabfs/status"))?;
        ensure!(
            status.contains(" were read ahead") && !status.contains(" 0 were read ahead"),
            "nothing was read ahead:\n{status}"
        );
    }
    Ok(())
}

/// Opens a file for reads that see each write whole. Under `cache=full` only direct reads do: in the page cache, each
/// page is old or new by itself.
fn open_for_atomic_reads(scene: &Scene, path: &Path) -> std::io::Result<File> {
    let is_cached = scene.defers() || scene.is_contained();
    OpenOptions::new().read(true).custom_flags(if is_cached { libc::O_DIRECT } else { 0 }).open(path)
}

/// The same for writes. Where the kernel loses io_uring's positions, unseen callers get the page cache (LIMITS.md).
fn open_for_atomic_writes(scene: &Scene, path: &Path) -> std::io::Result<File> {
    OpenOptions::new()
        .write(true)
        .custom_flags(if scene.is_contained() { libc::O_DIRECT } else { 0 })
        .open(path)
}

/// Both mounts write and read at the same time; each call is one request of the kernel's.
fn whole_writes(scene: &Scene) -> anyhow::Result<()> {
    let cluster = scene.cluster()?;
    let mounts = [scene.mount(&cluster, "a")?, scene.mount(&cluster, "b")?];
    fs::write(mounts[0].join("border"), vec![0; 5 << 20])?;
    fs::write(mounts[0].join("end"), vec![0; 100_000])?;
    let until = Instant::now() + Duration::from_secs(scene.sizes(4, 8, 120));
    std::thread::scope(|scope| {
        let mut running = Vec::new();
        for (number, mount) in mounts.iter().enumerate() {
            running.push(
                scope.spawn(move || write_over_border(scene, &mount.join("border"), number as u8, until)),
            );
            running.push(scope.spawn(move || read_over_border(scene, &mount.join("border"), until)));
            running.push(scope.spawn(move || read_end(scene, &mount.join("end"), until)));
        }
        running.push(scope.spawn(|| write_over_end(scene, &mounts[0].join("end"), until)));
        for thread in running {
            thread.join().map_err(|_| anyhow::anyhow!("a thread panicked"))??;
        }
        Ok(())
    })
}

fn write_over_border(scene: &Scene, path: &Path, number: u8, until: Instant) -> anyhow::Result<()> {
    let file = open_for_atomic_writes(scene, path)?;
    let mut calls = 0;
    while Instant::now() < until || calls <= CALLS_MIN {
        calls += 1;
        let written = file.write_at(&vec![(calls as u8) << 1 | number; BORDER.1], BORDER.0)?;
        ensure!(written == BORDER.1, "{written} bytes written");
    }
    Ok(())
}

fn read_over_border(scene: &Scene, path: &Path, until: Instant) -> anyhow::Result<()> {
    let (file, mut buffer, mut calls) = (open_for_atomic_reads(scene, path)?, vec![0; BORDER.1], 0);
    while Instant::now() < until || calls <= CALLS_MIN {
        calls += 1;
        let read = file.read_at(&mut buffer, BORDER.0)?;
        ensure!(read == BORDER.1, "{read} bytes read");
        let other = buffer.iter().position(|byte| *byte != buffer[0]);
        let found = |at: usize| format!("{} at {}", buffer[at], BORDER.0 + at as u64);
        ensure!(other.is_none(), "read {calls}: {} and {}", found(0), found(other.unwrap_or_default()));
    }
    Ok(())
}

/// Each write covers the last 1,000 bytes and adds as many.
fn write_over_end(scene: &Scene, path: &Path, until: Instant) -> anyhow::Result<()> {
    let file = open_for_atomic_writes(scene, path)?;
    let (mut end, mut calls) = (file.metadata()?.len(), 0);
    while Instant::now() < until || calls <= CALLS_MIN {
        calls += 1;
        file.write_all_at(&[calls as u8; 2000], end - 1000)?;
        end += 1000;
        if end > 900_000 {
            // As at the beginning: two writes cover the end.
            end = 100_000;
            file.set_len(end)?;
            file.write_all_at(&[0; 2000], end - 2000)?;
        }
    }
    Ok(())
}

fn read_end(scene: &Scene, path: &Path, until: Instant) -> anyhow::Result<()> {
    let (file, mut buffer, mut calls) = (open_for_atomic_reads(scene, path)?, vec![0; 1 << 20], 0);
    while Instant::now() < until || calls <= CALLS_MIN {
        calls += 1;
        let read = file.read_at(&mut buffer, 0)?;
        let (tail, cut) = (&buffer[read - 2000..read], read == 100_000);
        ensure!(cut || tail.iter().all(|byte| *byte == tail[0]), "read {calls} ends within a write");
    }
    Ok(())
}

/// One program counts in two places, one after the other, and others read both in one call.
fn ordered_writes(scene: &Scene) -> anyhow::Result<()> {
    let cluster = scene.cluster()?;
    let mounts = [scene.mount(&cluster, "a")?, scene.mount(&cluster, "b")?];
    fs::write(mounts[0].join("border"), vec![0; 5 << 20])?;
    fs::write(mounts[0].join("end"), vec![0; COUNTED_FROM])?;
    let until = Instant::now() + Duration::from_secs(scene.sizes(4, 8, 120));
    std::thread::scope(|scope| {
        let mut running = vec![
            scope.spawn(|| count_in_two_chunks(&mounts[0].join("border"), until)),
            scope.spawn(|| count_appends(&mounts[0].join("end"), until)),
        ];
        for mount in &mounts {
            running.push(scope.spawn(move || read_two_chunks(scene, &mount.join("border"), until)));
            running.push(scope.spawn(move || read_appends(scene, &mount.join("end"), until)));
        }
        for thread in running {
            thread.join().map_err(|_| anyhow::anyhow!("a thread panicked"))??;
        }
        Ok(())
    })
}

/// Bytes of a file before those that are appended and counted: more than a znode has room for.
const COUNTED_FROM: usize = 100_000;

fn count_in_two_chunks(path: &Path, until: Instant) -> anyhow::Result<()> {
    let (file, mut count) = (OpenOptions::new().write(true).open(path)?, 0_u64);
    while Instant::now() < until || count <= CALLS_MIN {
        count += 1;
        file.write_all_at(&count.to_le_bytes(), BORDER.0)?;
        file.write_all_at(&count.to_le_bytes(), BORDER.0 + BORDER.1 as u64 - 8)?;
    }
    Ok(())
}

fn read_two_chunks(scene: &Scene, path: &Path, until: Instant) -> anyhow::Result<()> {
    let (file, mut buffer, mut calls) = (open_for_atomic_reads(scene, path)?, vec![0; BORDER.1], 0);
    while Instant::now() < until || calls <= CALLS_MIN {
        calls += 1;
        file.read_exact_at(&mut buffer, BORDER.0)?;
        let (first, second) = (count_at(&buffer, 0), count_at(&buffer, BORDER.1 - 8));
        ensure!(first == second || first == second + 1, "read {calls}: {first}, then {second}");
    }
    Ok(())
}

/// Appends eight bytes, then counts them at the beginning.
fn count_appends(path: &Path, until: Instant) -> anyhow::Result<()> {
    let (file, mut count) = (OpenOptions::new().write(true).open(path)?, 0_u64);
    while Instant::now() < until && count < 100_000 {
        file.write_all_at(&[1; 8], COUNTED_FROM as u64 + 8 * count)?;
        count += 1;
        file.write_all_at(&count.to_le_bytes(), 0)?;
    }
    Ok(())
}

fn read_appends(scene: &Scene, path: &Path, until: Instant) -> anyhow::Result<()> {
    let (file, mut buffer, mut calls) = (open_for_atomic_reads(scene, path)?, vec![0; 1 << 20], 0);
    while Instant::now() < until || calls <= CALLS_MIN {
        calls += 1;
        let read = file.read_at(&mut buffer, 0)?;
        let (appended, counted) = ((read - COUNTED_FROM) as u64 / 8, count_at(&buffer, 0));
        ensure!(
            appended == counted || appended == counted + 1,
            "read {calls}: {appended} appends, {counted} counted"
        );
    }
    Ok(())
}

/// Programs that read a file from its beginning to its end, with nobody asked between most reads, and one that begins to
/// write just ahead of them. Always another file, as one that is written to is leased to nobody for a while.
fn sequential_reads(scene: &Scene) -> anyhow::Result<()> {
    let cluster = scene.cluster()?;
    let mounts = [scene.mount(&cluster, "a")?, scene.mount(&cluster, "b")?];
    for round in 0..scene.sizes(6, 25, 500) {
        let name = format!("file-{round}");
        fs::write(mounts[0].join(&name), vec![0; BLOCKS * BLOCK])?;
        let race = Race::default();
        std::thread::scope(|scope| {
            let reader = scope.spawn(|| read_blocks(&mounts[1].join(&name), &race));
            let written = write_ahead(&mounts[0].join(&name), &race);
            race.is_over.store(true, Ordering::SeqCst);
            reader.join().map_err(|_| anyhow::anyhow!("the reader panicked"))??;
            written
        })
        .with_context(|| name)?;
    }
    Ok(())
}

const BLOCK: usize = 4096;
const BLOCKS: usize = 512;

/// What a reader and a writer know of each other.
struct Race {
    /// The block that is read now.
    reading: AtomicUsize,
    /// What each block was at least when a write of it last returned.
    returned: Vec<AtomicU64>,
    is_over: AtomicBool,
}

impl Default for Race {
    fn default() -> Self {
        let returned = std::iter::repeat_with(AtomicU64::default).take(BLOCKS).collect();
        Self { reading: AtomicUsize::default(), returned, is_over: AtomicBool::default() }
    }
}

fn read_blocks(path: &Path, race: &Race) -> anyhow::Result<()> {
    let (file, mut buffer) = (File::open(path)?, vec![0; BLOCK]);
    while !race.is_over.load(Ordering::SeqCst) {
        for (block, returned) in race.returned.iter().enumerate() {
            race.reading.store(block, Ordering::SeqCst);
            let least = returned.load(Ordering::SeqCst);
            file.read_exact_at(&mut buffer, (block * BLOCK) as u64)?;
            let found = count_at(&buffer, 0);
            ensure!(found >= least, "block {block} was {found} after a write of {least} had returned");
        }
    }
    Ok(())
}

fn write_ahead(path: &Path, race: &Race) -> anyhow::Result<()> {
    let file = OpenOptions::new().write(true).open(path)?;
    let deadline = Instant::now() + Duration::from_secs(30);
    while race.reading.load(Ordering::SeqCst) < BLOCKS / 4 {
        ensure!(Instant::now() < deadline, "the reader does not come forward");
        std::thread::yield_now();
    }
    for count in 1..=30_u64 {
        let block = (race.reading.load(Ordering::SeqCst) + 1 + count as usize % 4) % BLOCKS;
        file.write_all_at(&count.to_le_bytes(), (block * BLOCK) as u64)?;
        race.returned[block].store(count, Ordering::SeqCst);
    }
    Ok(())
}

/// Arguments: the file on one mount, on the other, and how long it is.
const MAPPED: &str = "
import mmap, os, sys
here, there, size = sys.argv[1], sys.argv[2], int(sys.argv[3])
with open(here, 'wb') as file: file.write(b'.' * size)
with open(here, 'r+b') as file:
    pages = mmap.mmap(file.fileno(), size)
    pages[size - 10] = 120
    os.truncate(there, 100)
    pages.flush()
    pages.close()
found = open(there, 'rb').read()
if found != b'.' * 100: sys.exit(f'{len(found)} bytes')

with open(here, 'r+b') as file:
    pages = mmap.mmap(file.fileno(), 100)
    pages[50] = 120
    with open(there, 'ab') as other: other.write(b'appended')
    os.stat(here)
    pages.flush()
    pages[51] = 120
    os.utime(file.fileno(), (1000, 1000))
    pages.close()
found = open(there, 'rb').read()
if found != b'.' * 50 + b'xx' + b'.' * 48 + b'appended': sys.exit(f'after an append: {found}')
if os.stat(there).st_mtime != 1000: sys.exit('the time that was set is gone')
";

/// A program changes the end of a file through a mapping, and another machine cuts that off before it is written back; or
/// appends. And a time that is set stays.
fn mapped_pages(scene: &Scene) -> anyhow::Result<()> {
    let cluster = scene.cluster()?;
    let (a, b) = (scene.mount(&cluster, "a")?, scene.mount(&cluster, "b")?);
    cut_mappings(&a, &b)
}

/// The checks that need nothing but two mounts, and no particular kernel.
pub(crate) fn between(a: &Path, b: &Path) -> anyhow::Result<()> {
    for (round, (here, there)) in (0..).zip([(a, b), (b, a)]) {
        names(here, there, round)?;
        contents(here, there, round)?;
        open_handles(here, there, round)?;
    }
    large_file(a, b, 0)?;
    cut_mappings(a, b)
}

fn cut_mappings(a: &Path, b: &Path) -> anyhow::Result<()> {
    for size in ["8192", "5000000"] {
        let mut program = Command::new("python3");
        program.args(["-c", MAPPED]).args([a.join(size), b.join(size)]).arg(size);
        let output = program.output().context("python3 does not start")?;
        ensure!(output.status.success(), "{size} bytes: {}", String::from_utf8_lossy(&output.stderr));
    }
    Ok(())
}

fn count_at(buffer: &[u8], at: usize) -> u64 {
    buffer[at..at + 8].iter().rev().fold(0, |count, byte| count << 8 | u64::from(*byte))
}

fn is_missing(path: &Path) -> anyhow::Result<()> {
    match fs::symlink_metadata(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        other => anyhow::bail!("{} should be missing: {other:?}", path.display()),
    }
}

fn names(here: &Path, there: &Path, round: u64) -> anyhow::Result<()> {
    let (name, moved) = (format!("name-{round}"), format!("moved-{round}"));
    // Looked up in vain on the other mount first: absence must not be remembered.
    is_missing(&there.join(&name))?;
    fs::write(here.join(&name), "one")?;
    ensure!(fs::read(there.join(&name))? == b"one", "written there");
    is_missing(&there.join(&moved))?;
    fs::rename(here.join(&name), here.join(&moved))?;
    is_missing(&there.join(&name))?;
    ensure!(fs::read(there.join(&moved))? == b"one", "renamed there");
    fs::hard_link(here.join(&moved), here.join(&name))?;
    ensure!(fs::metadata(there.join(&moved))?.nlink() == 2, "linked there");
    for mode in [0o600, 0o751] {
        fs::set_permissions(here.join(&moved), fs::Permissions::from_mode(mode))?;
        ensure!(fs::metadata(there.join(&name))?.mode() & 0o7777 == mode, "chmod there");
    }
    fs::remove_file(here.join(&moved))?;
    is_missing(&there.join(&moved))?;
    ensure!(fs::metadata(there.join(&name))?.nlink() == 1, "unlinked there");
    fs::remove_file(here.join(&name))?;
    is_missing(&there.join(&name))?;

    let directory = format!("dir-{round}");
    fs::create_dir(here.join(&directory))?;
    ensure!(fs::read_dir(there.join(&directory))?.count() == 0, "an empty directory there");
    fs::write(here.join(&directory).join("x"), "")?;
    ensure!(fs::read_dir(there.join(&directory))?.count() == 1, "one entry there");
    let refused = fs::remove_dir(there.join(&directory))
        .err()
        .context("a directory with an entry was removed there")?;
    ensure!(refused.kind() == ErrorKind::DirectoryNotEmpty, "rmdir there: {refused}");
    fs::remove_file(there.join(&directory).join("x"))?;
    fs::remove_dir(here.join(&directory))?;
    is_missing(&there.join(&directory))
}

fn contents(here: &Path, there: &Path, round: u64) -> anyhow::Result<()> {
    let name = format!("contents-{round}");
    let (mine, theirs) = (here.join(&name), there.join(&name));
    for len in [10, 5000, 16_384, 16_385, 70_000] {
        let wanted = bytes(round + len as u64, len);
        fs::write(&mine, &wanted)?;
        ensure!(fs::read(&theirs)? == wanted, "{len} bytes there");
        let cut = len / 3;
        OpenOptions::new().write(true).open(&theirs)?.set_len(cut as u64)?;
        ensure!(fs::metadata(&mine)?.len() == cut as u64, "the cut length here");
        ensure!(fs::read(&mine)? == wanted[..cut], "the cut contents here");
        OpenOptions::new().append(true).open(&mine)?.write_all(b"tail")?;
        ensure!(fs::read(&theirs)? == [&wanted[..cut], b"tail"].concat(), "the tail there");
        // Longer again: what was cut off must not come back.
        OpenOptions::new().write(true).open(&mine)?.set_len(len as u64 + 100)?;
        let found = fs::read(&theirs)?;
        ensure!(found.len() == len + 100 && found[cut + 4..].iter().all(|byte| *byte == 0), "zeros there");
    }
    fs::remove_file(&theirs)?;
    is_missing(&mine)
}

/// Handles that are open already see it as well, and a file that is unlinked there stays readable here.
fn open_handles(here: &Path, there: &Path, round: u64) -> anyhow::Result<()> {
    let name = format!("handles-{round}");
    for len in [100, 50_000] {
        fs::write(here.join(&name), bytes(round, len))?;
        let mine = OpenOptions::new().read(true).write(true).open(here.join(&name))?;
        let theirs = OpenOptions::new().read(true).write(true).open(there.join(&name))?;
        let mut buffer = [0; 8];
        theirs.read_exact_at(&mut buffer, 50)?;
        for step in 0..3_u8 {
            mine.write_all_at(&[step; 8], 50)?;
            theirs.read_exact_at(&mut buffer, 50)?;
            ensure!(buffer == [step; 8], "an open handle there reads {buffer:?}, not {step}");
            theirs.write_all_at(&[step + 100; 8], 50)?;
            mine.read_exact_at(&mut buffer, 50)?;
            ensure!(buffer == [step + 100; 8], "an open handle here reads {buffer:?}, not {}", step + 100);
        }
        mine.set_len(20)?;
        ensure!(theirs.metadata()?.len() == 20, "fstat there");
        fs::remove_file(there.join(&name))?;
        mine.read_exact_at(&mut buffer, 4).context("read an unlinked file that is open here")?;
        ensure!(mine.metadata()?.nlink() == 0, "the open file has no name left");
    }
    Ok(())
}

fn large_file(here: &Path, there: &Path, round: u64) -> anyhow::Result<()> {
    let name = format!("large-{round}");
    let mut wanted = bytes(round, 9_500_000);
    fs::write(here.join(&name), &wanted)?;
    ensure!(fs::read(there.join(&name))? == wanted, "9.5 MB there");
    let mine = File::open(here.join(&name))?;
    let theirs = OpenOptions::new().write(true).open(there.join(&name))?;
    // Across the border of two chunks.
    let piece = bytes(round + 1, 300_000);
    let at = 4 * 1024 * 1024 - 100_000;
    theirs.write_all_at(&piece, at)?;
    wanted[at as usize..at as usize + piece.len()].copy_from_slice(&piece);
    let mut found = vec![0; wanted.len()];
    mine.read_exact_at(&mut found, 0)?;
    ensure!(found == wanted, "a piece written there is read here");
    fs::remove_file(there.join(&name))?;
    Ok(())
}

/// What a reader comes to next, and may have been sent already, changes a moment before.
fn read_in_sequence(here: &Path, there: &Path, round: u64) -> anyhow::Result<()> {
    const MIB: usize = 1 << 20;
    let name = format!("sequence-{round}");
    let mut wanted = bytes(round, 16 * MIB);
    fs::write(here.join(&name), &wanted)?;
    let writer = OpenOptions::new().write(true).open(here.join(&name))?;
    let reader = File::open(there.join(&name))?;
    let mut found = vec![0; MIB];
    for at in (0..wanted.len()).step_by(MIB) {
        let place = at + 300_000;
        match at / MIB {
            // The first and the third chunk stay as they are.
            4..8 => {
                writer.write_all_at(&[at as u8 | 1; 5000], place as u64)?;
                wanted[place..place + 5000].fill(at as u8 | 1);
            }
            13 => {
                writer.set_len(place as u64)?;
                writer.set_len(wanted.len() as u64)?;
                wanted[place..].fill(0);
            }
            _ => {}
        }
        reader.read_exact_at(&mut found, at as u64)?;
        ensure!(found == wanted[at..at + MIB], "{name}: {at} is not as it was written");
    }
    fs::remove_file(here.join(&name))?;
    Ok(())
}

/// What is asked of two mounts holds for one local directory, or the questions are wrong.
fn local_disk(scene: &Scene) -> anyhow::Result<()> {
    let dir = scene.scratch("local")?;
    for round in 0..2 {
        names(&dir, &dir, round)?;
        contents(&dir, &dir, round)?;
        open_handles(&dir, &dir, round)?;
        large_file(&dir, &dir, round)?;
        read_in_sequence(&dir, &dir, round)?;
    }
    Ok(())
}

//! The power fails everywhere at once: every server's files are on a disk that forgets what was not flushed.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::time::Duration;

use anyhow::{Context, ensure};
use cluster_tests::harness::{Cluster, CutDisk, Options};
use cluster_tests::workload::{self, Aspects, Extras, below};
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::SeedableRng;

use crate::Row;
use crate::load::Load;
use crate::scene::Scene;

pub(crate) const TESTS: &[Row] = &[
    ("power::what_was_fsynced_survives_a_cut_of_all_servers", (300, 1200), fsynced_survives),
    ("power::a_log_keeps_what_was_fsynced_of_it", (300, 1200), fsynced_appends_survive),
    ("power::a_small_file_keeps_what_was_fsynced_when_it_grows", (200, 200), fsynced_beginnings_survive),
    ("power::who_syncs_what_a_cut_took_is_told", (200, 200), losses_are_told),
    ("power::a_replaced_file_has_its_old_or_its_new_contents", (200, 200), replacements_survive),
    ("power::unmounting_makes_everything_durable", (200, 200), unmounted_survives),
];

/// Size of the disk under the six servers. Sparse: it takes what is written.
pub(crate) const DISK_BYTES: u64 = 6 << 30;

/// A cluster, not started, whose servers have their files on the disk.
pub(crate) fn cluster_on(disk: &CutDisk, scene: &Scene) -> anyhow::Result<Cluster> {
    let cluster = scene.stopped_cluster(&Options::default())?;
    for server in cluster.servers()? {
        disk.take_server(&cluster, server)?;
    }
    Ok(cluster)
}

fn fsynced_survives(scene: &Scene) -> anyhow::Result<()> {
    let disk = CutDisk::create(scene.dir(), DISK_BYTES)?;
    let mut power = disk.power_on()?;
    let cluster = cluster_on(&disk, scene)?;
    let mut acknowledged = Vec::new();
    for round in 0..scene.sizes(2, 3, 12) {
        let started = cluster.start_all();
        started.with_context(|| format!("start the cluster, round {round}"))?;
        let mnt = scene.mount(&cluster, "mnt")?;
        let load = Load::start(&mnt, &scene.scratch("load")?, scene.seed() * 1000 + round)?;
        load.wait_for_files(scene.sizes(20, 60, 200), Duration::from_secs(180))?;
        let at_cut = load.freeze();
        disk.cut(round)?;
        cluster.abandon()?;
        load.discard();
        acknowledged.extend(at_cut);
        power.off(&disk)?;
        power = disk.power_on()?;
        cluster.start_all().context("start the cluster after the cut")?;
        let mnt = scene.mount(&cluster, "mnt")?;
        for file in &acknowledged {
            file.verify(&mnt).with_context(|| format!("after cut {round}"))?;
        }
        println!("cut {round}: {} fsynced files are there", acknowledged.len());
        // The tree accepts new work, and what is left over can be listed and removed.
        fs::write(mnt.join(format!("after-{round}")), workload::bytes(round, 100_000))?;
        scene.bash(60, &format!("find '{}' -type f -print0 | xargs -0 cat > /dev/null", mnt.display()))?;
        cluster.down()?;
    }
    power.off(&disk)
}

/// Sizes of appended files are committed later than their bytes: neither may be missing, nor anything else be there.
fn fsynced_appends_survive(scene: &Scene) -> anyhow::Result<()> {
    let disk = CutDisk::create(scene.dir(), DISK_BYTES)?;
    let mut power = disk.power_on()?;
    let cluster = cluster_on(&disk, scene)?;
    let mut rng = ChaCha8Rng::seed_from_u64(scene.seed());
    for round in 0..scene.sizes(2, 3, 12) {
        cluster.start_all().with_context(|| format!("start the cluster, round {round}"))?;
        let mnt = scene.mount(&cluster, "mnt")?;
        let name = format!("log-{round}");
        let stream = workload::bytes(round, 24 << 20);
        let mut file = File::create(mnt.join(&name)).with_context(|| format!("create {name}"))?;
        let synced = append_and_sync(&mut file, &stream, &mut rng)?;
        disk.cut(round)?;
        cluster.abandon()?;
        // Not before: closing it commits the size, which an fsync does not.
        drop(file);
        power.off(&disk)?;
        power = disk.power_on()?;
        cluster.start_all().context("start the cluster after the cut")?;
        let mnt = scene.mount(&cluster, "mnt")?;
        let found = fs::read(mnt.join(&name))?;
        println!("cut {round}: {synced} bytes were fsynced, {} are there", found.len());
        ensure!(
            found.len() >= synced,
            "round {round}: {synced} bytes were fsynced, {} are there",
            found.len()
        );
        ensure!(found[..synced] == stream[..synced], "round {round}: what was fsynced differs");
        let is_ours = |(found, wrote): (&u8, &u8)| found == wrote || *found == 0;
        ensure!(found.iter().zip(&stream).all(is_ours), "round {round}: other bytes than were appended");
        cluster.down()?;
    }
    power.off(&disk)
}

/// What was fsynced in a znode moves to data servers with a write that nobody syncs.
fn fsynced_beginnings_survive(scene: &Scene) -> anyhow::Result<()> {
    const SYNCED: usize = 10_000;
    let disk = CutDisk::create(scene.dir(), DISK_BYTES)?;
    let power = disk.power_on()?;
    let cluster = cluster_on(&disk, scene)?;
    cluster.start_all()?;
    let mnt = scene.mount(&cluster, "mnt")?;
    let bytes = workload::bytes(scene.seed(), 3 * SYNCED);
    let mut file = File::create(mnt.join("grown"))?;
    file.write_all(&bytes[..SYNCED])?;
    file.sync_all()?;
    file.write_all(&bytes[SYNCED..])?;
    disk.cut(scene.seed())?;
    cluster.abandon()?;
    drop(file);
    power.off(&disk)?;
    let power = disk.power_on()?;
    cluster.start_all().context("start the cluster after the cut")?;
    let found = fs::read(scene.mount(&cluster, "mnt")?.join("grown"))?;
    ensure!(found.starts_with(&bytes[..SYNCED]), "what was fsynced is gone");
    cluster.down()?;
    power.off(&disk)
}

/// The machines of all servers lose their power, and that of the mount does not.
fn losses_are_told(scene: &Scene) -> anyhow::Result<()> {
    let disk = CutDisk::create(scene.dir(), DISK_BYTES)?;
    let mut power = disk.power_on()?;
    let cluster = cluster_on(&disk, scene)?;
    fs::write(cluster.boot_id(), "first")?;
    cluster.start_all()?;
    let mnt = scene.mount(&cluster, "mnt")?;
    let bytes = workload::bytes(scene.seed(), 24 << 20);
    let write = |name: &str| -> anyhow::Result<File> {
        let mut file = File::create(mnt.join(name))?;
        file.write_all(&bytes)?;
        Ok(file)
    };
    // Stores sync by themselves now and then, so that a cut may find nothing to take.
    for round in 0..8 {
        let synced = write("synced")?;
        synced.sync_all()?;
        let (lost, other) = (File::create(mnt.join("lost"))?, File::create(mnt.join("other"))?);
        // Both end just before the cut, however slow the disk is.
        for part in bytes.chunks(23 << 20) {
            for file in [&lost, &other] {
                // Closing sends the buffered writes. Every program that starts below closes a copy, and would wait for them.
                file.try_clone()?.write_all(part)?;
            }
        }
        disk.cut(scene.seed() + round)?;
        cluster.kill_all_servers()?;
        power.off(&disk)?;
        power = disk.power_on()?;
        fs::write(cluster.boot_id(), format!("after cut {round}"))?;
        cluster.start_all().context("start the cluster after the cut")?;
        // Whoever writes on is told all the same.
        lost.write_all_at(&bytes[..4], 0)?;
        let mut told = 0;
        for (name, file) in [("lost", lost), ("other", other)] {
            match file.sync_all() {
                Ok(()) => {
                    ensure!(fs::read(mnt.join(name))? == bytes, "{name}: what is lost counts as synced")
                }
                Err(error) if error.raw_os_error() == Some(libc::EIO) => told += 1,
                Err(error) => return Err(error).context(name),
            }
        }
        synced.sync_all().context("a file that had lost nothing")?;
        ensure!(fs::read(mnt.join("synced"))? == bytes, "what was fsynced differs");
        write("lost")?.sync_all().context("written anew")?;
        if told == 2 {
            drop(synced);
            cluster.down()?;
            return power.off(&disk);
        }
    }
    anyhow::bail!("no cut took anything of both files")
}

/// Editors and `rsync` rename a new file over the old one, and sync nothing.
fn replacements_survive(scene: &Scene) -> anyhow::Result<()> {
    let disk = CutDisk::create(scene.dir(), DISK_BYTES)?;
    let power = disk.power_on()?;
    let cluster = cluster_on(&disk, scene)?;
    cluster.start_all()?;
    let [old, new] = [1, 2].map(|seed| workload::bytes(seed, 200_000));
    let mut saved = Vec::new();
    for mode in ["strict", "full"] {
        let directory = scene.mount_with(&cluster, mode, &format!("cache={mode}"))?.join(mode);
        fs::create_dir(&directory)?;
        fs::write(directory.join("file"), &old)?;
        File::open(directory.join("file"))?.sync_all()?;
        saved.push(directory);
    }
    // Only the later saves are staged, and leave their sync to a batch.
    for directory in saved.iter().flat_map(|directory| [directory; 10]) {
        fs::write(directory.join("next"), &new)?;
        fs::rename(directory.join("next"), directory.join("file"))?;
        File::open(directory)?.sync_all()?;
    }
    disk.cut(scene.seed())?;
    cluster.abandon()?;
    power.off(&disk)?;
    let power = disk.power_on()?;
    cluster.start_all().context("start the cluster after the cut")?;
    let mnt = scene.mount(&cluster, "mnt")?;
    for mode in ["strict", "full"] {
        ensure!(
            [&old, &new].contains(&&fs::read(mnt.join(mode).join("file"))?),
            "cache={mode}: it has neither"
        );
    }
    cluster.down()?;
    power.off(&disk)
}

/// Nobody syncs a copied tree before pulling the plug, but everybody unmounts.
fn unmounted_survives(scene: &Scene) -> anyhow::Result<()> {
    let disk = CutDisk::create(scene.dir(), DISK_BYTES)?;
    let power = disk.power_on()?;
    let cluster = cluster_on(&disk, scene)?;
    cluster.start_all()?;
    let source = scene.scratch("source")?;
    workload::make_tree(&source, scene.seed(), 100, Extras::default())?;
    fs::write(source.join("large"), workload::bytes(scene.seed(), 12 << 20))?;
    let mnt = scene.mount(&cluster, "mnt")?;
    scene.bash(60, &format!("cp -a '{}' '{}'", source.display(), mnt.join("copy").display()))?;
    cluster.umount(&mnt)?;
    disk.cut(scene.seed())?;
    cluster.abandon()?;
    power.off(&disk)?;
    let power = disk.power_on()?;
    cluster.start_all().context("start the cluster after the cut")?;
    let mnt = scene.mount(&cluster, "mnt")?;
    workload::compare_trees(&source, &mnt.join("copy"), Aspects::ALL)?;
    cluster.down()?;
    power.off(&disk)
}

/// Appends a part of the stream. Returns how much of it was fsynced; more was written.
fn append_and_sync(file: &mut File, stream: &[u8], rng: &mut ChaCha8Rng) -> anyhow::Result<usize> {
    let (mut end, mut synced) = (0, 0);
    let enough = stream.len() / 2 + below(rng, stream.len() as u64 / 4) as usize;
    while end < enough {
        let length = 1 + below(rng, 200_000) as usize;
        file.write_all(&stream[end..end + length])?;
        end += length;
        if below(rng, 8) == 0 {
            file.sync_all()?;
            synced = end;
        }
    }
    Ok(synced)
}

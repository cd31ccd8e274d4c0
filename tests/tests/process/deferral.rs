//! `cache=full`: what is deferred, who still sees it, how late errors arrive, and what a crash leaves. The first mount is
//! full and the second strict; the programs are `tests/scenarios/deferral.py` and `kills.py`.

use std::fs;
use std::time::Duration;

use anyhow::{Context, ensure};
use cluster_tests::harness::{Cluster, Options, Server, Settings, Target};
use cluster_tests::programs;
use cluster_tests::workload::bytes;

use crate::Row;
use crate::maintenance::zabfs;
use crate::scenarios::Stage;
use crate::scene::Scene;

pub(crate) const TESTS: &[Row] = &[
    ("deferral::a_read_sees_the_buffered_writes_of_its_mount_in_their_order", (60, 60), ordered_writes),
    ("deferral::changes_return_at_once_and_every_reader_sees_them", (120, 120), visible),
    ("deferral::a_lack_of_space_is_reported_late_but_never_lost", (90, 90), no_space),
    ("deferral::refused_writes_leave_no_gap", (90, 90), no_gap),
    ("deferral::a_lost_session_reports_what_it_dropped", (90, 90), lost_session),
    ("deferral::a_killed_mount_leaves_a_prefix_with_every_fsync", (180, 1500), kills),
];

const LIMIT: Duration = Duration::from_secs(120);
/// Others wait that long for the leases of a dead mount.
const SHORT_SESSION: &str = "session_timeout=4";

fn visible(scene: &Scene) -> anyhow::Result<()> {
    let stage = Stage::with_strict_second(scene, None)?;
    let (mount, dir) = (stage.first_mount()?, stage.cluster.layout().dir().display().to_string());
    let binary = programs::zabfs_binary()?.display().to_string();
    let follower = Server::metadata(stage.cluster.leader(LIMIT)?.id % 3 + 1);
    let follower = stage.cluster.address(follower)?.to_string();
    let backup = scene.dir().join("backup").display().to_string();
    stage.play("deferral", "attributes_do_not_change_at_the_commit", &[])?;
    stage.play("deferral", "a_truncation_beside_an_appender_leaves_no_zeros", &[])?;
    stage.play("deferral", "warm_reads_come_from_the_page_cache_and_are_never_stale", &[&mount])?;
    stage.play("deferral", "a_follower_shows_a_deferred_create", &[&mount, &binary, &dir, &follower])?;
    stage.play("deferral", "a_backup_holds_what_was_acknowledged", &[&mount, &binary, &dir, &backup])?;
    stage.play(
        "deferral",
        "creates_return_for_a_second_without_servers",
        &[&stage.servers(Server::metadata)?],
    )
}

/// The log of the first mount must have this path.
fn ensure_logged(cluster: &Cluster, path: &str) -> anyhow::Result<()> {
    let log = fs::read_to_string(cluster.layout().log("mount-1"))?;
    ensure!(log.contains(path), "the mount's log does not name {path}");
    Ok(())
}

/// A small cluster with some data, a full mount and a strict one.
fn fillable(scene: &Scene) -> anyhow::Result<Stage> {
    let settings = Settings { capacity: Some(400 << 20), ..Settings::default() };
    let cluster = scene.cluster_with(&Options { metadata: 1, data: 1, settings, ..Options::default() })?;
    let mounts = [
        scene.mount_with(&cluster, "a", "session_timeout=60")?,
        scene.mount_with(&cluster, "b", "cache=strict")?,
    ];
    fs::write(mounts[1].join("ballast"), bytes(1, 12 << 20))?;
    fs::write(mounts[1].join("probe"), b"")?;
    Ok(Stage { cluster, mounts })
}

fn no_gap(scene: &Scene) -> anyhow::Result<()> {
    let stage = fillable(scene)?;
    let data_server = stage.pid(&Target::Server(Server::data(1)))?;
    let arguments = [&stage.first_mount()?[..], &data_server, &crate::outages::command(&stage)?];
    stage.play("full_disks", "refused_writes_leave_no_gap_and_hold_up_no_unmount", &arguments)
}

fn no_space(scene: &Scene) -> anyhow::Result<()> {
    let stage = fillable(scene)?;
    let data_server = stage.pid(&Target::Server(Server::data(1)))?;
    let (binary, dir) =
        (programs::zabfs_binary()?.display().to_string(), stage.cluster.layout().dir().display().to_string());
    stage.play_in(
        "late",
        "deferral",
        "a_refused_write_is_reported",
        &[&stage.first_mount()?, &data_server, &binary, &dir],
    )?;
    ["late/d/by-close", "late/d/by-fsync", "late/d/by-sync"]
        .into_iter()
        .try_for_each(|path| ensure_logged(&stage.cluster, path))
}

fn lost_session(scene: &Scene) -> anyhow::Result<()> {
    let options =
        format!("{SHORT_SESSION},errors=continue,rescue_dir={}", scene.dir().join("rescue").display());
    let stage = Stage::with_strict_second(scene, Some(&options))?;
    let lost = stage.play_in("lost", "deferral", "dropped_work_is_reported", &[&stage.first_mount()?])?;
    ensure_logged(&stage.cluster, lost.trim())
}

fn kills(scene: &Scene) -> anyhow::Result<()> {
    let stage = Stage::with_strict_second(scene, Some(SHORT_SESSION))?;
    let servers = stage.servers(Server::metadata)?;
    for round in 0..scene.size(3, 50) {
        let (round, seed) = (round.to_string(), scene.seed().to_string());
        let arguments = [stage.first_mount()?, servers.clone(), round.clone(), seed];
        let arguments = arguments.each_ref().map(String::as_str);
        let report = stage.play_in(&round, "kills", "kill_under_load", &arguments);
        print!("{}", report.with_context(|| format!("round {round}"))?);
        zabfs(&stage.cluster, &["fsck"], LIMIT)?.success().with_context(|| format!("after round {round}"))?;
        scene.mount_with(&stage.cluster, "a", SHORT_SESSION)?;
    }
    Ok(())
}

/// A round of buffered writes goes out by offset, which is not the order in which they were made.
fn ordered_writes(scene: &Scene) -> anyhow::Result<()> {
    use std::os::unix::fs::FileExt;
    const LATER: usize = 50_000;
    let cluster = scene.cluster()?;
    let path = scene.mount_with(&cluster, "mnt", "cache=full")?.join("f");
    fs::write(&path, [0; 100_000])?;
    let file = fs::File::options().read(true).write(true).open(path)?;
    let read = || {
        let mut bytes = vec![0; LATER + 8];
        for _ in 0..scene.size(1_000, 20_000) {
            file.read_exact_at(&mut bytes, 0)?;
            let [second, first] =
                [0, LATER].map(|at| bytes[at..].first_chunk().copied().map_or(0, u64::from_le_bytes));
            ensure!(
                (second..=second + 1).contains(&first),
                "the first write is at {first}, and the second at {second}"
            );
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let reading = scope.spawn(read);
        for number in (1u64..).take_while(|_| !reading.is_finished()) {
            [LATER as u64, 0].into_iter().try_for_each(|at| file.write_all_at(&number.to_le_bytes(), at))?;
        }
        reading.join().expect("it does not panic")
    })
}

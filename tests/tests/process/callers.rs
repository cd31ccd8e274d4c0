//! The mount is right, and cheap, whoever calls it. With `--long`, each of these tests also runs contained.

use cluster_tests::harness::{Server, Target};
use cluster_tests::programs::zabfs_binary;

use crate::Row;
use crate::outages::{command, stage};
use crate::scene::Scene;

pub(crate) const TESTS: &[Row] = &[
    ("callers::a_rename_succeeds_once_and_its_target_is_usable", (120, 600), renames),
    ("callers::after_eintr_nothing_has_happened", (90, 90), signals),
    ("callers::io_uring_keeps_its_positions_or_the_mount_says_so", (60, 60), positions),
    ("callers::a_failed_write_of_io_uring_cuts_nothing", (60, 60), failed_writes),
    ("callers::everyday_patterns_stay_within_their_budgets", (600, 900), budgets),
    ("callers::the_only_user_of_a_file_reads_it_from_memory", (120, 120), blocks),
    ("callers::with_write_through_writers_use_the_page_cache", (120, 900), write_through),
    ("callers::with_write_through_as_a_setting_writers_keep_their_pages", (120, 900), always),
];

fn renames(scene: &Scene) -> anyhow::Result<()> {
    let stage = stage(scene, "rw")?;
    // First: for a second after another unseen caller's ESTALE, a `chdir` may get a twin.
    stage.play("callers", "a_directory_is_entered_as_it_arrives", &[])?;
    stage.play("callers", "workers_claim_each_job_once", &[])?;
    stage.play("callers", "what_has_just_moved_is_usable", &[])
}

fn signals(scene: &Scene) -> anyhow::Result<()> {
    let mut stage = stage(scene, "rw")?;
    stage.mounts.reverse();
    stage.play("callers", "a_timer_does_not_starve_a_lock", &[])?;
    let pid = |server| stage.pid(&Target::Server(server));
    stage.play("callers", "a_timer_repeats_nothing", &[&pid(Server::metadata(1))?, &pid(Server::data(1))?])
}

fn sight(scene: &Scene) -> &'static str {
    if scene.is_contained() { "unseen" } else { "seen" }
}

fn positions(scene: &Scene) -> anyhow::Result<()> {
    let stage = stage(scene, "rw")?;
    let arguments = [&command(&stage)?, sight(scene)];
    print!("{}", stage.play_in("uring", "uring", "positions_are_right_or_reported", &arguments)?);
    Ok(())
}

fn failed_writes(scene: &Scene) -> anyhow::Result<()> {
    let stage = stage(scene, "rw")?;
    stage.play("uring", "a_failed_write_cuts_nothing", &[&command(&stage)?])
}

fn budgets(scene: &Scene) -> anyhow::Result<()> {
    let stage = stage(scene, "session_timeout=10")?;
    print!("{}", stage.play_in("budgets", "budgets", "all_patterns", &[&command(&stage)?, sight(scene)])?);
    Ok(())
}

fn blocks(scene: &Scene) -> anyhow::Result<()> {
    let mut stage = stage(scene, "session_timeout=10")?;
    for mode in ["full", "strict"] {
        for case in [
            "own_writes_are_read_back_from_memory",
            "small_reads_in_sequence_are_widened",
            "two_mounts_use_a_database_in_turn",
        ] {
            stage.play_in(&format!("{mode}-{case}"), "blocks", case, &[])?;
        }
        stage.mounts.reverse();
    }
    Ok(())
}

fn write_through(scene: &Scene) -> anyhow::Result<()> {
    let stage = stage(scene, "session_timeout=10,write_through")?;
    if !scene.is_contained() {
        stage.play("write_through", "a_writer_reads_without_requests", &[])?;
        stage.play("blocks", "two_mounts_use_a_database_in_turn", &[])?;
    }
    stage.play("write_through", "threads_share_a_growing_file", &[])
}

fn always(scene: &Scene) -> anyhow::Result<()> {
    let mut stage = stage(scene, "session_timeout=10")?;
    let layout = stage.cluster.layout();
    scene.bash(
        30,
        &format!(
            "'{}' config set --dir '{}' write_through always",
            zabfs_binary()?.display(),
            layout.dir().display()
        ),
    )?;
    // On some kernels the descriptors of unseen callers are cached without the option.
    if !scene.is_contained() {
        stage.play("write_through", "small_reads_bring_a_hint", &[&command(&stage)?])?;
    }
    for mode in ["full", "strict"] {
        stage.mounts[0] = scene.mount_with(&stage.cluster, mode, &format!("cache={mode}"))?;
        stage.play_in(&format!("{mode}-own"), "write_through", "own_writes_keep_the_pages", &[])?;
        for case in ["a_database_is_read_from_the_servers_once", "one_mount_alone_interrupts_nothing"] {
            stage.play_in(&format!("{mode}-{case}"), "write_through", case, &[])?;
        }
        if !scene.is_contained() {
            stage.play_in(
                &format!("{mode}-new"),
                "write_through",
                "new_files_and_logs_need_no_grace_period",
                &[],
            )?;
        }
        stage.play_in(&format!("{mode}-turns"), "blocks", "two_mounts_use_a_database_in_turn", &[])?;
    }
    stage.mounts[1] = scene.mount_with(&stage.cluster, "second", "cache=full")?;
    stage.play("write_through", "two_mounts_write_parts_of_pages", &[])
}

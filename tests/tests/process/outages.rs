//! A bad day on a client: silence, a lost session, `sync`, and results that must stay true. The programs are
//! in `tests/scenarios`.

use std::time::Duration;

use anyhow::Context;
use cluster_tests::harness::{Options, Server, Target};
use cluster_tests::programs::zabfs_binary;

use crate::Row;
use crate::quotas::in_both_modes;
use crate::scenarios::Stage;
use crate::scene::Scene;

pub(crate) const TESTS: &[Row] = &[
    ("outages::silence_costs_nothing", (90, 90), silence),
    ("outages::a_program_that_starts_meanwhile_hangs_nothing", (60, 60), exec),
    ("outages::a_loss_stops_the_mount_and_is_saved", (90, 90), loss),
    ("outages::a_mount_that_is_told_to_end_saves_its_work_first", (90, 90), ending),
    ("outages::random_work_is_restored_as_on_a_local_disk", (90, 90), random_work),
    ("outages::dirty_pages_are_written_or_reported", (90, 90), dirty_pages),
    ("outages::a_mount_that_is_killed_with_its_watchdog_is_taken_over", (60, 60), zombie),
    ("outages::syncfs_and_umount_commit", (90, 90), syncs),
    ("outages::a_bind_mount_is_synced_and_unmounted", (60, 60), bound),
    ("outages::results_are_true_in_both_modes", (240, 600), results),
    ("outages::cached_pages_show_the_file", (240, 600), pages),
    ("outages::unseen_callers_uncover_no_padding", (240, 600), unseen),
    ("outages::views_follow_changes_outside_them", (240, 600), views),
    ("outages::access_follows_chmod_and_chown_elsewhere", (240, 600), permissions),
    ("outages::a_restored_tree_is_what_its_removal_found", (90, 90), restore),
    ("outages::a_record_outlives_a_failing_worker", (90, 90), workers),
];

pub(crate) const LONG_TESTS: &[Row] = &[("outages::preempted_chmods_drop_no_store", (400, 400), |scene| {
    stage(scene, "rw")?.play("views", "stores_outlast_preempted_chmods", &[])
})];

const LIMIT: Duration = Duration::from_secs(120);

/// A small cluster, a full mount with these further options, and a strict one.
pub(crate) fn stage(scene: &Scene, options: &str) -> anyhow::Result<Stage> {
    let cluster = scene.cluster_with(&Options { metadata: 1, data: 1, ..Options::default() })?;
    let first = scene.mount_with(&cluster, "a", &format!("cache=full,session_timeout=4,{options}"))?;
    Ok(Stage { mounts: [first, scene.mount_with(&cluster, "b", "cache=strict")?], cluster })
}

/// The program and the cluster's directory.
pub(crate) fn command(stage: &Stage) -> anyhow::Result<String> {
    Ok(format!("{},{}", zabfs_binary()?.display(), stage.cluster.layout().dir().display()))
}

fn silence(scene: &Scene) -> anyhow::Result<()> {
    let stage = stage(scene, "rw")?;
    stage.play("outages", "silence_costs_nothing", &[&stage.first_mount()?, &command(&stage)?])?;
    let arguments = [&stage.first_mount()?[..], &command(&stage)?];
    stage.play("outages", "reports_leave_a_silent_mount_alone", &arguments)?;
    stage.play("outages", "attributes_follow_their_files_writes", &[&stage.first_mount()?])
}

fn exec(scene: &Scene) -> anyhow::Result<()> {
    let stage = stage(scene, "rw")?;
    let server = stage.pid(&Target::Server(Server::data(1)))?;
    stage.play("outages", "exec_waits_for_its_close", &[&server])
}

fn loss(scene: &Scene) -> anyhow::Result<()> {
    let rescue = scene.dir().join("rescue").display().to_string();
    let stage = stage(scene, &format!("rescue_dir={rescue}"))?;
    stage.play("outages", "a_loss_stops_the_mount", &[&stage.first_mount()?, &command(&stage)?, &rescue])
}

fn ending(scene: &Scene) -> anyhow::Result<()> {
    let stage = stage(scene, "rw")?;
    let arguments = [&command(&stage)?[..], &stage.pid(&Target::Server(Server::metadata(1)))?];
    stage.play("endings", "the_copy_is_deleted_once_it_is_committed", &arguments)?;
    let (_, server) = stage.cluster.find(&Target::Server(Server::metadata(1)))?;
    let directory = stage.play_in("killed", "endings", "work_is_saved_before_the_kill", &arguments)?;
    server.wait_gone(LIMIT)?;
    stage.cluster.start(Server::metadata(1))?;
    stage.cluster.wait_ready(LIMIT)?;
    stage.play("endings", "saved_work_is_restored_without_overwriting", &[arguments[0], directory.trim()])?;
    let (_, server) = stage.cluster.find(&Target::Server(Server::data(1)))?;
    stage.play("endings", "a_log_is_saved", &[arguments[0], &server.pid().to_string()])?;
    server.wait_gone(LIMIT)?;
    stage.cluster.start(Server::data(1))?;
    stage.play("endings", "the_log_is_completed", &arguments[..1])
}

fn random_work(scene: &Scene) -> anyhow::Result<()> {
    let stage = stage(scene, "rw")?;
    let (command, (_, server)) =
        (command(&stage)?, stage.cluster.find(&Target::Server(Server::metadata(1)))?);
    let directory = stage.play_in(
        "dropped",
        "rescues",
        "random_work_is_dropped",
        &[&command, &server.pid().to_string()],
    )?;
    server.wait_gone(LIMIT)?;
    stage.cluster.start(Server::metadata(1))?;
    stage.cluster.wait_ready(LIMIT)?;
    stage.play("rescues", "random_work_is_restored", &[&command, directory.trim()])
}

fn bound(scene: &Scene) -> anyhow::Result<()> {
    let stage = stage(scene, "rw")?;
    stage.play("endings", "a_bind_mount_is_synced_and_unmounted", &[&command(&stage)?])
}

fn dirty_pages(scene: &Scene) -> anyhow::Result<()> {
    let stage = stage(scene, "rw")?;
    let arguments = [&command(&stage)?[..], &stage.pid(&Target::Server(Server::data(1)))?];
    stage.play("dirty_pages", "are_written_by_sync_ack_and_sigterm", &arguments[..1])?;
    stage.play("dirty_pages", "fail_the_exit_status_if_no_server_takes_them", &arguments)
}

fn zombie(scene: &Scene) -> anyhow::Result<()> {
    let stage = stage(scene, "rw")?;
    stage.play(
        "endings",
        "a_zombie_is_aborted",
        &[&command(&stage)?, &stage.pid(&Target::Server(Server::data(1)))?],
    )
}

fn syncs(scene: &Scene) -> anyhow::Result<()> {
    let stage = stage(scene, "rw")?;
    stage.play("outages", "syncfs_commits", &[&stage.first_mount()?])?;
    let (binary, dir) = (zabfs_binary()?, stage.cluster.layout().dir());
    let script = format!(
        r#"export ZABFS_DIR='{}'; bin='{}'; ln -s "$bin" umount.fuse.zabfs; mkdir c
        for case in rw,fuseblk.zabfs,'umount -i' nofuseblk,fuse.zabfs,./umount.fuse.zabfs; do
            IFS=, read -r option type unmount <<< "$case"
            "$bin" mount c -o cache=full,$option --log-file c.log
            [ "$(findmnt -no FSTYPE c)" = $type ]
            pid=$(pgrep -f "mount c -o cache=full,$option --log-file c.log$" | head -1)
            mkdir c/$type; for n in $(seq 20); do echo $n > c/$type/$n; done
            $unmount "$PWD/c"
            kill -KILL $pid 2> /dev/null || true
            [ "$(cat b/$type/* | wc -l)" = 20 ]
        done
        # As when a container is killed: the mount process is the last one of its mount namespace.
        unshare -m "$bin" mount c --foreground 2> c.log & pid=$!
        until grep -q "$PWD/c .*fuseblk" /proc/$pid/mountinfo; do sleep 0.05; done
        ls /proc/$pid/root/$PWD/c > /dev/null
        kill -KILL $pid
        wait $pid || [ $? = 137 ]"#,
        dir.display(),
        binary.display()
    );
    scene.bash(40, &script).map(drop)
}

fn pages(scene: &Scene) -> anyhow::Result<()> {
    let mut stage = stage(scene, "rw")?;
    let server = stage.pid(&Target::Server(Server::data(1)))?;
    stage.play("results", "a_stuck_read_leaves_no_old_page_for_others", &[&server])?;
    stage.play("results", "a_mapped_file_is_resized_beside_its_reader", &[])?;
    let mount = stage.pid(&Target::Mount(stage.mounts[0].clone()))?;
    stage.play("results", "a_truncation_ends_beside_a_blocked_flusher", &[&mount])?;
    // `sendfile` uses the page cache even where `read` does not.
    stage.mounts.reverse();
    stage.play("results", "sendfile_beside_a_cut_log_shows_no_zeros", &[])
}

fn unseen(scene: &Scene) -> anyhow::Result<()> {
    let stage = stage(scene, "rw")?;
    stage.play("unseen", "a_descriptor_beside_a_writer_is_direct", &[])?;
    stage.play("unseen", "sizes_agree", &[&command(&stage)?])?;
    stage.play("unseen", "the_mount_sets_the_size_for_an_outsider", &[&command(&stage)?])?;
    stage.play("unseen", "a_lost_mount_point_is_no_obstacle", &[&command(&stage)?])?;
    stage.play("unseen", "a_starved_chmod_drops_no_mapped_page", &[&command(&stage)?])?;
    stage.play("unseen", "a_killed_container_leaves_no_hang", &[&command(&stage)?])?;
    stage.play("unseen", "a_starved_writer_uncovers_no_padding", &[&command(&stage)?])
}

fn views(scene: &Scene) -> anyhow::Result<()> {
    let stage = stage(scene, "rw")?;
    let command = command(&stage)?;
    [
        "sizes_follow",
        "permissions_hold_beside_a_writer",
        "a_new_file_opens_in_another_directory",
        "a_store_outlasts_a_starved_chmod",
        "a_mapping_writes_only_its_stores_and_follows_locks",
    ]
    .into_iter()
    .try_for_each(|case| stage.play("views", case, &[&command]))
}

fn permissions(scene: &Scene) -> anyhow::Result<()> {
    let mut stage = stage(scene, "suid")?;
    let (command, server) = (command(&stage)?, stage.pid(&Target::Server(Server::data(1)))?);
    for case in [
        "a_former_owner_changes_nothing",
        "a_queue_follows_too",
        "a_starved_stat_keeps_no_old_mode_of_a_directory",
        "a_starved_touch_brings_no_old_mode_back",
        "allocations_keep_no_old_mode",
    ] {
        stage.play("permissions", case, &[&command])?;
    }
    stage.play("revocation", "a_user_who_keeps_the_right_notices_nothing", &[&command])?;
    for mode in ["full", "strict"] {
        stage.play_in(mode, "permissions", "a_racing_owner_makes_no_setuid_file_for_root", &[])?;
        for case in [
            "a_chmod_undoes_no_chown_of_a_lock",
            "no_change_of_a_file_follows_its_chown",
            "no_entry_changes_in_a_closed_directory",
            "a_sticky_directory_keeps_another_users_file",
            "an_owner_clears_no_flag",
            "a_repeated_check_reads_the_acl",
        ] {
            stage.play_in(&format!("{mode}-{case}"), "revocation", case, &[])?;
        }
        stage.mounts.reverse();
    }
    stage.mounts.reverse();
    if scene.sizes(false, true, true) {
        // It takes an outage of 40 s.
        stage.play("permissions", "a_check_waits_for_a_blocked_fill", &[&server])?;
    }
    stage.play("permissions", "a_check_waits_for_a_blocked_resize", &[&server])
}

fn results(scene: &Scene) -> anyhow::Result<()> {
    let mut stage = stage(scene, "suid")?;
    for mode in ["full", "strict"] {
        for case in [
            "a_rename_succeeds_once",
            "reads_beside_truncations_show_no_zeros",
            "reads_beside_a_cut_log_show_no_zeros",
            "a_read_sees_an_append_that_has_returned",
            "stat_sees_growth_beside_an_extension",
            "dirty_pages_are_data",
            "writes_without_write_drop_setuid",
            "mtime_is_that_of_the_write",
            "a_listing_ends",
            "a_handle_of_a_new_file_opens_elsewhere",
        ] {
            stage
                .play_in(&format!("{case}-{mode}"), "results", case, &[])
                .with_context(|| format!("cache={mode}"))?;
        }
        stage.mounts.reverse();
    }
    Ok(())
}

fn restore(scene: &Scene) -> anyhow::Result<()> {
    in_both_modes(
        scene,
        r#"zabfs config set trash 7d; t=$m/$d; mkdir -p $t/sub; echo 1 > $t/sub/file
        sql() { python3 -c 'import sqlite3, sys
with sqlite3.connect(sys.argv[1]) as db: print(*db.execute(sys.argv[2]).fetchone() or ())' $t/db "$1"; }
        sql 'create table t (n)'; sql 'insert into t values (1), (2), (3)'
        rm -r $t
        [[ $(zabfs trash restore $t 2>&1) == *db-journal* ]]
        is "$(ls $t | xargs) $(cat $t/sub/file) $(sql 'select count(*) from t')" 'db sub 1 3'
        rm -r $t; zabfs trash restore --all $t
        is "$(ls $t | xargs)" 'db db-journal sub'
        zabfs trash empty
        is "$(zabfs trash size --json | tr -d ' \n' | grep -c '"entries":0')" 1"#,
    )
}

fn workers(scene: &Scene) -> anyhow::Result<()> {
    in_both_modes(
        scene,
        r#"echo one > $m/.zabfs/queues/$d; echo two > $m/.zabfs/queues/$d
        status() { "$@" && echo 0 || echo $?; }
        is "$(status zabfs queue run $d -- sh -c 'cat > /dev/null; exit 3')" 3
        is "$(status zabfs queue run $d -- sh -c 'kill -INT $$')" 130
        is "$(status zabfs queue run $d -- ./missing 2> /dev/null)" 127
        is "$(cat <> $other/.zabfs/work/$d)" one
        # The mount gives the record back after the close has returned.
        until [ "$(zabfs queue run $d -- sh -c 'cat; exit 1' || true)" = one ]; do sleep 0.05; done
        is "$(zabfs queue run $d -- cat)" one
        exec 3<> $m/.zabfs/work/$d
        fails 'No data' bash -c 'echo ack >&3'
        is "$(cat <&3)" two
        fails 'Invalid argument' bash -c 'echo done >&3'
        echo ack >&3; exec 3<&-
        is "$(status zabfs queue run --nonblock $d -- cat)" 66"#,
    )
}

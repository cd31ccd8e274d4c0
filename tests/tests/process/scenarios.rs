//! Mappings, fencing and the kernel's side of the mount: the Python programs in `tests/scenarios`, on two mounts.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use cluster_tests::harness::{MountCall, Server, Target, log_tails, wait_until};
use cluster_tests::programs;

use crate::Row;
use crate::plan::{Plan, Size};
use crate::scene::{PATIENCE, Scene, TestCluster};

pub(crate) const TESTS: &[Row] = &[
    ("scenarios::a_mapping_writes_back_only_what_it_changed", (120, 120), differences),
    ("scenarios::mapped_pages_are_evicted_without_a_loss", (180, 180), eviction),
    ("scenarios::a_read_into_a_mapping_keeps_its_bytes", (120, 120), pinned),
    ("scenarios::locks_are_points_of_coherence_for_mappings", (120, 120), coherence),
    ("scenarios::shared_memory_databases_run_on_one_mount_at_a_time", (120, 120), databases),
    ("scenarios::a_holder_whose_session_expired_is_fenced", (120, 120), expiry),
    ("scenarios::a_holder_whose_lock_was_broken_is_fenced", (120, 120), breaking),
    ("scenarios::closes_appends_and_attributes_behave_as_on_a_disk", (120, 120), calls),
    ("scenarios::timeouts_and_kills_leave_nobody_waiting", (120, 120), waits),
    ("scenarios::an_old_kernel_runs_databases_and_keeps_submounts", (120, 120), old_kernel),
    ("scenarios::an_old_kernel_maps_files_coherently", (120, 120), old_mappings),
    ("scenarios::the_kernel_caches_and_sees_every_change", (120, 120), caching),
    ("scenarios::a_silent_mount_delays_writers_until_its_horizon", (120, 120), horizons),
    ("scenarios::linux_acls_flags_and_access_times", (120, 120), protection),
    ("scenarios::linux_holes_and_copies", (180, 180), holes),
    ("scenarios::linux_containers_moves_and_running_programs", (180, 180), containers),
];

const TIMEOUT_SECONDS: &str = "3";

fn differences(scene: &Scene) -> anyhow::Result<()> {
    let stage = Stage::new(scene, None)?;
    stage.play("mappings", "write_beside_a_mapping", &[])?;
    stage.play("mappings", "another_mount_writes_and_truncates", &[])?;
    stage.play("mappings", "two_mounts_store_to_alternate_bytes", &[])?;
    stage.play("mappings", "a_store_into_a_punched_hole_is_kept", &[])
}

fn eviction(scene: &Scene) -> anyhow::Result<()> {
    let stage = Stage::new(scene, None)?;
    stage.play("mappings", "a_mapping_larger_than_the_baselines_loses_nothing", &[])?;
    stage.play("pinned", "evicted_baselines_cost_no_bytes", &[&stage.first_mount()?])
}

fn pinned(scene: &Scene) -> anyhow::Result<()> {
    let stage = Stage::new(scene, None)?;
    stage.play("pinned", "only_another_mounts_change_disturbs_a_read", &[])
}

fn coherence(scene: &Scene) -> anyhow::Result<()> {
    let stage = Stage::new(scene, None)?;
    stage.play("mappings", "a_counter_is_exact_under_every_kind_of_lock", &[])?;
    stage.play("mappings", "a_lock_shows_a_mapping_that_its_file_has_grown", &[])?;
    stage.play("mappings", "a_downgrade_shows_what_was_stored", &[])
}

fn databases(scene: &Scene) -> anyhow::Result<()> {
    let stage = Stage::new(scene, None)?;
    stage.play("mappings", "sqlite_in_wal_mode_runs_on_one_mount_at_a_time", &[])?;
    let logs = log_tails(&stage.cluster.layout().logs(), 100);
    ensure!(logs.contains("db-shm are refused with ENOLCK"), "no log names the cause:\n{logs}");
    stage.play("mappings", "lmdb_runs_on_one_mount_at_a_time", &[])?;
    stage.play("mappings", "only_shared_memory_is_kept_to_one_mount", &[])
}

fn expiry(scene: &Scene) -> anyhow::Result<()> {
    let stage = Stage::new(scene, None)?;
    stage.play("fencing", "a_frozen_mount", &[&stage.first_mount()?])
}

fn breaking(scene: &Scene) -> anyhow::Result<()> {
    let stage = Stage::new(scene, Some("session_timeout=60"))?;
    stage.play("fencing", "a_lock_broken_from_another_mount", &[])?;
    stage.play("fencing", "a_lock_broken_on_its_own_mount", &[])?;
    stage.play("fencing", "a_holder_that_removes_its_lock_goes_on", &[])?;
    stage.play("fencing", "a_broken_lock_waits_for_its_frozen_holder", &[&stage.first_mount()?])
}

fn calls(scene: &Scene) -> anyhow::Result<()> {
    let stage = Stage::new(scene, None)?;
    stage.play("kernel", "a_lock_is_free_once_close_has_returned", &[])?;
    stage.play("kernel", "a_writev_is_appended_as_a_whole", &[])?;
    stage.play("kernel", "every_write_drops_capabilities", &[])?;
    stage.play("kernel", "trusted_attributes_are_listed_to_administrators_only", &[])
}

fn waits(scene: &Scene) -> anyhow::Result<()> {
    let stage = Stage::new(scene, Some(&format!("timeout={TIMEOUT_SECONDS}")))?;
    let data_servers = stage.servers(Server::data)?;
    // Under `cache=full` only direct writes meet their errors themselves.
    let flags = if scene.defers() { libc::O_DIRECT } else { 0 }.to_string();
    stage.play("kernel", "queued_appenders_share_one_timeout", &[TIMEOUT_SECONDS, &data_servers, &flags])?;
    // On the mount without a timeout.
    let stage = Stage { mounts: [stage.mounts[1].clone(), stage.mounts[0].clone()], ..stage };
    stage.play(
        "kernel",
        "a_mount_killed_while_it_flushes_pages_lets_go",
        &[&stage.first_mount()?, &data_servers],
    )
}

/// Has the test's mounts do without what Linux 5.15 lacks.
fn pretend_old_kernel() {
    #[allow(unsafe_code, reason = "the mounts inherit it")]
    // SAFETY: each test has a process of its own, which has started no thread yet.
    unsafe {
        std::env::set_var("ZABFS_FUSE_WITHOUT", "FUSE_DIRECT_IO_ALLOW_MMAP,FUSE_HAS_EXPIRE_ONLY");
    }
}

fn old_mappings(scene: &Scene) -> anyhow::Result<()> {
    pretend_old_kernel();
    let stage = Stage::new(scene, None)?;
    stage.play("old_kernels", "read_only_mappings_always_work", &[])?;
    stage.play("old_kernels", "a_writable_mapping_is_refused", &[])?;
    wait_until("a log names the option", Duration::from_secs(30) * PATIENCE, || {
        let logs = log_tails(&stage.cluster.layout().logs(), 100);
        if logs.contains("if its mmap failed with ENODEV") { Ok(()) } else { Err(logs) }
    })?;
    let always = |name| mount(scene, &stage.cluster, name, Some("write_through=always"));
    let stage = Stage { mounts: [always("c")?, always("d")?], ..stage };
    stage.play("old_kernels", "every_shared_mapping_works", &[])?;
    stage.play("old_kernels", "another_mount_waits_for_stores", &["mapped"])?;
    stage.play("pinned", "only_another_mounts_change_disturbs_a_read", &[])?;
    stage.play("mappings", "two_mounts_store_to_alternate_bytes", &[])?;
    stage.play("mappings", "a_counter_is_exact_under_every_kind_of_lock", &[])
}

fn old_kernel(scene: &Scene) -> anyhow::Result<()> {
    pretend_old_kernel();
    let stage = Stage::new(scene, None)?;
    stage.play("mappings", "sqlite_in_wal_mode_runs_on_one_mount_at_a_time", &[])?;
    stage.play("mappings", "lmdb_runs_on_one_mount_at_a_time", &["directory"])?;
    stage.play("caching", "a_file_that_moved_during_a_pause_opens", &[&stage.first_mount()?])?;
    let impatient = mount(scene, &stage.cluster, "c", Some(&format!("timeout={TIMEOUT_SECONDS}")))?;
    let stage = Stage { mounts: [impatient, stage.mounts[1].clone()], ..stage };
    stage.play("kernel", "a_timeout_leaves_mounts_below_the_name", &[&stage.servers(Server::metadata)?])
}

fn caching(scene: &Scene) -> anyhow::Result<()> {
    let stage = Stage::new(scene, None)?;
    stage.play("caching", "cached_names_and_attributes_follow_every_change", &[])?;
    stage.play("caching", "a_file_opened_under_a_lease_survives_its_removal", &[])?;
    stage.play("caching", "mappings_and_sendfile_see_another_mounts_write", &[])?;
    stage.play("caching", "two_mounts_remove_each_others_cached_names", &[])?;
    stage.play("caching", "a_change_after_a_failover_recalls_what_was_cached", &[&stage.leader()?])?;
    let uncached = mount(scene, &stage.cluster, "c", Some("nokernel_cache"))?;
    let stage = Stage { mounts: [uncached, stage.mounts[1].clone()], ..stage };
    stage.play("caching", "without_the_kernel_cache_every_stat_reaches_the_mount", &[&stage.first_mount()?])
}

fn horizons(scene: &Scene) -> anyhow::Result<()> {
    let stage = Stage::new(scene, Some("session_timeout=300"))?;
    stage.play("caching", "a_warm_tree_is_read_without_the_servers", &[&stage.servers(Server::metadata)?])?;
    stage.play("caching", "a_frozen_reader_delays_a_writer_once", &[&stage.first_mount()?])?;
    stage.play("caching", "a_killed_reader_delays_a_writer_once", &[&stage.first_mount()?])
}

fn protection(scene: &Scene) -> anyhow::Result<()> {
    let stage = Stage::new(scene, Some("relatime"))?;
    stage.play("protection", "acls_are_enforced_on_every_mount", &[])?;
    stage.play("protection", "default_acls_are_inherited_instead_of_the_umask", &[])?;
    stage.play("protection", "flags_are_enforced_on_every_mount", &[])?;
    stage.play("protection", "only_the_first_mount_updates_access_times", &[])
}

fn holes(scene: &Scene) -> anyhow::Result<()> {
    let stage = Stage::new(scene, None)?;
    stage.play("sparse", "seeks_find_data_and_holes", &[])?;
    stage.play("sparse", "a_terabyte_is_punched_and_copied", &[])?;
    stage.play("sparse", "copies_equal_a_model", &[])?;
    stage.play("sparse", "a_copy_bypasses_the_mount", &[&stage.first_mount()?])
}

fn containers(scene: &Scene) -> anyhow::Result<()> {
    let stage = Stage::new(scene, None)?;
    stage.play("containers", "references_are_found_in_proc", &[])?;
    stage.play("containers", "an_overlay_keeps_its_changes", &[])?;
    stage.play("containers", "references_outlive_the_name", &[])?;
    stage.play("containers", "getcwd_and_rename_follow_a_move", &[])?;
    stage.play("containers", "a_running_program_is_not_overwritten", &[])
}

/// A cluster with two mounts.
pub(crate) struct Stage {
    pub(crate) cluster: TestCluster,
    pub(crate) mounts: [PathBuf; 2],
}

impl Stage {
    /// `options` are those of the first mount.
    pub(crate) fn new(scene: &Scene, options: Option<&str>) -> anyhow::Result<Stage> {
        let cluster = scene.cluster()?;
        let mounts = [mount(scene, &cluster, "a", options)?, mount(scene, &cluster, "b", None)?];
        Ok(Stage { cluster, mounts })
    }

    /// A stage whose second mount is strict, so that it shows only what the servers have.
    pub(crate) fn with_strict_second(scene: &Scene, options: Option<&str>) -> anyhow::Result<Stage> {
        let cluster = scene.cluster()?;
        let mounts =
            [mount(scene, &cluster, "a", options)?, mount(scene, &cluster, "b", Some("cache=strict"))?];
        Ok(Stage { cluster, mounts })
    }

    /// Runs the function `case` of `tests/scenarios/FILE.py` in a new directory.
    pub(crate) fn play(&self, file: &str, case: &str, arguments: &[&str]) -> anyhow::Result<()> {
        self.play_in(case, file, case, arguments).map(drop)
    }

    /// Likewise, in a new directory of this name. Returns what it printed.
    pub(crate) fn play_in(
        &self,
        directory: &str,
        file: &str,
        case: &str,
        arguments: &[&str],
    ) -> anyhow::Result<String> {
        let [a, b] = self.mounts.each_ref().map(|mount| mount.join(directory));
        fs::create_dir(&a)?;
        let script = programs::workspace().join("tests/scenarios").join(file).with_extension("py");
        let mut command = Command::new("python3");
        command.arg("-B").arg(script).arg(case).args([a, b]).args(arguments);
        // Larger workloads end by the limit of their test.
        let seconds = if Plan::from_environment()?.size == Size::Ci { 100 } else { 1200 };
        let output =
            programs::run(&mut command, Duration::from_secs(seconds) * PATIENCE).context(case.to_owned())?;
        output.success()
    }

    /// Its pid.
    pub(crate) fn first_mount(&self) -> anyhow::Result<String> {
        self.pid(&Target::Mount(self.mounts[0].clone()))
    }

    /// The pid of the metadata leader.
    fn leader(&self) -> anyhow::Result<String> {
        self.pid(&Target::Server(self.cluster.leader(Duration::from_secs(30) * PATIENCE)?))
    }

    /// The pids of the three servers of one kind, separated by commas.
    pub(crate) fn servers(&self, kind: fn(u32) -> Server) -> anyhow::Result<String> {
        let pids: anyhow::Result<Vec<_>> = (1..=3).map(|id| self.pid(&Target::Server(kind(id)))).collect();
        Ok(pids?.join(","))
    }

    pub(crate) fn pid(&self, target: &Target) -> anyhow::Result<String> {
        Ok(self.cluster.find(target)?.1.pid().to_string())
    }
}

fn mount(scene: &Scene, cluster: &TestCluster, name: &str, options: Option<&str>) -> anyhow::Result<PathBuf> {
    let mountpoint = scene.scratch(name)?;
    cluster.mount(&MountCall { options: options.map(str::to_owned), ..MountCall::at(&mountpoint) })?;
    Ok(mountpoint)
}

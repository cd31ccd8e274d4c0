//! Mounts on Debian's kernels, in the virtual machine of `scripts/kernel-lab`, and Node's use of io_uring on this one.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::Context;
use cluster_tests::programs;

use crate::Row;
use crate::coherence;
use crate::outages::stage;
use crate::scene::{PATIENCE, Scene};

pub(crate) const LONG_TESTS: &[Row] = &[
    ("kernels::mounts_work_on_6_1", (2400, 2400), |scene| mounts(&Lab::boot(scene, "6.1")?)),
    ("kernels::mounts_work_on_6_12", (2400, 2400), |scene| mounts(&Lab::boot(scene, "6.12")?)),
    ("kernels::the_kernels_clients_work_on_6_1", (2400, 2400), |scene| clients(&Lab::boot(scene, "6.1")?)),
    ("kernels::the_kernels_clients_work_on_6_12", (2400, 2400), |scene| clients(&Lab::boot(scene, "6.12")?)),
    ("kernels::node_20_8_reads_and_rewrites_files", (120, 120), node),
];

/// Two mountpoints, separated by a comma. With it, this program checks their coherence and does nothing else.
const GUEST_MOUNTS: &str = "ZABFS_TEST_GUEST_MOUNTS";
const COMMAND_LIMIT: Duration = Duration::from_secs(900);

/// The scenarios that need two mounts with default options: file, case and arguments.
const WITH_DEFAULTS: &[&str] = &[
    "old_kernels read_only_mappings_always_work",
    "old_kernels another_mount_waits_for_stores unmapped",
    "caching cached_names_and_attributes_follow_every_change",
    "caching a_file_opened_under_a_lease_survives_its_removal",
    "caching two_mounts_remove_each_others_cached_names",
    "kernel a_lock_is_free_once_close_has_returned",
    "kernel every_write_drops_capabilities",
    "mappings sqlite_in_wal_mode_runs_on_one_mount_at_a_time",
    "mappings lmdb_runs_on_one_mount_at_a_time directory",
    "protection acls_are_enforced_on_every_mount",
    "callers what_has_just_moved_is_usable",
    "uring positions_are_right",
];

/// Those that map any file for writing.
const WITH_MAPPINGS: &[&str] = &[
    "old_kernels every_shared_mapping_works",
    "pinned only_another_mounts_change_disturbs_a_read",
    "caching mappings_and_sendfile_see_another_mounts_write",
    "mappings another_mount_writes_and_truncates",
    "mappings a_store_into_a_punched_hole_is_kept",
    "mappings a_counter_is_exact_under_every_kind_of_lock",
    "mappings a_downgrade_shows_what_was_stored",
];

/// Those for `write_through=always`.
const FOR_DATABASES: &[&str] = &[
    "write_through own_writes_keep_the_pages",
    "write_through a_database_is_read_from_the_servers_once",
    "write_through one_mount_alone_interrupts_nothing",
    "write_through threads_share_a_growing_file",
    "blocks two_mounts_use_a_database_in_turn",
];

/// The result of the checks, if this program was started in the guest.
pub(crate) fn run_if_guest() -> Option<anyhow::Result<()>> {
    let mounts = std::env::var(GUEST_MOUNTS).ok()?;
    let mounts = mounts.split_once(',').with_context(|| format!("{GUEST_MOUNTS} needs two directories"));
    Some(mounts.and_then(|(a, b)| coherence::between(a.as_ref(), b.as_ref())))
}

/// A running lab, whose guest has the scenarios, `contrib` and this program in `/share`.
struct Lab {
    dir: PathBuf,
    kernel: &'static str,
}

impl Lab {
    fn boot(scene: &Scene, kernel: &'static str) -> anyhow::Result<Self> {
        let lab = Self { dir: scene.scratch("lab")?, kernel };
        let (share, project) = (lab.dir.join("share"), programs::workspace());
        fs::create_dir(&share)?;
        let mut copy = Command::new("cp");
        copy.arg("-r")
            .args(["tests/scenarios", "contrib", "docs/use/NBD.md"].map(|part| project.join(part)))
            .arg(&share);
        programs::run(&mut copy, COMMAND_LIMIT)?.success()?;
        let mut strip = Command::new("strip");
        programs::run(
            strip.arg("-o").arg(share.join("process")).arg(std::env::current_exe()?),
            COMMAND_LIMIT,
        )?
        .success()?;
        // The lab outlives this command, so it must not be ended with its process group.
        let status = lab.command()?.args(["up", kernel]).status()?;
        anyhow::ensure!(
            status.success(),
            "the lab has not started; `scripts/install-tools kernels` installs it"
        );
        Ok(lab)
    }

    fn command(&self) -> anyhow::Result<Command> {
        let mut command = Command::new(programs::workspace().join("scripts/kernel-lab"));
        command
            .env("LAB_DIR", &self.dir)
            .env("LAB_IMAGES", programs::target_directory().join("tools/kernels"));
        command.env("ZABFS_BIN", std::path::absolute(programs::zabfs_binary()?)?);
        Ok(command)
    }

    /// Runs a line of shell in the guest.
    fn run(&self, script: &str) -> anyhow::Result<()> {
        let output =
            programs::run(self.command()?.args(["run", "sh", "-ec", script]), COMMAND_LIMIT * PATIENCE);
        output
            .and_then(|output| output.success())
            .map(drop)
            .with_context(|| format!("on {}: {script}", self.kernel))
    }

    fn mount(&self, name: &str, options: &str) -> anyhow::Result<()> {
        self.run(&format!("mkdir /mnt/{name}; zabfs mount /mnt/{name} -o session_timeout=60,{options}"))
    }

    /// Runs a scenario in a new directory of two mounts.
    fn play(&self, [a, b]: [&str; 2], scenario: &str) -> anyhow::Result<()> {
        let mut words = scenario.splitn(3, ' ');
        let [file, case, arguments] = [(); 3].map(|()| words.next().unwrap_or_default());
        let (a, b) = (format!("/mnt/{a}/{a}-{case}"), format!("/mnt/{b}/{a}-{case}"));
        self.run(&format!("mkdir {a}; python3 -B /share/scenarios/{file}.py {case} {a} {b} {arguments}"))
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        if let Ok(mut command) = self.command() {
            let _ = command.arg("down").status();
        }
    }
}

fn mounts(lab: &Lab) -> anyhow::Result<()> {
    let (for_mappings, in_a_view) = match lab.kernel {
        "6.1" => ("write_through=always", "old_kernels a_view_refuses_shared_mappings"),
        _ => ("rw", "old_kernels another_mount_waits_for_stores_in_a_view unmapped"),
    };
    for mode in ["strict", "full"] {
        lab.mount(mode, &format!("cache={mode}"))?;
        lab.mount(&format!("{mode}-mapping"), &format!("cache={mode},{for_mappings}"))?;
        lab.mount(&format!("{mode}-always"), &format!("cache={mode},write_through=always"))?;
    }
    for [a, b] in [["strict", "full"], ["full", "strict"]] {
        WITH_DEFAULTS.iter().chain([&in_a_view]).try_for_each(|scenario| lab.play([a, b], scenario))?;
        let mapping = [a, b].map(|mode| format!("{mode}-mapping"));
        WITH_MAPPINGS.iter().try_for_each(|scenario| lab.play([&mapping[0], &mapping[1]], scenario))?;
        let always = [a, b].map(|mode| format!("{mode}-always"));
        FOR_DATABASES.iter().try_for_each(|scenario| lab.play([&always[0], &always[1]], scenario))?;
    }
    lab.run(&format!("{GUEST_MOUNTS}=/mnt/strict-mapping,/mnt/full-mapping /share/process"))
}

fn clients(lab: &Lab) -> anyhow::Result<()> {
    lab.mount("export", "cache=strict")?;
    lab.mount("other", "cache=full")?;
    lab.play(["export", "other"], "kernel_clients ext4_on_nbd_outlasts_its_server /share/NBD.md")?;
    lab.play(["export", "other"], "kernel_clients nfs_and_samba_agree_with_mounts /share/contrib")
}

fn node(scene: &Scene) -> anyhow::Result<()> {
    let node = programs::target_directory().join("tools/node-20.8/bin/node");
    stage(scene, "rw")?.play("uring", "node_reads_and_rewrites", &[&node.to_string_lossy()])
}

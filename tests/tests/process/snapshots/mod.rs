//! Snapshots and their copies, through mounts and commands.

mod accidents;
mod commands;
mod crashes;
mod interruptions;
mod jobs;
mod mirrors;
mod restores;

use std::time::Duration;

use anyhow::ensure;
use cluster_tests::harness::{Cluster, wait_until};
use cluster_tests::programs::zabfs_binary;

use crate::Row;
use crate::maintenance::zabfs;

pub(crate) const TESTS: &[Row] = &[
    ("snapshots::commands_take_show_compare_and_restore", (120, 120), commands::in_both_modes),
    ("snapshots::a_client_with_a_subtree_reads_nothing_outside_it", (60, 60), commands::subtree),
    ("snapshots::deleting_works_on_a_full_cluster", (120, 120), commands::full),
    ("snapshots::the_manual_leads_from_a_deleted_file_to_a_lost_site", (120, 120), commands::manual),
    ("snapshots::each_opens_as_after_a_crash_and_never_changes", (400, 1200), crashes::run),
    (
        "snapshots::a_chain_of_mirrors_equals_the_last_although_receivers_are_killed",
        (200, 900),
        mirrors::chain,
    ),
    ("snapshots::bad_streams_are_refused_with_their_cause", (60, 60), mirrors::bad_streams),
    ("snapshots::a_mirror_survives_a_full_an_edited_and_an_unmounted_disk", (120, 120), accidents::targets),
    ("snapshots::holds_schedules_and_privacy_outlast_accidents", (120, 120), accidents::protection),
    ("snapshots::a_restore_checks_first_and_keeps_identities", (120, 120), restores::checks),
    ("snapshots::removed_files_come_back_on_a_full_cluster", (120, 120), restores::full),
    ("snapshots::restores_and_imports_bring_back_all_state", (120, 120), restores::state),
    ("snapshots::a_paused_writer_loses_nothing_and_changes_no_snapshot", (120, 120), restores::paused),
    ("snapshots::a_snapshot_is_mounted_with_its_inode_numbers", (60, 60), restores::mounted),
    ("snapshots::restic_brings_a_lost_site_back_from_a_bucket", (120, 120), jobs::manual),
    ("snapshots::a_job_records_no_false_success_and_leaves_nothing", (120, 120), jobs::accidents),
    ("snapshots::a_restore_is_exact_after_an_interruption_at_any_step", (240, 1800), interruptions::run),
];

const LIMIT: Duration = Duration::from_secs(120);

/// Defines `zabfs`, `is FOUND WANTED` and `fails TEXT COMMAND…` for a script.
fn prelude(cluster: &Cluster) -> anyhow::Result<String> {
    Ok(format!(
        r#"export ZABFS_DIR='{}' LC_ALL=C; bin='{}'
        trap 'echo "line $LINENO: $BASH_COMMAND" >&2' ERR
        zabfs() {{ "$bin" "$@"; }}
        is() {{ [ "$1" = "$2" ] || {{ echo "'$1' is not '$2'" >&2; return 1; }}; }}
        fails() {{ local said; ! said=$("${{@:2}}" 2>&1) && [[ $said == *"$1"* ]] || {{ echo "${{*:2}}: $said" >&2; return 1; }}; }}
        "#,
        cluster.layout().dir().display(),
        zabfs_binary()?.display()
    ))
}

fn listed(cluster: &Cluster) -> anyhow::Result<Vec<serde_json::Value>> {
    Ok(serde_json::from_str(&zabfs(cluster, &["snapshot", "list", "--json"], LIMIT)?.success()?)?)
}

/// Deletes every snapshot, and waits until all are reclaimed.
fn delete_all(cluster: &Cluster) -> anyhow::Result<()> {
    for snapshot in listed(cluster)?.iter().filter(|snapshot| snapshot["state"] != "deleting") {
        let (path, id) = (snapshot["path"].as_str().unwrap_or_default(), snapshot["id"].to_string());
        zabfs(cluster, &["snapshot", "delete", "--force", path, &id], LIMIT)?.success()?;
    }
    let is_done = || {
        listed(cluster).and_then(|left| {
            ensure!(left.is_empty(), "{} are left", left.len());
            Ok(())
        })
    };
    Ok(wait_until("the snapshots to be reclaimed", LIMIT, is_done)?)
}

/// No file is left, so data servers come to hold nothing.
fn demand_empty(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.wait_status("all space to be back", LIMIT, |status| {
        match status.data.iter().map(|server| server.used).sum::<u64>() {
            0 => Ok(()),
            used => Err(format!("{used} bytes are used")),
        }
    })?;
    let said = zabfs(cluster, &["fsck"], LIMIT)?.success()?;
    ensure!(said.contains(" 0 objects") && said.contains("clean, 0 notes"), "{said}");
    Ok(())
}

//! `cache=full` under terms: staged files, quotas, ACLs and extended attributes. The programs are `tests/scenarios/terms.py`.

use std::time::Duration;

use cluster_tests::harness::{Server, wait_until};
use cluster_tests::programs;

use crate::Row;
use crate::maintenance::zabfs;
use crate::scenarios::Stage;
use crate::scene::Scene;

pub(crate) const TESTS: &[Row] = &[
    ("terms::nothing_commits_before_a_staged_file_and_a_kill_leaks_none", (120, 120), staged),
    ("terms::quotas_acls_attributes_and_locks_are_no_cliff", (120, 120), cliffs),
];

const LIMIT: Duration = Duration::from_secs(60);

fn staged(scene: &Scene) -> anyhow::Result<()> {
    let stage = Stage::with_strict_second(scene, Some("session_timeout=4"))?;
    let arguments = [stage.first_mount()?, stage.servers(Server::data)?];
    stage.play("terms", "nothing_commits_before_a_staged_file", &arguments.each_ref().map(String::as_str))?;
    wait_until("fsck finds every chunk accounted for", LIMIT, || {
        let report = zabfs(&stage.cluster, &["fsck", "--json"], LIMIT)?.success()?;
        let report: serde_json::Value = serde_json::from_str(&report)?;
        anyhow::ensure!(report["in_use"] == 0, "chunks are still being removed: {report}");
        Ok(())
    })?;
    Ok(())
}

fn cliffs(scene: &Scene) -> anyhow::Result<()> {
    let stage = Stage::with_strict_second(scene, None)?;
    let servers = stage.servers(Server::metadata)?;
    let (binary, dir) =
        (programs::zabfs_binary()?.display().to_string(), stage.cluster.layout().dir().display().to_string());
    let arguments = [&servers, &binary, "quota", "set", "--dir", &dir, "--bytes", "1G", "--inodes", "10000"];
    stage.play("terms", "a_home_directory_defers_like_any_other", &arguments)?;
    stage.play("terms", "extended_attributes_are_cached_until_they_change", &[&servers])?;
    stage.play("terms", "a_clean_mapping_survives_a_lock", &[])
}

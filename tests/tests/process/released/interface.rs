//! The commands, flags, mount options, special files, JSON keys, metrics and chart values of the last release.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use anyhow::ensure;
use cluster_tests::harness::{Options, Settings, wait_until};
use cluster_tests::programs::{self, workspace, zabfs_binary};

use super::{FIFTH, LIMIT, settings};
use crate::Row;
use crate::maintenance::zabfs;
use crate::scene::Scene;

pub(crate) const TESTS: &[Row] = &[
    ("released::commands_flags_mount_options_json_keys_and_metrics_remain", (180, 180), interface),
    ("released::only_removals_and_new_requirements_are_breaks", (20, 20), comparison),
];

fn interface(scene: &Scene) -> anyhow::Result<()> {
    let settings = Settings { metrics_port: Some(9100), zookeeper_port: Some(2181), ..settings() };
    let cluster = scene.cluster_with(&Options { data: 4, settings, ..Options::default() })?;
    // As in the recorded cluster. The mounts' type depends on it.
    cluster.configure("fuseblk", "off")?;
    // This key is null until a server has counted its rows.
    wait_until("the rows to be counted", LIMIT, || {
        let status = zabfs(&cluster, &["status", "--json"], LIMIT)?.success()?;
        let status: serde_json::Value = serde_json::from_str(&status)?;
        ensure!(status["state_sizes"][0]["used_bytes"].is_u64(), "{}", status["state_sizes"]);
        Ok(())
    })?;
    let mut describe = Command::new(workspace().join("tests/released/interface/describe"));
    let today =
        programs::run(describe.arg(zabfs_binary()?).arg(cluster.layout().dir()), 4 * LIMIT)?.success()?;
    fs::write(scene.dir().join("interface.txt"), &today)?;
    let recorded = fs::read_to_string(FIFTH.recorded("interface.txt"))?;
    ensure!(recorded.lines().count() > 1000, "the recording is incomplete");
    let breaks = breaks(&recorded, &today);
    ensure!(breaks.is_empty(), "the released interface is broken:\n{}", breaks.join("\n"));
    Ok(())
}

/// Released facts that no longer hold, and new requirements of released commands. Dropping a requirement is no break.
fn breaks(released: &str, today: &str) -> Vec<String> {
    const REQUIRES: &str = ": requires ";
    let released: BTreeSet<&str> = released.lines().collect();
    let today: BTreeSet<&str> = today.lines().collect();
    let gone = released.difference(&today).filter(|fact| !fact.contains(REQUIRES));
    let is_released = |command: &str| released.contains(format!("{command}: exists").as_str());
    let required = today
        .difference(&released)
        .filter(|fact| fact.split_once(REQUIRES).is_some_and(|(command, _)| is_released(command)));
    gone.map(|fact| format!("gone: {fact}")).chain(required.map(|fact| format!("new: {fact}"))).collect()
}

fn comparison(_: &Scene) -> anyhow::Result<()> {
    const RELEASED: &str = "zabfs init: exists\nzabfs init: --dir VALUE\nzabfs init: requires --dir";
    let grown = "zabfs init: exists\nzabfs init: --dir VALUE\nzabfs up: exists\nzabfs up: requires --id";
    assert_eq!(breaks(RELEASED, grown), [""; 0]);
    let broken = "zabfs init: exists\nzabfs init: requires --path";
    assert_eq!(
        breaks(RELEASED, broken),
        ["gone: zabfs init: --dir VALUE", "new: zabfs init: requires --path"]
    );
    Ok(())
}

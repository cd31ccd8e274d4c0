//! Cluster settings, and how a mount gets its cache mode.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::ensure;
use cluster_tests::harness::{Options, is_mounted, spawn_logged, wait_until};
use cluster_tests::programs;
use serde_json::{Value, json};

use crate::Row;
use crate::hosts::Site;
use crate::maintenance::zabfs;
use crate::scene::Scene;

pub(crate) const TESTS: &[Row] = &[
    ("config::mounts_take_the_cache_mode_that_an_administrator_set", (90, 90), settings),
    ("config::dev_takes_a_cache_mode", (60, 60), dev),
    ("config::every_way_to_make_a_cluster_gives_the_same_settings", (120, 120), every_way),
];

const LIMIT: Duration = Duration::from_secs(60);

fn ensure_mode(mnt: &Path, mode: &str) -> anyhow::Result<()> {
    let status = fs::read_to_string(mnt.join(".zabfs/status"))?;
    ensure!(status.contains(&format!("\n  cache={mode}")), "{} is not {mode}:\n{status}", mnt.display());
    Ok(())
}

fn settings(scene: &Scene) -> anyhow::Result<()> {
    let cluster = scene.cluster_with(&Options { metadata: 1, data: 1, ..Options::default() })?;
    let run = |line: &str| zabfs(&cluster, &line.split(' ').collect::<Vec<_>>(), LIMIT)?.success();
    let refused = |line: &str, message: &str| {
        let result = run(line).map_err(|error| format!("{error:#}"));
        ensure!(result.as_ref().is_err_and(|error| error.contains(message)), "{line}: {result:?}");
        Ok(())
    };
    let shown = |line: &str| anyhow::Ok(serde_json::from_str::<Value>(&run(line)?)?);
    let client = format!("--identity {}", cluster.layout().identity("client").display());

    run("config set cache strict")?;
    let before = scene.mount(&cluster, "before")?;
    refused("config get cash", "the settings are: cache")?;
    refused("config set cache fast", "takes strict or full, not 'fast'")?;
    refused("config set cache", "needs a value")?;
    refused("config set cache=full strict", "one too many")?;
    refused(&format!("config set cache full {client}"), "only administrators")?;
    ensure!(run("config get cache")? == "strict\n", "a refused command has changed the setting");

    run("config set Cache=FULL\r")?;
    ensure!(run(&format!("config get cache {client}"))? == "full\n", "what a client reads");
    let all = shown("config list --json")?;
    let fields = ["name", "value", "default", "is_set"].map(|field| all[0][field].clone());
    ensure!(fields == [json!("cache"), json!("full"), json!("full"), json!(true)], "{all}");
    let list = run("config list")?;
    let is_listed = |line: &str| line.split_whitespace().take(3).eq(["cache", "full", "full"]);
    ensure!(list.lines().any(is_listed), "{list}");

    let after = scene.mount(&cluster, "after")?;
    ensure_mode(&before, "strict")?;
    ensure_mode(&after, "full")?;
    for option in ["cache=strict", "sync", "dirsync"] {
        ensure_mode(&scene.mount_with(&cluster, option, option)?, "strict")?;
    }
    for option in ["sync", "dirsync"] {
        refused(&format!("mount -o remount,{option} {}", after.display()), "is mounted with cache=full")?;
        run(&format!("mount -o remount,{option} {}", before.display()))?;
    }

    run("config set cache strict")?;
    ensure_mode(&scene.mount_with(&cluster, "chosen", "cache=full")?, "full")?;
    for line in ["config reset cache --json", "config get cache --json"] {
        let reset = shown(line)?;
        ensure!(reset["value"] == "full" && reset["is_set"] == true, "{line}: {reset}");
    }
    // Only joined machines make scheduled backups.
    let reset = shown("config reset metadata_backup_interval --json")?;
    ensure!(reset["value"] == "off" && reset["is_set"] == false, "{reset}");
    Ok(())
}

/// The flag changes the cluster's setting, and `-o cache` only the mount.
fn dev(scene: &Scene) -> anyhow::Result<()> {
    let (mnt, log) = (scene.scratch("mnt")?, scene.dir().join("dev.log"));
    let rounds: [(&[&str], _); 4] =
        [(&[], "full"), (&["--cache", "strict"], "strict"), (&["-o", "cache=full"], "full"), (&[], "strict")];
    for (arguments, mode) in rounds {
        let mut command = Command::new(programs::zabfs_binary()?);
        command.arg("dev").arg("--mount").arg(&mnt).arg("--dir").arg(scene.dir().join("dev")).args(arguments);
        let process = spawn_logged(&mut command, &log)?;
        let mounted = wait_until("zabfs dev to mount", LIMIT, || match is_mounted(&mnt) {
            true => Ok(()),
            false => Err(fs::read_to_string(&log).unwrap_or_default()),
        });
        let checked = mounted.map_err(anyhow::Error::from).and_then(|()| ensure_mode(&mnt, mode));
        process.stop(LIMIT)?;
        checked?;
    }
    Ok(())
}

/// The quickstart calls `scripts/cluster`, which calls `zabfs init`. The chart's cluster is compared in `tests/kubernetes`.
fn every_way(scene: &Scene) -> anyhow::Result<()> {
    let site = Site::new(scene, &["node1"])?;
    let host = site.boot("node1")?;
    host.serve("zabfs bootstrap")?;
    let stored = r#"jq -r '.[] | select(.is_set) | "\(.name)=\(.value)"'"#;
    let joined = host.run(&format!("zabfs config list --json | {stored}"))?;
    let joined = Vec::from_iter(joined.lines());
    let expected = ["cache=full", "fuseblk=on", "metadata_backup_interval=1h", "pg_autoscale=on"];
    ensure!(joined == expected, "bootstrap stores {joined:?}");

    let script = format!(
        r#"zabfs='{}' cluster='{}'
        "$cluster" up by-script --metadata 1 --data 1 >&2
        "$zabfs" config list --json --dir by-script | {stored} >by-script.txt
        "$cluster" down by-script >&2
        mkdir dev-mount; "$zabfs" dev --dir by-dev --mount dev-mount >&2 & dev=$!
        until mountpoint -q dev-mount; do sleep 0.1; done
        "$zabfs" config list --json --dir by-dev | {stored} >by-dev.txt
        kill $dev; wait $dev"#,
        programs::zabfs_binary()?.display(),
        env!("CARGO_BIN_EXE_cluster"),
    );
    scene.bash(90, &script)?;
    for way in ["by-script", "by-dev"] {
        let found = fs::read_to_string(scene.dir().join(format!("{way}.txt")))?;
        // Only joined machines make scheduled backups.
        let applying = expected.into_iter().filter(|line| !line.starts_with("metadata_backup_interval"));
        ensure!(found.lines().eq(applying), "{way} stores {found}");
    }
    Ok(())
}

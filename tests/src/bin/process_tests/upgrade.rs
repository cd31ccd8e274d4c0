//! A rolling upgrade. `--max-protocol` makes this build stand for the release before it.

use std::time::Duration;

use anyhow::ensure;
use cluster_tests::harness::{Cluster, Options, Server, Settings, wait_until};
use protocol::version::{NEWEST, OLDEST};
use serde_json::Value;

use crate::Row;
use crate::load::Load;
use crate::maintenance::{verify_files, write_files, zabfs};
use crate::scene::Scene;

pub(crate) const TESTS: &[Row] = &[("upgrade::a_rolling_upgrade_fails_no_call", (400, 600), rolling_upgrade)];

const LIMIT: Duration = Duration::from_secs(120);
const FILES: u64 = 4;

fn run(cluster: &Cluster, line: &str) -> anyhow::Result<String> {
    zabfs(cluster, &line.split(' ').collect::<Vec<_>>(), LIMIT)?.success()
}

fn refused(cluster: &Cluster, line: &str, message: &str) -> anyhow::Result<()> {
    let result = run(cluster, line).map_err(|error| format!("{error:#}"));
    ensure!(result.as_ref().is_err_and(|error| error.contains(message)), "{line}: {result:?}");
    Ok(())
}

fn restart(cluster: &Cluster, server: Server, load: &Load) -> anyhow::Result<()> {
    cluster.stop(server)?;
    cluster.start(server)?;
    cluster.wait_ready(LIMIT)?;
    load.wait_for_progress(LIMIT).map_err(|error| cluster.with_logs(error))?;
    println!("{server} restarted: longest call {:?}", load.take_stall().longest);
    Ok(())
}

/// Waits until `zabfs status` shows the cluster's version, and the newest of each process in its order.
fn wait_for_versions(cluster: &Cluster, of_cluster: u16, of_processes: &[u16]) -> anyhow::Result<()> {
    Ok(wait_until("the status to show the versions", LIMIT, || {
        let status = run(cluster, "status --json").map_err(|error| format!("{error:#}"))?;
        let versions =
            serde_json::from_str::<Value>(&status).map_err(|error| error.to_string())?["versions"].take();
        let newest = versions["processes"]
            .as_array()
            .into_iter()
            .flatten()
            .map(|process| &process["version"]["newest"]);
        let is_shown = versions["cluster"] == of_cluster
            && newest.eq(of_processes.iter().map(|v| Value::from(*v)).collect::<Vec<_>>().iter());
        if is_shown { Ok(()) } else { Err(versions.to_string()) }
    })?)
}

fn rolling_upgrade(scene: &Scene) -> anyhow::Result<()> {
    let capped = format!("--max-protocol={OLDEST}");
    let settings = Settings { arguments: vec![capped.clone()], ..Settings::default() };
    let cluster = scene.cluster_with(&Options { settings, ..Options::default() })?;
    let (first, second) = (scene.mount(&cluster, "first")?, scene.mount(&cluster, "second")?);
    write_files(&second, FILES)?;
    let load = Load::start(&first, &scene.scratch("load")?, scene.seed())?;
    load.wait_for_files(3, LIMIT)?;
    refused(&cluster, "upgrade finish", "upgrade the metadata servers first")?;

    // In no convenient order: old and new meet in every role.
    cluster.set_arguments(&[])?;
    for server in
        [Server::data(1), Server::metadata(1), Server::metadata(2), Server::data(2), Server::metadata(3)]
    {
        restart(&cluster, server, &load)?;
    }
    cluster.umount(&second)?;
    scene.mount(&cluster, "second")?;
    verify_files(&second, FILES)?;
    wait_for_versions(&cluster, OLDEST, &[NEWEST, NEWEST, NEWEST, NEWEST, NEWEST, OLDEST, OLDEST, NEWEST])?;
    refused(&cluster, "upgrade finish", &format!("data server 3 speaks protocol versions up to {OLDEST}"))?;
    refused(&cluster, "config set pg_autoscale on", "zabfs upgrade finish")?;

    // Until the upgrade is finished, a server can go back.
    for arguments in [&[capped.as_str()][..], &[]] {
        cluster.set_arguments(arguments)?;
        restart(&cluster, Server::metadata(2), &load)?;
    }
    restart(&cluster, Server::data(3), &load)?;
    wait_until("the upgrade to be finished", LIMIT, || {
        run(&cluster, "upgrade finish").map_err(|error| format!("{error:#}"))
    })?;
    run(&cluster, "config set pg_autoscale on")?;
    load.wait_for_progress(LIMIT)?;
    wait_for_versions(&cluster, NEWEST, &[NEWEST, NEWEST, NEWEST, NEWEST, NEWEST, NEWEST, OLDEST, NEWEST])?;

    // Afterwards it cannot.
    for server in [Server::data(3), Server::metadata(3)] {
        cluster.stop(server)?;
        cluster.set_arguments(&[&capped])?;
        cluster.start(server)?;
        wait_until("the old server to be refused", LIMIT, || {
            let log = std::fs::read_to_string(cluster.layout().log(&server.name())).unwrap_or_default();
            let has_stopped =
                log.contains("install a newer zabfs") && !cluster.is_running(server).unwrap_or(true);
            if has_stopped { Ok(()) } else { Err(format!("{server} has not stopped with that message")) }
        })?;
        cluster.set_arguments(&[])?;
        restart(&cluster, server, &load)?;
    }
    load.finish()?.verify()?;

    // The last mount, under load on the other.
    let load = Load::start(&second, &scene.scratch("later load")?, scene.seed() + 1)?;
    cluster.umount(&first)?;
    scene.mount(&cluster, "first")?;
    verify_files(&first, FILES)?;
    wait_for_versions(&cluster, NEWEST, &[NEWEST; 8])?;
    load.wait_for_files(1, LIMIT)?;
    load.finish()?.verify()
}

//! What `docs/use/KUBERNETES.md` describes: the pytest files in `tests/kubernetes`, and the library's calls behind them.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use cluster_tests::harness::{Cluster, Options, Target};
use cluster_tests::programs;
use fs_client::client::{Client, Credentials};
use protocol::quota::LimitsChange;

use crate::Row;
use crate::hosts::{Host, Site};
use crate::joining::wait_until_grown;
use crate::scene::Scene;
use crate::second_day::{at, verify, write};
use crate::zookeeper::{finish, pytest_in};

pub(crate) const TESTS: &[Row] = &[
    ("kubernetes::csi_calls_on_the_socket_follow_the_specification", (240, 240), socket),
    ("kubernetes::the_library_manages_quotas_and_snapshots", (90, 90), library),
    ("kubernetes::servers_follow_their_name_to_a_new_address", (180, 180), |scene| at(scene, renumbered)),
];

pub(crate) const LONG_TESTS: &[Row] = &[
    ("kubernetes::the_chart_renders", (60, 60), |scene| lab(scene, "test_chart.py")),
    ("kubernetes::the_chart_works_on_a_real_cluster", (3600, 3600), |scene| lab(scene, "test_lab.py")),
    ("kubernetes::the_chart_upgrades_under_a_writer", (3600, 3600), |scene| lab(scene, "test_upgrades.py")),
    ("kubernetes::the_chart_keeps_a_moving_database", (3600, 3600), |scene| lab(scene, "test_database.py")),
];

const LAB_LIMIT: Duration = Duration::from_secs(3600);

fn driver() -> PathBuf {
    let built = programs::target_directory().join("debug/zabfs-csi");
    std::env::var_os("ZABFS_TEST_CSI_BIN").map_or(built, PathBuf::from)
}

fn zabfs(cluster: &Cluster, arguments: &[&str]) -> anyhow::Result<String> {
    crate::maintenance::zabfs(cluster, arguments, Duration::from_secs(60))?.success()
}

fn socket(scene: &Scene) -> anyhow::Result<()> {
    let cluster = scene.cluster_with(&Options::default())?;
    scene.mount_with(&cluster, "a", "cache=strict")?;
    let mut pids = Vec::new();
    for server in cluster.servers()? {
        pids.push(cluster.find(&Target::Server(server))?.1.pid().to_string());
    }
    let mut command = pytest_in("csi", scene, &cluster)?;
    command.current_dir(programs::workspace().join("tests/kubernetes")).arg("test_socket.py");
    command.env("CSI_BIN", driver()).env("PID_SERVERS", pids.join(" "));
    finish(programs::spawn(&mut command).context("`scripts/install-tools` installs pytest and gRPC")?)
}

fn library(scene: &Scene) -> anyhow::Result<()> {
    let cluster = scene.cluster_with(&Options::default())?;
    zabfs(&cluster, &["fs", "mkdir", "-p", "/volumes/a/below", "/volumes/ab"])?;
    zabfs(&cluster, &["cert", "issue", "--role=client", "--name=manager", "--subtree=/volumes", "--manage"])?;
    let dir = cluster.layout().dir();
    let builder = Client::builder(dir).identity(dir.join("manager/tls")).root("/volumes");
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let client = builder.credentials(Credentials::new(0, 0)).connect().await?;
        client.set_quota("a", LimitsChange::new(Some(Some(10)), None)).await?;
        client.write("a/file", "12345").await?;
        let report = client.quota("a").await?;
        ensure!((report.limits.bytes, report.totals.bytes) == (Some(10), 5), "{report:?}");
        let refused = client.set_quota("/", LimitsChange::REMOVE).await;
        ensure!(refused.as_ref().is_err_and(|error| error.to_string().contains("subtree")), "{refused:?}");

        let mut taken = Vec::new();
        for path in ["a", "a/below", "ab"] {
            taken.push(client.create_snapshot(path, "one").await?.id);
        }
        let listed: Vec<u64> = client.snapshots("a").await?.iter().map(|snapshot| snapshot.id).collect();
        ensure!(listed == taken[..2], "{listed:?} of {taken:?}");
        ensure!(client.read("a/.snap/one/file").await? == "12345", "the snapshot has the file");
        client.delete_snapshot(taken[0]).await?;
        client.delete_snapshot(taken[0]).await?;
        zabfs(&cluster, &["snapshot", "hold", "/volumes/ab", "one"])?;
        ensure!(client.delete_snapshot(taken[2]).await.is_err(), "a held snapshot was deleted");
        client.schedule_snapshots("a", "daily=3".parse().map_err(anyhow::Error::msg)?).await?;
        ensure!(zabfs(&cluster, &["snapshot", "schedule"])?.contains("daily=3"), "the schedule is listed");
        Ok(client.close().await?)
    })
}

/// As in a new container: the machine has its name and its disk, but another address.
fn renumbered(site: &Site<'_>) -> anyhow::Result<()> {
    let [node1, node2, node3, client] = ["node1", "node2", "node3", "client"].map(|name| site.boot(name));
    let (node1, node2, node3, client) = (node1?, node2?, node3?, client?);
    let renumber = |host: &Host, name: &str, old: &str, new: &str| {
        for other in [&node1, &node2, &node3, &client] {
            other.run(&format!("sed -i 's/.* {name}$/{new} {name}/' /etc/hosts"))?;
        }
        host.run(&format!("ip addr del {old}/24 dev eth0; ip addr add {new}/24 dev eth0"))?;
        node1.wait(&format!("zabfs machine list | grep -E '^{name} +up +{new} '"))?;
        node1.wait(&format!("zabfs metadata list | grep -F {new}:7101"))
    };
    let output = node1.serve("zabfs bootstrap --address node1")?;
    let token = output.split_whitespace().find(|word| word.starts_with("zabfs1-")).context("no token")?;
    client.run(&format!("zabfs join {token} --role client; mount -t zabfs node1:/ /mnt"))?;
    write(&client, "first")?;
    renumber(&node1, "node1", "10.9.0.1", "10.9.0.11")?;
    write(&client, "alone")?;

    node2.serve(&format!("zabfs join {token} --address node2"))?;
    node3.serve(&format!("zabfs join {token}"))?;
    wait_until_grown(&node1)?;
    renumber(&node2, "node2", "10.9.0.2", "10.9.0.12")?;
    node1.wait("zabfs recovery check")?;
    write(&client, "three")?;
    verify(&client)
}

fn lab(scene: &Scene, file: &str) -> anyhow::Result<()> {
    let tools = programs::target_directory().join("tools");
    let path = format!("{}/kubernetes/bin:{}", tools.display(), std::env::var("PATH")?);
    let mut command = Command::new(tools.join("csi/bin/python"));
    command.args(["-B", "-m", "pytest", "-xsv", "-p", "no:cacheprovider", "--tb=short", file]);
    command.current_dir(programs::workspace().join("tests/kubernetes"));
    command.env("PATH", path).env("TEST_DIR", scene.dir()).env("ZABFS_CSI_BIN", driver());
    command.env("RELEASED_DRIVER", programs::target_directory().join("compat/release"));
    let output =
        programs::run(command.env("ZABFS_BIN", std::path::absolute(programs::zabfs_binary()?)?), LAB_LIMIT)?;
    print!("{}", output.stdout);
    output.success().map(drop)
}

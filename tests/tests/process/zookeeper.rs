//! ZooKeeper clients, the znode commands, export and import: the pytest files in `tests/zookeeper`.

use std::fs;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Context;
use cluster_tests::harness::{Cluster, Options, Settings, Signal, Target, wait_until};
use cluster_tests::programs::{self, Running};

use crate::Row;
use crate::scene::{PATIENCE, Scene, TestCluster};

pub(crate) const TESTS: &[Row] = &[
    ("zookeeper::kazoos_own_tests_and_zkcli_pass", (120, 600), clients),
    ("zookeeper::mounts_commands_and_clients_see_each_other", (120, 120), mapping),
    ("zookeeper::a_directory_is_exported_and_an_ensemble_imported", (120, 120), moving_in),
    ("zookeeper::locks_sessions_and_watches_outlive_leaders", (150, 900), failover),
    ("zookeeper::a_new_leader_cuts_no_client_of_a_survivor", (150, 900), survivors),
];

/// Every port is free in a test's network namespace.
const FIRST_PORT: u16 = 2181;
/// The runner's deadline ends a program that hangs before this does.
const LIMIT: Duration = Duration::from_secs(900 * PATIENCE as u64);
pub(crate) const KILL_EVERY: Duration = Duration::from_secs(5);

/// The part of kazoo's suite that CI runs: the operations themselves.
const KAZOO_SHORT: &[&str] =
    &["test_client::TestClient", "test_client::TestClientTransactions", "test_counter"];
/// Further parts that need no control over the servers.
const KAZOO_LONG: &[&str] = &[
    "test_client::TestAuthentication",
    "test_barrier",
    "test_election",
    "test_lock",
    "test_party",
    "test_queue",
    "test_watchers",
];

fn clients(scene: &Scene) -> anyhow::Result<()> {
    let cluster = cluster(scene)?;
    let parts = [KAZOO_SHORT, scene.size(&[], KAZOO_LONG)].concat();
    let mut kazoo = pytest(scene, &cluster)?;
    kazoo.args([
        "-p",
        "kazoo_servers",
        "-k",
        "not test_update_host_list and not test_request_queuing",
        "--pyargs",
    ]);
    kazoo.args(parts.iter().map(|part| format!("kazoo.tests.{part}")));
    finish(programs::spawn(&mut kazoo)?)?;
    finish(start(scene, &cluster, &["test_zkcli.py", "test_ports.py"])?)
}

fn mapping(scene: &Scene) -> anyhow::Result<()> {
    let cluster = cluster(scene)?;
    cluster.issue_client("reader", true)?;
    scene.mount(&cluster, "mnt")?;
    finish(start(scene, &cluster, &["test_mount.py", "test_commands.py", "test_saving.py"])?)
}

fn moving_in(scene: &Scene) -> anyhow::Result<()> {
    let (cluster, _) = scene.mounted()?;
    finish(start(scene, &cluster, &["test_export.py"])?)?;
    cluster.set_zookeeper_port(FIRST_PORT)?;
    cluster.start_all()?;
    finish(start(scene, &cluster, &["test_import.py"])?)
}

fn failover(scene: &Scene) -> anyhow::Result<()> {
    kill_leaders(scene, &["test_failover.py"], scene.sizes(2, 3, 60))
}

fn survivors(scene: &Scene) -> anyhow::Result<()> {
    kill_leaders(scene, &["-s", "test_survivors.py"], scene.sizes(2, 3, 50))
}

fn kill_leaders(scene: &Scene, arguments: &[&str], kills: usize) -> anyhow::Result<()> {
    let cluster = cluster(scene)?;
    let (mut clients, mut killed) = (start(scene, &cluster, arguments)?, String::new());
    // The clients create this file whenever each of them has made progress since it was removed.
    let progress = scene.dir().join("progress");
    let mut next_kill = Instant::now();
    for kills_left in (0..=kills).rev() {
        let has_progressed =
            wait_until("the clients to make progress", Duration::from_secs(40) * PATIENCE, || {
                let is_running = clients.is_running().unwrap_or(false);
                if progress.exists() || !is_running { Ok(is_running) } else { Err("one of them is stuck") }
            });
        if kills_left == 0 || !matches!(has_progressed, Ok(true)) {
            fs::write(scene.dir().join("stop"), "")?;
            return finish(clients).and(has_progressed.map(drop).map_err(Into::into));
        }
        thread::sleep(next_kill.saturating_duration_since(Instant::now()));
        next_kill = Instant::now() + KILL_EVERY;
        let leader = cluster.leader(Duration::from_secs(30) * PATIENCE)?;
        let index =
            cluster.servers()?.iter().position(|server| *server == leader).context("it is a server")?;
        killed += &format!("{index}\n");
        fs::write(scene.dir().join("killed"), &killed)?;
        cluster.kill(&Target::Server(leader), Signal::KILL)?;
        cluster.leader(Duration::from_secs(30) * PATIENCE)?;
        fs::remove_file(&progress)?;
        cluster.start(leader)?;
    }
    unreachable!("the last round returns")
}

pub(crate) fn cluster(scene: &Scene) -> anyhow::Result<TestCluster> {
    let settings = Settings { zookeeper_port: Some(FIRST_PORT), ..Settings::default() };
    scene.cluster_with(&Options { settings, ..Options::default() })
}

/// pytest, with the environment that `tests/zookeeper/conftest.py` describes.
pub(crate) fn pytest(scene: &Scene, cluster: &Cluster) -> anyhow::Result<Command> {
    pytest_in("kazoo", scene, cluster)
}

/// The same from another virtual environment of `scripts/install-tools`.
pub(crate) fn pytest_in(venv: &str, scene: &Scene, cluster: &Cluster) -> anyhow::Result<Command> {
    let mut hosts = Vec::new();
    for server in cluster.servers()? {
        hosts.extend(cluster.zookeeper_address(server)?.map(|address| address.to_string()));
    }
    let scripts = programs::workspace().join("tests/zookeeper");
    let mut command = Command::new(programs::target_directory().join(format!("tools/{venv}/bin/python")));
    command.args(["-B", "-m", "pytest", "-q", "-p", "no:cacheprovider", "-W", "ignore", "--tb=short"]);
    command.args(["--show-capture=no", "--basetemp"]).arg(scene.dir().join("pytest"));
    command.current_dir(&scripts).env("PYTHONPATH", &scripts);
    command.env("ZABFS_BIN", std::path::absolute(programs::zabfs_binary()?)?);
    command
        .env("ZABFS_DIR", cluster.layout().dir())
        .env("TEST_DIR", scene.dir())
        .env("ZK_HOSTS", hosts.join(","));
    Ok(command)
}

fn start(scene: &Scene, cluster: &Cluster, files: &[&str]) -> anyhow::Result<Running> {
    programs::spawn(pytest(scene, cluster)?.args(files)).context("`scripts/install-tools` installs kazoo")
}

/// Waits for pytest, and prints what it said.
pub(crate) fn finish(pytest: Running) -> anyhow::Result<()> {
    let output = pytest.wait(LIMIT)?;
    print!("{}", output.stdout);
    output.success().map(drop)
}

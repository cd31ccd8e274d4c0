//! The special files and commands of `docs/use/COORDINATION.md`: the pytest files in `tests/coordination`.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::Context;
use cluster_tests::harness::{Cluster, MountCall, Server, Signal, Target};
use cluster_tests::programs::{self, Running};

use crate::Row;
use crate::scene::{PATIENCE, Scene};
use crate::zookeeper::{KILL_EVERY, cluster, finish, pytest};

pub(crate) const TESTS: &[Row] = &[
    ("coordination::files_commands_and_recipes_work_across_mounts", (150, 200), features),
    ("coordination::queues_elections_watches_and_locks_outlive_leaders", (150, 600), failover),
    ("coordination::a_frozen_holder_is_fenced_and_waiters_are_idle", (150, 900), frozen),
];

fn features(scene: &Scene) -> anyhow::Result<()> {
    let cluster = cluster(scene)?;
    cluster.issue_client("reader", true)?;
    cluster
        .mount(&MountCall { identity: "reader".to_owned(), ..MountCall::at(&scene.scratch("reader")?) })?;
    std::fs::create_dir_all(scene.mount(&cluster, "setup")?.join("top/sub"))?;
    let options = Some("subtree=/top/sub".to_owned());
    cluster.mount(&MountCall { options, ..MountCall::at(&scene.scratch("subtree")?) })?;
    finish(start(
        scene,
        &cluster,
        &["special_files", "ways_of_reading", "lock_files", "command_line", "recipes"],
    )?)
}

fn failover(scene: &Scene) -> anyhow::Result<()> {
    let cluster = cluster(scene)?;
    let mut clients = start(scene, &cluster, &["lost_leaders"])?;
    let (mut next_kill, mut kills) = (Instant::now(), 0);
    while clients.is_running()? {
        if Instant::now() >= next_kill && scene.dir().join("started").exists() {
            next_kill = Instant::now() + KILL_EVERY;
            let leader = cluster.leader(Duration::from_secs(30) * PATIENCE)?;
            cluster.kill(&Target::Server(leader), Signal::KILL)?;
            cluster.leader(Duration::from_secs(30) * PATIENCE)?;
            cluster.start(leader)?;
            kills += 1;
            std::fs::write(scene.dir().join(format!("killed-{kills}")), "")?;
        }
        thread::sleep(Duration::from_millis(50));
    }
    println!("the leader was killed {kills} times");
    finish(clients)
}

fn frozen(scene: &Scene) -> anyhow::Result<()> {
    let cluster = cluster(scene)?;
    // A writer's last bytes may be deferred when it freezes, and their loss would stop it for the next round.
    let rescue = scene.dir().join("rescue");
    let options = Some(format!("session_timeout=2,errors=continue,rescue_dir={}", rescue.display()));
    cluster.mount(&MountCall { options, ..MountCall::at(&scene.scratch("brief")?) })?;
    finish(start(scene, &cluster, &["frozen_holders"])?)
}

/// Mounts `a` and `b`, and starts pytest on these files with the environment that their `conftest.py` describes.
fn start(scene: &Scene, cluster: &Cluster, files: &[&str]) -> anyhow::Result<Running> {
    scene.mount(cluster, "a")?;
    scene.mount(cluster, "b")?;
    let mut command = pytest(scene, cluster)?;
    command.current_dir(programs::workspace().join("tests/coordination")).env("FULL", scene.size("", "1"));
    for (_, process, mountpoint) in cluster.mounts()? {
        let name =
            mountpoint.file_name().context("a mountpoint has a name")?.to_string_lossy().to_uppercase();
        command.env(format!("PID_{name}"), process.pid().to_string());
    }
    let pid = |id| Ok(cluster.find(&Target::Server(Server::metadata(id)))?.1.pid().to_string());
    command.env("PID_SERVERS", (1..=3).map(pid).collect::<anyhow::Result<Vec<_>>>()?.join(" "));
    command.args(["-s", "--durations=3"]).args(files.iter().map(|file| format!("test_{file}.py")));
    programs::spawn(&mut command).context("`scripts/install-tools` installs kazoo")
}

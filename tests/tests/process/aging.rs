//! A cluster that has lived: its state has been large, and its certificates near their end.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use cluster_tests::harness::{Cluster, Options, Server, wait_until};

use crate::Row;
use crate::maintenance::zabfs;
use crate::scene::Scene;
use crate::space::wait_for_text;

pub(crate) const TESTS: &[Row] = &[
    ("aging::the_state_takes_what_its_files_do_and_shrinks_without_them", (120, 120), state_size),
    ("aging::a_sole_server_keeps_no_archive_and_df_shows_its_state", (120, 120), sole_server),
    ("aging::the_status_warns_before_a_certificate_from_init_ends", (90, 90), certificates),
];

const LIMIT: Duration = Duration::from_secs(60);
const FILES: u64 = 12_000;
const FILE_BYTES: u64 = 4_096;
/// A state with less waste than this is not compacted.
const SLACK_BYTES: u64 = 32 << 20;

/// Waits until every server's state has bytes on its disk and in use for which `holds` is true.
fn wait_for_sizes(cluster: &Cluster, what: &str, holds: impl Fn(u64, u64) -> bool) -> anyhow::Result<()> {
    let check = || {
        let status: serde_json::Value =
            serde_json::from_str(&zabfs(cluster, &["status", "--json"], LIMIT)?.success()?)?;
        let sizes = status["state_sizes"].as_array().context("the status has no sizes")?;
        let is_right = |size: &serde_json::Value| {
            size["bytes"]
                .as_u64()
                .zip(size["used_bytes"].as_u64())
                .is_some_and(|(bytes, used)| holds(bytes, used))
        };
        ensure!(sizes.len() == 3 && sizes.iter().all(is_right), "{sizes:?}");
        Ok(())
    };
    Ok(wait_until(what, LIMIT, check)?)
}

fn state_size(scene: &Scene) -> anyhow::Result<()> {
    let cluster = scene.cluster_with(&Options { data: 0, ..Options::default() })?;
    scene.mount_with(&cluster, "a", "cache=full")?;
    let bytes = FILES * FILE_BYTES;
    let fill = format!(
        "head -c {bytes} /dev/urandom > source; mkdir a/d; split -b {FILE_BYTES} -a 4 source a/d/; cat a/.zabfs/sync"
    );
    scene.bash(60, &fill)?;
    wait_for_sizes(&cluster, "the files to take their size", |taken, used| {
        used > bytes && taken < bytes * 3 / 2
    })?;
    // One write to the local disk takes longer than a connection may be silent.
    let stalled = |call: &str, command: &str| {
        let (binary, dir) =
            (cluster_tests::programs::zabfs_binary()?, cluster.layout().dir().display().to_string());
        let delay = format!("-e trace={call} -e inject={call}:delay_enter=3500ms:when=2");
        anyhow::Ok(format!("strace -f -o /dev/null {delay} '{}' {command} --dir '{dir}'", binary.display()))
    };
    scene.bash(60, &stalled("pwrite64", "fsck --no-objects")?)?;
    scene.bash(60, "mv a/d/aaa? a/; rm -r a/d; cat a/.zabfs/sync")?;
    wait_for_sizes(&cluster, "every state to shrink", |taken, used| {
        used < bytes / 20 && taken <= 3 * used + SLACK_BYTES
    })?;

    cluster.kill_all_servers()?;
    cluster.start_all()?;
    let fresh = scene.mount(&cluster, "b")?;
    scene.bash(60, &format!("cat {}/aaa? | cmp - <(head -c {} source)", fresh.display(), 26 * FILE_BYTES))?;
    zabfs(&cluster, &["fsck", "--no-objects"], LIMIT)?.success().map(drop)
}

fn sole_server(scene: &Scene) -> anyhow::Result<()> {
    let cluster = scene.cluster_with(&Options { metadata: 1, data: 1, ..Options::default() })?;
    scene.mount_with(&cluster, "a", "cache=full")?;
    /// The segments of the log that are in use, and the spare ones. An archive would add as much as the files have.
    const LOG_BYTES: u64 = 5 * (16 << 20);
    let bytes = 2 * FILES * FILE_BYTES;
    let fill =
        format!("mkdir a/d; head -c {bytes} /dev/urandom | split -b 16000 -a 4 - a/d/; cat a/.zabfs/sync");
    scene.bash(60, &fill)?;
    let figure = |script: &str| anyhow::Ok(scene.bash(10, script)?.trim().parse::<u64>()?);
    let state_in_df = || figure("df -B1 --output=used a/.zabfs | tail -1");
    let directory = format!("du -sB1 '{}/metadata-1' | cut -f1", cluster.layout().dir().display());
    wait_until("the directory to take little more than the files", LIMIT, || {
        let (shown, taken) = (state_in_df()?, figure(&directory)?);
        ensure!(shown > bytes && taken < shown + LOG_BYTES, "df shows {shown} bytes, and du {taken}");
        Ok(())
    })?;
    scene.bash(60, "rm -r a/d; cat a/.zabfs/sync")?;
    cluster.kill_all_servers()?;
    cluster.start_all()?;
    Ok(wait_until("df to count the removed files as free", LIMIT, || {
        let shown = state_in_df()?;
        ensure!(shown < bytes / 10, "df shows {shown} bytes");
        Ok(())
    })?)
}

fn certificates(scene: &Scene) -> anyhow::Result<()> {
    let cluster = scene.cluster_with(&Options { data: 1, ..Options::default() })?;
    let follower = Server::metadata(cluster.leader(LIMIT)?.id % 3 + 1);
    let issue = |server: Server, role: &str, days: &str| {
        cluster.stop(server)?;
        let id = server.id.to_string();
        let dir = cluster.layout().dir().display().to_string();
        let binary = cluster_tests::programs::zabfs_binary()?;
        scene.bash(
            30,
            &format!("'{}' cert issue --dir '{dir}' --role {role} --id {id} --days {days}", binary.display()),
        )?;
        cluster.start(server)
    };
    issue(Server::data(1), "data", "89")?;
    issue(follower, "metadata", "30")?;
    wait_for_text(&cluster, "the certificate data-1 expires within 89 days", true)?;
    wait_for_text(&cluster, &format!("the certificate {} expires within 30 days", follower.name()), true)?;
    ensure!(zabfs(&cluster, &["status", "--check"], LIMIT)?.success().is_err(), "the check passes");
    issue(Server::data(1), "data", "91")?;
    issue(follower, "metadata", "3650")?;
    wait_for_text(&cluster, "expires within", false)
}

//! What `docs/operate/ERASURE.md` describes: the pytest files in `tests/cold`, and the commands for disks and machines.

use std::time::Duration;

use anyhow::{Context, ensure};
use cluster_tests::harness::{Cluster, CutDisk, Options, Settings, wait_until};
use cluster_tests::programs;

use crate::Row;
use crate::hosts::Site;
use crate::joining::{bootstrap, wait_until_grown};
use crate::maintenance::zabfs;
use crate::programs::tool;
use crate::scene::Scene;
use crate::second_day::{at, verify, write};

pub(crate) const TESTS: &[Row] = &[
    ("cold::files_convert_in_both_directions", (600, 1200), |scene| {
        run(scene, &layout(3, 2), "test_conversion.py", "")
    }),
    ("cold::programs_run_through_kills_and_a_power_cut", (600, 1200), programs_and_faults),
    ("cold::bad_blocks_on_many_disks_are_repaired", (300, 300), |scene| {
        run(scene, &layout(3, 2), "test_losses.py", "bad_blocks")
    }),
    ("cold::changes_that_do_not_fit_are_refused", (300, 300), |scene| space(scene, 3, "do_not_fit")),
    ("cold::a_store_is_taken_back_by_hand", (300, 300), |scene| space(scene, 6, "by_hand")),
    ("cold::a_given_up_disk_is_kept_while_files_are_lost", (300, 300), |scene| at(scene, given_up_disk)),
];

pub(crate) const LONG_TESTS: &[Row] = &[
    ("cold::one_writer_fills_a_coded_pool", (300, 300), |scene| space(scene, 3, "one_writer")),
    ("cold::a_restore_counts_coded_bytes", (300, 300), |scene| space(scene, 3, "a_restore_counts")),
    ("cold::cp_replaces_a_file_on_a_full_pool", (300, 300), |scene| space(scene, 3, "a_copy_onto")),
    ("cold::a_restore_undoes_a_failed_punch", (300, 300), |scene| space(scene, 3, "a_restore_undoes")),
    ("cold::a_full_pool_converts_and_deletes", (300, 300), |scene| {
        let mut options = layout(3, 2);
        options.settings.capacity = Some(256 << 20);
        run(scene, &options, "test_programs.py", "full_pool")
    }),
    ("cold::a_nearly_full_class_waits", (300, 300), |scene| {
        let mut options = layout(6, 1);
        options.settings.capacity = Some(256 << 20);
        run(scene, &options, "test_losses.py", "nearly_full")
    }),
    ("cold::loss_at_2_1_on_3_hosts", (300, 300), |scene| lose(scene, &layout(3, 1), "2+1 1")),
    ("cold::loss_at_4_2_on_3_hosts", (300, 300), |scene| lose(scene, &layout(3, 2), "4+2 1 2")),
    ("cold::loss_at_5_4_on_3_hosts", (300, 300), |scene| lose(scene, &layout(3, 3), "5+4 1 4 7 2")),
    ("cold::loss_at_5_3_on_4_hosts", (300, 300), |scene| lose(scene, &layout(4, 2), "5+3 1 5 2")),
    ("cold::loss_at_3_2_on_5_hosts", (300, 300), |scene| lose(scene, &layout(5, 1), "3+2 1 2")),
    ("cold::loss_at_4_2_on_6_hosts", (300, 300), |scene| lose(scene, &layout(6, 1), "4+2 1 2")),
    ("cold::below_k_fragments_reads_wait_or_fail", (300, 300), |scene| {
        run(scene, &layout(6, 1), "test_losses.py", "below_k")
    }),
    ("cold::lost_fragments_fail_fsck_and_restores", (300, 300), |scene| {
        run(scene, &layout(6, 1), "test_losses.py", "lost_fragments")
    }),
    ("cold::rot_and_old_disks_are_repaired", (300, 300), |scene| {
        run(scene, &layout(3, 2), "test_losses.py", "rot_and")
    }),
    ("cold::restored_metadata_keeps_stripes", (300, 300), |scene| {
        run(scene, &layout(3, 2), "test_losses.py", "a_restore")
    }),
    ("cold::a_clean_stop_reveals_a_rollback", (300, 300), |scene| {
        run(scene, &layout(3, 1), "test_losses.py", "clean_stop")
    }),
    ("cold::orphans_are_deleted", (300, 300), |scene| {
        run(scene, &layout(3, 2), "test_losses.py", "returning_holder")
    }),
    ("cold::disks_are_replaced_and_machines_leave", (400, 400), |scene| at(scene, machines)),
];

const LIMIT: Duration = Duration::from_secs(1800);
/// Sparse, for ten servers.
const DISK_BYTES: u64 = 12 << 30;

fn layout(hosts: u32, disks: u32) -> Options {
    let settings = Settings { hosts: Some(hosts), metrics_port: Some(9600), ..Settings::default() };
    Options { data: hosts * disks, settings, ..Options::default() }
}

/// Runs the tests of a file whose names contain `filter`.
fn run(scene: &Scene, options: &Options, file: &str, filter: &str) -> anyhow::Result<()> {
    pytest(scene, &*scene.cluster_with(options)?, (file, filter), &[])
}

/// Runs a test of `test_space.py` on six small stores.
fn space(scene: &Scene, hosts: u32, filter: &str) -> anyhow::Result<()> {
    let mut options = layout(hosts, 6 / hosts);
    options.settings.capacity = Some(1 << 30);
    run(scene, &options, "test_space.py", filter)
}

/// `case` is the code, and the servers that are lost.
fn lose(scene: &Scene, options: &Options, case: &str) -> anyhow::Result<()> {
    pytest(scene, &*scene.cluster_with(options)?, ("test_losses.py", "worst_allowed"), &[("CASE", case)])
}

fn pytest(
    scene: &Scene,
    cluster: &Cluster,
    (file, filter): (&str, &str),
    variables: &[(&str, &str)],
) -> anyhow::Result<()> {
    scene.mount_with(cluster, "b", "cache=full")?;
    let mut command = crate::gateways::pytest(scene, cluster)?;
    command
        .current_dir(programs::workspace().join("tests/cold"))
        .env("PYTHONPATH", "../zookeeper:../gateways");
    command.envs([
        ("AWS_EC2_METADATA_DISABLED", "true"),
        ("AWS_DEFAULT_REGION", "us-east-1"),
        ("no_proxy", "*"),
    ]);
    command.env("FSX", tool("fsx")?).envs(variables.iter().copied()).args(["-xs", file, "-k", filter]);
    let output = programs::run(&mut command, LIMIT)?;
    print!("{}", output.stdout);
    output.success().map(drop)
}

fn programs_and_faults(scene: &Scene) -> anyhow::Result<()> {
    let disk = CutDisk::create(scene.dir(), DISK_BYTES)?;
    let (mut power, cluster) = (disk.power_on()?, scene.stopped_cluster(&layout(3, 2))?);
    cluster.servers()?.into_iter().try_for_each(|server| disk.take_server(&cluster, server))?;
    std::fs::write(cluster.boot_id(), "before")?;
    cluster.start_all()?;
    pytest(
        scene,
        &cluster,
        ("test_programs.py", "before_the_cut"),
        &[("POWER_SWITCH", &disk.switch().to_string_lossy())],
    )?;
    cluster.abandon()?;
    power.off(&disk)?;
    power = disk.power_on()?;
    std::fs::write(cluster.boot_id(), "after")?;
    cluster.start_all().context("start the cluster after the cut")?;
    pytest(scene, &cluster, ("test_programs.py", "after_the_cut"), &[])?;
    cluster.down()?;
    power.off(&disk)
}

/// Codes the default pool of three servers, and waits until it has a stripe.
pub(crate) fn convert(cluster: &Cluster) -> anyhow::Result<()> {
    let run = |line: &str| zabfs(cluster, &Vec::from_iter(line.split(' ')), LIMIT)?.success();
    run("config set conversion_share 100%")?;
    run("pool set data erasure=2+1 compression=zstd cold_after=0")?;
    Ok(wait_until("the conversion", Duration::from_secs(240), || {
        let cold = serde_json::from_str::<serde_json::Value>(&run("pool show data --json")?)?["cold"].take();
        ensure!(cold["uncounted_groups"] == 0 && cold["coded"].as_u64() > Some(0), "{cold}");
        Ok(())
    })?)
}

fn machines(site: &Site<'_>) -> anyhow::Result<()> {
    let [node1, node2, node3, node4] =
        [site.boot("node1")?, site.boot("node2")?, site.boot("node3")?, site.boot("node4")?];
    for node in [&node1, &node2, &node3, &node4] {
        node.run("for disk in a b c; do mkdir $disk; mount -t tmpfs -o size=2G disk $disk; done")?;
    }
    let token = bootstrap(&node1)?;
    for node in [&node2, &node3] {
        node.serve(&format!("zabfs join {token} --disk a --disk b"))?;
    }
    wait_until_grown(&node1)?;
    node1
        .run("zabfs disk add a; mount -t zabfs node1:/ /mnt; zabfs pool set data erasure=4+2 cold_after=0")?;
    ["one", "two", "three"].iter().try_for_each(|name| write(&node1, name))?;
    let is_whole = "zabfs recovery wait; zabfs pool show data | grep 'of 1 more host, or of 2 more disks'";
    node1.wait("zabfs pool show data --json | grep '\"coded\": 15900000'")?;
    let fsx = format!("{} -f fsx.toml -N 300 /mnt/fsx", tool("fsx")?.display());
    node1.run(&format!(
        "echo 'flen = 2000000' >fsx.toml; (until [ -e stop ]; do {fsx} || touch failed; sleep 1; done; rm /mnt/fsx stop) >fsx.log 2>&1 &"
    ))?;

    node2.refuses("zabfs disk remove b", "erasure=3+2 fits")?;

    node2.run("zabfs data class 2 hdd; umount -l a; pkill -KILL -f '^[^ ]*zabfs data-server --id=2 '")?;
    node2.wait("zabfs disk list | grep '^2 .*missing'")?;
    node1.wait("zabfs data list | grep '^ *2 .*down'")?;
    node3.run("zabfs data out 2; zabfs disk replace b c; [ -z \"$(ls b)\" ]")?;
    node2.run("mount -t tmpfs -o size=2G disk a; zabfs disk replace a; zabfs data list | grep hdd")?;
    node1.run(is_whole)?;

    node4.serve(&format!("zabfs join {} --disk a", node1.run("zabfs token create")?))?;
    node1.run(is_whole)?;
    node3.refuses("zabfs leave", "could not place its cold data")?;
    node4.run("zabfs disk add b")?;
    node3.run("zabfs leave; [ -z \"$(ls a)\" ]")?;
    node1.run(&format!("touch stop; {is_whole}"))?;
    node1.wait("[ ! -e stop ]")?;
    node1.run("cat fsx.log; [ ! -e failed ]; zabfs fsck")?;
    verify(&node1)
}

fn given_up_disk(site: &Site<'_>) -> anyhow::Result<()> {
    let [node1, node2, node3] = [site.boot("node1")?, site.boot("node2")?, site.boot("node3")?];
    let token = bootstrap(&node1)?;
    for node in [&node2, &node3] {
        node.run("mkdir a b")?;
        node.serve(&format!("zabfs join {token} --disk a"))?;
    }
    wait_until_grown(&node1)?;
    node1.run(
        "zabfs pool set data erasure=2+1 cold_after=0; head -c 1M /dev/urandom >file; zabfs fs put file /",
    )?;
    node1.wait("zabfs pool show data --json | grep '\"coded\": 1048576'")?;
    for (node, id) in [(&node2, 2), (&node3, 3)] {
        node.run(&format!("mv a/data-{id} away; pkill -TERM -f '^[^ ]*zabfs data-server --id={id} '"))?;
    }
    node1.wait("zabfs pool show data | grep ^unavailable")?;
    node1.run("for id in 2 3; do zabfs data lost $id --yes-i-accept-data-loss; done")?;
    node1.wait("zabfs pool show data | grep ^lost")?;

    node3.run("mv away a/data-3; zabfs disk list 2>&1 | grep -e --take-back")?;
    for command in ["disk replace a b", "disk replace a b --dry-run", "disk remove a", "disk add a", "leave"]
    {
        node3.refuses(&format!("zabfs {command}"), "--take-back")?;
    }
    node3.run("zabfs disk add a --take-back")?;
    node1.wait("zabfs fs cat /file | cmp - file")?;

    // The stripe is readable now, and has no place for its missing fragment.
    node2.run("mv away a/data-2; zabfs disk remove a | grep 'is kept'; [ -d a/data-2/store ]").map(drop)
}

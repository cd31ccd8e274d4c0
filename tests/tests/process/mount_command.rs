//! `zabfs mount` as mount(8), systemd and terminals use it: generic options, remounts, process groups and SIGHUP.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use cluster_tests::harness::{
    Cluster, MountCall, Options, ProcessRef, Signal, is_mounted, spawn_logged, wait_until,
};
use cluster_tests::programs;

use crate::Row;
use crate::scene::{Scene, TestCluster};

pub(crate) const TESTS: &[Row] = &[
    ("mount_command::generic_options_and_remounts_take_effect", (120, 120), generic_options),
    ("mount_command::the_process_group_is_left_only_after_the_mount", (90, 90), process_group),
    ("mount_command::sighup_unmounts_unless_it_is_ignored", (90, 90), hangup),
];

const LIMIT: Duration = Duration::from_secs(60);
const HUP: Signal = Signal(libc::SIGHUP);

fn small_cluster(scene: &Scene) -> anyhow::Result<TestCluster> {
    scene.cluster_with(&Options { metadata: 1, data: 1, ..Options::default() })
}

/// The helper is called with the arguments that mount(8) gives it.
fn generic_options(scene: &Scene) -> anyhow::Result<()> {
    let cluster = small_cluster(scene)?;
    cluster.issue_client("reader", true)?;
    let mnt = scene.scratch("mnt")?;
    symlink(programs::zabfs_binary()?, scene.scratch("bin")?.join("zabfs"))?;
    let helper = programs::workspace().join("contrib/mount.fuse.zabfs");
    let prelude = format!(
        r#"PATH=$PWD/bin:$PATH
        helper() {{ '{}' cluster "$PWD/mnt" "$@"; }}
        has() {{ for option; do findmnt -no OPTIONS mnt | tr , '\n' | grep -x -- "$option"; done; }}
        fails() {{ message=$1; shift; if "$@" 2> error; then exit 1; fi; grep -- "$message" error; }}
        write() {{ dd if=/dev/zero of=mnt/file bs=64K count=4; }}
        set -x
        "#,
        helper.display()
    );
    let run = |script: &str| scene.bash(20, &format!("{prelude}{script}"));
    let mounted = run("fails \"'vers=4' is not known\" helper -o vers=4
        helper -s -o rw,sync,dirsync,lazytime,nosuid,default_permissions,comment=x,user=alice,vers=4,timeout=1m
        has rw sync lazytime nosuid");
    let name = mnt.display().to_string().trim_matches('/').replace('/', "-");
    let log_removed = fs::remove_file(format!("/var/log/zabfs-mount-{name}.log"));
    mounted?;
    log_removed.context("remove the mount's log")?;

    let mut file = File::create(mnt.join("synchronous"))?;
    for _ in 0..3 {
        file.write_all(&[7; 1 << 16])?;
        ensure_synced(&mnt).context("after a write on a sync mount")?;
    }
    run("fails 'open for writing' zabfs mount -o remount,ro mnt; has rw")?;
    drop(file);

    run("helper -o rw,nosuid,remount,user_id=0,group_id=0,default_permissions,allow_other
        if has sync; then exit 1; fi
        write
        zabfs mount -o remount,ro mnt
        has ro nosuid")?;
    ensure_synced(&mnt).context("after remount,ro")?;
    run("fails Read-only write; helper -o rw,remount; write; zabfs umount mnt")?;

    cluster.mount(&MountCall { options: Some("ro".to_owned()), ..MountCall::at(&mnt) })?;
    run("fails Read-only write
        fails Read-only touch mnt/.zabfs/locks/lock
        zabfs mount -o remount,rw mnt
        write
        zabfs umount mnt")?;

    cluster.mount(&MountCall { identity: "reader".to_owned(), ..MountCall::at(&mnt) })?;
    run("fails 'stays read-only' zabfs mount -o remount,rw mnt; has ro
        fails 'not the mountpoint of a zabfs' zabfs mount -o remount,ro bin")?;
    Ok(())
}

fn ensure_synced(mnt: &Path) -> anyhow::Result<()> {
    let waiting = fs::read_to_string(mnt.join(".zabfs/waiting"))?;
    ensure!(waiting.contains(" 0 placement groups not synced"), "{waiting}");
    Ok(())
}

/// An automounter lets only its own process group touch the mountpoint. The background process is held between mount(2)
/// and its detaching by the log line "mounted", which it writes to a full socket.
fn process_group(scene: &Scene) -> anyhow::Result<()> {
    let cluster = small_cluster(scene)?;
    let mnt = scene.scratch("mnt")?;
    let (mut reader, mut writer) = UnixStream::pair()?;
    writer.set_nonblocking(true)?;
    while writer.write(&[b'\n'; 4096]).is_ok() {}
    writer.set_nonblocking(false)?;
    let mut parent = cluster
        .command("mount", "client")
        .args(["--log", "fs_client::fuse::mount=info", "--log-file"])
        .args([scene.dir().join("mount.log"), mnt.clone()])
        .stderr(OwnedFd::from(writer))
        .spawn()?;
    wait_for_mount(&mnt)?;
    let parent_pid = i32::try_from(parent.id())?;
    let pids = fs::read_dir("/proc")?.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    let mut children = pids.filter(|pid| family(*pid).is_some_and(|[parent, ..]| parent == parent_pid));
    let child = children.next().and_then(ProcessRef::of).context("no background process")?;
    let group = |pid| family(pid).map(|[_, group, _]| group);
    let (of_child, of_caller) = (group(child.pid()), group(parent_pid));

    io::copy(&mut reader, &mut io::sink())?;
    ensure!(parent.wait()?.success(), "the mount failed");
    let session = family(child.pid()).map(|[.., session]| session);
    fs::write(mnt.join("file"), "x")?;
    child.signal(HUP)?;
    child.wait_gone(LIMIT)?;
    ensure!(of_child == of_caller, "it mounted in process group {of_child:?}, not in {of_caller:?}");
    ensure!(session == Some(child.pid()), "it stayed in session {session:?}");
    ensure!(!is_mounted(&mnt), "SIGHUP left a dead mount");
    Ok(())
}

/// The parent, process group and session of a process.
fn family(pid: i32) -> Option<[i32; 3]> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let mut fields = stat.rsplit_once(") ")?.1.split(' ').skip(1).map(|field| field.parse().ok());
    Some([fields.next()??, fields.next()??, fields.next()??])
}

fn wait_for_mount(mnt: &Path) -> anyhow::Result<()> {
    Ok(wait_until("the mount", LIMIT, || is_mounted(mnt).then_some(()).ok_or("it is not there"))?)
}

/// A foreground mount that env(1) starts with this disposition of SIGHUP.
fn foreground_mount(
    cluster: &Cluster,
    mnt: &Path,
    disposition: &str,
    log: &str,
) -> anyhow::Result<ProcessRef> {
    let mount = cluster.command("mount", "client");
    let mut command = Command::new("env");
    command.arg(disposition).arg(mount.get_program()).args(mount.get_args()).arg("--foreground").arg(mnt);
    let process = spawn_logged(&mut command, Path::new(log))?;
    wait_for_mount(mnt).map(|()| process)
}

fn hangup(scene: &Scene) -> anyhow::Result<()> {
    let cluster = small_cluster(scene)?;
    let mnt = scene.scratch("mnt")?;
    // Writes to /dev/full fail, like those to a terminal that has hung up.
    let process = foreground_mount(&cluster, &mnt, "--default-signal=HUP", "/dev/full")?;
    fs::write(mnt.join("file"), [7; 1 << 16])?;
    process.signal(HUP)?;
    process.wait_gone(LIMIT)?;
    ensure!(!is_mounted(&mnt), "SIGHUP left a dead mount");

    let process = foreground_mount(&cluster, &mnt, "--ignore-signal=HUP", "/dev/null")?;
    process.signal(HUP)?;
    ensure!(fs::read(mnt.join("file"))? == [7; 1 << 16], "the file changed");
    ensure!(is_mounted(&mnt) && process.is_alive(), "an ignored SIGHUP ended the mount");
    process.stop(LIMIT)
}

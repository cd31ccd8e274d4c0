//! Makes systemd unmount a mount after its users have stopped, and before the network and the mount process do.
//!
//! systemd takes `fuse.zabfs` for a local file system unless the mount has the option `_netdev`. The kernel does not know that
//! option: mount(8) keeps it in libmount's table of user-space options, and so does this module.

use fs_client::fuse::mountinfo::{MountInfo, top_at};
use rustix::fs::{FlockOperation, Mode, OFlags, flock};
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Set by the helpers of mount(8).
pub(crate) const BY_MOUNT: &str = "ZABFS_RUN_BY_MOUNT";

const TABLE: &str = "/run/mount/utab";

/// Makes the table's lock file, ahead of the mount. systemd needs a moment to begin watching a new one.
pub(crate) fn prepare(mountpoint: &Path) {
    unmark(mountpoint);
}

/// Gives a new mount the option `_netdev`. Only root can.
pub(crate) fn mark(mountpoint: &Path) {
    let Ok((mountpoint, Some(mount))) = top(mountpoint) else { return };
    let mountpoint = mountpoint.as_path();
    let (source, target) = (mangle(mount.source.as_bytes()), mangle(mountpoint.as_os_str().as_bytes()));
    let line = [b"SRC=", &source[..], b" TARGET=", &target, b" ROOT=/ OPTS=_netdev\n"].concat();
    if rustix::process::geteuid().is_root()
        && let Err(error) = replace(Path::new(TABLE), mountpoint, &line)
    {
        tracing::warn!(
            "cannot add _netdev to {TABLE}: {error}; at a shutdown the network may stop before the mount"
        );
    }
}

/// The mount is gone. A line that stays does no harm.
pub(crate) fn unmark(mountpoint: &Path) {
    if let Ok((mountpoint, None)) = top(mountpoint) {
        let _ = replace(Path::new(TABLE), &mountpoint, b"");
    }
}

/// The path as the kernel lists it, and what is mounted there. No mount is asked.
fn top(mountpoint: &Path) -> anyhow::Result<(PathBuf, Option<MountInfo>)> {
    let mut path = super::resolve(mountpoint)?;
    if top_at(&path)?.is_none()
        && let Ok(target) = path.read_link()
    {
        path = super::resolve(&path.with_file_name(target))?;
    }
    let mount = top_at(&path)?;
    Ok((path, mount))
}

/// As in fstab(5).
fn mangle(field: &[u8]) -> Vec<u8> {
    let byte = |byte: &u8| {
        if b" \t\n\\".contains(byte) { format!("\\{byte:03o}").into_bytes() } else { vec![*byte] }
    };
    field.iter().flat_map(byte).collect()
}

/// Replaces the lines of a mountpoint, under libmount's lock. systemd reads the table when that is closed.
fn replace(table: &Path, mountpoint: &Path, line: &[u8]) -> io::Result<()> {
    table.parent().map_or(Ok(()), std::fs::create_dir_all)?;
    // libmount watches for the close of a descriptor that cannot write.
    let flags = OFlags::RDONLY | OFlags::CREATE | OFlags::CLOEXEC;
    let lock = rustix::fs::open(table.with_extension("lock"), flags, Mode::RUSR | Mode::WUSR)?;
    flock(&lock, FlockOperation::LockExclusive)?;
    let old = match std::fs::read(table) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        read => read?,
    };
    let target = [b"TARGET=", &mangle(mountpoint.as_os_str().as_bytes())[..]].concat();
    let is_other = |line: &&[u8]| !line.split(u8::is_ascii_whitespace).any(|field| field == target);
    let new = old
        .split_inclusive(|byte| *byte == b'\n')
        .filter(is_other)
        .chain([line])
        .collect::<Vec<_>>()
        .concat();
    if new != old {
        let next = table.with_extension("zabfs");
        std::fs::write(&next, new)?;
        std::fs::set_permissions(&next, PermissionsExt::from_mode(0o644))?;
        std::fs::rename(next, table)?;
        // What libmount watches from util-linux 2.40 on.
        File::create(table.with_extension("event"))?;
    }
    Ok(())
}

/// What runs a mount process in a unit of its own, which a shutdown does not stop. In the unit of whoever has mounted, it
/// would get SIGTERM while services still write. Nothing without systemd, and in the unit of the mount itself.
pub(crate) fn own_unit() -> Vec<OsString> {
    const SCOPE: [&str; 7] = [
        "systemd-run",
        "--scope",
        "--quiet",
        "--collect",
        "--description=zabfs mount",
        "--property=DefaultDependencies=no",
        "--",
    ];
    let is_mount_unit = |groups: String| groups.lines().any(|group| group.ends_with(".mount"));
    let works = || {
        let mut trial = Command::new(SCOPE[0]);
        trial
            .args(&SCOPE[1..])
            .arg("true")
            .stderr(Stdio::null())
            .status()
            .is_ok_and(|status| status.success())
    };
    let is_needed = rustix::process::geteuid().is_root()
        && admin::has_systemd()
        && !std::fs::read_to_string("/proc/self/cgroup").is_ok_and(is_mount_unit);
    if is_needed && works() { SCOPE.map(OsString::from).into() } else { Vec::new() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_lines_of_the_mountpoint_are_replaced() -> io::Result<()> {
        let directory = tempfile::tempdir()?;
        let (table, other) = (directory.path().join("utab"), "SRC=x TARGET=/a ROOT=/ OPTS=user=b\n");
        std::fs::write(&table, format!("SRC=old TARGET=/a\\040b ROOT=/ OPTS=_netdev\n{other}"))?;
        replace(&table, Path::new("/a b"), b"new\n")?;
        assert_eq!(std::fs::read_to_string(&table)?, format!("{other}new\n"));
        Ok(())
    }

    #[test]
    fn a_change_of_the_table_wakes_those_who_watch_it_like_libmount() -> io::Result<()> {
        use rustix::fs::inotify;
        let directory = tempfile::tempdir()?;
        let table = directory.path().join("utab");
        replace(&table, Path::new("/a"), b"")?;
        let events = inotify::init(inotify::CreateFlags::NONBLOCK)?;
        inotify::add_watch(&events, table.with_extension("lock"), inotify::WatchFlags::CLOSE_NOWRITE)?;
        replace(&table, Path::new("/a"), b"SRC=x TARGET=/a ROOT=/ OPTS=_netdev\n")?;
        assert!(rustix::io::read(&events, &mut [0; 256])? > 0);
        Ok(())
    }
}

//! Looks at mounts, binds and detaches them. No call here waits for a mount's process or servers.

use fs_client::fuse::mountinfo::{self, MountInfo};
use rustix::mount::{MountFlags, UnmountFlags, mount_bind, mount_remount, unmount};
use std::io;
use std::path::Path;

/// A file system's major and minor number. Its bind mounts have the same.
pub(crate) type Device = (u32, u32);

/// The device of the topmost mount at `path`, if that is one of zabfs. It may be dead.
pub(crate) fn zabfs_at(path: &Path) -> io::Result<Option<Device>> {
    Ok(mountinfo::top_at(path)?.filter(MountInfo::is_zabfs).map(|mount| (mount.major, mount.minor)))
}

/// Detaches every mount of zabfs at `path`. Open files keep working.
pub(crate) fn detach(path: &Path) -> io::Result<()> {
    while zabfs_at(path)?.is_some() {
        unmount(path, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)?;
    }
    Ok(())
}

pub(crate) fn bind(source: &Path, target: &Path) -> io::Result<()> {
    Ok(mount_bind(source, target)?)
}

/// Binds `source` read-only.
///
/// A mount propagates to the host with the flags that it is made with, and a remount does not propagate. So the read-only
/// mount is made at the empty directory `scratch`, and bound from there.
pub(crate) fn bind_read_only(
    source: &Path,
    is_noexec: bool,
    scratch: &Path,
    target: &Path,
) -> io::Result<()> {
    let mut flags = MountFlags::BIND | MountFlags::RDONLY | MountFlags::NOSUID | MountFlags::NODEV;
    flags.set(MountFlags::NOEXEC, is_noexec);
    detach(scratch)?;
    mount_bind(source, scratch)?;
    let bound = mount_remount(scratch, flags, "").and_then(|()| mount_bind(scratch, target));
    detach(scratch)?;
    Ok(bound?)
}

//! The descriptors, mappings and working directories of processes.
//!
//! Reading them can block on a process that waits for the mount, so it is done on threads that serve no requests.

use super::Device;
use super::caller::{Caller, is_gone};
use crate::fuse::mountinfo;
use protocol::InodeId;
use rustix::fd::AsFd;
use rustix::fs::{AtFlags, CWD, Mode, OFlags, StatxFlags, openat, statx};
use std::collections::BTreeSet;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

/// Every process.
pub(crate) fn all() -> Vec<u32> {
    numbered_entries("/proc".as_ref())
}

/// The threads of a process.
pub(crate) fn threads(pid: u32) -> Vec<u32> {
    numbered_entries(&Caller::of(pid).path("task"))
}

/// The process's descriptors of files on `device`.
pub(crate) fn descriptors(pid: u32, device: Device) -> Vec<(u32, InodeId)> {
    let directory = Caller::of(pid).path("fd");
    let with_inode = |fd: u32| Some((fd, inode_on(device, CWD, directory.join(fd.to_string()))?));
    numbered_entries(&directory).into_iter().filter_map(with_inode).collect()
}

/// The inodes on `device` that any process has a descriptor of, works in, or sees as a bind mount.
pub(crate) fn inodes_in_use(device: Device) -> BTreeSet<InodeId> {
    let (mut inodes, mut namespaces) = (BTreeSet::new(), BTreeSet::new());
    for pid in all() {
        inodes.extend(descriptors(pid, device).into_iter().map(|(_, inode)| inode));
        inodes.extend(inode_on(device, CWD, Caller::of(pid).path("cwd")));
        // A process sees only the mounts below its root, and a kernel thread none.
        let root = statx(CWD, Caller::of(pid).path("root"), AtFlags::STATX_DONT_SYNC, StatxFlags::INO).ok();
        let root = root.map(|root| (root.stx_dev_major, root.stx_dev_minor, root.stx_ino));
        if root.is_some()
            && namespaces.insert((std::fs::read_link(Caller::of(pid).path("ns/mnt")).ok(), root))
        {
            let table = std::fs::read(Caller::of(pid).path("mountinfo")).unwrap_or_default();
            for mountpoint in mountinfo::bind_mounts(&table, device) {
                let mut path = std::ffi::OsString::from(Caller::of(pid).path("root"));
                path.push(mountpoint);
                inodes.extend(inode_on(device, CWD, path));
            }
        }
    }
    inodes
}

/// An `O_PATH` descriptor of a file, through any process that has one.
pub(crate) fn refer_through_any(inode: InodeId, device: Device) -> Option<OwnedFd> {
    let is_it = |file: &OwnedFd| inode_on(device, file, "") == Some(inode);
    all().into_iter().filter_map(|pid| refer_through(pid, inode, device)).find(is_it)
}

/// The same through one process.
pub(crate) fn refer_through(pid: u32, inode: InodeId, device: Device) -> Option<OwnedFd> {
    let (fd, _) = descriptors(pid, device).into_iter().find(|(_, open)| *open == inode)?;
    openat(CWD, Caller::of(pid).path(&format!("fd/{fd}")), OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok()
}

/// An `O_PATH` descriptor of a directory on `device` that the thread works in, or has a descriptor of.
pub(crate) fn directory_of(thread: u32, device: Device) -> Option<OwnedFd> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let open = descriptors(thread, device).into_iter().map(|(fd, _)| format!("fd/{fd}"));
    let links =
        ["cwd", "root"].map(String::from).into_iter().chain(open).map(|link| Caller::of(thread).path(&link));
    links
        .filter(|link| inode_on(device, CWD, link).is_some())
        .find_map(|link| openat(CWD, link, flags, Mode::empty()).ok())
}

/// Whether this process may not follow the descriptors of another.
pub(crate) fn is_hidden(pid: u32) -> bool {
    let link = std::fs::read_link(Caller::of(pid).path("cwd"));
    link.is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied)
}

/// Whether this process may list the descriptors of another.
pub(crate) fn shows_descriptors(pid: u32) -> bool {
    rustix::fs::access(Caller::of(pid).path("fd"), rustix::fs::Access::READ_OK).is_ok()
}

/// Files on `device` that the process maps with `MAP_SHARED`; none if it is gone, `None` if it cannot be seen.
pub(crate) fn shared_mappings(pid: u32, device: Device) -> Option<BTreeSet<InodeId>> {
    match std::fs::read(Caller::of(pid).path("maps")) {
        Ok(maps) => Some(parse_shared_mappings(&String::from_utf8_lossy(&maps), device)),
        Err(_) => is_gone(pid).then(BTreeSet::new),
    }
}

/// Whether the thread's process is known to have no mapping of the file.
pub(crate) fn lacks_mapping(thread: u32, inode: InodeId, device: Device) -> bool {
    let maps = std::fs::read(Caller::of(thread).path("maps"));
    maps.is_ok_and(|maps| {
        parse_mappings(&String::from_utf8_lossy(&maps), device).all(|(mapped, _)| mapped != inode)
    })
}

fn numbered_entries(directory: &Path) -> Vec<u32> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect()
}

/// From the kernel's memory: no file system is asked.
pub(crate) fn inode_on(
    device: Device,
    directory: impl AsFd,
    path: impl rustix::path::Arg,
) -> Option<InodeId> {
    let flags = AtFlags::STATX_DONT_SYNC | AtFlags::EMPTY_PATH;
    let found = statx(directory, path, flags, StatxFlags::INO).ok()?;
    ((found.stx_dev_major, found.stx_dev_minor) == device).then_some(InodeId(found.stx_ino))
}

fn parse_shared_mappings(maps: &str, device: Device) -> BTreeSet<InodeId> {
    parse_mappings(maps, device).filter(|(_, is_shared)| *is_shared).map(|(inode, _)| inode).collect()
}

/// proc_pid_maps(5): `address permissions offset major:minor inode path`. Gives each file, and whether it is shared.
fn parse_mappings(maps: &str, (major, minor): Device) -> impl Iterator<Item = (InodeId, bool)> {
    let device = format!("{major:02x}:{minor:02x}");
    maps.lines().filter_map(move |line| match line.split_whitespace().take(5).collect::<Vec<_>>()[..] {
        [_, permissions, _, on, inode] if on == device => {
            Some((InodeId(inode.parse().ok()?), permissions.ends_with('s')))
        }
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::fd::AsRawFd;
    use std::os::unix::fs::MetadataExt;

    #[test]
    fn only_shared_mappings_of_the_device_count() {
        let maps = "7f00-7f01 rw-s 00000000 00:2f 17    /mnt/a b\n7f01-7f02 r--s 00000000 00:2f 18 /mnt/c\n\
                    7f02-7f03 r-xp 00000000 00:2f 19 /mnt/lib.so\n7f03-7f04 rw-s 00000000 fe:00 20 /d\n7f04-7f05 rw-p\n";
        assert_eq!(parse_shared_mappings(maps, (0, 47)), BTreeSet::from([InodeId(17), InodeId(18)]));
    }

    #[test]
    fn descriptors_and_mappings_of_this_process_are_found() {
        let file = tempfile::tempfile().unwrap();
        let metadata = file.metadata().unwrap();
        let device = (rustix::fs::major(metadata.dev()), rustix::fs::minor(metadata.dev()));
        let own = std::process::id();
        assert!(descriptors(own, device).contains(&(file.as_raw_fd() as u32, InodeId(metadata.ino()))));
        assert!(all().contains(&own));
        assert_eq!(shared_mappings(u32::MAX, device), Some(BTreeSet::new()), "it is gone");
        assert_eq!(shared_mappings(0, device), None, "it is in another pid namespace");
        assert!(lacks_mapping(own, InodeId(metadata.ino()), device) && !lacks_mapping(0, InodeId(1), device));
        assert_eq!(crate::callers::rights::is_administrator(0), None);
    }
}

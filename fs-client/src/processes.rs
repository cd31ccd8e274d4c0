//! What `/proc` says about the mount's callers: their descriptors, mappings and privileges.
//!
//! Reading descriptors and mappings can block on a process that waits for the mount, so it is done on threads that serve no
//! requests. A process in another pid namespace has the pid 0 and cannot be seen.

use crate::fuse::mountinfo;
use protocol::{Attr, InodeId};
use rustix::fd::AsFd;
use rustix::fs::{AtFlags, CWD, Mode, OFlags, Statx, StatxFlags, openat, statx};
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
use std::collections::BTreeSet;
use std::io;
use std::ops::RangeInclusive;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::path::Path;
use std::time::{Duration, Instant};

/// Major and minor number of a mount.
pub(crate) type Device = (u32, u32);

/// `_IOR('z', 1, __u64)`: the mount answers with the number of the descriptor's handle.
pub(crate) const HANDLE_IOCTL: u32 = 0x8008_7a01;

/// An extended attribute that no file has. The kernel checks no permission for its namespace, so it asks for no attributes.
pub const KNOCK: &str = "system.zabfs.knock";

/// Every process.
pub(crate) fn all() -> Vec<u32> {
    numbered_entries("/proc")
}

/// The threads of a process.
pub(crate) fn threads(pid: u32) -> Vec<u32> {
    numbered_entries(&format!("/proc/{pid}/task"))
}

/// The process's descriptors of files on `device`.
pub(crate) fn descriptors(pid: u32, device: Device) -> Vec<(u32, InodeId)> {
    let directory = format!("/proc/{pid}/fd");
    let with_inode = |fd: u32| Some((fd, inode_on(device, CWD, format!("{directory}/{fd}"))?));
    numbered_entries(&directory).into_iter().filter_map(with_inode).collect()
}

/// The inodes on `device` that any process has a descriptor of, works in, or sees as a bind mount.
pub(crate) fn inodes_in_use(device: Device) -> BTreeSet<InodeId> {
    let (mut inodes, mut namespaces) = (BTreeSet::new(), BTreeSet::new());
    for pid in all() {
        inodes.extend(descriptors(pid, device).into_iter().map(|(_, inode)| inode));
        inodes.extend(inode_on(device, CWD, format!("/proc/{pid}/cwd")));
        // A process sees only the mounts below its root, and a kernel thread none.
        let root = statx(CWD, format!("/proc/{pid}/root"), AtFlags::STATX_DONT_SYNC, StatxFlags::INO).ok();
        let root = root.map(|root| (root.stx_dev_major, root.stx_dev_minor, root.stx_ino));
        if root.is_some() && namespaces.insert((std::fs::read_link(format!("/proc/{pid}/ns/mnt")).ok(), root))
        {
            for mountpoint in mountinfo::bind_mounts(pid, device) {
                let mut path = std::ffi::OsString::from(format!("/proc/{pid}/root"));
                path.push(mountpoint);
                inodes.extend(inode_on(device, CWD, path));
            }
        }
    }
    inodes
}

/// Has the kernel look up each directory of `path` below the mount on `device`. It follows no link and enters no other mount.
pub(crate) fn look_up(mountpoint: &Path, device: Device, path: &[u8]) -> Option<OwnedFd> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let mut directory = openat(CWD, mountpoint, flags, Mode::empty()).ok()?;
    for name in path.split(|byte| *byte == b'/').filter(|name| !name.is_empty()) {
        inode_on(device, &directory, "")?;
        directory = openat(&directory, name, flags, Mode::empty()).ok()?;
    }
    Some(directory)
}

/// An `O_PATH` descriptor of what has this path below the mount, if that is `inode`.
pub(crate) fn refer_by_path(
    mountpoint: &Path,
    device: Device,
    path: &[u8],
    inode: InodeId,
) -> Option<OwnedFd> {
    let (parent, name) =
        path.split_at(path.iter().rposition(|byte| *byte == b'/').map_or(0, |slash| slash + 1));
    let mut file = look_up(mountpoint, device, parent)?;
    if !name.is_empty() {
        inode_on(device, &file, "")?;
        file = openat(&file, name, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty()).ok()?;
    }
    (inode_on(device, &file, "") == Some(inode)).then_some(file)
}

/// An `O_PATH` descriptor of a file of the mount on `device`: through one that `reader` has, or else by its file handle,
/// which takes root.
pub(crate) fn refer_to(
    inode: InodeId,
    reader: u32,
    (mountpoint, device): (&Path, Device),
) -> Option<OwnedFd> {
    refer_through(reader, inode, device)
        .or_else(|| inode_on(device, CWD, mountpoint).and_then(|_| open_by_number(mountpoint, inode)))
        .filter(|file| inode_on(device, file, "") == Some(inode))
}

/// The same through any process that has a descriptor.
pub(crate) fn refer_through_any(inode: InodeId, device: Device) -> Option<OwnedFd> {
    let is_it = |file: &OwnedFd| inode_on(device, file, "") == Some(inode);
    all().into_iter().filter_map(|pid| refer_through(pid, inode, device)).find(is_it)
}

/// The topmost directory on `device` above one that the thread works in, or has a descriptor of.
pub(crate) fn root_above(thread: u32, device: Device) -> Option<OwnedFd> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let open = descriptors(thread, device).into_iter().map(|(fd, _)| format!("fd/{fd}"));
    let links = ["cwd", "root"]
        .map(String::from)
        .into_iter()
        .chain(open)
        .map(|link| format!("/proc/{thread}/{link}"));
    let mut directory = links
        .filter(|link| inode_on(device, CWD, link).is_some())
        .find_map(|link| openat(CWD, link, flags, Mode::empty()).ok())?;
    loop {
        let (inode, parent) =
            (inode_on(device, &directory, "")?, openat(&directory, "..", flags, Mode::empty()).ok()?);
        if inode_on(device, &parent, "").is_none_or(|above| above == inode) {
            return Some(directory);
        }
        directory = parent;
    }
}

fn refer_through(pid: u32, inode: InodeId, device: Device) -> Option<OwnedFd> {
    let (fd, _) = descriptors(pid, device).into_iter().find(|(_, open)| *open == inode)?;
    openat(CWD, format!("/proc/{pid}/fd/{fd}"), OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok()
}

/// Has the kernel take the file's lock and send the mount a REMOVEXATTR of [`KNOCK`]. False if it refuses before that.
pub(crate) fn knock(file: OwnedFd) -> bool {
    rustix::fs::removexattr(format!("/proc/thread-self/fd/{}", file.as_raw_fd()), KNOCK)
        == Err(rustix::io::Errno::NODATA)
}

/// Whether this process may not follow the descriptors of another.
pub(crate) fn is_hidden(pid: u32) -> bool {
    let link = std::fs::read_link(format!("/proc/{pid}/cwd"));
    link.is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied)
}

/// Whether this process may open files by their handles: it has `CAP_DAC_READ_SEARCH` outside any user namespace.
pub(crate) fn opens_by_handle() -> bool {
    const DAC_READ_SEARCH: u64 = 1 << 2;
    let read = |name: &str| std::fs::read_to_string(format!("/proc/self/{name}")).unwrap_or_default();
    let effective = |line: &str| u64::from_str_radix(line.strip_prefix("CapEff:")?.trim(), 16).ok();
    read("status").lines().find_map(effective).is_some_and(|set| set & DAC_READ_SEARCH != 0)
        && read("uid_map").split_whitespace().eq(["0", "0", "4294967295"])
}

/// Whether this process may list the descriptors of another.
pub(crate) fn shows_descriptors(pid: u32) -> bool {
    rustix::fs::access(format!("/proc/{pid}/fd"), rustix::fs::Access::READ_OK).is_ok()
}

fn open_by_number(mountpoint: &Path, inode: InodeId) -> Option<OwnedFd> {
    // A `struct file_handle` of FUSE: its length, its type, the two halves of the node id, and the generation.
    let handle: [u32; 5] = [12, 0x81, (inode.0 >> 32) as u32, inode.0 as u32, 0];
    let mount = openat(CWD, mountpoint, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty()).ok()?;
    #[allow(unsafe_code, reason = "open_by_handle_at(2) has no safe wrapper in our dependencies")]
    // SAFETY: the handle is as long as it says, and a result that is not negative is a new descriptor.
    unsafe {
        let flags = libc::O_PATH | libc::O_CLOEXEC;
        let file = libc::syscall(libc::SYS_open_by_handle_at, mount.as_raw_fd(), handle.as_ptr(), flags);
        (file >= 0).then(|| OwnedFd::from_raw_fd(file as i32))
    }
}

/// Has the kernel ask for a file's size, unless it believes one that is `wanted`. Returns what it believes when that holds, or
/// it has asked in vain, or after `patience`.
pub(crate) fn correct_size(file: OwnedFd, wanted: &RangeInclusive<u64>, patience: Duration) -> Option<u64> {
    correct(file, |stat| wanted.contains(&stat.stx_size), patience).map(|stat| stat.stx_size)
}

/// The same for the mode and the owners. Returns whether the kernel has them.
pub(crate) fn correct_permissions(file: OwnedFd, attr: &Attr, patience: Duration) -> Option<bool> {
    let is_current = |stat: &Statx| {
        // A user namespace may show other owners.
        let has_owners = (stat.stx_uid, stat.stx_gid) == (attr.uid, attr.gid)
            || (stat.stx_ctime.tv_sec, stat.stx_ctime.tv_nsec)
                == (attr.ctime.seconds, attr.ctime.nanoseconds);
        (u32::from(stat.stx_mode) ^ attr.mode) & 0o7777 == 0 && has_owners
    };
    correct(file, is_current, patience).map(|stat| is_current(&stat))
}

fn correct(file: OwnedFd, is_wanted: impl Fn(&Statx) -> bool, patience: Duration) -> Option<Statx> {
    let (deadline, stat) = (Instant::now() + patience, kernel_stat(&file, false)?);
    if is_wanted(&stat) {
        return Some(stat);
    }
    // The kernel takes the size, and then waits for the pages of a READ.
    let copy = file.try_clone().ok()?;
    let asking = std::thread::Builder::new()
        .spawn(move || crate::threads::watched(|| kernel_stat(&copy, true)))
        .ok()?;
    loop {
        std::thread::sleep(Duration::from_micros(100));
        let is_over = asking.is_finished() || Instant::now() >= deadline;
        let stat = kernel_stat(&file, false)?;
        if is_over || is_wanted(&stat) {
            return Some(stat);
        }
    }
}

/// The attributes that the kernel has for a file; with `ask`, after a GETATTR.
fn kernel_stat(file: &OwnedFd, ask: bool) -> Option<Statx> {
    let sync = if ask { AtFlags::STATX_FORCE_SYNC } else { AtFlags::STATX_DONT_SYNC };
    statx(file, "", AtFlags::EMPTY_PATH | sync, StatxFlags::BASIC_STATS).ok()
}

/// The system call that a thread waits in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Intent {
    /// sync(2).
    SyncAll,
    /// `sendfile`, `splice` or `copy_file_range`.
    Transfer,
    /// The thread has not gone to sleep yet, so the kernel does not tell.
    Running,
    /// It may be any, even one of these under another architecture's number.
    Unknown,
}

/// This does not block while the thread waits for the mount.
pub(crate) fn intent(thread: u32) -> Intent {
    // For other users the kernel would log a refused attempt to trace.
    let is_root = rustix::process::geteuid().is_root();
    let call = is_root.then(|| std::fs::read_to_string(format!("/proc/{thread}/syscall")).ok()).flatten();
    call.map_or(Intent::Unknown, |call| parse_intent(&call))
}

/// proc_pid_syscall(5): the call's number comes first.
fn parse_intent(call: &str) -> Intent {
    let first = call.split_whitespace().next().unwrap_or_default();
    match first.parse::<libc::c_long>() {
        Ok(libc::SYS_sync) => Intent::SyncAll,
        Ok(libc::SYS_splice | libc::SYS_copy_file_range) => Intent::Transfer,
        #[cfg(target_arch = "x86_64")]
        Ok(libc::SYS_sendfile) => Intent::Transfer,
        // `sendfile`, which not every libc crate names there.
        #[cfg(target_arch = "aarch64")]
        Ok(71) => Intent::Transfer,
        _ if first == "running" => Intent::Running,
        _ => Intent::Unknown,
    }
}

/// Asks the mount on `device` which handle a descriptor of another process is. `None` without the right to trace the process.
pub(crate) fn handle_of(pid: u32, fd: u32, device: Device) -> Option<u64> {
    let process = Pid::from_raw(crate::os::process_of(pid) as i32)?;
    let process = pidfd_open(process, PidfdFlags::empty()).ok()?;
    let copy = pidfd_getfd(process, fd as i32, PidfdGetfdFlags::empty()).ok()?;
    // The process may have put another file under this number since.
    let handle = inode_on(device, &copy, "").and_then(|_| {
        let mut handle = [0_u8; 8];
        #[allow(unsafe_code, reason = "ioctl(2) has no safe wrapper in our dependencies")]
        // SAFETY: the descriptor is one of our mount, which writes 8 bytes for this command.
        let status = unsafe { libc::ioctl(copy.as_raw_fd(), HANDLE_IOCTL as _, handle.as_mut_ptr()) };
        (status == 0).then(|| u64::from_le_bytes(handle))
    });
    // Closing may wait for the inode's lock, which the process holds until it has the answer that depends on this one.
    let _ = std::thread::Builder::new().spawn(move || drop(copy));
    handle
}

/// Files on `device` that the process maps with `MAP_SHARED`; none if it is gone, `None` if it cannot be seen.
pub(crate) fn shared_mappings(pid: u32, device: Device) -> Option<BTreeSet<InodeId>> {
    match std::fs::read(format!("/proc/{pid}/maps")) {
        Ok(maps) => Some(parse_shared_mappings(&String::from_utf8_lossy(&maps), device)),
        Err(error) if pid != 0 && error.kind() != io::ErrorKind::PermissionDenied => Some(BTreeSet::new()),
        Err(_) => None,
    }
}

/// Whether the thread's process is known to have no mapping of the file.
pub(crate) fn lacks_mapping(thread: u32, inode: InodeId, device: Device) -> bool {
    let maps = std::fs::read(format!("/proc/{thread}/maps"));
    maps.is_ok_and(|maps| {
        parse_mappings(&String::from_utf8_lossy(&maps), device).all(|(mapped, _)| mapped != inode)
    })
}

/// Whether the thread has `CAP_SYS_ADMIN` in this process's user namespace; `None` if it cannot be seen.
pub(crate) fn is_administrator(thread: u32) -> Option<bool> {
    const CAP_SYS_ADMIN: u64 = 1 << 21;
    has_capability(thread, CAP_SYS_ADMIN)
}

/// Likewise for `CAP_FSETID`, with which a write leaves setuid and setgid alone.
pub(crate) fn keeps_set_id(thread: u32) -> Option<bool> {
    const CAP_FSETID: u64 = 1 << 4;
    has_capability(thread, CAP_FSETID)
}

/// Likewise for `CAP_LINUX_IMMUTABLE`, and `None` as for [`rights_of`].
pub(crate) fn may_change_flags(thread: u32, uid: u32) -> Option<bool> {
    const CAP_LINUX_IMMUTABLE: u64 = 1 << 9;
    rights_of(thread, uid, uid).and_then(|_| has_capability(thread, CAP_LINUX_IMMUTABLE))
}

fn has_capability(thread: u32, capability: u64) -> Option<bool> {
    let effective = u64::from_str_radix(&crate::os::status_field(thread, "CapEff:")?, 16).ok()?;
    // Readable by everyone, unlike the link to the namespace itself.
    let users = |pid: &str| std::fs::read(format!("/proc/{pid}/uid_map")).ok();
    Some(effective & capability != 0 && users(&thread.to_string()) == users("self"))
}

/// What a FUSE request does not say about its caller.
pub(crate) struct Rights {
    pub(crate) groups: Vec<u32>,
    pub(crate) capabilities: u64,
    /// It is in another user namespace, so its capabilities depend on the owner.
    pub(crate) is_confined: bool,
}

/// Those of a thread for a file of `owner`. `None` if it cannot be seen, or acts as another user than `uid`, as below overlayfs.
pub(crate) fn rights_of(thread: u32, uid: u32, owner: u32) -> Option<Rights> {
    let numbers = |text: &str| -> Vec<u32> { text.split_whitespace().flat_map(str::parse).collect() };
    let field = |name| crate::os::status_field(thread, name);
    numbers(&field("Uid:")?).last().filter(|shown| **shown == uid)?;
    // Capabilities in another user namespace count only for the users that it maps.
    let users = |pid: &str| std::fs::read_to_string(format!("/proc/{pid}/uid_map")).unwrap_or_default();
    let has_owner =
        |line: &str| matches!(numbers(line)[..], [_, first, count] if owner.wrapping_sub(first) < count);
    let mapped = users(&thread.to_string());
    let is_confined = mapped != users("self");
    let is_mapped = !is_confined || mapped.lines().any(has_owner);
    let capabilities = if is_mapped { u64::from_str_radix(&field("CapEff:")?, 16).ok()? } else { 0 };
    Some(Rights { groups: numbers(&field("Groups:")?), capabilities, is_confined })
}

fn numbered_entries(directory: &str) -> Vec<u32> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect()
}

/// From the kernel's memory: no file system is asked.
fn inode_on(device: Device, directory: impl AsFd, path: impl rustix::path::Arg) -> Option<InodeId> {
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
    use std::os::unix::fs::MetadataExt;

    #[test]
    fn the_root_of_a_file_system_is_found_above_an_open_directory() {
        let (_open, root) =
            (std::fs::File::open("/proc/self/task").unwrap(), std::fs::metadata("/proc").unwrap());
        let device = (rustix::fs::major(root.dev()), rustix::fs::minor(root.dev()));
        let found = root_above(std::process::id(), device).unwrap();
        assert_eq!(inode_on(device, found, ""), Some(InodeId(root.ino())));
        assert!(root_above(std::process::id(), (0, 0)).is_none());
    }

    #[test]
    fn a_page_fault_is_no_transfer() {
        let splice = format!("{} 0x3 0x0 0x5 0x0 0x1000 0x0 0x7ffc10 0x7f0010", libc::SYS_splice);
        assert_eq!(
            [&splice[..], "-1 0x7ffc10 0x7f0010"].map(parse_intent),
            [Intent::Transfer, Intent::Unknown]
        );
    }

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
        assert_eq!(is_administrator(0), None);
    }
}

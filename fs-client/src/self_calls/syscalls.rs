//! The system calls that enter the mount. All of them block.

use crate::callers::files::{directory_of, inode_on, refer_through};
use crate::callers::{self, Device};
use protocol::{Attr, InodeId};
use rustix::fs::{
    AtFlags, CWD, Mode, OFlags, Statx, StatxFlags, Timespec, Timestamps, UTIME_NOW, UTIME_OMIT, openat,
    statx, utimensat,
};
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
use std::ops::RangeInclusive;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::path::Path;
use std::time::{Duration, Instant};

/// `_IOR('z', 1, __u64)`: the mount answers with the number of the descriptor's handle.
pub(crate) const HANDLE_IOCTL: u32 = 0x8008_7a01;

/// An extended attribute that no file has. The kernel checks no permission for its namespace, so it asks for no attributes.
pub const KNOCK: &str = "system.zabfs.knock";

/// Has the kernel look up each directory of `path` below the mount on `device`. It follows no link and enters no other mount.
pub(super) fn look_up(mountpoint: &Path, device: Device, path: &[u8]) -> Option<OwnedFd> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let mut directory = openat(CWD, mountpoint, flags, Mode::empty()).ok()?;
    for name in path.split(|byte| *byte == b'/').filter(|name| !name.is_empty()) {
        inode_on(device, &directory, "")?;
        directory = openat(&directory, name, flags, Mode::empty()).ok()?;
    }
    Some(directory)
}

/// An `O_PATH` descriptor of what has this path below the mount, if that is `inode`.
pub(super) fn refer_by_path(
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
pub(super) fn refer_to(
    inode: InodeId,
    reader: u32,
    (mountpoint, device): (&Path, Device),
) -> Option<OwnedFd> {
    refer_through(reader, inode, device)
        .or_else(|| inode_on(device, CWD, mountpoint).and_then(|_| open_by_number(mountpoint, inode)))
        .filter(|file| inode_on(device, file, "") == Some(inode))
}

/// The topmost directory on `device` above one that the thread works in, or has a descriptor of.
pub(super) fn root_above(thread: u32, device: Device) -> Option<OwnedFd> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let mut directory = directory_of(thread, device)?;
    loop {
        let (inode, parent) =
            (inode_on(device, &directory, "")?, openat(&directory, "..", flags, Mode::empty()).ok()?);
        if inode_on(device, &parent, "").is_none_or(|above| above == inode) {
            return Some(directory);
        }
        directory = parent;
    }
}

/// Has the kernel take the file's lock and send the mount a REMOVEXATTR of [`KNOCK`]. False if it refuses before that.
pub(super) fn knock(file: OwnedFd) -> bool {
    rustix::fs::removexattr(format!("/proc/thread-self/fd/{}", file.as_raw_fd()), KNOCK)
        == Err(rustix::io::Errno::NODATA)
}

/// Sets the file's access time to now, and leaves its mtime. It fails before Linux 5.8.
pub(super) fn touch(file: OwnedFd) -> bool {
    let time = |tv_nsec| Timespec { tv_sec: 0, tv_nsec };
    let times = Timestamps { last_access: time(UTIME_NOW), last_modification: time(UTIME_OMIT) };
    utimensat(&file, "", &times, AtFlags::EMPTY_PATH).is_ok()
}

/// Has the kernel write back the file's dirty pages, and keep them. `None` if the file cannot be opened.
pub(super) fn flush(path: OwnedFd) -> Option<()> {
    let name = format!("/proc/thread-self/fd/{}", path.as_raw_fd());
    // Without `O_NONBLOCK` it would wait for the holder of a lease, such as Samba.
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = super::threads::flushing(|| openat(CWD, name, flags, Mode::empty())).ok()?;
    let all =
        libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    #[allow(unsafe_code, reason = "sync_file_range(2) has no safe wrapper in our dependencies")]
    // SAFETY: it takes plain integers, and the descriptor is open.
    let status = unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, all) };
    let is_refused = status != 0
        && matches!(std::io::Error::last_os_error().raw_os_error(), Some(libc::ENOSYS | libc::EPERM));
    // Before Linux 5.16, closing takes the inode's lock, which a caller who waits for this may hold.
    let _ = std::thread::Builder::new().spawn(move || drop(file));
    // A write-back that has failed is reported to the file's other descriptors.
    (!is_refused).then_some(())
}

/// Whether this process may open files by their handles: it has `CAP_DAC_READ_SEARCH` outside any user namespace.
pub(super) fn opens_by_handle() -> bool {
    const DAC_READ_SEARCH: u64 = 1 << 2;
    let read = |name: &str| std::fs::read_to_string(format!("/proc/self/{name}")).unwrap_or_default();
    let effective = |line: &str| u64::from_str_radix(line.strip_prefix("CapEff:")?.trim(), 16).ok();
    read("status").lines().find_map(effective).is_some_and(|set| set & DAC_READ_SEARCH != 0)
        && read("uid_map").split_whitespace().eq(["0", "0", "4294967295"])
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
pub(super) fn correct_size(file: OwnedFd, wanted: &RangeInclusive<u64>, patience: Duration) -> Option<u64> {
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
        .spawn(move || super::threads::watched(|| kernel_stat(&copy, true)))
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

/// Asks the mount on `device` which handle a descriptor of another process is. `None` without the right to trace the process.
pub(super) fn handle_of(pid: u32, fd: u32, device: Device) -> Option<u64> {
    let process = Pid::from_raw(callers::process_of(pid) as i32)?;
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
}

//! Mounts of type `fuseblk`, to which the kernel forwards `syncfs` and `umount`.
//!
//! Such a mount needs a block device, and gets a loop device that nothing reads. Its source has to be a path to that device, but
//! `df`, `mount -a` and systemd know a mount by its source. So a thread with a directory tree of its own makes a device node under
//! the name that an ordinary mount would have.

#![allow(
    unsafe_code,
    reason = "unshare(2) and the loop device's ioctls have no safe wrappers in our dependencies"
)]

use super::detached::{checked, detached_mount};
use super::mount::{BLOCK_FILE_SYSTEM_TYPE, mount_syscall};
use rustix::fs::{CWD, FileType, MemfdFlags, Mode, OFlags, makedev, memfd_create, mknodat, openat};
use std::ffi::{CStr, CString};
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path};

// From `linux/loop.h` and `linux/major.h`.
const LOOP_MAJOR: u32 = 7;
const LOOP_CTL_GET_FREE: libc::Ioctl = 0x4c82;
const LOOP_CONFIGURE: libc::Ioctl = 0x4c0a;
const LO_FLAGS_AUTOCLEAR: u32 = 4;
/// `struct loop_config` in words, and where it has `fd` and `info.lo_flags`.
const CONFIG_WORDS: usize = 76;
const CONFIG_FD: usize = 0;
const CONFIG_FLAGS: usize = 15;

/// How often another process may take the free device first.
const RACES_MAX: u32 = 64;
/// The source of a mount whose own is no usable path.
const PLAIN_SOURCE: &str = "zabfs";

/// As mount(2).
pub(super) fn mount(source: &str, mountpoint: &Path, flags: libc::c_ulong, data: &CStr) -> io::Result<()> {
    hold_namespace()?;
    let mounting = || {
        // SAFETY: it takes a plain integer. Afterwards this thread has a root and a working directory of its own.
        checked(unsafe { libc::unshare(libc::CLONE_FS) }.into())?;
        let scratch = detached_mount(c"tmpfs")?;
        let (_device, number) = loop_device(&scratch)?;
        rustix::process::fchdir(&scratch)?;
        let source = [source.trim_end_matches('/'), PLAIN_SOURCE]
            .into_iter()
            .find(|name| name_device(name, number).is_ok());
        let source = source.ok_or_else(|| io::Error::other("cannot make a device node"))?;
        let target = if source.starts_with('/') {
            rustix::process::chdir(mountpoint)?;
            rustix::process::chroot(format!("/proc/self/fd/{}", scratch.as_raw_fd()))?;
            c".".to_owned()
        } else {
            CString::new(mountpoint.as_os_str().as_bytes())?
        };
        mount_syscall(&CString::new(source)?, &target, &CString::new(BLOCK_FILE_SYSTEM_TYPE)?, flags, data)
    };
    std::thread::scope(|scope| scope.spawn(mounting).join())
        .unwrap_or_else(|_| Err(io::Error::other("it has panicked")))
}

/// Keeps the mount namespace until this process has closed its files.
///
/// The last process of a namespace unmounts what is in it, and waits for the answer to DESTROY. An exiting process would do so
/// before it has closed the FUSE device, and wait for itself.
fn hold_namespace() -> io::Result<()> {
    File::open("/proc/thread-self/ns/mnt").map(std::mem::forget)
}

/// Makes a node of the device below the working directory.
fn name_device(name: &str, number: u64) -> io::Result<()> {
    let path = Path::new(name.trim_start_matches('/'));
    if path.components().any(|component| component == Component::ParentDir) {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    path.parent().map_or(Ok(()), std::fs::create_dir_all)?;
    Ok(mknodat(CWD, path, FileType::BlockDevice, Mode::RUSR | Mode::WUSR, number)?)
}

/// A loop device and its number. It is freed when neither the descriptor nor a mount uses it.
fn loop_device(scratch: &OwnedFd) -> io::Result<(OwnedFd, u64)> {
    let control = File::open("/dev/loop-control")
        .map_err(|error| io::Error::other(format!("/dev/loop-control: {error}")))?;
    let backing = File::from(memfd_create("zabfs", MemfdFlags::CLOEXEC)?);
    backing.set_len(4096)?;
    let mut config = [0_u32; CONFIG_WORDS];
    (config[CONFIG_FD], config[CONFIG_FLAGS]) = (backing.as_raw_fd() as u32, LO_FLAGS_AUTOCLEAR);
    for race in 0..RACES_MAX {
        // SAFETY: the descriptor is open, and the command takes no argument.
        let index = checked(unsafe { libc::ioctl(control.as_raw_fd(), LOOP_CTL_GET_FREE) }.into())?;
        let (name, number) = (format!(".loop-{race}"), device_number(index as u32));
        // `/dev` may lack the node, as in a container.
        mknodat(scratch, &name, FileType::BlockDevice, Mode::RUSR | Mode::WUSR, number)?;
        let device = openat(scratch, &name, OFlags::RDWR | OFlags::CLOEXEC, Mode::empty())?;
        // SAFETY: the descriptor is open, and the command reads as many bytes as `config` has.
        match checked(unsafe { libc::ioctl(device.as_raw_fd(), LOOP_CONFIGURE, config.as_ptr()) }.into()) {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {}
            configured => return configured.map(|_| (device, number)),
        }
    }
    Err(io::Error::other("other processes take every free loop device"))
}

/// The minor number is not the index if the loop driver keeps numbers for partitions.
fn device_number(index: u32) -> u64 {
    let listed = std::fs::read_to_string(format!("/sys/block/loop{index}/dev")).unwrap_or_default();
    makedev(
        LOOP_MAJOR,
        listed.trim().split_once(':').and_then(|(_, minor)| minor.parse().ok()).unwrap_or(index),
    )
}

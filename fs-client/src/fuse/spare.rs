//! A spare mount of the same file system, in no directory tree.
//!
//! A descriptor of the root that is kept would make `umount` fail, or outlive it. The device does neither, and mounting it again
//! gives the existing file system. That takes `CAP_SYS_ADMIN`.

use super::detached::{detached_mount, detached_mount_with};
use super::mount::Mount;
use crate::callers::Device;
use rustix::fs::{FileType, Mode, makedev, mknodat};
use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

/// What names a mounted file system to the kernel, without keeping it.
#[derive(Debug)]
pub(crate) enum Source {
    Connection(File),
    /// The loop device of a `fuseblk` mount.
    Block(Device),
}

impl Source {
    pub(crate) fn of(mount: &Mount) -> io::Result<Self> {
        match mount.is_block() {
            true => Ok(Self::Block(mount.device_number())),
            false => mount.device().map(Self::Connection),
        }
    }

    /// The root of a new mount. It fails if the file system has ended.
    pub(crate) fn mount(&self) -> io::Result<OwnedFd> {
        match self {
            Self::Connection(device) => {
                let number = CString::new(device.as_raw_fd().to_string())?;
                detached_mount_with(c"fuse", &[(c"fd", Some(&number))])
            }
            Self::Block((major, minor)) => {
                let scratch = detached_mount(c"tmpfs")?;
                mknodat(
                    &scratch,
                    "device",
                    FileType::BlockDevice,
                    Mode::RUSR | Mode::WUSR,
                    makedev(*major, *minor),
                )?;
                let path = CString::new(format!("/proc/self/fd/{}/device", scratch.as_raw_fd()))?;
                let source = (c"source", Some(path.as_c_str()));
                // The kernel refuses to change whether it is read-only.
                detached_mount_with(c"fuseblk", &[source])
                    .or_else(|_| detached_mount_with(c"fuseblk", &[source, (c"ro", None)]))
            }
        }
    }
}

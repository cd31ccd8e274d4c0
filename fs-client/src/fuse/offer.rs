//! What the running kernel offers to mounts, found out without a cluster.

use super::detached::detached_mount_with;
use super::init::{Limitations, Wishes, negotiate};
use super::mount::PAGE_LIMIT;
use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;

/// The running kernel's support for mounts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KernelOffer {
    /// It has every capability without which a mount gives wrong results.
    pub is_sufficient: bool,
    /// A sentence for each limit that programs may meet.
    pub limits: Vec<String>,
}

impl KernelOffer {
    /// Negotiates with the kernel for a mount that is in no directory tree, and ends at once.
    ///
    /// # Errors
    /// This process may not mount, or the kernel has no FUSE.
    pub fn ask() -> io::Result<Self> {
        let device = File::options().read(true).write(true).open("/dev/fuse")?;
        let number = CString::new(device.as_raw_fd().to_string())?;
        let options = [
            (c"fd", Some(&*number)),
            (c"rootmode", Some(c"40000")),
            (c"user_id", Some(c"0")),
            (c"group_id", Some(c"0")),
        ];
        let root = detached_mount_with(c"fuse", &options)?;
        let granted = negotiate(&device, Wishes { checks_permissions: true, async_dio: None });
        // The device first, so that the end of the mount waits for no answer.
        drop((device, root));
        let mut limitations = Limitations::of(&granted?, false);
        // A mount raises that setting.
        limitations.request_pages.take_if(|_| Path::new(PAGE_LIMIT).exists());
        Ok(Self { is_sufficient: limitations.is_sufficient(), limits: limitations.limits() })
    }
}

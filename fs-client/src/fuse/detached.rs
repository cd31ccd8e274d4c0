//! Mounts that are in no directory tree.

#![allow(unsafe_code, reason = "fsopen(2) has no safe wrapper in our dependencies")]

use std::ffi::CStr;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};

/// The root of a new mount that is in no tree. The system may not have mounted fusectl.
pub(super) fn detached_mount(kind: &CStr) -> io::Result<OwnedFd> {
    detached_mount_with(kind, &[])
}

/// The same with options, which have a value or are flags.
pub(super) fn detached_mount_with(kind: &CStr, options: &[(&CStr, Option<&CStr>)]) -> io::Result<OwnedFd> {
    // From `linux/mount.h`.
    const CLOSE_ON_EXEC: libc::c_uint = 1;
    const FSCONFIG_SET_FLAG: libc::c_uint = 0;
    const FSCONFIG_SET_STRING: libc::c_uint = 1;
    const FSCONFIG_CMD_CREATE: libc::c_uint = 6;
    let null = std::ptr::null::<libc::c_char>();
    // SAFETY: the calls take NUL-terminated strings, null pointers and integers, and fsopen and fsmount return new descriptors.
    unsafe {
        let context = checked(libc::syscall(libc::SYS_fsopen, kind.as_ptr(), CLOSE_ON_EXEC))?;
        let context = OwnedFd::from_raw_fd(context);
        for (key, value) in options {
            let (command, value) =
                value.map_or((FSCONFIG_SET_FLAG, null), |value| (FSCONFIG_SET_STRING, value.as_ptr()));
            checked(libc::syscall(libc::SYS_fsconfig, context.as_raw_fd(), command, key.as_ptr(), value, 0))?;
        }
        checked(libc::syscall(libc::SYS_fsconfig, context.as_raw_fd(), FSCONFIG_CMD_CREATE, null, null, 0))?;
        let root = checked(libc::syscall(libc::SYS_fsmount, context.as_raw_fd(), CLOSE_ON_EXEC, 0))?;
        Ok(OwnedFd::from_raw_fd(root))
    }
}

pub(super) fn checked(status: libc::c_long) -> io::Result<i32> {
    if status < 0 { Err(io::Error::last_os_error()) } else { Ok(status as i32) }
}

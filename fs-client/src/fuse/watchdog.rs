//! A child process that aborts the mount's connection if this process is killed.
//!
//! The kernel aborts a connection when its device is closed. But a thread that invalidates pages waits uninterruptibly for READs
//! and WRITEs of the same mount. If the process is killed at that moment, nothing answers them, the thread never exits, and the
//! device stays open: every program on the mount would hang.

#![allow(unsafe_code, reason = "prctl(2) and fsopen(2) have no safe wrappers in our dependencies")]

use rustix::fs::{Mode, OFlags};
use std::ffi::CStr;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

/// Standard output is the connection's `abort` file. Standard input ends when this process has exited without help.
const SCRIPT: &str = "trap '' HUP INT TERM; trap 'echo 1; exit' USR1; echo >&2; read -r _";

/// Ends when it is dropped.
#[derive(Debug)]
pub(crate) struct Watchdog(Child);

impl Watchdog {
    /// Aborts FUSE connection number `connection` when the calling thread ends.
    pub(crate) fn start(connection: u32) -> io::Result<Self> {
        let flags = OFlags::WRONLY | OFlags::CLOEXEC;
        // An ordinary user cannot mount fusectl, but owns the files of its connections in the system's mount of it.
        let control = detached_mount(c"fusectl")
            .or_else(|_| std::fs::File::open(super::mount::CONNECTIONS).map(OwnedFd::from))?;
        let abort = rustix::fs::openat(control, format!("{connection}/abort"), flags, Mode::empty())?;
        let mut command = Command::new("/bin/sh");
        command.args(["-c", SCRIPT, "fuse-watchdog"]).env_clear().current_dir("/").process_group(0);
        command.stdin(Stdio::piped()).stdout(abort).stderr(Stdio::piped());
        // SAFETY: prctl(2) is async-signal-safe and takes plain integers.
        unsafe {
            command.pre_exec(|| checked(libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGUSR1).into()).map(drop));
        }
        let mut watchdog = Self(command.spawn()?);
        // Until the shell has set its trap, the signal would only kill it.
        if let Some(mut ready) = watchdog.0.stderr.take() {
            io::Read::read_exact(&mut ready, &mut [0])?;
        }
        Ok(watchdog)
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        // It may have been killed already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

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

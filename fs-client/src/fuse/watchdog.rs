//! Aborting the connection of a mount whose process was killed.
//!
//! The kernel aborts a connection when its device is closed. But a thread that invalidates pages waits uninterruptibly for READs
//! and WRITEs of the same mount. If the process is killed at that moment, nothing answers them, the thread never exits, and the
//! device stays open: every program on the mount would hang.
//!
//! A child process, the *watchdog*, aborts the connection then. If that is killed too, the next `zabfs mount` or `zabfs umount`
//! does. It tells a zombie by two locks on the connection's files in fusectl, which works across pid namespaces:
//!
//! | lock on | held by | free when |
//! |---|---|---|
//! | `abort` | the process | its last thread has ended |
//! | `waiting` | one thread that only sleeps | it is killed |

#![allow(unsafe_code, reason = "prctl(2) and sigwait(3) have no safe wrappers in our dependencies")]

use super::detached::{checked, detached_mount};
use super::mount::connection_of;
use super::mountinfo::top_at;
use crate::self_calls::spawn_apart;
use rustix::fs::{Mode, OFlags};
use std::fs::{File, TryLockError};
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;

const SUBCOMMAND: &str = "fuse-watchdog";
/// The watchdog of a program that has no such subcommand. Standard output is the connection's `abort` file.
const SCRIPT: &str = "trap '' HUP INT TERM; trap 'echo 1; exit' USR1; echo >&2; read -r _";
/// The roots of the hierarchies by which service managers kill.
const ROOT_GROUPS: [&str; 3] = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified", "/sys/fs/cgroup/systemd"];

static HAS_SUBCOMMAND: AtomicBool = AtomicBool::new(false);

/// To be called first in `main`. If this process was started as a watchdog, it does that job and returns the result.
pub fn run_if_invoked() -> Option<io::Result<()>> {
    HAS_SUBCOMMAND.store(true, Ordering::Relaxed);
    std::env::args_os().skip(1).eq([SUBCOMMAND]).then(watch)
}

fn watch() -> io::Result<()> {
    if rustix::process::parent_process_death_signal()?.is_none() {
        return Err(io::Error::other("only a mount starts its watchdog"));
    }
    // SAFETY: the set is initialised before it is read, and the name is a NUL-terminated literal.
    unsafe {
        // `pkill zabfs` leaves it alone.
        libc::prctl(libc::PR_SET_NAME, c"fuse-watchdog".as_ptr());
        let (mut signals, mut signal) = (std::mem::zeroed(), 0);
        libc::sigfillset(&raw mut signals);
        libc::sigprocmask(libc::SIG_BLOCK, &raw const signals, std::ptr::null_mut());
        io::stderr().write_all(b"\n")?;
        for group in ROOT_GROUPS {
            // Most containers and ordinary users may not.
            let members = File::options().write(true).open(Path::new(group).join("cgroup.procs"));
            let _ = members.and_then(|mut members| members.write_all(b"0"));
        }
        while signal != libc::SIGUSR1 {
            libc::sigwait(&raw const signals, &raw mut signal);
        }
    }
    io::stdout().write_all(b"1\n")
}

/// Ends when it is dropped.
#[derive(Debug)]
pub(crate) struct Watchdog {
    child: Child,
    abort: File,
    _sleeper: Option<mpsc::Sender<()>>,
}

impl Watchdog {
    /// Aborts FUSE connection number `connection` when the calling thread ends.
    pub(crate) fn start(connection: u32) -> io::Result<Self> {
        let abort = open(connection, "abort", OFlags::WRONLY)?;
        let is_own = HAS_SUBCOMMAND.load(Ordering::Relaxed);
        let mut command = Command::new(if is_own { "/proc/self/exe" } else { "/bin/sh" });
        match is_own {
            true => command.arg0("zabfs"),
            false => command.args(["-c", SCRIPT]).env_clear(),
        };
        command.arg(SUBCOMMAND).current_dir("/").process_group(0);
        command.stdin(Stdio::piped()).stdout(abort.try_clone()?).stderr(Stdio::piped());
        // SAFETY: prctl(2) is async-signal-safe and takes plain integers.
        unsafe {
            command.pre_exec(|| checked(libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGUSR1).into()).map(drop));
        }
        let child = command.spawn()?;
        let sleeper = start_sleeper(connection).filter(|_| abort.try_lock().is_ok());
        let mut watchdog = Self { child, abort, _sleeper: sleeper };
        // Until the child is ready, the signal would only kill it.
        if let Some(mut ready) = watchdog.child.stderr.take() {
            io::Read::read_exact(&mut ready, &mut [0])?;
        }
        Ok(watchdog)
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        let _ = self.abort.unlock();
        // It may have been killed already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Returns when a thread has the lock on `waiting`, which it keeps until the result is dropped.
fn start_sleeper(connection: u32) -> Option<mpsc::Sender<()>> {
    let ((locked, locking), (sleeper, sleep)) = (mpsc::channel(), mpsc::channel());
    spawn_apart(move || {
        let _file =
            open(connection, "waiting", OFlags::RDONLY).ok().filter(|file| file.try_lock().is_ok())?;
        locked.send(()).ok()?;
        sleep.recv().ok()
    })?;
    locking.recv().ok().map(|()| sleeper)
}

/// Aborts the connection of the zabfs mount at this resolved path if its process is a zombie. Returns whether it has.
pub fn abort_if_dead(mountpoint: &Path) -> bool {
    let abort = || {
        let mount = top_at(mountpoint).ok()?.filter(|mount| mount.is_zabfs())?;
        let connection = connection_of((mount.major, mount.minor));
        let mut abort = open(connection, "abort", OFlags::WRONLY).ok()?;
        matches!(abort.try_lock_shared(), Err(TryLockError::WouldBlock)).then_some(())?;
        open(connection, "waiting", OFlags::RDONLY).ok()?.try_lock_shared().ok()?;
        tracing::warn!(mountpoint = %mountpoint.display(), "the mount's process was killed; its calls fail from now on");
        abort.write_all(b"1").ok()
    };
    abort().is_some()
}

fn open(connection: u32, name: &str, access: OFlags) -> io::Result<File> {
    // An ordinary user cannot mount fusectl, but owns the files of its connections in the system's mount of it.
    let control =
        detached_mount(c"fusectl").or_else(|_| File::open(super::mount::CONNECTIONS).map(OwnedFd::from))?;
    Ok(rustix::fs::openat(control, format!("{connection}/{name}"), access | OFlags::CLOEXEC, Mode::empty())?
        .into())
}

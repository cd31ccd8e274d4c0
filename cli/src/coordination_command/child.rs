//! The command that runs under a lock, on a record or on a snapshot, and everything that it starts.

use crate::runtime::Termination;
use anyhow::Context as _;
use protocol::text::escape_path;
use rustix::process::{
    Pid, Signal, WaitOptions, getpid, kill_process, set_child_subreaper, set_parent_process_death_signal,
    wait,
};
use std::io;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::pin::Pin;
use std::process::Command;
use std::time::Duration;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{Instant, sleep};

/// SIGKILL follows SIGTERM after this time, which ends before the session of a lost lock can expire.
const KILL_AFTER: Duration = Duration::from_millis(500);
const CHECK_EVERY: Duration = Duration::from_millis(10);

/// The exit status after the lock, record or mount was lost: EX_TEMPFAIL of sysexits.h.
pub(crate) const LOST: u8 = 75;
/// The exit status after a signal ended the wait, as a shell reports SIGTERM.
pub(super) const INTERRUPTED: u8 = 128 + libc::SIGTERM as u8;

/// Runs the command until it ends, or until `what` is `lost`. Returns the exit status.
pub(crate) async fn supervise(
    command: &mut Command,
    mut lost: Pin<&mut impl Future<Output = ()>>,
    signals: &mut Termination,
    what: &str,
) -> anyhow::Result<u8> {
    let mut child = match Child::spawn(command) {
        Ok(child) => child,
        Err(error) => {
            eprintln!("zabfs: cannot run {}: {error}", escape_path(Path::new(command.get_program())));
            return Ok(if error.kind() == io::ErrorKind::NotFound { 127 } else { 126 });
        }
    };
    let mut is_terminated = false;
    loop {
        tokio::select! {
            biased;
            () = &mut lost => break,
            status = child.wait() => {
                // A shell dies of the signal and leaves its job running.
                if is_terminated {
                    child.stop().await;
                }
                return status.context("cannot wait for the command");
            }
            () = signals.received() => {
                is_terminated = true;
                child.terminate();
            }
        }
    }
    child.stop().await;
    eprintln!("zabfs: {what} was lost, and the command was stopped");
    Ok(LOST)
}

struct Child {
    pid: Pid,
    status: JoinHandle<io::Result<u8>>,
}

impl Child {
    /// Starts the command. It is killed if this process dies, and its orphans become children of this process.
    pub(super) fn spawn(command: &mut Command) -> io::Result<Self> {
        set_child_subreaper(Some(getpid()))?;
        // The allocator turns them off for this process, and the command would inherit that.
        let _ = rustix::thread::disable_transparent_huge_pages(false);
        #[allow(unsafe_code, reason = "pre_exec has no safe form")]
        // SAFETY: the closure makes one system call, and neither allocates nor locks.
        unsafe {
            command.pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::KILL))?));
        }
        let pid = Pid::from_child(&command.spawn()?);
        Ok(Self { pid, status: spawn_blocking(move || reap_until(pid)) })
    }

    /// The exit status as a shell reports it. The call may be cancelled.
    pub(super) async fn wait(&mut self) -> io::Result<u8> {
        (&mut self.status).await?
    }

    pub(super) fn terminate(&self) {
        if !self.status.is_finished() {
            let _ = kill_process(self.pid, Signal::TERM);
        }
    }

    /// Ends the command and all its descendants, as far as this user may signal them.
    pub(super) async fn stop(&self) {
        let signal_all =
            |signal| descendants().into_iter().filter(|pid| kill_process(*pid, signal).is_ok()).count();
        let deadline = Instant::now() + KILL_AFTER;
        signal_all(Signal::TERM);
        while Instant::now() < deadline && !descendants().is_empty() {
            sleep(CHECK_EVERY).await;
        }
        while signal_all(Signal::KILL) > 0 {
            sleep(CHECK_EVERY).await;
        }
    }
}

/// Collects children until `pid` has ended.
fn reap_until(pid: Pid) -> io::Result<u8> {
    loop {
        match wait(WaitOptions::empty()) {
            Ok(Some((ended, status))) if ended == pid => {
                let code = status.exit_status().or(status.terminating_signal().map(|signal| 128 + signal));
                return Ok(code.unwrap_or(1) as u8);
            }
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
}

/// The living descendants of this process, parents first.
fn descendants() -> Vec<Pid> {
    let parent_of = |pid: i32| {
        let status = std::fs::read(format!("/proc/{pid}/status")).ok()?;
        let status = String::from_utf8_lossy(&status);
        let field = |name| status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
        // A zombie whose other threads run is still at work.
        let has_ended = field("State:")?.starts_with(['Z', 'X']) && field("Threads:")? == "1";
        (!has_ended).then_some((pid, field("PPid:")?.parse::<i32>().ok()?))
    };
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let all: Vec<_> =
        entries.filter_map(|entry| parent_of(entry.file_name().to_str()?.parse().ok()?)).collect();
    let (mut found, mut next) = (vec![getpid().as_raw_nonzero().get()], 0);
    while let Some(parent) = found.get(next).copied() {
        found.extend(all.iter().filter(|(_, of)| *of == parent).map(|(pid, _)| *pid));
        next += 1;
    }
    found[1..].iter().filter_map(|pid| Pid::from_raw(*pid)).collect()
}

//! What the operating system is asked for: clocks, randomness, names of processes.

use crate::simulation::machine;
use std::time::Duration;

/// Time since boot, suspended time included. Sessions go on while a machine sleeps, so their validity is counted
/// on this clock and on no other.
pub(crate) fn boottime() -> Duration {
    machine().map_or_else(|| clock(libc::CLOCK_BOOTTIME), |machine| machine.boottime())
}

/// How long the machine has been suspended since boot. Kernel timeouts do not run meanwhile. Two clocks are read one after
/// the other, so the result is too low by the time between the readings, and never too high.
pub(crate) fn suspended() -> Duration {
    let real = || clock(libc::CLOCK_BOOTTIME).saturating_sub(clock(libc::CLOCK_MONOTONIC));
    machine().map_or_else(real, |machine| machine.suspended())
}

fn clock(id: libc::clockid_t) -> Duration {
    read_clock(id).expect("CLOCK_BOOTTIME exists since Linux 2.6.39")
}

fn read_clock(id: libc::clockid_t) -> Option<Duration> {
    let mut now = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    #[allow(unsafe_code, reason = "clock_gettime(2) has no safe wrapper in our dependencies")]
    // SAFETY: the pointer is to a live timespec.
    let status = unsafe { libc::clock_gettime(id, &raw mut now) };
    (status == 0).then(|| Duration::new(now.tv_sec.unsigned_abs(), now.tv_nsec as u32))
}

/// The processor time of all threads of a process; `None` if it is gone.
pub(crate) fn processor_time(pid: u32) -> Option<Duration> {
    let mut id = 0;
    #[allow(unsafe_code, reason = "clock_getcpuclockid(3) has no safe wrapper in our dependencies")]
    // SAFETY: the pointer is to a live clockid_t.
    let status = unsafe { libc::clock_getcpuclockid(pid as libc::pid_t, &raw mut id) };
    (status == 0).then(|| read_clock(id))?
}

/// Random bits that nobody can guess.
pub(crate) fn random_u128() -> u128 {
    if let Some(machine) = machine() {
        return machine.random();
    }
    let mut bytes = [0_u8; 16];
    #[allow(unsafe_code, reason = "getrandom(2) has no safe wrapper in our dependencies")]
    // SAFETY: the pointer and length are those of a live array; 16 bytes are never given piecewise.
    let given = unsafe { libc::getrandom(bytes.as_mut_ptr().cast(), bytes.len(), 0) };
    assert_eq!(given, 16, "the kernel gives up to 256 random bytes at once");
    u128::from_le_bytes(bytes)
}

/// This machine's name, for people.
pub(crate) fn host_name() -> String {
    if machine().is_some() {
        return "simulated".to_owned();
    }
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    match name.trim() {
        "" => "unknown".to_owned(),
        name => name.to_owned(),
    }
}

/// Command name of a process or thread, for people; empty if it is gone.
pub(crate) fn command_of(pid: u32) -> String {
    if let Some(machine) = machine() {
        return machine.status_field(pid, "Name:").unwrap_or_default();
    }
    let name = std::fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    name.trim_end().to_owned()
}

/// Process id of a thread; the thread's own if it cannot be seen.
pub(crate) fn process_of(thread: u32) -> u32 {
    status_field(thread, "Tgid:").and_then(|value| value.parse().ok()).unwrap_or(thread)
}

/// Whether the thread is one of this process.
pub(crate) fn is_own(thread: u32) -> bool {
    crate::threads::own(thread).is_some()
        || process_of(thread) == machine().map_or_else(std::process::id, |_| crate::simulation::DAEMON_PID)
}

/// Whether the thread still runs: neither gone nor a zombie.
pub(crate) fn is_running(thread: u32) -> bool {
    status_field(thread, "State:").is_some_and(|state| !state.starts_with(['Z', 'X']))
}

/// Whether the thread runs or waits for a processor.
pub(crate) fn is_runnable(thread: u32) -> bool {
    status_field(thread, "State:").is_some_and(|state| state.starts_with('R'))
}

/// User and group that this process acts as.
pub(crate) fn own_ids() -> (u32, u32) {
    #[allow(unsafe_code, reason = "geteuid(2) and getegid(2) have no safe wrapper in our dependencies")]
    // SAFETY: neither takes arguments nor can fail.
    unsafe {
        (libc::geteuid(), libc::getegid())
    }
}

pub(crate) fn status_field(thread: u32, field: &str) -> Option<String> {
    if let Some(machine) = machine() {
        return machine.status_field(thread, field);
    }
    let status = std::fs::read_to_string(format!("/proc/{thread}/status")).ok()?;
    let line = status.lines().find(|line| line.starts_with(field))?;
    Some(line[field.len()..].trim().to_owned())
}

/// The value of the sysctl `fs.protected_<what>`.
pub(crate) fn protection_level(what: &str) -> Option<u32> {
    std::fs::read_to_string(format!("/proc/sys/fs/protected_{what}")).ok()?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_process_is_seen_and_a_missing_one_is_not() {
        let me = std::process::id();
        assert!(is_running(me));
        assert_eq!(process_of(me), me);
        assert!(!command_of(me).is_empty());
        assert!(!is_running(u32::MAX));
        assert!(boottime() > Duration::ZERO);
        assert_ne!(random_u128(), random_u128());
    }
}

//! What the operating system is asked for: clocks, randomness, settings.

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

/// Random bits that nobody can guess.
pub(crate) fn random_u128() -> u128 {
    if let Some(machine) = machine() {
        return machine.random();
    }
    u128::from_le_bytes(protocol::random_bytes())
}

/// This machine's name, for people.
pub(crate) fn host_name() -> String {
    if machine().is_some() {
        return "simulated".to_owned();
    }
    let name = rustix::system::uname().nodename().to_string_lossy().into_owned();
    match name.trim() {
        "" => "unknown".to_owned(),
        name => name.to_owned(),
    }
}

/// User and group that this process acts as.
pub(crate) fn own_ids() -> (u32, u32) {
    #[allow(unsafe_code, reason = "geteuid(2) and getegid(2) have no safe wrapper in our dependencies")]
    // SAFETY: neither takes arguments nor can fail.
    unsafe {
        (libc::geteuid(), libc::getegid())
    }
}

/// The value of the sysctl `fs.protected_<what>`.
pub(crate) fn protection_level(what: &str) -> Option<u32> {
    std::fs::read_to_string(format!("/proc/sys/fs/protected_{what}")).ok()?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_clock_runs_and_random_bits_differ() {
        assert!(boottime() > Duration::ZERO);
        assert_ne!(random_u128(), random_u128());
    }
}

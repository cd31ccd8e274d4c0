//! The threads that make the calls.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;

/// The threads of this process that ask for a size, and their numbers in `/proc`, which may be of an outer pid namespace.
static ASKING: Mutex<BTreeMap<u32, u32>> = Mutex::new(BTreeMap::new());

fn asking() -> MutexGuard<'static, BTreeMap<u32, u32>> {
    ASKING.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Starts a thread for calls on the mount's own files. It has none of the process's descriptors, so it must not be given one,
/// return one, log, or wake a task.
///
/// If the process is killed with its watchdog, that thread waits for an answer until the FUSE device is closed. So it must not be
/// among those that keep the device open.
pub(crate) fn spawn_apart<T: Send + 'static>(
    calls: impl FnOnce() -> T + Send + 'static,
) -> Option<JoinHandle<T>> {
    let run = || {
        const FIRST: libc::c_uint = 3;
        #[allow(unsafe_code, reason = "close_range(2) has no safe wrapper in our dependencies")]
        // SAFETY: it closes only copies, in a table that is this new thread's own. Before Linux 5.9 it fails and changes nothing.
        unsafe {
            libc::syscall(libc::SYS_close_range, FIRST, libc::c_uint::MAX, libc::CLOSE_RANGE_UNSHARE);
        }
        calls()
    };
    std::thread::Builder::new().spawn(run).ok()
}

/// As [`spawn_apart`], and waits for the result.
pub(crate) fn apart<T: Send + 'static>(calls: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    spawn_apart(calls)?.join().ok()
}

/// Runs a call on the mount's own files, during which [`own`] knows this thread.
pub(super) fn watched<T>(call: impl FnOnce() -> T) -> T {
    let status = std::fs::read_to_string("/proc/thread-self/status").unwrap_or_default();
    let numbers = status.lines().find_map(|line| line.strip_prefix("NSpid:")).unwrap_or_default();
    let numbers: Vec<u32> = numbers.split_whitespace().filter_map(|number| number.parse().ok()).collect();
    let Some((shown, thread)) = numbers.first().zip(numbers.last()) else { return call() };
    asking().insert(*thread, *shown);
    let result = call();
    asking().remove(thread);
    result
}

/// The threads of this process that have pages written back.
static FLUSHING: Mutex<BTreeSet<u32>> = Mutex::new(BTreeSet::new());

fn flushers() -> MutexGuard<'static, BTreeSet<u32>> {
    FLUSHING.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Runs a call during which [`is_flushing`] knows this thread.
pub(super) fn flushing<T>(call: impl FnOnce() -> T) -> T {
    let thread = rustix::thread::gettid().as_raw_pid().cast_unsigned();
    flushers().insert(thread);
    let result = call();
    flushers().remove(&thread);
    result
}

/// Whether a caller is in [`flushing`].
pub(crate) fn is_flushing(caller: u32) -> bool {
    flushers().contains(&caller)
}

/// The number in `/proc` of a caller that is in [`watched`].
pub(crate) fn own(caller: u32) -> Option<u32> {
    asking().get(&caller).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_apart_keeps_no_descriptor_open() {
        let file = tempfile::tempfile().unwrap();
        let link = format!("/proc/thread-self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&file));
        let is_open = move || std::fs::read_link(&link).is_ok();
        assert_eq!((apart(is_open.clone()), is_open()), (Some(false), true));
    }

    #[test]
    fn a_thread_of_the_mount_is_known_during_its_call() {
        let link = std::fs::read_link("/proc/thread-self").unwrap();
        let thread: u32 = link.file_name().unwrap().to_str().unwrap().parse().unwrap();
        assert_eq!([watched(|| own(thread)), own(thread)], [Some(thread), None]);
    }
}

//! What `/proc` says about the progress of the mount's callers.

use crate::core::padding::{Activity, STEPS_MAX};
use crate::processes::{self, Device, Intent};
use protocol::InodeId;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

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
pub(crate) fn watched<T>(call: impl FnOnce() -> T) -> T {
    let status = std::fs::read_to_string("/proc/thread-self/status").unwrap_or_default();
    let numbers = status.lines().find_map(|line| line.strip_prefix("NSpid:")).unwrap_or_default();
    let numbers: Vec<u32> = numbers.split_whitespace().filter_map(|number| number.parse().ok()).collect();
    let Some((shown, thread)) = numbers.first().zip(numbers.last()) else { return call() };
    asking().insert(*thread, *shown);
    let result = call();
    asking().remove(thread);
    result
}

/// The number in `/proc` of a caller that is in [`watched`].
pub(crate) fn own(caller: u32) -> Option<u32> {
    asking().get(&caller).copied()
}

/// What a thread is doing. Any uninterruptible sleep counts as a wait for a page; see [`awaits_page`].
///
/// Unlike `stat`, these files take no lock that a thread in `exec` holds.
pub(crate) fn activity(thread: u32) -> Activity {
    let status = std::fs::read(format!("/proc/{thread}/status")).unwrap_or_default();
    let state = status.split(|byte| *byte == b'\n').find_map(|line| line.strip_prefix(b"State:\t")?.first());
    match state {
        None | Some(b'Z' | b'X') => Activity::Gone,
        Some(b'R') => Activity::Runnable(processor_time(thread).unwrap_or_default()),
        Some(b'D') => Activity::AwaitsPage,
        Some(_) => Activity::Asleep,
    }
}

fn processor_time(thread: u32) -> Option<Duration> {
    let figures = std::fs::read_to_string(format!("/proc/{thread}/schedstat")).ok()?;
    figures.split_whitespace().next()?.parse().ok().map(Duration::from_nanos)
}

/// A kernel without `CONFIG_SCHED_INFO` does not tell, and some that keep no statistics show zeros.
pub(crate) fn show_processor_time() -> bool {
    processor_time(std::process::id()).is_some_and(|time| !time.is_zero())
}

/// Whether a thread that slept uninterruptibly may be waiting for a page. This can block.
pub(crate) fn awaits_page(thread: u32) -> bool {
    std::fs::read_to_string(format!("/proc/{thread}/wchan")).is_ok_and(|function| may_await_page(&function))
}

/// The kernel shows 0 if the thread has woken, or is not for this process to examine. Some show an address.
///
/// The other waits lie between an answer and the last page that it drops, in a listing or for a file's mappings.
fn may_await_page(function: &str) -> bool {
    let words = ["folio", "page", "unmap_mapping", "d_alloc_parallel", "d_wait_lookup", "reclaim"];
    function.starts_with('0') || words.iter().any(|word| function.contains(word))
}

/// How often a thread that sleeps uninterruptibly has gone to sleep.
pub(crate) fn wait_number(thread: u32) -> Option<u64> {
    let status = std::fs::read(format!("/proc/{thread}/status")).ok()?;
    let status = String::from_utf8_lossy(&status);
    let field = |name| status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
    field("State:").filter(|state| state.starts_with('D'))?;
    field("voluntary_ctxt_switches:")?.parse().ok()
}

/// Whether a thread is known to wait for a page, and not while it puts a size in place. This can block.
pub(crate) fn is_past_sizes(thread: u32) -> bool {
    std::fs::read_to_string(format!("/proc/{thread}/stack")).is_ok_and(|stack| shows_other_wait(&stack))
}

/// A listing has one size for each entry.
fn shows_other_wait(stack: &str) -> bool {
    let has = |words: &[&str]| words.iter().any(|word| stack.contains(word));
    has(&["folio", "page"])
        && !has(&["truncate_pagecache", "truncate_inode", "unmap_mapping", "fuse_readdir"])
}

/// Whether a thread may be waiting for a request of its own within a page fault; `None` if it runs. This can block.
///
/// A fault first reads ahead and waits for the page. Only if that fails does it make a request and wait for the answer.
pub(crate) fn may_be_faulting(thread: u32) -> Option<bool> {
    let function = std::fs::read_to_string(format!("/proc/{thread}/wchan"));
    match processes::intent(thread) {
        Intent::Transfer => Some(false),
        Intent::Running => None,
        _ if matches!(activity(thread), Activity::Runnable(_)) => None,
        _ => Some(function.ok().is_none_or(|function| may_await_fill(&function))),
    }
}

fn may_await_fill(function: &str) -> bool {
    may_await_page(function) || ["fuse", "request", "answer"].iter().any(|word| function.contains(word))
}

/// Finds the threads of other processes that neither sleep nor have ended.
#[derive(Clone, Debug, Default)]
pub(crate) struct Census {
    /// The processes that slept at the last search, and their processor time. While that stays, one system call tells of each.
    sleepers: BTreeMap<u32, Duration>,
}

impl Census {
    /// By process. The mount reads none of its files, and would always find itself running.
    ///
    /// The time of one that runs lags until it loses the processor. It is left out only if it has woken after `since`, or has
    /// run without a break from then until the search. That waits until this is enough for its steps.
    pub(crate) fn awake(&mut self, since: Duration) -> Vec<Vec<u32>> {
        std::thread::sleep((since + STEPS_MAX).saturating_sub(crate::os::boottime()));
        let (before, mut found) = (std::mem::take(&mut self.sleepers), Vec::new());
        for pid in processes::all().into_iter().filter(|pid| *pid != std::process::id()) {
            let time = crate::os::processor_time(pid);
            let mut threads = Vec::new();
            if time.is_none() || time != before.get(&pid).copied() {
                threads = processes::threads(pid);
                threads.retain(|thread| !matches!(activity(*thread), Activity::Gone | Activity::Asleep));
            }
            if threads.is_empty() {
                self.sleepers.extend(time.map(|time| (pid, time)));
            } else {
                found.push(threads);
            }
        }
        found
    }
}

/// Whether one process has a descriptor of the file, as these threads of it show; `None` if they hide that. This can block.
pub(crate) fn have_descriptor(threads: &[u32], inode: InodeId, device: Device) -> Option<bool> {
    for thread in threads {
        let has_it = processes::descriptors(*thread, device).iter().any(|(_, open)| *open == inode);
        // One that has ended shows none.
        if has_it || activity(*thread) != Activity::Gone {
            return (has_it || !processes::is_hidden(*thread)).then_some(has_it);
        }
    }
    Some(false)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;
    use std::process::{Command, Stdio};

    #[test]
    fn a_child_that_wakes_is_found_with_the_descriptor_that_it_inherits() {
        let file = tempfile::tempfile().unwrap();
        let metadata = file.metadata().unwrap();
        let device = (rustix::fs::major(metadata.dev()), rustix::fs::minor(metadata.dev()));
        let mut shell = Command::new("sh");
        shell.args(["-c", "read line; while :; do :; done"]);
        let mut child = shell.stdin(Stdio::piped()).stdout(file.try_clone().unwrap()).spawn().unwrap();
        let (mut census, threads) = (Census::default(), vec![child.id()]);
        while !census.sleepers.contains_key(&child.id()) {
            assert!(!census.awake(Duration::ZERO).concat().contains(&std::process::id()));
        }
        drop(child.stdin.take());
        while !census.awake(Duration::ZERO).contains(&threads) {
            std::thread::yield_now();
        }
        let has = |inode| have_descriptor(&threads, InodeId(inode), device);
        assert_eq!([has(metadata.ino()), has(u64::MAX)], [Some(true), Some(false)]);
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(activity(child.id()), Activity::Gone);
    }

    #[test]
    fn a_search_begins_when_a_thread_that_kept_its_processor_is_done() {
        let since = crate::os::boottime();
        let mut census = Census::default();
        census.awake(since + 50 * STEPS_MAX);
        assert!(crate::os::boottime() >= since + 51 * STEPS_MAX);
    }

    #[test]
    fn a_thread_that_sleeps_on_a_pipe_is_not_faulting() {
        let mut child = Command::new("sh").args(["-c", "read line"]).stdin(Stdio::piped()).spawn().unwrap();
        let function = || std::fs::read_to_string(format!("/proc/{}/wchan", child.id())).unwrap();
        // The kernel shows 0 until the thread has left its run queue.
        let (shown, is_faulting) = loop {
            let (is_asleep, shown) = (activity(child.id()) == Activity::Asleep, function());
            let is_faulting = may_be_faulting(child.id());
            if is_asleep && shown == function() {
                break (shown, is_faulting);
            }
            std::thread::yield_now();
        };
        assert_eq!(is_faulting, Some(shown == "0"));
        assert_eq!(may_be_faulting(u32::MAX), Some(true), "one that cannot be seen");
        assert!(["request_wait_answer", "folio_wait_bit_common"].into_iter().all(may_await_fill));
        child.kill().unwrap();
        child.wait().unwrap();
    }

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

    #[test]
    fn a_stack_tells_a_truncation_from_other_waits() {
        let stack = |caller| format!("[<0>] folio_wait_bit_common+0x13d/0x350\n[<0>] {caller}+0x4f/0x90\n");
        let callers =
            ["filemap_fault", "fuse_page_mkwrite", "truncate_inode_pages_range", "fuse_readdir_uncached"];
        assert_eq!(callers.map(|caller| shows_other_wait(&stack(caller))), [true, true, false, false]);
        assert_eq!(["", "[<0>] 0xffffffff8134a2b1\n"].map(shows_other_wait), [false; 2]);
    }

    #[test]
    fn a_wait_for_the_inode_is_none_for_a_page() {
        let functions =
            ["folio_wait_bit_common", "wait_on_page_bit_common", "0", "rwsem_down_write_slowpath"];
        assert_eq!(functions.map(may_await_page), [true, true, true, false]);
    }
}

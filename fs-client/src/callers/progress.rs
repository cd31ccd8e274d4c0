//! What `/proc` says about the progress of the mount's callers.

use super::caller::{Caller, is_gone};
use crate::core::padding::Activity;
use std::path::Path;
use std::time::Duration;

/// What a thread is doing. Any uninterruptible sleep counts as a wait for a page; see [`awaits_page`].
///
/// Unlike `stat`, these files take no lock that a thread in `exec` holds.
pub(crate) fn activity(thread: u32) -> Activity {
    let status = std::fs::read(Caller::of(thread).path("status")).unwrap_or_default();
    let state = status.split(|byte| *byte == b'\n').find_map(|line| line.strip_prefix(b"State:\t")?.first());
    match state {
        None if !is_gone(thread) => Activity::Unseen,
        None | Some(b'Z' | b'X') => Activity::Gone,
        Some(b'R') => Activity::Runnable(processor_time(thread).unwrap_or_default()),
        Some(b'D') => Activity::AwaitsPage,
        Some(b'S') => Activity::MaySleep,
        Some(_) => Activity::Asleep,
    }
}

/// What a thread is doing whose state is `S`. The kernel names the function in which it waits only once it has left the run
/// queue. This can block.
pub(crate) fn confirm_sleep(thread: u32) -> Activity {
    let caller = Caller::of(thread);
    // The kernel also shows 0 to a process that may not examine the thread, and then hides its links.
    let is_queued = names_function(caller.path("wchan")) == Some(false)
        && std::fs::read_link(caller.path("cwd")).is_ok()
        && kernel_names_functions();
    if is_queued { Activity::Runnable(processor_time(thread).unwrap_or_default()) } else { Activity::Asleep }
}

fn names_function(wchan: impl AsRef<Path>) -> Option<bool> {
    std::fs::read(wchan).ok().map(|function| function != b"0")
}

/// Linux 5.12 to 5.15 may show 0 for every thread. Some thread of a mount always sleeps.
fn kernel_names_functions() -> bool {
    let mut threads = std::fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
    threads.any(|thread| names_function(thread.path().join("wchan")) == Some(true))
}

fn processor_time(thread: u32) -> Option<Duration> {
    let figures = std::fs::read_to_string(Caller::of(thread).path("schedstat")).ok()?;
    figures.split_whitespace().next()?.parse().ok().map(Duration::from_nanos)
}

/// A kernel without `CONFIG_SCHED_INFO` does not tell, and some that keep no statistics show zeros.
pub(crate) fn show_processor_time() -> bool {
    processor_time(std::process::id()).is_some_and(|time| !time.is_zero())
}

/// Whether a thread that slept uninterruptibly may be waiting for a page. This can block.
pub(crate) fn awaits_page(thread: u32) -> bool {
    std::fs::read_to_string(Caller::of(thread).path("wchan"))
        .ok()
        .is_none_or(|function| may_await_page(&function))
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
    let status = std::fs::read(Caller::of(thread).path("status")).ok()?;
    let status = String::from_utf8_lossy(&status);
    let field = |name| status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
    field("State:").filter(|state| state.starts_with('D'))?;
    field("voluntary_ctxt_switches:")?.parse().ok()
}

/// Whether a thread is known to wait for a page, and not while it puts a size in place. This can block.
pub(crate) fn is_past_sizes(thread: u32) -> bool {
    std::fs::read_to_string(Caller::of(thread).path("stack")).is_ok_and(|stack| shows_other_wait(&stack))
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
    let function = std::fs::read_to_string(Caller::of(thread).path("wchan"));
    match intent(thread) {
        Intent::Transfer => Some(false),
        Intent::Running => None,
        _ if matches!(activity(thread), Activity::Runnable(_)) => None,
        _ => Some(function.ok().is_none_or(|function| may_await_fill(&function))),
    }
}

fn may_await_fill(function: &str) -> bool {
    may_await_page(function) || ["fuse", "request", "answer"].iter().any(|word| function.contains(word))
}

/// The system call that a thread waits in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Intent {
    /// sync(2).
    SyncAll,
    /// `sendfile`, `splice` or `copy_file_range`.
    Transfer,
    /// The thread has not gone to sleep yet, so the kernel does not tell.
    Running,
    /// It may be any, even one of these under another architecture's number.
    Unknown,
}

/// This does not block while the thread waits for the mount.
pub(crate) fn intent(thread: u32) -> Intent {
    // For other users the kernel would log a refused attempt to trace.
    let is_root = rustix::process::geteuid().is_root();
    let call = is_root.then(|| std::fs::read_to_string(Caller::of(thread).path("syscall")).ok()).flatten();
    call.map_or(Intent::Unknown, |call| parse_intent(&call))
}

/// proc_pid_syscall(5): the call's number comes first.
fn parse_intent(call: &str) -> Intent {
    let first = call.split_whitespace().next().unwrap_or_default();
    match first.parse::<libc::c_long>() {
        Ok(libc::SYS_sync) => Intent::SyncAll,
        Ok(libc::SYS_splice | libc::SYS_copy_file_range) => Intent::Transfer,
        #[cfg(target_arch = "x86_64")]
        Ok(libc::SYS_sendfile) => Intent::Transfer,
        // `sendfile`, which not every libc crate names there.
        #[cfg(target_arch = "aarch64")]
        Ok(71) => Intent::Transfer,
        _ if first == "running" => Intent::Running,
        _ => Intent::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::{Command, Stdio};

    #[test]
    fn a_thread_that_sleeps_on_a_pipe_is_not_faulting() {
        let mut child = Command::new("sh").args(["-c", "read line"]).stdin(Stdio::piped()).spawn().unwrap();
        let function = || std::fs::read_to_string(format!("/proc/{}/wchan", child.id())).unwrap();
        // The kernel shows 0 until the thread has left its run queue.
        let (shown, is_faulting) = loop {
            let (is_asleep, shown) = (activity(child.id()) == Activity::MaySleep, function());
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
    fn the_sleep_of_a_thread_on_a_pipe_is_confirmed() {
        let mut child = Command::new("sh").args(["-c", "read line"]).stdin(Stdio::piped()).spawn().unwrap();
        while activity(child.id()) != Activity::MaySleep || confirm_sleep(child.id()) != Activity::Asleep {
            std::thread::yield_now();
        }
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(confirm_sleep(u32::MAX), Activity::Asleep, "one that cannot be seen");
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

    #[test]
    fn a_page_fault_is_no_transfer() {
        let splice = format!("{} 0x3 0x0 0x5 0x0 0x1000 0x0 0x7ffc10 0x7f0010", libc::SYS_splice);
        assert_eq!(
            [&splice[..], "-1 0x7ffc10 0x7f0010"].map(parse_intent),
            [Intent::Transfer, Intent::Unknown]
        );
    }
}

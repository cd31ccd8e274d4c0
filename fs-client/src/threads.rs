//! What `/proc` says about the progress of the mount's callers.

use crate::core::padding::Activity;
use crate::processes::{self, Device};
use protocol::InodeId;
use std::time::Duration;

/// What a thread is doing. Any uninterruptible sleep counts as a wait for a page; see [`awaits_page`].
///
/// Unlike `stat`, these files take no lock that a thread in `exec` holds.
pub(crate) fn activity(thread: u32) -> Activity {
    let status = std::fs::read(format!("/proc/{thread}/status")).unwrap_or_default();
    let state = status.split(|byte| *byte == b'\n').find_map(|line| line.strip_prefix(b"State:\t")?.first());
    match state {
        None | Some(b'Z' | b'X') => Activity::Gone,
        Some(b'R') => processor_time(thread).map_or(Activity::Unseen, Activity::Runnable),
        Some(b'D') => Activity::AwaitsPage,
        Some(_) => Activity::Asleep,
    }
}

/// A kernel without `CONFIG_SCHED_INFO` does not tell, and some that keep no statistics show zeros.
fn processor_time(thread: u32) -> Option<Duration> {
    let figures = std::fs::read_to_string(format!("/proc/{thread}/schedstat")).ok()?;
    let nanoseconds = figures.split_whitespace().next()?.parse().ok()?;
    (nanoseconds > 0).then(|| Duration::from_nanos(nanoseconds))
}

/// Whether a thread that slept uninterruptibly may be waiting for a page. This can block.
pub(crate) fn awaits_page(thread: u32) -> bool {
    std::fs::read_to_string(format!("/proc/{thread}/wchan")).is_ok_and(|function| may_await_page(&function))
}

/// The kernel shows 0 if the thread has woken, or is not for this process to examine.
fn may_await_page(function: &str) -> bool {
    function == "0" || ["folio", "page"].iter().any(|word| function.contains(word))
}

/// The threads of the other processes that have a descriptor of the file. This can block.
pub(crate) fn with_descriptor(inode: InodeId, device: Device) -> Vec<u32> {
    let has_file = |pid: u32| processes::descriptors(pid, device).iter().any(|(_, open)| *open == inode);
    let of_holder = |pid: u32| {
        let threads = processes::threads(pid);
        // A first thread that has ended shows no descriptors.
        if has_file(pid) || threads.last().is_some_and(|last| is_hollow(pid) && has_file(*last)) {
            threads
        } else {
            Vec::new()
        }
    };
    others().flat_map(of_holder).collect()
}

/// The mount reads none of its files, and would always find itself running.
fn others() -> impl Iterator<Item = u32> {
    processes::all().into_iter().filter(|pid| *pid != std::process::id())
}

fn is_hollow(pid: u32) -> bool {
    activity(pid) == Activity::Gone
}

/// The threads of the machine that may be in the middle of a `read` of any file.
pub(crate) fn awake() -> Vec<u32> {
    let all = others().flat_map(processes::threads);
    all.filter(|thread| !matches!(activity(*thread), Activity::Gone | Activity::Asleep)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;
    use std::process::{Command, Stdio};

    #[test]
    fn a_child_is_found_by_the_descriptor_that_it_inherits() {
        let file = tempfile::tempfile().unwrap();
        let metadata = file.metadata().unwrap();
        let device = (rustix::fs::major(metadata.dev()), rustix::fs::minor(metadata.dev()));
        let mut cat = Command::new("cat");
        let mut child = cat.stdin(Stdio::piped()).stdout(file.try_clone().unwrap()).spawn().unwrap();
        let found = with_descriptor(InodeId(metadata.ino()), device);
        assert!(found.contains(&child.id()) && !found.contains(&std::process::id()), "{found:?}");
        while activity(child.id()) != Activity::Asleep {
            std::thread::yield_now();
        }
        child.wait().unwrap();
        assert_eq!(activity(child.id()), Activity::Gone);
    }

    #[test]
    fn a_wait_for_the_inode_is_none_for_a_page() {
        let functions =
            ["folio_wait_bit_common", "wait_on_page_bit_common", "0", "rwsem_down_write_slowpath"];
        assert_eq!(functions.map(may_await_page), [true, true, true, false]);
    }
}

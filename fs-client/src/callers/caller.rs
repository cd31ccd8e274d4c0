//! One thread, and the way to its directory in `/proc`.

use crate::self_calls;
use crate::simulation::{DAEMON_PID, machine};
use rustix::process::{Pid, test_kill_process};
use std::path::PathBuf;
use std::sync::LazyLock;

/// Whether `/proc` shows the pid namespace that the kernel's requests use, which is ours.
pub(crate) fn proc_is_ours() -> bool {
    own_number() == Some(std::process::id())
}

fn own_number() -> Option<u32> {
    std::fs::read_link("/proc/self").ok()?.to_str()?.parse().ok()
}

static IS_OURS: LazyLock<bool> = LazyLock::new(proc_is_ours);
/// `/proc` has the option `hidepid`.
static MAY_HIDE: LazyLock<bool> = LazyLock::new(|| {
    let options = crate::fuse::mountinfo::options_at("/proc".as_ref()).unwrap_or_default();
    options.iter().any(|option| option.starts_with("hidepid="))
});

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Caller {
    /// With its number in `/proc`, where it is missing only if it has ended.
    Seen(u32),
    /// It is in another pid namespace, or `/proc` is, or hides it.
    Unseen,
}

impl Caller {
    /// `thread` is its number in a request.
    pub(crate) fn of(thread: u32) -> Self {
        let shown = match thread {
            0 => None,
            _ if *IS_OURS => (!(*MAY_HIDE && is_hidden(thread))).then_some(thread),
            _ if thread == std::process::id() => own_number(),
            _ => self_calls::own(thread),
        };
        shown.map_or(Self::Unseen, Self::Seen)
    }

    /// For an unseen caller it leads nowhere.
    pub(super) fn path(self, name: &str) -> PathBuf {
        match self {
            Self::Seen(number) => format!("/proc/{number}/{name}").into(),
            Self::Unseen => "/proc/0".into(),
        }
    }

    /// A name in it may not be UTF-8.
    pub(super) fn read(self, name: &str) -> Option<String> {
        std::fs::read(self.path(name)).ok().map(|text| String::from_utf8_lossy(&text).into_owned())
    }
}

fn is_hidden(thread: u32) -> bool {
    rustix::fs::access(Caller::Seen(thread).path("status"), rustix::fs::Access::READ_OK).is_err()
        && !is_gone(thread)
}

/// Whether the kernel says that there is no such thread. A failed look at `/proc` does not prove that.
pub(super) fn is_gone(thread: u32) -> bool {
    let Ok(number) = i32::try_from(thread) else { return true };
    Pid::from_raw(number).is_some_and(|pid| test_kill_process(pid) == Err(rustix::io::Errno::SRCH))
}

pub(crate) fn status_field(thread: u32, field: &str) -> Option<String> {
    if let Some(machine) = machine() {
        return machine.status_field(thread, field);
    }
    let status = Caller::of(thread).read("status")?;
    status.lines().find_map(|line| line.strip_prefix(field)).map(|value| value.trim().to_owned())
}

/// Command name of a process or thread, for people; empty if it cannot be seen.
pub(crate) fn command_of(thread: u32) -> String {
    match machine() {
        Some(machine) => machine.status_field(thread, "Name:").unwrap_or_default(),
        None => recent_command_of(thread),
    }
}

/// A database takes locks for each query, and reading `/proc` would cost more than they do.
fn recent_command_of(thread: u32) -> String {
    const KEPT_FOR: std::time::Duration = std::time::Duration::from_millis(2);
    thread_local! {
        static LAST: std::cell::RefCell<(u32, std::time::Duration, String)> = Default::default();
    }
    LAST.with_borrow_mut(|(known, until, name)| {
        let now = crate::os::boottime();
        if *known != thread || now >= *until {
            (*known, *until) = (thread, now + KEPT_FOR);
            *name = Caller::of(thread).read("comm").unwrap_or_default().trim_end().to_owned();
        }
        name.clone()
    })
}

/// Process id of a thread; the thread's own if it cannot be seen.
pub(crate) fn process_of(thread: u32) -> u32 {
    status_field(thread, "Tgid:").and_then(|value| value.parse().ok()).unwrap_or(thread)
}

/// Whether the thread is one of this process.
pub(crate) fn is_own(thread: u32) -> bool {
    if machine().is_some() {
        return process_of(thread) == DAEMON_PID;
    }
    #[allow(unsafe_code, reason = "tgkill(2) has no safe wrapper in our dependencies")]
    // SAFETY: it takes plain integers, and signal 0 is not sent.
    unsafe {
        libc::syscall(libc::SYS_tgkill, std::process::id(), thread, 0) == 0
    }
}

/// Whether the thread is seen, and is no zombie.
pub(crate) fn is_running(thread: u32) -> bool {
    status_field(thread, "State:").is_some_and(|state| !state.starts_with(['Z', 'X']))
}

/// Whether the thread is seen to run or to wait for a processor.
pub(crate) fn is_runnable(thread: u32) -> bool {
    status_field(thread, "State:").is_some_and(|state| state.starts_with('R'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_process_is_seen_and_only_a_missing_one_is_gone() {
        let me = std::process::id();
        assert_eq!([me, 0].map(Caller::of), [Caller::Seen(me), Caller::Unseen]);
        assert!(is_running(me) && process_of(me) == me && !command_of(me).is_empty());
        let threads = [me, 0, i32::MAX as u32];
        assert_eq!((threads.map(is_own), threads.map(is_gone)), ([true, false, false], [false, false, true]));
    }
}

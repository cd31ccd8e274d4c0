//! Lookups that were refused, so that their callers release a directory's lock and walk their paths again.
//!
//! The kernel repeats a call once. Unseen threads all have the number 0.

use super::unleased::KernelName;
use protocol::InodeId;
use std::collections::VecDeque;
use std::time::Duration;

/// A lookup that comes later is part of another call.
const REPEATS_WITHIN: Duration = Duration::from_secs(10);
/// Beyond so many in that time, no lookup is refused.
const DETOURS_MAX: usize = 1024;

#[derive(Debug)]
struct Detour {
    thread: u32,
    inode: InodeId,
    lost: KernelName,
    begun: Duration,
}

/// Oldest first.
#[derive(Debug, Default)]
pub(crate) struct Detours(VecDeque<Detour>);

impl Detours {
    /// Whether the thread's lookup of an inode that has `lost` a name may be refused, as it will be then.
    pub(crate) fn begin(&mut self, now: Duration, thread: u32, inode: InodeId, lost: KernelName) -> bool {
        self.0.retain(|detour| now < detour.begun + REPEATS_WITHIN);
        let is_repeated = self.0.iter().any(|detour| (detour.thread, detour.inode) == (thread, inode));
        let may = !is_repeated && self.0.len() < DETOURS_MAX;
        if may {
            self.0.push_back(Detour { thread, inode, lost, begun: now });
        }
        may
    }

    /// The names for whose sake the thread was refused after `since`.
    pub(crate) fn of(&self, thread: u32, since: Duration) -> impl Iterator<Item = (InodeId, &KernelName)> {
        let recent = self.0.iter().rev().take_while(move |detour| detour.begun > since);
        recent.filter(move |detour| detour.thread == thread).map(|detour| (detour.inode, &detour.lost))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_is_refused_once() {
        let (mut detours, lost) = (Detours::default(), (1, protocol::EntryName::new("old").unwrap()));
        let refusals =
            [(1, 7, 2), (2, 7, 2), (2, 8, 2), (3, 7, 3), (11, 7, 2)].map(|(second, thread, inode)| {
                detours.begin(Duration::from_secs(second), thread, InodeId(inode), lost.clone())
            });
        assert_eq!(refusals, [true, false, true, true, true]);
        assert_eq!(detours.of(7, Duration::from_secs(3)).collect::<Vec<_>>(), [(InodeId(2), &lost)]);
    }
}

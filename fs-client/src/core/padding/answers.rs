//! Answers with a size. The caller puts that in place when it wakes, which may be long after the mount has answered.

use super::{Activity, Progress, Verdict, next_to_sweep};
use std::collections::BTreeMap;
use std::time::Duration;

/// What the caller does with the size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sizing {
    /// It sets the size and zeroes the page from there on, unless the inode has changed since it asked: GETATTR, LOOKUP.
    Offers,
    /// It does so in any case: SETATTR, LINK.
    Sets,
    /// It raises a smaller size: WRITE, FALLOCATE, COPY_FILE_RANGE.
    Raises,
    /// The same, but it has not taken turns with the readers: the size rises only if another mount cuts the file.
    Overwrites,
}

impl Sizing {
    pub(crate) fn zeroes(self) -> bool {
        matches!(self, Self::Offers | Self::Sets)
    }
}

/// An answer that its caller may not have taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Untaken {
    /// 0 stands for all that the mount cannot see.
    pub(crate) thread: u32,
    pub(crate) node: u64,
    pub(crate) size: u64,
    pub(crate) sizing: Sizing,
    pub(crate) sent: Duration,
    number: u64,
}

impl Untaken {
    pub(crate) fn is_forced(&self) -> bool {
        self.sizing != Sizing::Offers
    }

    pub(crate) fn zeroes(&self) -> bool {
        self.sizing.zeroes()
    }

    /// Whether one look at the thread shows that.
    pub(crate) fn is_taken(&self, activity: Activity, now: Duration) -> bool {
        Progress::default().judge(activity, now.saturating_sub(self.sent)) == Verdict::Passed
    }
}

/// The untaken answers of one mount.
#[derive(Debug, Default)]
pub(crate) struct Answers {
    /// By thread, node, and whether they are forced.
    untaken: BTreeMap<(u32, u64, bool), Untaken>,
    swept: (u32, u64, bool),
    count: u64,
}

impl Answers {
    /// The thread is sent a size. Returns answers to [`take`](Self::take) if their threads sleep or are gone.
    pub(crate) fn note(
        &mut self,
        now: Duration,
        thread: u32,
        (node, size): (u64, u64),
        sizing: Sizing,
    ) -> Vec<Untaken> {
        self.count += 1;
        let mut answer = Untaken { thread, node, size, sizing, sent: now, number: self.count };
        let key = (thread, node, answer.is_forced());
        // Parts of one asynchronous write, or unseen threads.
        if let Some(earlier) = self.untaken.get(&key) {
            answer.size = if answer.is_forced() { size.max(earlier.size) } else { size.min(earlier.size) };
            answer.sizing = if earlier.zeroes() { earlier.sizing } else { sizing };
        }
        if self.untaken.insert(key, answer).is_some() {
            return Vec::new();
        }
        next_to_sweep(&self.untaken, &mut self.swept).iter().map(|key| self.untaken[key]).collect()
    }

    /// A thread that makes a call has taken its earlier answers.
    pub(crate) fn note_call(&mut self, thread: u32) {
        if thread != 0 {
            self.untaken
                .extract_if((thread, 0, false)..=(thread, u64::MAX, true), |_, _| true)
                .for_each(drop);
        }
    }

    /// A caller has the inode's lock for itself, which earlier writers kept until they had taken their answers.
    pub(crate) fn note_exclusive(&mut self, node: u64) {
        self.untaken.remove(&(0, node, true));
    }

    /// The file has no writable descriptor any more.
    pub(crate) fn note_closed(&mut self, node: u64) {
        self.untaken.retain(|_, answer| answer.node != node || answer.zeroes());
    }

    pub(crate) fn is_untaken(&self, answer: &Untaken) -> bool {
        self.untaken.get(&(answer.thread, answer.node, answer.is_forced())) == Some(answer)
    }

    pub(crate) fn take(&mut self, answer: &Untaken) {
        if self.is_untaken(answer) {
            self.untaken.remove(&(answer.thread, answer.node, answer.is_forced()));
        }
    }

    pub(crate) fn of(&self, node: u64) -> impl Iterator<Item = Untaken> {
        self.untaken.values().filter(move |answer| answer.node == node).copied()
    }

    /// The largest size that the kernel may yet take whatever the mount does.
    pub(crate) fn forced_size(&self, node: u64) -> u64 {
        self.of(node).filter(Untaken::is_forced).map(|answer| answer.size).max().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Duration = Duration::ZERO;

    #[test]
    fn a_call_shows_that_its_own_thread_has_woken() {
        let mut answers = Answers::default();
        for (thread, size) in [(0, 10), (7, 20), (8, 30)] {
            answers.note(NOW, thread, (5, size), Sizing::Raises);
        }
        answers.note(NOW, 9, (5, 99), Sizing::Offers);
        answers.note_call(8);
        assert_eq!(answers.forced_size(5), 20);
        [7, 0].into_iter().for_each(|thread| answers.note_call(thread));
        assert_eq!(answers.forced_size(5), 10, "any unseen thread may have called");
        answers.note_exclusive(5);
        assert_eq!(answers.forced_size(5), 0);
    }

    #[test]
    fn a_look_at_a_thread_says_nothing_of_its_later_answer() {
        let mut answers = Answers::default();
        answers.note(NOW, 7, (5, 10), Sizing::Raises);
        let first = answers.of(5).next().unwrap();
        answers.note_call(7);
        answers.note(NOW, 7, (5, 10), Sizing::Raises);
        answers.take(&first);
        assert_eq!(answers.forced_size(5), 10);
    }
}

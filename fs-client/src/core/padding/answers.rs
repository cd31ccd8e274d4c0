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
    /// A larger size was sent later, so its zeros would replace bytes of the file.
    pub(crate) is_overtaken: bool,
    number: u64,
}

impl Untaken {
    pub(crate) fn is_forced(&self) -> bool {
        self.sizing != Sizing::Offers
    }

    pub(crate) fn zeroes(&self) -> bool {
        self.sizing.zeroes()
    }

    /// What one look at the thread shows.
    pub(crate) fn judge(&self, activity: Activity, now: Duration) -> Verdict {
        Progress::default().judge(activity, now.saturating_sub(self.sent))
    }

    fn key(&self) -> (u32, u64, bool) {
        (self.thread, self.node, self.is_forced())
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
        let mut answer =
            Untaken { thread, node, size, sizing, sent: now, is_overtaken: false, number: self.count };
        let key = answer.key();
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

    /// The kernel is sent `size`, without regard to the other answers.
    pub(crate) fn overtake(&mut self, node: u64, size: u64) {
        let size = size.max(self.forced_size(node));
        for earlier in self.untaken.values_mut().filter(|earlier| earlier.node == node) {
            earlier.is_overtaken |= earlier.zeroes() && earlier.size < size;
        }
    }

    /// A thread that makes a call has taken its earlier answers.
    pub(crate) fn note_call(&mut self, thread: u32) {
        if thread != 0 {
            self.untaken
                .extract_if((thread, 0, false)..=(thread, u64::MAX, true), |_, _| true)
                .for_each(drop);
        }
    }

    /// A caller has the inode's lock. Those who force a size keep it until they have taken their answers, and only writers
    /// share it.
    pub(crate) fn note_lock(&mut self, node: u64, is_exclusive: bool) {
        let key = (0, node, true);
        if self.untaken.get(&key).is_some_and(|answer| is_exclusive || answer.zeroes()) {
            self.untaken.remove(&key);
        }
    }

    /// The file has no writable descriptor any more.
    pub(crate) fn note_closed(&mut self, node: u64) {
        self.untaken.retain(|_, answer| answer.node != node || answer.zeroes());
    }

    pub(crate) fn is_untaken(&self, answer: &Untaken) -> bool {
        self.untaken.get(&answer.key()).is_some_and(|latest| latest.number == answer.number)
    }

    pub(crate) fn take(&mut self, answer: &Untaken) {
        if self.is_untaken(answer) {
            self.untaken.remove(&answer.key());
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
    }

    #[test]
    fn a_lock_shows_that_unseen_callers_have_woken_unless_they_may_share_it() {
        for (sizing, is_exclusive, left) in
            [(Sizing::Raises, false, 10), (Sizing::Raises, true, 0), (Sizing::Sets, false, 0)]
        {
            let mut answers = Answers::default();
            answers.note(NOW, 0, (5, 10), sizing);
            answers.note_lock(6, true);
            assert_eq!(answers.forced_size(5), 10);
            answers.note_lock(5, is_exclusive);
            assert_eq!(answers.forced_size(5), left, "{sizing:?}");
        }
    }

    #[test]
    fn only_a_larger_size_of_its_file_overtakes_an_offer() {
        let mut answers = Answers::default();
        answers.note(NOW, 7, (5, 10), Sizing::Offers);
        let offer = answers.of(5).next().unwrap();
        for (node, size, is_overtaken) in [(6, 20, false), (5, 10, false), (5, 11, true)] {
            answers.overtake(node, size);
            assert_eq!(answers.of(5).next().unwrap().is_overtaken, is_overtaken);
        }
        assert!(answers.is_untaken(&offer));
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

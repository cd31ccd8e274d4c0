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
    /// The same without the inode's lock: CREATE, MKNOD.
    Creates,
    /// It raises a smaller size: WRITE, FALLOCATE, COPY_FILE_RANGE.
    Raises,
    /// The same, but it has not taken turns with the readers: the size rises only if another mount cuts the file.
    Overwrites,
}

impl Sizing {
    pub(crate) fn zeroes(self) -> bool {
        matches!(self, Self::Offers | Self::Sets | Self::Creates)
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
    /// The caller may raise the size, and then drop the pages between the old size and the new one.
    extends: bool,
    number: u64,
}

impl Untaken {
    pub(crate) fn is_forced(&self) -> bool {
        self.sizing != Sizing::Offers
    }

    pub(crate) fn zeroes(&self) -> bool {
        self.sizing.zeroes()
    }

    /// Whether it may drop pages below `size` while another thread has the inode's lock.
    pub(crate) fn precedes_size(&self, size: u64) -> bool {
        matches!(self.sizing, Sizing::Offers | Sizing::Creates) && self.size < size
    }

    /// What one look at the thread shows.
    pub(crate) fn judge(&self, activity: Activity, now: Duration) -> Verdict {
        Progress::default().judge(activity, now.saturating_sub(self.sent))
    }

    fn key(&self) -> (u32, u64, bool) {
        (self.thread, self.node, self.is_forced())
    }
}

/// The key of the size that unseen threads force on a node.
fn unseen(node: u64) -> (u32, u64, bool) {
    (0, node, true)
}

/// The untaken answers of one mount.
#[derive(Debug, Default)]
pub(crate) struct Answers {
    /// By thread, node, and whether they are forced.
    untaken: BTreeMap<(u32, u64, bool), Untaken>,
    /// Those of unseen threads that have had their time, by node. They count only as rivals, and go with the kernel's inode.
    parked: BTreeMap<u64, Untaken>,
    swept: (u32, u64, bool),
    count: u64,
}

impl Answers {
    /// The thread is sent a size. Returns answers to [`settle`](Self::settle).
    pub(crate) fn note(
        &mut self,
        now: Duration,
        thread: u32,
        (node, size): (u64, u64),
        sizing: Sizing,
    ) -> Vec<Untaken> {
        self.count += 1;
        let mut answer =
            Untaken { thread, node, size, sizing, sent: now, extends: false, number: self.count };
        let key = answer.key();
        if key == unseen(node) {
            self.unpark(node);
        }
        // Parts of one asynchronous write, or unseen threads.
        if let Some(earlier) = self.untaken.get(&key) {
            answer.size = if answer.is_forced() { size.max(earlier.size) } else { size.min(earlier.size) };
            answer.extends = earlier.extends;
            answer.sizing = if earlier.zeroes() && !sizing.zeroes() { earlier.sizing } else { sizing };
        }
        if self.untaken.insert(key, answer).is_some() {
            return Vec::new();
        }
        next_to_sweep(&self.untaken, &mut self.swept).iter().map(|key| self.untaken[key]).collect()
    }

    /// The forced answer that was just noted may [extend](Untaken::extends) the file.
    pub(crate) fn note_extension(&mut self, thread: u32, node: u64) {
        self.untaken.entry((thread, node, true)).and_modify(|answer| answer.extends = true);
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
        if self.unproven(node).is_some_and(|answer| is_exclusive || answer.zeroes()) {
            self.forget(node);
        }
    }

    /// The file has no writable descriptor any more.
    pub(crate) fn note_closed(&mut self, node: u64) {
        self.untaken.retain(|_, answer| answer.node != node || answer.zeroes());
        if self.unproven(node).is_some_and(|answer| !answer.zeroes()) {
            self.forget(node);
        }
    }

    /// No unseen thread is left with an answer for the node.
    pub(crate) fn forget(&mut self, node: u64) {
        self.untaken.remove(&unseen(node));
        self.parked.remove(&node);
    }

    fn unproven(&self, node: u64) -> Option<&Untaken> {
        self.untaken.get(&unseen(node)).or_else(|| self.parked.get(&node))
    }

    pub(crate) fn is_untaken(&self, answer: &Untaken) -> bool {
        let latest = self.untaken.get(&answer.key()).or_else(|| self.parked.get(&answer.node));
        latest.is_some_and(|latest| latest.number == answer.number)
    }

    pub(crate) fn take(&mut self, answer: &Untaken) {
        if self.is_untaken(answer) && self.untaken.remove(&answer.key()).is_none() {
            self.parked.remove(&answer.node);
        }
    }

    /// Whether the wait for an answer is over. `needs_proof`: a thread that the mount can see has the file open.
    pub(crate) fn settle(&mut self, answer: &Untaken, verdict: Verdict, needs_proof: bool) -> bool {
        let is_overdue = verdict == Verdict::Unproven && !needs_proof;
        let is_parked = is_overdue && answer.key() == unseen(answer.node) && self.is_untaken(answer);
        let is_over = is_overdue || verdict == Verdict::Passed;
        if is_over {
            self.take(answer);
        }
        if is_parked {
            self.parked.insert(answer.node, *answer);
        }
        is_over
    }

    /// The node's answer needs a proof after all.
    pub(crate) fn unpark(&mut self, node: u64) {
        if let Some(answer) = self.parked.remove(&node) {
            assert!(self.untaken.insert(unseen(node), answer).is_none(), "an answer is in one table");
        }
    }

    /// An estimate of what the kernel frees by forgetting inodes.
    pub(crate) fn parked_bytes(&self) -> usize {
        2 * self.parked.len() * size_of::<(u64, Untaken)>()
    }

    /// The answers that must not be on their way together with `size`. Whichever is smaller might zero the file's bytes.
    pub(crate) fn rivals(&self, node: u64, size: u64) -> impl Iterator<Item = Untaken> {
        self.of(node).chain(self.parked.get(&node).copied()).filter(move |answer| {
            answer.size < size && answer.zeroes() || answer.size > size && answer.is_forced()
        })
    }

    /// Those that may drop pages which a mapping can reach already.
    pub(crate) fn extenders(&self, node: u64) -> impl Iterator<Item = Untaken> {
        self.of(node).chain(self.parked.get(&node).copied()).filter(|answer| answer.extends)
    }

    /// Those that force all attributes.
    pub(crate) fn setters(&self, node: u64) -> impl Iterator<Item = Untaken> {
        self.of(node)
            .chain(self.parked.get(&node).copied())
            .filter(|answer| answer.is_forced() && answer.zeroes())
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
    fn an_extender_counts_until_it_has_woken() {
        let mut answers = Answers::default();
        for thread in [0, 7, 8] {
            answers.note(NOW, thread, (5, 20), Sizing::Sets);
        }
        [0, 7].into_iter().for_each(|thread| answers.note_extension(thread, 5));
        answers.note(NOW, 0, (5, 30), Sizing::Raises);
        let threads = |answers: &Answers| Vec::from_iter(answers.extenders(5).map(|answer| answer.thread));
        assert_eq!(threads(&answers), [0, 7]);
        answers.note_call(7);
        answers.note_lock(5, true);
        assert_eq!(threads(&answers), [0; 0]);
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
    fn a_truncation_waits_for_smaller_sizes_that_come_without_the_lock() {
        for (sizing, precedes) in [(Sizing::Offers, true), (Sizing::Sets, false), (Sizing::Raises, false)] {
            let mut answers = Answers::default();
            answers.note(NOW, 7, (5, 10), sizing);
            let count = |answers: &Answers, size| answers.of(5).filter(|it| it.precedes_size(size)).count();
            assert_eq!([10, 11].map(|size| count(&answers, size)), [0, precedes.into()], "{sizing:?}");
            answers.note(NOW, 7, (5, 10), Sizing::Creates);
            assert_ne!(count(&answers, 11), 0, "a creation that found the file");
        }
    }

    #[test]
    fn rivals_are_smaller_sizes_that_zero_and_larger_ones_that_are_forced() {
        for (sizing, expected) in
            [(Sizing::Offers, [0, 0, 1]), (Sizing::Sets, [1, 0, 1]), (Sizing::Raises, [1, 0, 0])]
        {
            let mut answers = Answers::default();
            answers.note(NOW, 7, (5, 10), sizing);
            assert_eq!([9, 10, 11].map(|size| answers.rivals(5, size).count()), expected, "{sizing:?}");
            assert_eq!(answers.rivals(6, 11).count(), 0);
        }
    }

    #[test]
    fn an_overdue_answer_is_a_rival_until_a_lock_proves_it() {
        let mut answers = Answers::default();
        answers.note(NOW, 0, (5, 10), Sizing::Sets);
        let answer = answers.of(5).next().unwrap();
        assert!(!answers.settle(&answer, Verdict::Unproven, true));
        assert!(answers.settle(&answer, Verdict::Unproven, false));
        assert_eq!((answers.forced_size(5), Vec::from_iter(answers.rivals(5, 11))), (0, vec![answer]));
        answers.unpark(5);
        assert_eq!(answers.forced_size(5), 10);
        answers.settle(&answer, Verdict::Unproven, false);
        answers.note_lock(5, false);
        assert_eq!((answers.is_untaken(&answer), answers.parked_bytes()), (false, 0));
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

//! How the reads of one file and the changes of its size take turns.

use super::{Sizing, Untaken};

/// A watch ends after so many reads in a row. They cost about as much as beginning the next one.
const CALM_READS_MAX: u32 = 64;

/// What a write may do to the kernel's size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Extent {
    /// Nothing, unless another mount cuts the file.
    Inside,
    /// It may raise it.
    Beyond,
}

/// The state of one file, for as long as it is open.
#[derive(Debug, Default)]
pub(crate) struct Turns {
    /// The kernel caches no attributes, so each `read` that begins asks for them.
    is_watched: bool,
    /// The waits that rely on that, and the reads since the last one.
    watchers: u32,
    calm_reads: u32,
    /// Another mount has changed the file while it was read and written here.
    is_contested: bool,
    /// Operations that force a size on the kernel and are about to be answered.
    answering: u32,
    /// One of them drops no more pages: below this, only a mapping gets a padded one.
    unpadded_end: u64,
}

impl Turns {
    pub(crate) fn is_watched(&self) -> bool {
        self.is_watched
    }

    /// True if the watch begins.
    pub(crate) fn watch(&mut self) -> bool {
        !std::mem::replace(&mut self.is_watched, true)
    }

    /// A wait for the readers begins.
    pub(crate) fn add_watcher(&mut self) {
        (self.watchers, self.calm_reads) = (self.watchers + 1, 0);
    }

    pub(crate) fn remove_watcher(&mut self) {
        self.watchers = self.watchers.checked_sub(1).expect("a wait ends once");
    }

    /// A `read` is let in. `is_settled`: the kernel has the file's size, and no other is on its way there.
    pub(crate) fn note_read(&mut self, is_settled: bool) {
        let is_calm = is_settled && self.watchers == 0 && !self.is_answering();
        self.calm_reads = if is_calm { self.calm_reads.saturating_add(1) } else { 0 };
        self.is_watched &= self.calm_reads < CALM_READS_MAX || self.is_contested;
    }

    pub(crate) fn is_contested(&self) -> bool {
        self.is_contested
    }

    pub(crate) fn contest(&mut self) {
        self.is_contested = true;
    }

    /// Whether a write waits for the readers although it uncovers no padding. `is_corrected`: the mount is putting a size in
    /// place for one of them.
    pub(crate) fn holds_up(&self, extent: Extent, is_corrected: bool) -> bool {
        self.is_contested || (self.is_watched || is_corrected) && extent == Extent::Beyond
    }

    /// Whether a `read` of a file of `size` waits until this answer is taken. The proof for an unseen caller takes the inode's
    /// lock, which an `lseek` holds while it asks like a `read`. So that is worthwhile only beside another mount.
    pub(crate) fn precedes_read(&self, answer: &Untaken, size: u64) -> bool {
        let takes_turns = answer.sizing != Sizing::Overwrites && (answer.thread != 0 || self.is_contested);
        answer.is_forced() && (answer.size > size || self.is_watched && takes_turns)
    }

    pub(crate) fn is_answering(&self) -> bool {
        self.answering > 0
    }

    pub(crate) fn begin_answer(&mut self) {
        self.answering += 1;
    }

    /// The answer will force `end` without dropping pages again.
    pub(crate) fn forbid_padding(&mut self, end: u64) {
        assert!(self.is_answering());
        self.unpadded_end = self.unpadded_end.max(end);
    }

    pub(crate) fn end_answer(&mut self) {
        self.answering = self.answering.checked_sub(1).expect("an answer ends once");
        if self.answering == 0 {
            self.unpadded_end = 0;
        }
    }

    /// Whether a fill may pad its page from `end` on.
    pub(crate) fn may_pad(&self, end: u64) -> bool {
        end >= self.unpadded_end
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overwrites_wait_for_readers_only_beside_another_mount() {
        let mut turns = Turns::default();
        let held_up = |turns: &Turns| [Extent::Inside, Extent::Beyond].map(|end| turns.holds_up(end, false));
        assert_eq!(held_up(&turns), [false, false]);
        assert_eq!([turns.watch(), turns.watch()], [true, false]);
        assert_eq!(held_up(&turns), [false, true]);
        turns.contest();
        assert_eq!(held_up(&turns), [true, true]);
    }

    #[test]
    fn a_watch_ends_after_a_run_of_reads_that_nothing_disturbs() {
        let mut turns = Turns::default();
        let outlasts_reads = |turns: &mut Turns, is_settled| {
            (0..CALM_READS_MAX).for_each(|_| turns.note_read(is_settled));
            turns.is_watched()
        };
        turns.add_watcher();
        turns.watch();
        assert!(outlasts_reads(&mut turns, true));
        turns.remove_watcher();
        assert_eq!([false, true].map(|is_settled| outlasts_reads(&mut turns, is_settled)), [true, false]);
        turns.contest();
        assert!(turns.watch() && outlasts_reads(&mut turns, true));
    }

    #[test]
    fn padding_is_forbidden_until_the_last_answer_is_sent() {
        let mut turns = Turns::default();
        turns.begin_answer();
        turns.begin_answer();
        turns.forbid_padding(100);
        turns.end_answer();
        assert_eq!([turns.may_pad(99), turns.may_pad(100)], [false, true]);
        turns.end_answer();
        assert!(turns.may_pad(0));
    }
}

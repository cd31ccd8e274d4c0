//! How the reads of one file and the changes of its size take turns.

use super::{Sizing, Untaken};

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

    /// True the first time.
    pub(crate) fn watch(&mut self) -> bool {
        !std::mem::replace(&mut self.is_watched, true)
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

    /// Whether a `read` of a file of `size` waits until this answer is taken.
    pub(crate) fn precedes_read(&self, answer: &Untaken, size: u64) -> bool {
        answer.is_forced() && (answer.size > size || self.is_watched && answer.sizing != Sizing::Overwrites)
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

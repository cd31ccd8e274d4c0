//! The size of a file in a fenced view, for which the kernel has an inode of its own.
//!
//! A caller that changes that size drops the pages after it, at any later time. So a size that the kernel may not have goes
//! only to a caller that can be awaited, and while no other is on its way.

use super::Handover;

/// What an answered call does to the kernel's size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// A write ends there.
    Raises(u64),
    /// An allocation does. The kernel hides that size until the caller has woken, as it does that of a truncation.
    Extends(u64),
    Sets(u64),
}

/// What becomes of a size that the kernel can be made to discard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Offer {
    /// The kernel has it already.
    Harmless,
    /// The caller may take it, and later sizes wait for that.
    Awaited,
    Discarded,
}

/// The untaken answers for the same inode.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Pending {
    pub(crate) has_forced: bool,
    pub(crate) has_rival: bool,
}

/// Whether the kernel has the last size that it was sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Certainty {
    /// It may have ignored that.
    Offered,
    /// It has, once the callers with forced sizes have woken.
    #[default]
    Due,
    Seen,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ViewSize {
    /// `stat` can show this size, whatever call begins.
    floor: u64,
    last: u64,
    certainty: Certainty,
    begun: u64,
    ended: u64,
    /// Calls of `stat` that have failed to raise it, as writes make the kernel discard their attempts.
    contenders: u32,
}

impl ViewSize {
    pub(crate) fn new(size: u64) -> Self {
        Self { floor: size, last: size, ..Self::default() }
    }

    /// A call begins that may force a size.
    pub(crate) fn begin(&mut self) {
        self.begun += 1;
    }

    /// `None` if it has failed.
    pub(crate) fn end(&mut self, outcome: Option<Outcome>) {
        self.ended += 1;
        assert!(self.ended <= self.begun, "a call ends once");
        match outcome {
            Some(Outcome::Raises(end)) => {
                self.floor = self.floor.max(end);
                self.extend(end);
            }
            Some(Outcome::Extends(end)) => self.extend(end),
            Some(Outcome::Sets(size)) => self.send(size, Certainty::Due),
            None => {}
        }
    }

    fn extend(&mut self, end: u64) {
        if end > self.last && self.certainty == Certainty::Seen {
            self.certainty = Certainty::Due;
        }
        self.last = self.last.max(end);
    }

    fn send(&mut self, size: u64, certainty: Certainty) {
        (self.floor, self.last, self.certainty) = (self.floor.min(size), size, certainty);
    }

    pub(crate) fn begun(&self) -> u64 {
        self.begun
    }

    pub(crate) fn ended(&self) -> u64 {
        self.ended
    }

    pub(crate) fn falls_short(&self, size: u64) -> bool {
        self.floor < size
    }

    /// Whether the kernel is known to have exactly this size.
    pub(crate) fn has(&self, size: u64, pending: Pending) -> bool {
        let is_taken = match self.certainty {
            Certainty::Offered => false,
            Certainty::Due => !pending.has_forced,
            Certainty::Seen => true,
        };
        size == self.last && is_taken
    }

    /// The kernel had this size at a look that started when so many calls had `begun`. A later one may have cut the file.
    pub(crate) fn note_seen(&mut self, size: u64, begun: u64) {
        if begun == self.begun {
            self.floor = self.floor.max(size.min(self.last));
            if size == self.last {
                self.certainty = Certainty::Seen;
            }
        }
    }

    /// A caller is about to be sent this size.
    pub(crate) fn offer(&mut self, size: u64, pending: Pending, can_be_awaited: bool) -> Offer {
        if self.has(size, pending) {
            Offer::Harmless
        } else if self.ended < self.begun || pending.has_rival || !can_be_awaited {
            Offer::Discarded
        } else {
            self.note_offered(size);
            Offer::Awaited
        }
    }

    /// The kernel may take this size.
    pub(crate) fn note_offered(&mut self, size: u64) {
        if size != self.last {
            self.send(size, Certainty::Offered);
        }
    }

    /// For an unseen caller, if the mount cannot reach the file.
    pub(crate) fn hand_over(&self, size: u64, is_mappable: bool) -> Handover {
        let sizes =
            if self.certainty == Certainty::Offered { self.floor..=u64::MAX } else { self.last..=self.last };
        Handover::of(size, sizes, is_mappable)
    }

    pub(crate) fn count_contender(&mut self, step: i32) {
        self.contenders = self.contenders.strict_add_signed(step);
    }

    pub(crate) fn holds_up_writes(&self) -> bool {
        self.contenders > 0
    }
}

#[cfg(test)]
mod tests {
    use super::Offer::{Awaited, Discarded, Harmless};
    use super::*;

    const NOBODY: Pending = Pending { has_forced: false, has_rival: false };
    const WRITER: Pending = Pending { has_forced: true, ..NOBODY };

    fn after(outcome: Option<Outcome>) -> ViewSize {
        let mut size = ViewSize::new(10);
        size.begin();
        assert_eq!([10, 20].map(|offered| size.offer(offered, NOBODY, true)), [Harmless, Discarded]);
        size.end(outcome);
        size
    }

    #[test]
    fn who_may_take_a_size_before_its_writer_is_awaited() {
        let mut size = after(Some(Outcome::Raises(20)));
        assert_eq!([false, true].map(|is_seen| size.offer(20, WRITER, is_seen)), [Discarded, Awaited]);
        assert_eq!(size.offer(20, NOBODY, false), Harmless);
    }

    #[test]
    fn a_discarded_size_is_no_cut() {
        let mut size = after(Some(Outcome::Raises(20)));
        assert_eq!(size.offer(10, Pending { has_rival: true, ..WRITER }, true), Discarded);
        assert!(!size.falls_short(20));
        assert_eq!((size.offer(10, NOBODY, true), size.falls_short(20)), (Awaited, true));
    }

    #[test]
    fn only_a_write_or_a_look_promises_a_size() {
        assert!(after(Some(Outcome::Sets(20))).falls_short(20));
        let mut size = after(None);
        assert_eq!(size.offer(20, NOBODY, true), Awaited);
        for (begun, counts) in [(0, false), (1, true)] {
            size.note_seen(20, begun);
            assert_eq!((size.has(20, WRITER), size.falls_short(20)), (counts, !counts));
        }
    }

    #[test]
    fn an_unreachable_file_refuses_only_growth_from_outside() {
        let size = after(Some(Outcome::Sets(20)));
        assert_eq!(
            [20, 30].map(|offered| size.hand_over(offered, true)),
            [Handover::Discard, Handover::Refuse]
        );
    }
}

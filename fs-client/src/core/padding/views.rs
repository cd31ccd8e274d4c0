//! The size of a file in a fenced view, for which the kernel has an inode of its own.
//!
//! A caller that changes that size by an offer drops the pages after it, at any later time. So the sizes that the view's own
//! calls bring about are left to those calls, which hold the inode's lock.

/// What an answered call does to the kernel's size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// A write ends there.
    Raises(u64),
    /// An allocation does. The kernel hides that size until the caller has woken, as it does that of a truncation.
    Extends(u64),
    Sets(u64),
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ViewSize {
    /// `stat` can show this size, whatever call begins.
    floor: u64,
    /// The size that the view's own calls have given it, unless it may have taken a larger one since.
    own: Option<u64>,
    begun: u64,
    ended: u64,
    /// Calls of `stat` that have failed to raise it, as writes make the kernel discard their attempts.
    contenders: u32,
}

impl ViewSize {
    pub(crate) fn new(size: u64) -> Self {
        Self { floor: size, ..Self::default() }
    }

    /// A call begins that may change the size.
    pub(crate) fn begin(&mut self) {
        self.begun += 1;
    }

    /// `None` if it has failed.
    pub(crate) fn end(&mut self, outcome: Option<Outcome>) {
        self.ended += 1;
        assert!(self.ended <= self.begun, "a call ends once");
        match outcome {
            Some(Outcome::Raises(end) | Outcome::Extends(end)) if end < self.floor => {}
            Some(Outcome::Raises(end)) => (self.floor, self.own) = (end, Some(end)),
            Some(Outcome::Extends(size) | Outcome::Sets(size)) => {
                (self.floor, self.own) = (self.floor.min(size), Some(size));
            }
            None => {}
        }
    }

    pub(crate) fn begun(&self) -> u64 {
        self.begun
    }

    /// Whether so many calls have ended.
    pub(crate) fn has_ended(&self, calls: u64) -> bool {
        self.ended >= calls
    }

    pub(crate) fn falls_short(&self, size: u64) -> bool {
        self.floor < size
    }

    /// The kernel was seen to have this size.
    pub(crate) fn note_raised(&mut self, size: u64) {
        self.floor = self.floor.max(size);
    }

    /// The kernel is sent this size. Returns whether it has to discard that.
    pub(crate) fn offer(&mut self, size: u64) -> bool {
        self.floor = self.floor.min(size);
        self.own = self.own.filter(|own| size <= *own);
        self.ended < self.begun || self.own == Some(size)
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
    use super::*;

    #[test]
    fn a_size_that_a_write_brings_is_left_to_the_writer() {
        let mut size = ViewSize::new(10);
        size.begin();
        assert!(size.offer(20), "the write is under way");
        size.end(Some(Outcome::Raises(20)));
        assert_eq!((size.offer(20), size.falls_short(20)), (true, false));
        assert_eq!([10, 20, 30, 20].map(|offered| size.offer(offered)), [false, true, false, false]);
    }

    #[test]
    fn only_a_write_or_a_look_promises_a_size() {
        let mut size = ViewSize::new(10);
        size.begin();
        size.end(None);
        assert_eq!((size.offer(20), size.falls_short(20)), (false, true));
        size.begin();
        size.end(Some(Outcome::Sets(20)));
        assert!(size.falls_short(20));
        size.note_raised(20);
        size.offer(5);
        assert!(size.falls_short(6));
    }
}

//! Zeros in the kernel's pages that are not the file's bytes, and who may still see them (`docs/internals/KERNEL.md`).
//!
//! The kernel pads the page of a short fill with zeros. It also zeroes a page in place from each new size on. A `read` first
//! takes a page and then looks at the size, without a lock. So the size may rise above such an offset only when the page is
//! dropped, and every thread that could have taken it has run since: a grace period.
//!
//! | module | job |
//! |---|---|
//! | this one | [`Padding`]: those offsets in one file, and its readers |
//! | `sizes` | the bounds of each node's size, with the next two |
//! | `answers` | sizes that callers were sent, and may not have put in place |
//! | `creations` | the same for new files of unseen callers |
//! | `handover` | sizes that only an unseen caller can put in place |
//! | `progress` | what shows that a thread has run |
//! | `turns` | which writes wait for the readers |
//! | `users` | the processes that may take a page without a call |

mod answers;
mod creations;
mod handover;
mod progress;
mod sizes;
mod turns;
mod users;

pub(crate) use answers::{Answers, Sizing, Untaken};
pub(crate) use creations::Creations;
pub(crate) use handover::Handover;
pub use progress::Activity;
pub(crate) use progress::{Progress, Verdict};
pub(crate) use sizes::{Bounds, Sizes};
pub(crate) use turns::{Extent, Turns};
pub(crate) use users::{Holds, Users};

use std::collections::BTreeMap;
use std::ops::Range;

/// Beyond so many offsets, the two lowest count as one.
const STARTS_MAX: usize = 8;
/// Beyond so many threads, each new one has the mount look for some that are gone.
const THREADS_UNSWEPT_MAX: usize = 64;
const SWEEP_STEP: usize = 2;

/// Orders the events of one file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Moment(u64);

#[derive(Clone, Copy, Debug, Default)]
struct Reader {
    /// When it was last answered within a `read`, unless it has been seen to run since.
    answered: Option<Moment>,
    /// When it last made a call that ends any earlier `read`.
    called: Moment,
}

/// Who may have zeroed a page while another thread had the inode's lock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Zeroers {
    #[default]
    Nobody,
    Thread(u32),
    Unknown,
}

/// The padding of one file.
#[derive(Debug, Default)]
pub(crate) struct Padding {
    now: Moment,
    /// Offsets from which a page may have false zeros, and when that last came about.
    starts: BTreeMap<u64, Moment>,
    zeroers: Zeroers,
    /// While the mount lowers the kernel's size: a size that the kernel had after this moment.
    lowering: Option<(u64, Moment)>,
    /// The fills that are not answered.
    fills: Vec<Range<u64>>,
    /// Covers those that have ended since the last write through the page cache.
    filled: Option<Range<u64>>,
    readers: BTreeMap<u32, Reader>,
    swept: u32,
}

impl Padding {
    /// A moment after all events so far, and before all later ones.
    pub(crate) fn mark(&mut self) -> Moment {
        self.now.0 += 1;
        self.now
    }

    /// A page may have zeros from `start` on.
    pub(crate) fn note(&mut self, start: u64) {
        self.zeroers = Zeroers::Unknown;
        self.add(start);
    }

    /// The thread, 0 if it is unseen, may zero a page from `start` on.
    pub(crate) fn note_zeroer(&mut self, start: u64, thread: u32, sizing: Sizing) {
        self.zeroers = match self.zeroers {
            zeroers if sizing == Sizing::Sets => zeroers,
            Zeroers::Nobody if thread != 0 => Zeroers::Thread(thread),
            Zeroers::Thread(earlier) if earlier == thread => Zeroers::Thread(thread),
            _ => Zeroers::Unknown,
        };
        self.add(start);
    }

    /// A write of this thread, which has the inode's lock, makes the file's first pages. Earlier zeroers have found none.
    pub(crate) fn note_first_pages(&mut self, thread: u32) {
        if [Zeroers::Nobody, Zeroers::Thread(thread)].contains(&self.zeroers) {
            self.starts.clear();
        }
    }

    fn add(&mut self, start: u64) {
        let now = self.mark();
        self.starts.insert(start, now);
        if self.starts.len() > STARTS_MAX
            && let Some(((lowest, first), (_, second))) = self.starts.pop_first().zip(self.starts.pop_first())
        {
            self.starts.insert(lowest, first.max(second));
        }
        assert!(self.starts.first_key_value().is_some_and(|(lowest, _)| *lowest <= start));
    }

    /// Where the zeros begin that a file of `size` would show.
    pub(crate) fn below(&self, size: u64) -> Option<u64> {
        self.starts.range(..size).next().map(|(start, _)| *start)
    }

    /// The pages from `start` on were dropped after `begun`, and a grace period has passed.
    pub(crate) fn cleared(&mut self, start: u64, begun: Moment) {
        self.starts.retain(|other, noted| *other < start || *noted > begun);
    }

    pub(crate) fn set_lowering(&mut self, lowering: Option<(u64, Moment)>) {
        self.lowering = lowering;
    }

    /// Whether the kernel is known to have `size` at least, so that this size uncovers nothing.
    pub(crate) fn lowers(&self, size: u64) -> bool {
        self.lowering.is_some_and(|(believed, since)| {
            size <= believed && self.starts.range(..size).all(|(_, noted)| *noted < since)
        })
    }

    pub(crate) fn begin_fill(&mut self, bytes: Range<u64>) {
        self.fills.push(bytes);
    }

    pub(crate) fn end_fill(&mut self, bytes: &Range<u64>) {
        let index = self.fills.iter().position(|other| other == bytes);
        self.fills.swap_remove(index.expect("a fill ends once"));
        let before = self.filled.as_ref().unwrap_or(bytes);
        self.filled = Some(before.start.min(bytes.start)..before.end.max(bytes.end));
    }

    /// A write through the page cache has taken effect. Returns whether a fill that has ended since the last one may have read
    /// its bytes.
    pub(crate) fn take_fills(&mut self, bytes: &Range<u64>) -> bool {
        self.filled.take().is_some_and(|filled| filled.start < bytes.end && bytes.start < filled.end)
    }

    /// Whether a fill has locked a page with some of these bytes.
    pub(crate) fn is_filling(&self, bytes: Range<u64>) -> bool {
        self.fills.iter().any(|fill| fill.start < bytes.end && bytes.start < fill.end)
    }

    /// The thread is awake and has a descriptor.
    pub(crate) fn adopt(&mut self, thread: u32) {
        self.readers.entry(thread).or_default();
    }

    /// The thread is answered within a `read`. Returns threads to [`forget`](Self::forget) if they are gone.
    pub(crate) fn note_reading(&mut self, thread: u32) -> Vec<u32> {
        let (now, is_new) = (self.mark(), !self.readers.contains_key(&thread));
        self.readers.entry(thread).or_default().answered = Some(now);
        if is_new { next_to_sweep(&self.readers, &mut self.swept) } else { Vec::new() }
    }

    pub(crate) fn note_call(&mut self, thread: u32) {
        let now = self.mark();
        self.readers.entry(thread).and_modify(|reader| *reader = Reader { answered: None, called: now });
    }

    pub(crate) fn has_called(&self, thread: u32, since: Moment) -> bool {
        self.readers.get(&thread).is_none_or(|reader| reader.called > since)
    }

    /// The thread has run since `begun`.
    pub(crate) fn note_progress(&mut self, thread: u32, begun: Moment) {
        if let Some(reader) = self.readers.get_mut(&thread) {
            reader.answered = reader.answered.filter(|answered| *answered > begun);
        }
    }

    pub(crate) fn forget(&mut self, thread: u32) {
        self.readers.remove(&thread);
    }

    /// The threads that are known to use the pages. One that has run is among them: `sendfile` takes pages without a call.
    pub(crate) fn readers(&self) -> impl Iterator<Item = u32> {
        self.readers.keys().copied()
    }

    /// Those that may be about to ask for a fill.
    pub(crate) fn active_readers(&self) -> impl Iterator<Item = u32> {
        self.readers.iter().filter(|(_, reader)| reader.answered.is_some()).map(|(thread, _)| *thread)
    }
}

/// The keys that follow `swept` in a table that has grown large, round and round.
fn next_to_sweep<K: Copy + Ord, V>(table: &BTreeMap<K, V>, swept: &mut K) -> Vec<K> {
    if table.len() <= THREADS_UNSWEPT_MAX {
        return Vec::new();
    }
    let following = table.range(*swept..).map(|(key, _)| key).filter(|key| *key != swept);
    let keys: Vec<K> = following.chain(table.keys()).take(SWEEP_STEP).copied().collect();
    *swept = keys[SWEEP_STEP - 1];
    keys
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_grace_period_covers_only_the_padding_from_before_it() {
        let mut padding = Padding::default();
        [50, 100, 110].into_iter().for_each(|start| padding.note(start));
        let begun = padding.mark();
        padding.note(110);
        padding.cleared(100, begun);
        assert_eq!([padding.below(50), padding.below(51)], [None, Some(50)]);
        padding.cleared(0, begun);
        assert_eq!([padding.below(110), padding.below(120)], [None, Some(110)]);
    }

    #[test]
    fn first_pages_have_no_padding_unless_another_thread_may_zero_them() {
        let is_padded = |thread, sizing| {
            let mut padding = Padding::default();
            padding.note_zeroer(0, 7, Sizing::Creates);
            padding.note_zeroer(0, thread, sizing);
            padding.note_first_pages(7);
            padding.below(1).is_some()
        };
        assert_eq!([7, 8, 0].map(|thread| is_padded(thread, Sizing::Offers)), [false, true, true]);
        assert!(!is_padded(8, Sizing::Sets));
    }

    #[test]
    fn offsets_that_are_merged_last_as_long_as_the_later_one() {
        let mut padding = Padding::default();
        padding.note(1);
        let begun = padding.mark();
        (2..100).for_each(|start| padding.note(start));
        padding.cleared(0, begun);
        assert_eq!((padding.below(3), padding.starts.len()), (Some(1), STARTS_MAX));
    }

    #[test]
    fn a_size_lowers_the_kernels_only_until_a_smaller_one_is_sent() {
        let mut padding = Padding::default();
        padding.note(100);
        let since = padding.mark();
        padding.set_lowering(Some((210, since)));
        assert_eq!([padding.lowers(110), padding.lowers(220)], [true, false]);
        padding.note(105);
        assert_eq!([padding.lowers(105), padding.lowers(110)], [true, false]);
    }

    #[test]
    fn a_reader_that_is_answered_during_a_wait_stays_active() {
        let mut padding = Padding::default();
        padding.note_reading(7);
        padding.note_reading(8);
        let begun = padding.mark();
        padding.note_reading(8);
        [7, 8].into_iter().for_each(|thread| padding.note_progress(thread, begun));
        assert_eq!(Vec::from_iter(padding.active_readers()), [8]);
        assert_eq!(Vec::from_iter(padding.readers()), [7, 8]);
    }

    #[test]
    fn threads_that_are_gone_do_not_pile_up_behind_those_that_live() {
        let mut padding = Padding::default();
        for thread in 1..10_000 {
            let gone = padding.note_reading(thread).into_iter().filter(|other| *other > 100);
            gone.for_each(|other| padding.forget(other));
        }
        assert!((100..=300).contains(&padding.readers().count()), "{}", padding.readers().count());
    }
}

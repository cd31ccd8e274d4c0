//! Telling a truncation that the kernel makes by itself from a program's.
//!
//! When an extending write of io_uring or libaio fails, the kernel truncates the file to the size that it believes, through the
//! same handle and thread. That size may be stale, and the request looks like that of ftruncate(2). The kernel ignores a
//! refusal, and a program can repeat its call.

use std::ops::{Range, RangeInclusive};

/// The last write call through one handle. The kernel sends a large one as several requests.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct WriteCall {
    thread: u32,
    end: u64,
    /// Requests without a result. The kernel may have been given an error for them.
    running: u32,
    has_failed: bool,
    /// A write through the handle has begun beyond the kernel's size, where others' bytes may lie.
    has_skipped: bool,
}

/// What to do with a truncation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Obey,
    /// It changes nothing now, but would cut what another client writes before it arrives.
    Skip,
    Refuse,
}

impl WriteCall {
    /// A request begins. The kernel's size is at least `known`.
    pub(crate) fn begin(self, thread: u32, bytes: Range<u64>, known: u64) -> Self {
        let continues = (thread, bytes.start) == (self.thread, self.end);
        Self {
            thread,
            end: bytes.end,
            running: self.running + 1,
            has_failed: self.has_failed && continues,
            has_skipped: self.has_skipped || (bytes.start > known && !continues),
        }
    }

    /// Whether a request at `offset` may be a later part of the last call. The kernel stops a call at its first error.
    pub(crate) fn may_continue(self, thread: u32, offset: u64) -> bool {
        (thread, offset) == (self.thread, self.end) && !self.has_failed
    }

    pub(crate) fn end(self, is_written: bool) -> Self {
        assert!(self.running > 0, "a request ends after it has begun");
        Self { running: self.running - 1, has_failed: self.has_failed || !is_written, ..self }
    }

    /// Whether a thread's truncation to `size` may be the kernel's.
    pub(crate) fn may_cause(self, thread: u32, size: u64) -> bool {
        (self.has_failed || self.running > 0) && thread == self.thread && size < self.end
    }

    /// A truncation has come. The kernel makes only one.
    pub(crate) fn truncated(self) -> Self {
        Self { end: 0, has_failed: false, ..self }
    }

    /// Judges a truncation to `size` that may be the kernel's, of a file whose size is `actual`. `believed` are the sizes that
    /// the kernel may have after its own writes.
    pub(crate) fn judge(self, size: u64, actual: u64, believed: &RangeInclusive<u64>) -> Verdict {
        let cuts_own_bytes = size < actual && actual <= *believed.start() && !self.has_skipped;
        let is_unknown_to_kernel = size > actual && size > *believed.start().max(believed.end());
        match size == actual {
            true => Verdict::Skip,
            false if cuts_own_bytes || is_unknown_to_kernel => Verdict::Obey,
            false => Verdict::Refuse,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failed(bytes: Range<u64>, known: u64) -> WriteCall {
        WriteCall::default().begin(7, bytes, known).end(false)
    }

    #[test]
    fn only_the_first_truncation_after_a_threads_failed_extension_is_suspect() {
        let call = failed(6..100, 6);
        assert!(call.may_cause(7, 6));
        assert!(!call.may_cause(8, 6) && !call.may_cause(7, 100) && !call.truncated().may_cause(7, 6));
        assert!(call.begin(7, 100..200, 6).end(true).may_cause(7, 6), "a later part of the same call");
        assert!(!call.begin(7, 6..100, 6).end(true).may_cause(7, 6), "the call was repeated");
        assert!(WriteCall::default().begin(7, 6..100, 6).may_cause(7, 6), "its caller was sent away");
    }

    #[test]
    fn only_a_request_behind_a_successful_one_may_be_a_later_part() {
        let call = WriteCall::default().begin(7, 0..100, 0).end(true);
        assert!(call.may_continue(7, 100) && !call.may_continue(8, 100) && !call.may_continue(7, 0));
        let failed = call.begin(7, 100..200, 100).end(false);
        assert!(!failed.may_continue(7, 100) && !failed.may_continue(7, 200));
    }

    #[test]
    fn a_suspect_truncation_cuts_only_the_mounts_own_bytes() {
        let call = failed(6..100, 6);
        assert_eq!(call.judge(6, 806, &(6..=6)), Verdict::Refuse);
        assert_eq!(call.judge(6, 6, &(6..=6)), Verdict::Skip);
        assert_eq!(call.judge(2, 6, &(6..=6)), Verdict::Obey);
        assert_eq!(call.judge(6, 50, &(50..=100)), Verdict::Obey, "its first part was written");
        assert_eq!(call.judge(6, 850, &(50..=100)), Verdict::Refuse);
        assert_eq!(failed(900..1000, 6).judge(6, 950, &(950..=1000)), Verdict::Refuse);
    }

    #[test]
    fn a_suspect_truncation_does_not_bring_back_a_size_that_is_gone() {
        let call = failed(6..100, 6);
        assert_eq!(call.judge(6, 0, &(6..=6)), Verdict::Refuse);
        assert_eq!(call.judge(50, 6, &(6..=6)), Verdict::Obey);
    }
}

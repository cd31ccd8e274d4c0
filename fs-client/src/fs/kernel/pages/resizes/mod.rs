//! Truncations, allocations and copies while they wait for servers, and writes through the page cache.
//!
//! The kernel takes no size during such a call. In this phase it waits for no page, so a correction can wait for it without a
//! limit. Giving up would fail a read, or kill a program that maps the file.

mod growth;
mod truncations;

pub(in crate::fs) use truncations::{Truncating, Truncations};

use super::FilePages;
use super::grace::pauses;
use std::cell::Cell;

/// Those of one file.
#[derive(Default)]
pub(in crate::fs) struct Resizes {
    begun: Cell<u64>,
    ended: Cell<u64>,
    /// The end of the running write through the page cache, or 0.
    write_end: Cell<u64>,
    /// A correction waits, so a copy returns short.
    pub(in crate::fs) is_awaited: Cell<bool>,
}

pub(in crate::fs) struct Running<'a>(&'a Resizes);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.0.ended.update(|ended| ended + 1);
        self.0.is_awaited.set(false);
        if self.0.ended == self.0.begun {
            self.0.write_end.set(0);
        }
    }
}

impl FilePages {
    /// Runs the engine's part of such a call.
    pub(in crate::fs) async fn resize<T>(&self, call: impl Future<Output = T>) -> T {
        self.resizes.begun.update(|begun| begun + 1);
        let _running = Running(&self.resizes);
        call.await
    }

    /// A write through the page cache runs until the result is dropped. It may have locked a page. A caller that got a smaller size
    /// would wait for that, and zero it after the writer has raised the size.
    pub(in crate::fs) fn begin_cached_write(&self, end: u64) -> Running<'_> {
        self.resizes.begun.update(|begun| begun + 1);
        self.resizes.write_end.update(|other| other.max(end));
        Running(&self.resizes)
    }

    /// Whether such a write ends beyond `size`.
    pub(super) fn is_written_beyond(&self, size: u64) -> bool {
        self.resizes.write_end.get() > size
    }

    /// Has a copy that runs now return short.
    pub(in crate::fs) fn hurry_resizes(&self) {
        self.resizes.is_awaited.set(self.is_resizing());
    }

    /// Whether a truncation, allocation or copy is running.
    pub(super) fn is_resizing(&self) -> bool {
        self.resizes.ended.get() < self.resizes.begun.get()
    }

    /// Returns when those that run now have ended.
    pub(super) async fn outwait_resizes(&self) {
        let (begun, mut backoff) = (self.resizes.begun.get(), pauses());
        while self.resizes.ended.get() < begun {
            self.hurry_resizes();
            backoff.wait().await;
        }
    }
}

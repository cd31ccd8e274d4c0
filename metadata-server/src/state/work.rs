//! The measure of a server's work: rows that were read or written, and waits for the disk that take as long.

use super::layers::View;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

/// A page of a listing ends once it has waited this many budgets for the disk.
const PAGE_BUDGETS: u64 = 2;
/// A preparation is given up once it has. What it has read stays in memory, so the next attempt gets further.
const PREPARATION_BUDGETS: u64 = 6;

/// One thread counts.
#[derive(Debug)]
pub(crate) struct Work {
    rows: AtomicU64,
    /// The part of them that was waiting.
    waited: AtomicU64,
    /// The rows of one turn.
    budget: AtomicU64,
    /// From so many budgets of waiting on, the disk is not read.
    gives_up_at: AtomicU64,
    has_given_up: AtomicBool,
}

impl Default for Work {
    fn default() -> Self {
        let (budget, gives_up_at) = (u64::MAX.into(), u64::MAX.into());
        Self { rows: 0.into(), waited: 0.into(), budget, gives_up_at, has_given_up: false.into() }
    }
}

impl Work {
    pub(crate) fn set_budget(&self, rows: u64) {
        self.budget.store(rows, Relaxed);
    }

    pub(crate) fn add(&self, rows: usize) {
        self.rows.store(self.total() + rows as u64, Relaxed);
    }

    pub(super) fn add_wait(&self, rows: u64) {
        self.waited.store(self.waited() + rows, Relaxed);
        self.add(rows as usize);
    }

    pub(crate) fn total(&self) -> u64 {
        self.rows.load(Relaxed)
    }

    pub(crate) fn waited(&self) -> u64 {
        self.waited.load(Relaxed)
    }

    pub(super) fn budgets_waited(&self) -> u64 {
        self.waited() / self.budget.load(Relaxed)
    }

    /// Runs a preparation whose reads fail once it has waited for too long. Its result is then `None`, whatever it made of that.
    pub(crate) fn hurry<T>(&self, prepare: impl FnOnce() -> T) -> Option<T> {
        self.gives_up_at.store(self.budgets_waited() + PREPARATION_BUDGETS, Relaxed);
        let result = prepare();
        self.gives_up_at.store(u64::MAX, Relaxed);
        (!self.has_given_up.swap(false, Relaxed)).then_some(result)
    }

    /// Whether the disk may be read now.
    pub(super) fn may_wait(&self) -> bool {
        let may = self.budgets_waited() < self.gives_up_at.load(Relaxed);
        if !may {
            self.has_given_up.store(true, Relaxed);
        }
        may
    }
}

/// Ends a page of a listing early on a cold disk.
#[derive(Clone, Copy)]
pub(crate) struct Patience(u64);

impl Patience {
    pub(crate) fn begin(state: &dyn View) -> Self {
        Self(state.budgets_waited() + PAGE_BUDGETS)
    }

    pub(crate) fn is_over(self, state: &dyn View) -> bool {
        state.budgets_waited() >= self.0
    }
}

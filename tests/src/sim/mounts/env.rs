//! What all machines of a world share: time, randomness, the trace, and the record of what their processes saw.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use fs_client::simulation::Race;

use super::history::{History, Object};
use super::invariant::{Exercised, Invariant};
use super::journal::Journal;
use super::snapshots::Album;
use super::workloads::{Phase, Tree};
use crate::simulation::rng::Rng;

/// Stamps per millisecond.
pub(super) const STAMPS: u64 = 10_000;

/// What mounts did, counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MountCounts {
    /// System calls that returned.
    pub calls: u64,
    /// Names and attributes that a kernel took from its cache.
    pub cache_hits: u64,
    /// Invalidations that found something in a kernel.
    pub invalidations: u64,
    /// Reads of files whose last name was gone.
    pub orphan_reads: u64,
    /// Changes whose outcome their caller never learned.
    pub unknown: u64,
    /// Batches of deferred operations that were sent.
    pub batches: u64,
    /// Staged files in them.
    pub staged: u64,
    /// Synchronous changes that were sent with a batch.
    pub tails: u64,
    /// Batches that were sent with an allowance below a quota.
    pub allowed: u64,
    /// Recalls of write-behind leases.
    pub recalls: u64,
    /// Calls of `read` that went through the page cache.
    pub cached_reads: u64,
    /// Private trees that were checked after a lost session.
    pub audits: u64,
    /// Acknowledged changes that were missing in them.
    pub lost: u64,
    /// Sizes that a mount had its kernel ask for again, because they were too large.
    pub lowered: u64,
    /// The same, because they were too small.
    pub raised: u64,
    /// Self-calls that put an mtime in place.
    pub placed_mtimes: u64,
    /// Writable descriptors that found the pages of a closed file.
    pub kept_closed_pages: u64,
    /// Sessions of running mounts that were evicted.
    pub evictions: u64,
    /// Calls of the client library.
    pub library_calls: u64,
    /// Calls of the client library whose futures were dropped.
    pub dropped_futures: u64,
}

impl MountCounts {
    /// Adds another world's.
    pub fn add(&mut self, other: &Self) {
        self.calls += other.calls;
        self.cache_hits += other.cache_hits;
        self.invalidations += other.invalidations;
        self.orphan_reads += other.orphan_reads;
        self.staged += other.staged;
        self.tails += other.tails;
        self.allowed += other.allowed;
        self.unknown += other.unknown;
        self.batches += other.batches;
        self.recalls += other.recalls;
        self.cached_reads += other.cached_reads;
        self.audits += other.audits;
        self.lost += other.lost;
        self.lowered += other.lowered;
        self.raised += other.raised;
        self.placed_mtimes += other.placed_mtimes;
        self.kept_closed_pages += other.kept_closed_pages;
        self.evictions += other.evictions;
        self.library_calls += other.library_calls;
        self.dropped_futures += other.dropped_futures;
    }
}

pub(super) struct Env {
    /// Simulated milliseconds.
    pub(super) time: Cell<u64>,
    last_stamp: Cell<u64>,
    last_value: Cell<u64>,
    rng: RefCell<Rng>,
    pub(super) is_chaos: Cell<bool>,
    pub(super) phase: Cell<Phase>,
    /// Mean pause between two calls of a process.
    pub(super) think_ms: u64,
    /// Data servers hold contents.
    pub(super) has_contents: bool,
    /// Several data servers may have lost their power.
    pub(super) trusts_only_syncs: Cell<bool>,
    /// The files of this round.
    pub(super) tree: Cell<Option<Tree>>,
    pub(super) history: RefCell<History>,
    /// Of each mount's private tree. There are none if all mounts are strict.
    pub(super) journals: RefCell<BTreeMap<u32, Rc<RefCell<Journal>>>>,
    /// The files in the directory with a quota whose creation has returned, and whose removal has not begun.
    pub(super) below_quota: RefCell<BTreeMap<String, super::workloads::quota::Charge>>,
    /// In a world with snapshots.
    pub(super) album: OnceCell<Rc<Album>>,
    /// How often data servers have lost their power, where that can cost writes.
    pub(super) power_losses: Cell<u64>,
    /// The objects of the changes that have returned in this step.
    pub(super) changed: RefCell<Vec<Object>>,
    pub(super) counts: RefCell<MountCounts>,
    pub(super) exercised: RefCell<Exercised>,
    pub(super) races: RefCell<BTreeSet<Race>>,
    pub(super) failure: RefCell<Option<String>>,
    /// `None` if nobody reads the trace.
    pub(super) lines: Option<RefCell<Vec<String>>>,
}

impl Env {
    pub(super) fn new(seed: u64, think_ms: u64, has_contents: bool, is_traced: bool) -> Self {
        Self {
            time: Cell::new(0),
            last_stamp: Cell::new(0),
            last_value: Cell::new(0),
            rng: RefCell::new(Rng::new(seed)),
            is_chaos: Cell::new(false),
            phase: Cell::new(Phase::Idle),
            think_ms,
            has_contents,
            trusts_only_syncs: Cell::new(false),
            tree: Cell::new(None),
            history: RefCell::default(),
            journals: RefCell::default(),
            album: OnceCell::new(),
            power_losses: Cell::new(0),
            changed: RefCell::default(),
            below_quota: RefCell::default(),
            counts: RefCell::default(),
            exercised: RefCell::default(),
            races: RefCell::default(),
            failure: RefCell::default(),
            lines: is_traced.then(RefCell::default),
        }
    }

    /// The time in units of 1/[`STAMPS`] ms; never the same twice.
    pub(super) fn stamp(&self) -> u64 {
        self.last_stamp.set((self.last_stamp.get() + 1).max(self.time.get() * STAMPS));
        self.last_stamp.get()
    }

    /// A number that was never written before; not 0.
    pub(super) fn fresh_value(&self) -> u64 {
        self.last_value.set(self.last_value.get() + 1);
        self.last_value.get()
    }

    pub(super) fn below(&self, end: u64) -> u64 {
        self.rng.borrow_mut().below(end)
    }

    pub(super) fn chance(&self, permille: u64) -> bool {
        self.rng.borrow_mut().chance(permille)
    }

    pub(super) fn pick<T: Copy>(&self, items: &[T]) -> T {
        self.rng.borrow_mut().pick(items)
    }

    pub(super) fn log(&self, line: impl FnOnce() -> String) {
        if let Some(lines) = &self.lines {
            lines.borrow_mut().push(line());
        }
    }

    /// Counts a check of `invariant`, if the situation is one in which the check can fail.
    pub(super) fn exercise(&self, invariant: Invariant, is_exercised: bool) {
        self.exercised.borrow_mut().note(invariant, is_exercised);
    }

    /// Ends the world after this step.
    pub(super) fn fail(&self, invariant: Invariant, details: &str) {
        self.failure.borrow_mut().get_or_insert_with(|| invariant.violated(details));
    }
}

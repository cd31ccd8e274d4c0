//! Shares a leader's work budget among held requests and background [jobs](super::jobs).
//!
//! Once a budget is spent, requests are held in order of arrival, and the next tick is due at once. Heartbeats are never held.
//! In a tick, the held requests, the round of chores and each other job take turns at being the first.
//!
//! Invariant: no job takes a step after the budget is spent, or while a preparation pauses.

use super::jobs::JOBS;
use super::{Core, Turn};
use crate::cluster;
use crate::replica::AnyReplica;
use crate::state::Disk;
use crate::tree::{self, leases};
use std::collections::VecDeque;
use zab::Zxid;

/// The pause between two rounds of chores, in milliseconds.
const ROUND_MS: u64 = 100;

/// Work that a leader does without being asked. Not leading any more is no failure: the next leader does it.
#[derive(Clone, Copy)]
pub(super) struct Job {
    pub(super) name: &'static str,
    pub(super) due: Due,
    pub(super) step: Work,
}

#[derive(Clone, Copy)]
pub(super) enum Due {
    /// The job is a *chore*: it takes one step in each round.
    EachRound,
    /// The job is a chore that works off a backlog: if a step proposes anything, the next follows as soon as that is applied.
    /// So a step must not propose unless it makes progress.
    UntilDone,
    /// The job names its next deadline, if it has one.
    At(fn(&cluster::Features, &tree::Features, &AnyReplica<'_>) -> Option<u64>),
}

/// A bounded step. One that loops stops when the turn is over.
#[derive(Clone, Copy)]
pub(super) enum Work {
    Cluster(fn(&mut cluster::Features, &mut cluster::Context<'_>)),
    Tree(fn(&mut tree::Features, &mut tree::Context<'_>)),
}

#[derive(Clone, Copy)]
enum Slot {
    HeldRequests,
    Chores,
    Unfinished,
    Job(Job),
}

pub(super) struct Scheduler {
    slots: Vec<Slot>,
    /// The slot that begins the next tick.
    first: usize,
    chores: Vec<Job>,
    /// How far the round of chores has come.
    next_chore: usize,
    /// The chores that are [due until done](Due::UntilDone), each with its last proposal, oldest first.
    unfinished: VecDeque<(Zxid, Job)>,
}

impl Default for Scheduler {
    fn default() -> Self {
        let slots = vec![Slot::HeldRequests, Slot::Chores, Slot::Unfinished];
        let mut scheduler =
            Self { slots, first: 0, chores: Vec::new(), next_chore: 0, unfinished: VecDeque::new() };
        JOBS.iter().for_each(|job| scheduler.add(*job));
        scheduler
    }
}

impl Scheduler {
    pub(super) fn add(&mut self, job: Job) {
        match job.due {
            Due::EachRound | Due::UntilDone => self.chores.push(job),
            Due::At(_) => self.slots.push(Slot::Job(job)),
        }
    }

    pub(super) fn restart_chores(&mut self) {
        self.next_chore = 0;
    }
}

impl<D: Disk, T> Core<D, T> {
    /// Limits a turn to about so many rows; see [`TURN_ROWS_DEFAULT`](super::TURN_ROWS_DEFAULT). Without this call there is no limit. With it, the driver
    /// has to heed [`next_deadline`](Self::next_deadline) after every call and in every role, and to let its other tasks run
    /// before each tick.
    pub fn set_turn_rows(&mut self, rows: u64) {
        self.replica.options.turn_rows = rows.max(1);
        self.replica.machine.work().set_budget(rows.max(1));
    }

    /// Transactions of more bytes take several entries of the log, instead of those of more than 1 MiB.
    pub fn set_entry_bytes(&mut self, bytes: usize) {
        self.replica.options.entry_bytes = bytes.max(1);
    }

    /// The work since the start, in rows that were read or written, or what takes as long.
    pub fn work(&self) -> u64 {
        self.replica.machine.work().total()
    }

    /// Whether the budget is spent: reads through [`znode_host`](Self::znode_host) should wait for the next tick.
    pub(crate) fn is_turn_over(&self) -> bool {
        self.replica.is_turn_over()
    }

    /// Whether a request that has just arrived has to be held.
    pub(super) fn holds_requests(&self) -> bool {
        self.is_leader() && !(self.held.is_empty() && self.may_work())
    }

    /// Whether a leader has work that waits for nothing but a tick.
    pub(super) fn has_backlog(&self) -> bool {
        let is_waiting = !self.held.is_empty() || self.tree.features.znodes.has_ready_lanes();
        self.tree.slices.is_paused() || (is_waiting && !self.replica.is_congested())
    }

    fn may_work(&self) -> bool {
        self.tree.slices.may_work(&self.replica)
    }

    fn deadline_of(&self, slot: Slot) -> Option<u64> {
        match slot {
            Slot::HeldRequests => self.has_backlog().then_some(0),
            Slot::Chores | Slot::Job(Job { due: Due::EachRound | Due::UntilDone, .. }) => {
                Some(self.replica.chores_at)
            }
            Slot::Unfinished => {
                let (proposed, _) = self.scheduler.unfinished.front()?;
                (*proposed <= self.replica.applied_zxid() && self.replica.outdated.is_none()).then_some(0)
            }
            Slot::Job(Job { due: Due::At(deadline), .. }) => {
                deadline(&self.cluster.features, &self.tree.features, &self.replica)
            }
        }
    }

    pub(super) fn leader_deadline(&self) -> u64 {
        let slots = self.scheduler.slots.iter().filter_map(|slot| self.deadline_of(*slot));
        slots.chain(self.tree.leases.next_deadline()).min().expect("the chores have a deadline")
    }
}

impl<D: Disk, T> Turn<'_, D, T> {
    pub(super) fn tick(&mut self) {
        self.in_tree(|_, cx| leases::expire_leases(cx));
        self.core.tree.features.znodes.release_due_lanes(self.now.ms);
        if self.core.tree.slices.is_paused() {
            self.core.tree.slices.resume();
            if !self.in_tree(|features, cx| features.znodes.resume_lane(cx))
                && let Some((asker, step)) = self.core.held.pop_front()
            {
                self.take_step(asker, step);
            }
            self.core.tree.slices.end_resumption();
        }
        let (first, count) = (self.core.scheduler.first, self.core.scheduler.slots.len());
        for index in (first..first + count).map(|index| index % count) {
            if self.core.tree.slices.is_paused() || self.core.is_turn_over() || !self.core.is_leader() {
                self.core.scheduler.first = index;
                return;
            }
            let was_congested = self.core.replica.is_congested();
            self.work_on(self.core.scheduler.slots[index]);
            if self.core.replica.is_congested() && !was_congested {
                self.core.scheduler.first = (index + 1) % count;
                return;
            }
        }
        if self.core.may_work() {
            self.core.scheduler.first = 0;
        }
    }

    fn work_on(&mut self, slot: Slot) {
        match slot {
            _ if self.core.deadline_of(slot).is_none_or(|at| self.now.ms < at) => {}
            Slot::HeldRequests => {
                while self.core.may_work()
                    && let Some((asker, step)) = self.core.held.pop_front()
                {
                    self.take_step(asker, step);
                }
            }
            Slot::Chores if self.core.replica.outdated.is_some() => {
                self.core.replica.chores_at = self.now.ms + ROUND_MS
            }
            Slot::Chores => self.do_chores(),
            Slot::Unfinished => {
                let next = self.core.scheduler.unfinished.pop_front();
                next.into_iter().for_each(|(_, job)| self.run_job(job));
            }
            Slot::Job(job) => self.run_job(job),
        }
    }

    /// Goes on with the round of chores, or begins one.
    fn do_chores(&mut self) {
        while let Some(chore) = self.core.scheduler.chores.get(self.core.scheduler.next_chore).copied() {
            if self.core.is_turn_over() {
                return;
            }
            self.core.scheduler.next_chore += 1;
            if self.core.scheduler.next_chore == self.core.scheduler.chores.len() {
                self.core.replica.chores_at = self.now.ms + ROUND_MS;
            }
            self.run_job(chore);
        }
        self.core.scheduler.restart_chores();
    }

    fn run_job(&mut self, job @ Job { name, due, step }: Job) {
        assert!(!self.core.is_turn_over(), "the job '{name}' has no budget");
        assert!(!self.core.tree.slices.is_paused(), "the job '{name}' would overtake a paused preparation");
        let before = self.core.replica.last_proposed;
        match step {
            Work::Cluster(step) => self.in_cluster(step),
            Work::Tree(step) => self.in_tree(step),
        }
        let (proposed, unfinished) = (self.core.replica.last_proposed, &mut self.core.scheduler.unfinished);
        if matches!(due, Due::UntilDone) && proposed != before {
            unfinished.retain(|(_, other)| other.name != name);
            unfinished.push_back((proposed, job));
        }
    }
}

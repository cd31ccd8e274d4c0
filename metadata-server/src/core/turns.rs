//! Bounds the work between two moments at which the driver can hear and answer the other servers.
//!
//! Work is counted in rows. A tick has one budget, and so has everything that is handed in between two ticks. Once that is
//! spent, requests are held in order of arrival, and the next tick is due at once. Heartbeats are never held.
//!
//! A preparation that takes more than a budget [pauses](crate::tree::files::Paused). Until it is done, nothing else is
//! proposed, and nothing changes which files are open.

use super::flow::{Asker, Step};
use super::precedence::Precedence;
use super::{Core, Turn};
use crate::state::layers::Disk;
use crate::tree::files::Paused;
use protocol::call::{Call, Request};
use protocol::meta::MetaRequest;
use std::collections::VecDeque;

/// A budget that takes a server about 10 ms.
pub const TURN_ROWS_DEFAULT: u64 = 16_384;
/// A larger transaction is proposed in [parts](crate::state::parts).
const ENTRY_BYTES_DEFAULT: usize = 1 << 20;
/// No more work begins while so many budgets of rows are proposed and not applied: they may all commit at once.
const UNDER_WAY_BUDGETS: u64 = 2;

/// The kinds of work of a tick. They take turns at being the first.
#[derive(Clone, Copy)]
enum Kind {
    Held,
    Chores,
    LightLanes,
    BulkLanes,
    Plan,
    Purge,
}

const KINDS: [Kind; 6] =
    [Kind::Held, Kind::Chores, Kind::LightLanes, Kind::BulkLanes, Kind::Plan, Kind::Purge];

pub(super) struct Turns<T> {
    pub(super) budget: u64,
    pub(super) entry_bytes: usize,
    /// The count of work at which the present budget began.
    began: u64,
    /// Bounded by the requests in service, which the driver bounds.
    pub(super) held: VecDeque<(Asker<T>, Step)>,
    /// It belongs to the lane that is unfinished, or else to the first held request.
    pub(super) paused: Option<Box<Paused>>,
    /// Index into [`KINDS`].
    first: usize,
    pub(super) precedence: Precedence,
}

impl<T> Default for Turns<T> {
    fn default() -> Self {
        let (budget, entry_bytes) = (u64::MAX, ENTRY_BYTES_DEFAULT);
        let precedence = Precedence::default();
        Self { budget, entry_bytes, began: 0, held: VecDeque::new(), paused: None, first: 0, precedence }
    }
}

/// Whether it is cheap, keeps a session alive or finds the leader, and changes nothing that a preparation reads.
pub(super) fn is_urgent(request: &MetaRequest) -> bool {
    matches!(
        request,
        MetaRequest::Heartbeat { .. } | MetaRequest::DataHeartbeat(_) | MetaRequest::MetadataServers
    )
}

/// Likewise.
pub(super) fn is_urgent_call(call: &Call) -> bool {
    match &call.request {
        Request::Meta(request) => is_urgent(request),
        request => matches!(
            request,
            Request::Renew { .. } | Request::RenewPrimaryLease | Request::Report(_) | Request::History(_)
        ),
    }
}

impl Step {
    /// Whether it is part of a heartbeat, or an answer that describes the very revision that was just applied.
    fn is_urgent(&self) -> bool {
        matches!(
            self,
            Self::Say(_)
                | Self::Answer(_)
                | Self::Changed(_)
                | Self::Batched(..)
                | Self::Closed
                | Self::Renew { .. }
                | Self::Heartbeat { .. }
                | Self::DataHeartbeat { .. }
                | Self::GrantDataSession(_)
                | Self::RenewPrimaryLease(..)
                | Self::GrantPrimaryLease
        )
    }
}

impl<D: Disk, T> Core<D, T> {
    /// Limits a turn to about so many rows; see [`TURN_ROWS_DEFAULT`]. Without this call there is no limit. With it, the driver
    /// has to heed [`next_deadline`](Self::next_deadline) after every call and in every role, and to let its other tasks run
    /// before each tick.
    pub fn set_turn_rows(&mut self, rows: u64) {
        self.turns.budget = rows.max(1);
    }

    /// Transactions of more bytes take several entries of the log, instead of those of more than 1 MiB.
    pub fn set_entry_bytes(&mut self, bytes: usize) {
        self.turns.entry_bytes = bytes.max(1);
    }

    /// The work since the start, in rows that were read or written, or what takes as long.
    pub fn work(&self) -> u64 {
        self.machine.work().total()
    }

    /// Whether the budget is spent: reads through [`znode_host`](Self::znode_host) should wait for the next tick.
    pub fn is_turn_over(&self) -> bool {
        self.work().saturating_sub(self.turns.began) >= self.turns.budget
    }

    /// Counts work in memory.
    pub(super) fn charge(&self, rows: usize) {
        self.machine.work().add(rows);
    }

    pub(super) fn renew_budget(&mut self) {
        self.turns.began = self.work();
    }

    pub(super) fn is_congested(&self) -> bool {
        self.machine.rows_under_way() as u64 > self.turns.budget.saturating_mul(UNDER_WAY_BUDGETS)
    }

    /// Whether anything may begin that could propose.
    pub(super) fn may_work(&self) -> bool {
        self.turns.paused.is_none() && !self.is_turn_over() && !self.is_congested()
    }

    /// Whether a request that has just arrived has to be held.
    pub(super) fn holds_requests(&self) -> bool {
        self.is_leader() && !(self.turns.held.is_empty() && self.may_work())
    }

    /// Whether a leader has work that waits for nothing but a tick.
    pub(super) fn has_backlog(&self) -> bool {
        let is_waiting = !self.turns.held.is_empty() || self.leader.znodes.has_ready_lanes();
        self.turns.paused.is_some() || (is_waiting && !self.is_congested())
    }
}

impl<D: Disk, T> Turn<'_, D, T> {
    /// What a request has waited for has come.
    pub(super) fn resume_request(&mut self, asker: Asker<T>, step: Step) {
        if !step.is_urgent() && self.core.holds_requests() {
            return self.core.turns.held.push_back((asker, step));
        }
        self.take_step(asker, step);
    }

    fn take_step(&mut self, asker: Asker<T>, step: Step) {
        let next = self.step(asker.client(), step);
        self.go_on(asker, next);
    }

    pub(super) fn tick(&mut self) {
        self.expire_leases();
        self.core.leader.znodes.release_due_lanes(self.now.ms);
        if let Some(paused) = self.core.turns.paused.take() {
            self.resumed = Some(paused);
            if !self.resume_lane()
                && let Some((asker, step)) = self.core.turns.held.pop_front()
            {
                self.take_step(asker, step);
            }
            self.resumed = None;
        }
        let first = self.core.turns.first;
        for index in (first..first + KINDS.len()).map(|index| index % KINDS.len()) {
            if self.core.turns.paused.is_some() || self.core.is_turn_over() || !self.core.is_leader() {
                self.core.turns.first = index;
                return;
            }
            let was_congested = self.core.is_congested();
            self.work_on(KINDS[index]);
            if self.core.is_congested() && !was_congested {
                self.core.turns.first = (index + 1) % KINDS.len();
                return;
            }
        }
        if self.core.may_work() {
            self.core.turns.first = 0;
        }
    }

    fn work_on(&mut self, kind: Kind) {
        let now = self.now.ms;
        match kind {
            Kind::Held => {
                while self.core.may_work()
                    && let Some((asker, step)) = self.core.turns.held.pop_front()
                {
                    self.take_step(asker, step);
                }
            }
            Kind::Chores => self.do_chores(),
            Kind::LightLanes => self.run_lanes(false),
            Kind::BulkLanes => self.run_lanes(true),
            Kind::Plan if self.core.planner.next_deadline().is_some_and(|at| now >= at) => self.make_plan(),
            Kind::Purge if self.core.purger.next_deadline().is_some_and(|at| now >= at) => self.begin_purge(),
            Kind::Plan | Kind::Purge => {}
        }
    }
}

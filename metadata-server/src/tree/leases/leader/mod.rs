//! Leases as the leader sees them (`docs/internals/LEASES.md`). Write leases are replicated state; all of this is leader memory.
//!
//! | module | job |
//! |---|---|
//! | `table` | which session has which read lease, and which are being recalled |
//! | `queue` | calls that wait for a lease, in order of arrival |
//! | `contention`, `withholding` | inodes that are not worth a lease for now |
//! | `effects` | what a transaction invalidates, derived from its keys |
//! | `recall` | holding a transaction back, and waking its caller |
//! | `grant` | fetches, updates, renewals and releases |
//! | `batch`, `behind` | granting write-behind leases; keeping others away from them |
//! | `terms` | allowances, tickets and extended attributes in the answer to a batch |
//! | `subtree` | recalling what is deferred below a directory |
//! | `write`, `deferred` | the operations that change a write lease, and that commit a batch |
//! | `deadlines`, `scarcity` | evicting mounts that keep others waiting; pools that are too full for deferred work |
//!
//! Invariant: no transaction is proposed that invalidates another session's read lease, unless that lease was released
//! or its holder's horizon has passed.

mod batch;
pub(super) mod behind;
mod contention;
pub(super) mod deadlines;
pub(super) mod deferred;
pub(super) mod effects;
pub(super) mod grant;
mod queue;
pub(super) mod recall;
pub(super) mod scarcity;
pub(super) mod subtree;
mod table;
mod terms;
mod withholding;
pub(super) mod write;

use crate::replica::{Clock, Clocks};
use crate::state::SessionKind;
use contention::Contention;
use deadlines::Recalls;
use protocol::lease::HORIZON_MS;
use protocol::{InodeId, PoolId, SessionId};
use queue::Queues;
use scarcity::Scarcity;
use std::collections::VecDeque;
use subtree::Paused;
use table::Table;
use zab::Zxid;

/// Read leases of all sessions together, unless the server is told otherwise. Each takes about 80 bytes.
pub const LEASES_MAX_DEFAULT: usize = 1_000_000;

/// The queue of calls that wait for a session to reassert its leases.
const HOLD_BACK: InodeId = InodeId(0);

/// See the module. Times are milliseconds of the leader's clock.
#[derive(Debug, Default)]
pub(crate) struct Leases {
    table: Table,
    queues: Queues,
    contention: Contention,
    /// Proposals that change a write lease which a call waits for. At most one entry per proposal or call in flight.
    unblocking: VecDeque<(Zxid, InodeId)>,
    /// No write-behind lease is granted before.
    write_behind_from: u64,
    paused: Paused,
    recalls: Recalls,
    scarcity: Scarcity,
    /// Sessions whose waiters were woken during the event at hand.
    woken: Vec<SessionId>,
}

impl Leases {
    /// No write-behind lease is granted before this time.
    pub(crate) fn pause_write_behind_until(&mut self, time: u64) {
        self.write_behind_from = self.write_behind_from.max(time);
    }

    /// A new leader's. Each client may rely on leases of an earlier leader until its horizon.
    pub(crate) fn inheriting(now: u64, clocks: &Clocks) -> Self {
        let clients = clocks.iter().filter(|(_, clock)| clock.session.kind == SessionKind::Client);
        let horizon = |clock: &Clock| now + HORIZON_MS.min(clock.session.timeout_ms.into());
        let table = Table::inheriting(clients.map(|(id, clock)| (*id, horizon(clock))));
        Self { table, ..Self::default() }
    }

    /// The session relies on no read lease, and no call waits yet.
    pub(crate) fn forget_readers(&mut self, session: SessionId) {
        self.table.forget(session);
    }

    /// The inodes that the session can open without asking.
    pub(crate) fn names(&self, session: SessionId) -> std::collections::BTreeSet<InodeId> {
        self.table.names(session)
    }

    /// Whether a call of the session waits for a lease.
    fn is_waiting(&self, session: SessionId) -> bool {
        self.queues.has(session)
    }

    /// The read leases of a session.
    pub(crate) fn count(&self, session: SessionId) -> usize {
        self.table.count(session)
    }

    /// Whether the pool is too full for deferred work.
    pub(crate) fn is_scarce(&self, pool: PoolId) -> bool {
        self.scarcity.has(pool)
    }

    /// The sessions whose waiters were woken since the last call. The leader retries for those that have no connection.
    pub(crate) fn take_woken(&mut self) -> impl Iterator<Item = SessionId> {
        self.woken.drain(..)
    }

    /// When something ends by itself.
    pub(crate) fn next_deadline(&self) -> Option<u64> {
        self.table.next_deadline().into_iter().chain(self.queues.next_deadline()).min()
    }
}

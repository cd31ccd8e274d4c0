//! Leases as the leader sees them (`docs/CACHING.md`). Write leases are replicated state; all of this is leader memory.
//!
//! | module | job |
//! |---|---|
//! | `table` | which session has which read lease, and which are being recalled |
//! | `queue` | calls that wait for a lease, in order of arrival |
//! | `contention` | inodes that are not worth a lease for now |
//! | `effects` | what a transaction invalidates, derived from its keys |
//! | `recall` | holding a transaction back, and waking its caller |
//! | `grant` | fetches, updates, renewals and releases |
//!
//! Invariant: no transaction is proposed that invalidates another session's read lease, unless that lease was released
//! or its holder's horizon has passed.

mod contention;
mod effects;
mod grant;
mod queue;
mod recall;
mod table;

pub(super) use effects::Effects;
pub(super) use grant::Fetching;
use queue::Obstacle;
pub(super) use recall::Blocked;

use contention::Contention;
use protocol::{InodeId, SessionId};
use queue::Queues;
use std::collections::VecDeque;
use table::Table;
use zab::Zxid;

/// Read leases of all sessions together, unless the server is told otherwise. Each takes about 80 bytes.
pub const LEASES_MAX_DEFAULT: usize = 1_000_000;

/// The queue of calls that wait for a session to reassert its leases.
const HOLD_BACK: InodeId = InodeId(0);

/// See the module. Times are milliseconds of the leader's clock.
#[derive(Debug, Default)]
pub struct Leases {
    table: Table,
    queues: Queues,
    contention: Contention,
    /// Proposals that change a write lease which a call waits for. At most one entry per proposal or call in flight.
    unblocking: VecDeque<(Zxid, InodeId)>,
}

impl Leases {
    /// A new leader's. Each of `sessions` may rely on leases of an earlier leader until its horizon.
    pub(super) fn inheriting(sessions: impl IntoIterator<Item = (SessionId, u64)>) -> Self {
        Self { table: Table::inheriting(sessions), ..Self::default() }
    }

    /// When something ends by itself.
    pub(super) fn next_deadline(&self) -> Option<u64> {
        self.table.next_deadline().into_iter().chain(self.queues.next_deadline()).min()
    }
}

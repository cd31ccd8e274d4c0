//! Znodes as a server handles them (`docs/use/ZOOKEEPER.md`).
//!
//! | module | job |
//! |---|---|
//! | `host` | committed state, for the ZooKeeper port of any server |
//! | `forwarded` | the leader executes what those ports forward, and its own work on znodes |
//! | `lanes` | that work in order per session, while it waits for a lease |
//! | `clocks` | when the sessions of ZooKeeper's clients expire |
//! | `calls` | the leader serves the client library |

mod calls;
mod clocks;
pub(super) mod forwarded;
mod host;
mod lanes;

use super::ClientId;
use crate::state::key;
use crate::state::layers::{StoreError, View};
use crate::state::prep::load;
use crate::tree::znode::ZnodeSession;
use clocks::Clocks;
use lanes::Lanes;
use protocol::znode::forward::{Figures, Tag};
use protocol::{MetadataServerId, SessionId};
use std::collections::{BTreeMap, BTreeSet};

/// Leader memory.
#[derive(Debug, Default)]
pub(super) struct Znodes {
    clocks: Clocks,
    lanes: Lanes,
    /// Connections that have read the event log to its end.
    watchers: BTreeSet<ClientId>,
    /// What the last batch asked to be confirmed, if it is.
    renewal: Option<Tag>,
    /// The last report of each server, and when it came.
    figures: BTreeMap<MetadataServerId, (u64, Figures)>,
}

impl Znodes {
    /// A new leader's: every session has its whole timeout from `now`.
    pub(super) fn load(state: &dyn View, now: u64) -> Result<Self, StoreError> {
        let mut clocks = Clocks::new(now);
        for (row, _) in state.scan(&[key::ZNODE_SESSION], &[key::ZNODE_SESSION + 1], usize::MAX)? {
            if let (Some(id), Some(session)) = (key::number_at(&row, 1), load::<ZnodeSession>(state, &row)?) {
                clocks.start(now, SessionId(id), session.timeout_ms, session.connection);
            }
        }
        Ok(Self { clocks, ..Self::default() })
    }

    pub(super) fn next_deadline(&self) -> Option<u64> {
        self.lanes.next_deadline()
    }

    pub(super) fn has_ready_lanes(&self) -> bool {
        self.lanes.has_ready()
    }

    pub(super) fn release_due_lanes(&mut self, now: u64) {
        self.lanes.release_due(now);
    }

    /// The lease that a session's work waits for is free. `false` if it has no such work.
    pub(super) fn wake(&mut self, session: SessionId) -> bool {
        self.lanes.wake(session)
    }

    pub(super) fn forget_client(&mut self, client: ClientId) {
        self.watchers.remove(&client);
    }
}

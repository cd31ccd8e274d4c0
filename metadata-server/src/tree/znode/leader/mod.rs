//! Znodes as a server handles them (`docs/use/ZOOKEEPER.md`).
//!
//! | module | job |
//! |---|---|
//! | `host` | committed state, for the ZooKeeper port of any server |
//! | `forwarded` | the leader executes what those ports forward, and its own work on znodes |
//! | `lanes` | that work in order per session, while it waits for a lease |
//! | `clocks` | when the sessions of ZooKeeper's clients expire |
//! | `calls` | the leader serves the client library |

pub(super) mod calls;
mod clocks;
pub(crate) mod forwarded;
pub(super) mod host;
mod lanes;

use super::record::ZnodeSession;
use crate::replica::ClientId;
use crate::state::{StoreError, View, key, load};
use crate::tree::leases::Leases;
use clocks::Clocks;
use lanes::Lanes;
use protocol::znode::forward::{Figures, Tag};
use protocol::{MetadataServerId, SessionId};
use std::collections::{BTreeMap, BTreeSet};

/// Leader memory.
#[derive(Debug, Default)]
pub(crate) struct Znodes {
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
    pub(crate) fn load(state: &dyn View, now: u64) -> Result<Self, StoreError> {
        let mut clocks = Clocks::new(now);
        for (row, _) in state.scan(&[key::ZNODE_SESSION], &[key::ZNODE_SESSION + 1], usize::MAX)? {
            if let (Some(id), Some(session)) = (key::number_at(&row, 1), load::<ZnodeSession>(state, &row)?) {
                clocks.start(now, SessionId(id), session.timeout_ms, session.connection);
            }
        }
        Ok(Self { clocks, ..Self::default() })
    }

    /// When a lane can go on. None is run while the log is congested.
    pub(crate) fn next_deadline(&self, is_congested: bool) -> Option<u64> {
        if self.lanes.has_ready() && !is_congested { Some(0) } else { self.lanes.next_deadline() }
    }

    /// Wakes the lanes whose leases have become free.
    pub(crate) fn wake_lanes(&mut self, leases: &mut Leases) {
        leases.take_woken().for_each(|session| self.lanes.wake(session));
    }

    pub(crate) fn take_renewal(&mut self) -> Option<Tag> {
        self.renewal.take()
    }

    pub(crate) fn session_count(&self) -> u64 {
        self.clocks.count() as u64
    }

    pub(crate) fn has_ready_lanes(&self) -> bool {
        self.lanes.has_ready()
    }

    pub(crate) fn release_due_lanes(&mut self, now: u64) {
        self.lanes.release_due(now);
    }

    pub(crate) fn forget_client(&mut self, client: ClientId) {
        self.watchers.remove(&client);
    }
}

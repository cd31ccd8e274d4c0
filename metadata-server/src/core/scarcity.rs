//! Pools that are nearly full. Nothing is deferred in them, so that `write` itself gets the ENOSPC.

use super::Turn;
use crate::state::layers::Disk;
use crate::state::prep::batch::holders;
use protocol::call::Notice;
use protocol::meta::MetaError;
use protocol::{PoolId, SessionId};
use std::collections::BTreeSet;

/// Data servers report every second.
const LOOK_EVERY_MS: u64 = 500;
/// Twice what one mount buffers.
const FREE_BYTES_MIN: u64 = 64 << 20;

/// Leader memory.
#[derive(Debug, Default)]
pub(super) struct Scarcity {
    pools: BTreeSet<PoolId>,
    look_at: u64,
}

impl Scarcity {
    pub(super) fn has(&self, pool: PoolId) -> bool {
        self.pools.contains(&pool)
    }
}

impl<D: Disk, T> Turn<'_, D, T> {
    pub(super) fn watch_space(&mut self) -> Result<(), MetaError> {
        if self.now.ms < self.core.leader.scarcity.look_at {
            return Ok(());
        }
        let pools = self.scarce_pools();
        let scarcity = Scarcity { pools, look_at: self.now.ms + LOOK_EVERY_MS };
        let before = std::mem::replace(&mut self.core.leader.scarcity, scarcity);
        if !self.core.leader.scarcity.pools.is_subset(&before.pools) {
            let deferring = holders(&self.core.machine.proposed());
            self.core.stored(deferring)?.into_iter().for_each(|session| self.spare_space(session));
        }
        if self.core.leader.scarcity.pools.is_empty() { Ok(()) } else { self.free_stale_pins() }
    }

    /// Asks a session for its write-behind leases if a pool is nearly full. One that is away is asked when it returns.
    pub(super) fn spare_space(&mut self, session: SessionId) {
        if !self.core.leader.scarcity.pools.is_empty() && self.core.attached.contains_key(&session) {
            self.notify(session, Notice::ReturnWriteBehind(None));
        }
    }

    fn scarce_pools(&self) -> BTreeSet<PoolId> {
        let (map, leader, ratios) = (self.core.machine.map(), &self.core.leader, self.full_ratios());
        let reports = leader.reports.iter().filter(|(_, report)| report.capacity > 0);
        let crowded: BTreeSet<_> = reports
            .filter(|(_, report)| report.used >= ratios.nearfull_at(report.capacity))
            .map(|(id, _)| *id)
            .collect();
        let groups = map.pgs.iter().filter(|(_, config)| {
            config.in_sync.iter().chain(&config.learners).any(|m| crowded.contains(&m.server))
        });
        let is_short =
            |pool: &PoolId| leader.space(map, *pool, ratios).is_some_and(|space| space.free < FREE_BYTES_MIN);
        groups.map(|(pg, _)| pg.pool).chain(map.pools.keys().copied().filter(is_short)).collect()
    }
}

//! Pools that are nearly full. Nothing is deferred in them, so that `write` itself gets the ENOSPC.

use super::Turn;
use crate::state::key;
use crate::state::layers::{Disk, View};
use crate::tree::leases::holders;
use protocol::call::Notice;
use protocol::meta::{MetaError, Space};
use protocol::terms::STAGED_BYTES_MAX;
use protocol::{PoolId, SessionId};
use std::collections::BTreeSet;

/// Data servers report every second.
const LOOK_EVERY_MS: u64 = 500;
/// Twice what one mount buffers.
const FREE_BYTES_MIN: u64 = 64 << 20;

/// Files are staged only in a pool with room for what every session may stage, and for this part of its size beside that.
const STAGING_SHARE: u64 = 50;
const STAGING_MARGIN_MIN: u64 = 512 << 20;

/// Leader memory.
#[derive(Debug, Default)]
pub(super) struct Scarcity {
    pools: BTreeSet<PoolId>,
    /// Those in which a staged file finds space, although reports are a second old.
    spacious: BTreeSet<PoolId>,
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
        let scarcity =
            Scarcity { pools, spacious: self.spacious_pools(), look_at: self.now.ms + LOOK_EVERY_MS };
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

    pub(super) fn may_stage(&self, pool: PoolId) -> bool {
        self.core.leader.scarcity.spacious.contains(&pool) && !self.core.leader.scarcity.has(pool)
    }

    fn spacious_pools(&self) -> BTreeSet<PoolId> {
        let (map, ratios) = (self.core.machine.map(), self.full_ratios());
        let sessions = self.core.machine.proposed().scan(&[key::STAGING], &[key::STAGING + 1], usize::MAX);
        let staged = sessions.map_or(u64::MAX, |rows| ((rows.len() + 1) * STAGED_BYTES_MAX) as u64);
        let is_spacious = |space: Space| {
            space.free.saturating_sub(staged) >= STAGING_MARGIN_MIN.max(space.total / STAGING_SHARE)
        };
        let pools = map.pools.keys().copied();
        pools.filter(|pool| self.core.leader.space(map, *pool, ratios).is_some_and(is_spacious)).collect()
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

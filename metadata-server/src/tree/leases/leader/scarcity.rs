//! Pools that are nearly full. Nothing is deferred in them, so that `write` itself gets the ENOSPC.

use super::recall::notify;
use crate::cluster::interface::full_ratios;
use crate::state::{View, key};
use crate::tree::leases::prep::batch::holders;
use crate::tree::{Context, sessions};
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

pub(crate) fn watch_space(cx: &mut Context<'_>) -> Result<(), MetaError> {
    if cx.now.ms < cx.leases.scarcity.look_at {
        return Ok(());
    }
    let pools = scarce_pools(cx);
    let scarcity = Scarcity { pools, spacious: spacious_pools(cx), look_at: cx.now.ms + LOOK_EVERY_MS };
    let before = std::mem::replace(&mut cx.leases.scarcity, scarcity);
    if !cx.leases.scarcity.pools.is_subset(&before.pools) {
        let deferring = holders(&cx.replica.machine.proposed());
        cx.replica.stored(deferring)?.into_iter().for_each(|session| spare_space(cx, session));
    }
    let is_short = !cx.leases.scarcity.pools.is_empty() || cx.replica.room.is_short();
    if is_short { sessions::free_stale_pins(cx) } else { Ok(()) }
}

/// Asks a session for its write-behind leases if a pool is nearly full. One that is away is asked when it returns.
pub(super) fn spare_space(cx: &mut Context<'_>, session: SessionId) {
    if !cx.leases.scarcity.pools.is_empty() && cx.replica.attached.contains_key(&session) {
        notify(cx, session, Notice::ReturnWriteBehind(None));
    }
}

pub(super) fn may_stage(cx: &Context<'_>, pool: PoolId) -> bool {
    cx.leases.scarcity.spacious.contains(&pool) && !cx.leases.scarcity.has(pool)
}

fn spacious_pools(cx: &Context<'_>) -> BTreeSet<PoolId> {
    let (map, ratios) = (cx.replica.machine.map(), full_ratios(cx.replica));
    let sessions = cx.replica.machine.proposed().scan(&[key::STAGING], &[key::STAGING + 1], usize::MAX);
    let staged = sessions.map_or(u64::MAX, |rows| ((rows.len() + 1) * STAGED_BYTES_MAX) as u64);
    let is_spacious = |space: Space| {
        space.free.saturating_sub(staged) >= STAGING_MARGIN_MIN.max(space.total / STAGING_SHARE)
    };
    let pools = map.pools.keys().copied();
    pools.filter(|pool| cx.servers.space(map, *pool, ratios).is_some_and(is_spacious)).collect()
}

fn scarce_pools(cx: &Context<'_>) -> BTreeSet<PoolId> {
    let (map, ratios) = (cx.replica.machine.map(), full_ratios(cx.replica));
    let crowded = cx.servers.nearly_full(ratios);
    let groups = map.pgs.iter().filter(|(_, config)| {
        config.in_sync.iter().chain(&config.learners).any(|m| crowded.contains(&m.server))
    });
    let is_short =
        |pool: &PoolId| cx.servers.space(map, *pool, ratios).is_some_and(|space| space.free < FREE_BYTES_MIN);
    groups.map(|(pg, _)| pg.pool).chain(map.pools.keys().copied().filter(is_short)).collect()
}

//! Pools, and the number of their placement groups.

pub(super) mod autoscale;
mod prep;

pub(crate) use autoscale::autoscale_warnings;
pub use prep::change_pool;
pub(crate) use prep::{
    INLINE_LIMIT_MAX, PG_NUM_MAX, PLACED_AT_ONCE, all_pools, all_servers, apply_change, create_default_pool,
    failure_domain, is_new_order, known_pool, pool_named, pool_warnings, rule_name,
};

use crate::cluster::space::PoolSpace;
use crate::cluster::{Context, Flow, Step};
use protocol::meta::{MetaReply, PoolChange};

pub(crate) fn order_pool(cx: &mut Context<'_>, nonce: u128, change: PoolChange) -> Flow {
    tracing::info!("an administrator changes the pools: {change:?}");
    let changed = |warnings| Step::Say(Ok(MetaReply::PoolChanged(warnings)));
    let space = PoolSpace::new(cx, &change);
    cx.change(
        |txn| {
            let mut notes = change_pool(txn, nonce, &change)?;
            notes.extend(space.judge(txn)?.filter(|_| matches!(change, PoolChange::Set { .. })));
            Ok(notes)
        },
        changed,
    )
}

//! Pools, and the number of their placement groups.

mod prep;

pub(crate) use prep::{
    INLINE_LIMIT_MAX, PG_NUM_MAX, PLACED_AT_ONCE, all_pools, all_servers, change_pool, create_default_pool,
    failure_domain, is_new_order, pg_num_max, pool_named, rule_name, split_default_pool,
};

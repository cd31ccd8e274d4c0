//! The default pool gets more placement groups as data servers are added, and every pool as its groups grow.

use super::prep::{COPIES_MAX, GROUPS_PER_SERVER, PG_NUM_MAX, split_pool};
use crate::cluster::map::led_groups;
use crate::cluster::placement::waits_for;
use crate::cluster::{Context, settings};
use crate::state::DEFAULT_POOL;
use crush::CrushMap;
use protocol::PoolId;
use protocol::map::Pool;
use protocol::settings::{PG_AUTOSCALE, Setting};
use protocol::text::escape_word;
use std::collections::BTreeMap;

/// With fewer replicas per server than this, one more on the fullest server wastes over 6 % of the space.
const REPLICAS_PER_SERVER_MIN: u64 = 16;
/// A pool that has too few gets at least this many, so that it is split rarely.
const REPLICAS_PER_SERVER: u64 = 32;

/// A pool whose groups have more on average is split. A group serves nothing while its objects move, and moves to another
/// server as a whole.
const GROUP_OBJECTS_MAX: u64 = 65_536;
const GROUP_BYTES_MAX: u64 = 128 << 30;

/// A pool whose groups are too large, and twice their number. The servers and the map must have room for that.
fn oversized_pool(cx: &Context<'_>) -> Option<(PoolId, u32)> {
    let map = cx.replica.machine.map();
    let mut sizes: BTreeMap<PoolId, (u64, u64)> = BTreeMap::new();
    for (_, pg, report) in led_groups(&cx.servers.reports, map) {
        let (objects, bytes) = sizes.entry(pg.pool).or_default();
        (*objects, *bytes) = (*objects + report.objects, *bytes + report.bytes);
    }
    let servers = map.data_servers.values().filter(|info| info.reweight > 0).count() as u64;
    let replicas = |pool: &Pool| u64::from(pool.pg_num) * u64::from(pool.size);
    let room = (servers * u64::from(GROUPS_PER_SERVER))
        .min(COPIES_MAX / 2)
        .saturating_sub(map.pools.values().map(replicas).sum());
    sizes.into_iter().find_map(|(id, (objects, bytes))| {
        let pool = map.pools.get(&id)?;
        let groups = u64::from(pool.pg_num);
        let is_large = objects > groups * GROUP_OBJECTS_MAX || bytes > groups * GROUP_BYTES_MAX;
        let wanted = (pool.pg_num + 1).next_power_of_two();
        let fits = wanted <= PG_NUM_MAX && replicas(pool) <= room;
        (is_large && fits).then_some((id, wanted))
    })
}

/// The number of groups that a pool needs on so many servers, if it has too few.
fn wanted_pg_num(pool: &Pool, servers: u64) -> Option<u32> {
    let size = u64::from(pool.size.max(1));
    let wanted =
        (servers * REPLICAS_PER_SERVER).div_ceil(size).next_power_of_two().min(PG_NUM_MAX.into()) as u32;
    (u64::from(pool.pg_num) * size < servers * REPLICAS_PER_SERVER_MIN && wanted > pool.pg_num)
        .then_some(wanted)
}

/// The default pool, the servers that it can use, and the number of groups that it needs, if it has too few.
fn undersized_pool<'a>(cx: &'a Context<'_>, crush: &CrushMap) -> Option<(&'a Pool, u64, u32)> {
    let map = cx.replica.machine.map();
    let pool = map.pools.get(&DEFAULT_POOL)?;
    let (class, in_reach) =
        (crush.spread(pool.rule).and_then(|spread| spread.class), crush.devices_in_reach());
    let devices = map.data_servers.iter().filter(|(_, info)| info.reweight > 0).map(|(id, _)| id.0 as i32);
    let is_used =
        |id: &i32| in_reach.contains(id) && class.is_none_or(|class| crush.device_class(*id) == Some(class));
    let servers = devices.filter(is_used).count() as u64;
    Some((pool, servers, wanted_pg_num(pool, servers)?))
}

/// `None` if no administrator has chosen, and the cluster is older than the setting.
fn autoscales(cx: &Context<'_>) -> Option<bool> {
    let setting = Setting::named(PG_AUTOSCALE).expect("it is in the table");
    let values = settings::values(&cx.replica.machine.committed()).ok()?;
    values.is_set(setting).then(|| values.get(setting) == "on")
}

/// Raises `pg_num` if that is wanted and every group is clean. Returns whether it proposed that.
pub(crate) fn autoscale(cx: &mut Context<'_>, crush: &CrushMap) -> bool {
    let by_servers = undersized_pool(cx, crush).map(|(_, _, pg_num)| (DEFAULT_POOL, pg_num));
    let Some((id, pg_num)) = by_servers.or_else(|| oversized_pool(cx)) else { return false };
    if autoscales(cx) != Some(true) || waits_for(cx.replica.machine.map()).is_some() {
        return false;
    }
    let name = escape_word(&cx.replica.machine.map().pools[&id].name).to_string();
    let result = cx.propose(|txn| split_pool(txn, id, pg_num));
    match &result {
        Ok(()) => tracing::info!("pool '{name}' grows to {pg_num} placement groups"),
        Err(error) => tracing::warn!("pool '{name}' cannot grow to {pg_num} placement groups: {error}"),
    }
    result.is_ok()
}

pub(crate) fn autoscale_warnings(cx: &Context<'_>, crush: &CrushMap) -> Vec<String> {
    let undersized = undersized_pool(cx, crush).filter(|_| autoscales(cx).is_none());
    let warning = |(pool, servers, wanted): (&Pool, u64, u32)| {
        let name = escape_word(&pool.name);
        format!(
            "pool '{name}' has {} placement groups, too few to fill {servers} data servers evenly: run 'zabfs pool set \
             {name} pg_num {wanted}', or 'zabfs config set {PG_AUTOSCALE} on'",
            pool.pg_num
        )
    };
    undersized.map(warning).into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pool_is_split_rarely_and_never_beyond_the_limit() {
        let mut pool = Pool {
            name: "data".to_owned(),
            size: 3,
            min_size: 2,
            pg_num: 32,
            rule: 0,
            chunk_size: 1,
            inline_limit: 0,
            first_chunk_size: None,
        };
        let mut steps = Vec::new();
        for servers in 0..=1000 {
            if let Some(pg_num) = wanted_pg_num(&pool, servers) {
                steps.push((servers, pg_num));
                pool.pg_num = pg_num;
            }
        }
        assert_eq!(steps, [(7, 128), (25, 512), (97, 2048), (385, 8192)]);
    }
}

//! The default pool gets more placement groups as data servers are added.

use super::prep::{pg_num_max, split_default_pool};
use crate::cluster::placement::waits_for;
use crate::cluster::{Context, settings};
use crate::state::DEFAULT_POOL;
use crush::CrushMap;
use protocol::map::Pool;
use protocol::settings::{PG_AUTOSCALE, Setting};
use protocol::text::escape_word;
use protocol::version;

/// With fewer replicas per server than this, one more on the fullest server wastes over 6 % of the space.
const REPLICAS_PER_SERVER_MIN: u64 = 16;
/// A pool that has too few gets at least this many, so that it is split rarely.
const REPLICAS_PER_SERVER: u64 = 32;

/// The number of groups that a pool needs on so many servers, if it has too few.
fn wanted_pg_num(pool: &Pool, servers: u64, pg_num_max: u32) -> Option<u32> {
    let size = u64::from(pool.size.max(1));
    let wanted =
        (servers * REPLICAS_PER_SERVER).div_ceil(size).next_power_of_two().min(pg_num_max.into()) as u32;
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
    Some((pool, servers, wanted_pg_num(pool, servers, pg_num_max(cx.replica.machine.cluster_version()))?))
}

/// `None` if no administrator has chosen, and the cluster is older than the setting.
fn autoscales(cx: &Context<'_>) -> Option<bool> {
    let setting = Setting::named(PG_AUTOSCALE).expect("it is in the table");
    let values = settings::values(&cx.replica.machine.committed()).ok()?;
    values.is_set(setting).then(|| values.get(setting) == "on")
}

/// Raises `pg_num` if that is wanted and every group is clean. Returns whether it proposed that.
pub(crate) fn autoscale(cx: &mut Context<'_>, crush: &CrushMap) -> bool {
    let Some((_, servers, pg_num)) = undersized_pool(cx, crush) else { return false };
    if autoscales(cx) != Some(true) || waits_for(cx.replica.machine.map()).is_some() {
        return false;
    }
    let result = cx.propose(|txn| split_default_pool(txn, pg_num));
    match &result {
        Ok(()) => {
            tracing::info!("the default pool grows to {pg_num} placement groups for {servers} data servers")
        }
        Err(error) => {
            tracing::warn!("the default pool cannot grow to {pg_num} placement groups: {error}")
        }
    }
    result.is_ok()
}

pub(crate) fn autoscale_warnings(cx: &Context<'_>, crush: &CrushMap) -> Vec<String> {
    let undersized = undersized_pool(cx, crush).filter(|_| autoscales(cx).is_none());
    let warning = |(pool, servers, wanted): (&Pool, u64, u32)| {
        let name = escape_word(&pool.name);
        let automatic = match cx.replica.machine.cluster_version() >= version::AUTOSCALING {
            true => format!(", or 'zabfs config set {PG_AUTOSCALE} on'"),
            false => String::new(),
        };
        format!(
            "pool '{name}' has {} placement groups, too few to fill {servers} data servers evenly: run 'zabfs pool set \
             {name} pg_num {wanted}'{automatic}",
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
            if let Some(pg_num) = wanted_pg_num(&pool, servers, pg_num_max(u16::MAX)) {
                steps.push((servers, pg_num));
                pool.pg_num = pg_num;
            }
        }
        assert_eq!(steps, [(7, 128), (25, 512), (97, 2048), (385, 8192)]);
    }
}

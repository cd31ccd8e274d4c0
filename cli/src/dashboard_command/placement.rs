//! The CRUSH tree and the placement groups, as the page draws them.

use crush::CrushMap;
use metadata_server::cluster::placement::planner::group_states;
use protocol::map::{ClusterMap, Member};
use protocol::monitor::Maintenance;
use protocol::{DataServerId, PgId};
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// The roots with everything below them, then the data servers that are in no bucket.
pub(super) fn tree(map: &ClusterMap, maintenance: &Maintenance) -> Value {
    let mut placed = BTreeSet::new();
    let mut nodes = Vec::new();
    if let Ok(crush) = CrushMap::parse_text(&map.crush) {
        placed.extend(crush.buckets().flat_map(|bucket| bucket.items().map(|(item, _)| item)));
        let roots = crush.buckets().filter(|bucket| !bucket.is_shadow() && !placed.contains(&bucket.id()));
        nodes.extend(roots.filter_map(|root| node(&crush, root.id(), map, maintenance)));
    }
    let strays = map.data_servers.keys().filter(|id| !placed.contains(&(id.0 as i32)));
    nodes.extend(strays.filter_map(|id| server(*id, map, maintenance)));
    nodes.into()
}

/// The recursion is bounded by the height of the map.
fn node(crush: &CrushMap, item: i32, map: &ClusterMap, maintenance: &Maintenance) -> Option<Value> {
    if let Ok(id) = u32::try_from(item) {
        return server(DataServerId(id), map, maintenance);
    }
    let bucket = crush.bucket(item)?;
    let mut items: Vec<i32> = bucket.items().map(|(item, _)| item).collect();
    items.sort_by_key(|item| (crush.bucket(*item).map(crush::Bucket::name), *item));
    let children: Vec<Value> =
        items.into_iter().filter_map(|item| node(crush, item, map, maintenance)).collect();
    Some(json!({"type": crush.type_name(bucket.bucket_type()), "name": bucket.name(), "children": children}))
}

fn server(id: DataServerId, map: &ClusterMap, maintenance: &Maintenance) -> Option<Value> {
    Some(json!({"server": id, "maintenance": maintenance.contains_key(&map.data_servers.get(&id)?.host)}))
}

/// For each pool, its groups as `[number, index in states, primary, in sync, learners]`: there may be tens of thousands.
pub(super) fn groups(map: &ClusterMap) -> Value {
    let ids = |members: &[Member]| members.iter().map(|member| member.server).collect::<Vec<_>>();
    let pools = map.pools.iter().map(|(id, pool)| {
        let (mut states, mut groups) = (Vec::new(), Vec::new());
        for (seed, state) in group_states(map, *id) {
            let index = states.iter().position(|known| *known == state).unwrap_or(states.len());
            states.extend((index == states.len()).then_some(state));
            let config = map.pgs.get(&PgId { pool: *id, seed }).cloned().unwrap_or_default();
            groups.push(json!([seed, index, config.primary, ids(&config.in_sync), ids(&config.learners)]));
        }
        json!({"id": id, "name": pool.name, "size": pool.size, "states": states, "groups": groups})
    });
    pools.collect()
}

/// The [`groups`] of a map that no leader confirms: each has only its number and the state `unknown`.
pub(super) fn unknown_groups(map: &ClusterMap) -> Value {
    let pools = map.pools.iter().map(|(id, pool)| {
        let groups: Value = group_states(map, *id).map(|(seed, _)| json!([seed, 0])).collect();
        json!({"id": id, "name": pool.name, "size": pool.size, "states": ["unknown"], "groups": groups})
    });
    pools.collect()
}

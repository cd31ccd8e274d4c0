//! The state of each pool's cold data, and what follows for the cluster's status and for removals.

use super::cold_pools;
use crate::cluster::{Context, map};
use crate::state::StoreError;
use crush::CrushMap;
use protocol::cold::{Disks, PoolState, Status};
use protocol::diagnosis::{Code, Codes};
use protocol::map::{ClusterMap, PgConfig};
use protocol::meta::ClusterStatus;
use protocol::{DataServerId, PoolId};

pub(crate) fn cold_status(cx: &Context<'_>) -> Result<Status, StoreError> {
    let (map, census, mut status) = (cx.replica.machine.map(), &cx.servers.census, Status::default());
    for (id, policy) in cold_pools(cx)? {
        cx.replica.charge(map.pgs.len() / 8);
        let (pool, coverage, mut state) = (&map.pools[&id], census.coverage(map, id), PoolState::default());
        (state.name, state.policy, state.tally) = (pool.name.clone(), policy, census.tally(id));
        (state.queued, state.uncounted) = (census.queued(id), coverage.uncounted);
        let groups = map::led_groups(&cx.servers.reports, map).filter(|(_, pg, _)| pg.pool == id);
        state.replicated = groups.map(|(.., report)| report.bytes).sum();
        state.saved = state.tally.coded.saturating_mul(pool.size.into()).saturating_sub(state.tally.raw);
        let worst = state.tally.spare_disks.keys().next().zip(state.tally.spare_domains.keys().next());
        let worst = if state.tally.lost + state.tally.unavailable > 0 { Some((&0, &0)) } else { worst };
        let replicas = spare_replicas(map, id);
        state.spare = worst.map(|(disks, domains)| (replicas.min(*disks), replicas.min(*domains)));
        for (server, _) in map.data_servers.iter().filter(|(_, info)| !info.up || info.reweight == 0) {
            let held = state.tally.held.get(server).copied().unwrap_or(0);
            if held > 0 || !census.knows_all_of(*server, &coverage) {
                *status.holders.entry(*server).or_default() += held;
            }
        }
        status.pools.insert(id, state);
    }
    Ok(status)
}

/// How many more replicas the pool's weakest group can lose.
fn spare_replicas(map: &ClusterMap, pool: PoolId) -> u8 {
    let is_up = |server| map.data_servers.get(&server).is_some_and(|info| info.up);
    let running = |config: &PgConfig| config.certain().filter(|member| is_up(member.server)).count();
    map.extents(pool).map(|extent| running(&map.pgs[&extent.pg])).min().unwrap_or(0).saturating_sub(1) as u8
}

/// Why stripes cannot do without the server.
pub(crate) fn removal_obstacle(cx: &Context<'_>, server: DataServerId) -> Option<String> {
    let info = cx.replica.machine.map().data_servers.get(&server)?;
    let status = match cold_status(cx) {
        Ok(status) => status,
        Err(error) => return Some(error.to_string()),
    };
    // A proposal that takes it out may be ahead of the removal.
    let is_open = info.up && info.reweight > 0 && !status.pools.is_empty();
    let cause = match status.holders.get(&server).or(is_open.then_some(&0))? {
        0 => "may hold fragments of cold data, as not all placement groups have counted theirs",
        _ => "still holds fragments of cold data",
    };
    Some(format!("data server {server} {cause}: 'zabfs data drain {server}' waits until it has none"))
}

/// Whether a stripe is unreadable, or a group has not told of its stripes.
pub(crate) fn may_lack_fragments(cx: &Context<'_>) -> Result<bool, StoreError> {
    let (map, census) = (cx.replica.machine.map(), &cx.servers.census);
    let is_unknown = |pool: PoolId| census.coverage(map, pool).complete_at.is_none();
    Ok(census.has_unreadable_stripes() || cold_pools(cx)?.into_keys().any(is_unknown))
}

/// Whether reads of stripes may be waiting for the server.
pub(crate) fn is_awaited(cx: &Context<'_>, server: DataServerId) -> bool {
    let needs = |pool: &PoolState| {
        pool.tally.unavailable + pool.tally.lost > 0 && pool.tally.held.contains_key(&server)
    };
    cold_status(cx).is_ok_and(|status| status.pools.values().any(needs))
}

/// Adds the stripes to a leader's status. A group that is not counted yet counts as an object to copy.
pub(crate) fn amend_status(
    cx: &Context<'_>,
    crush: &CrushMap,
    status: &mut ClusterStatus,
    codes: &mut Codes,
) {
    let cold = if cx.replica.is_leader() { cold_status(cx).unwrap_or_default() } else { Status::default() };
    for pool in &mut status.pools {
        let Some(state) = cold.pools.get(&pool.id) else { continue };
        pool.bytes += state.tally.coded;
        status.recovering += state.tally.unclean + u64::from(state.uncounted);
        status.warnings.extend(stripe_warnings(state, codes));
        status.warnings.extend(policy_warning(cx.replica.machine.map(), crush, pool.id, state));
    }
}

fn stripe_warnings(PoolState { name, tally, spare, .. }: &PoolState, codes: &mut Codes) -> Vec<String> {
    let (files, (disks, _)) = (PoolState::UNREADABLE, spare.unwrap_or_default());
    // Stripes that lack fragments have their own warning.
    let is_crowded = tally.degraded == 0 && disks > 0 && tally.spare_domains.contains_key(&0);
    let all = [
        (
            if is_crowded { tally.misplaced } else { 0 },
            "are misplaced, and some would not survive the loss of one failure domain; if that lasts, add disks or delete files"
                .to_owned(),
            None,
        ),
        (
            tally.lost,
            format!(
                "have too few fragments left, and give I/O errors, unless a disk turns up for 'zabfs disk add --take-back' or 'zabfs data take-back'; {files}"
            ),
            Some(Code::Unreadable),
        ),
        (
            tally.unavailable,
            format!(
                "wait for data servers that are down: start those, or give them up with 'zabfs data lost'; {files}"
            ),
            Some(Code::Unreadable),
        ),
        (tally.degraded, format!("lack fragments; further disks that the worst stripe can lose: {disks}"), None),
    ];
    let warning = |(bytes, state, code): (u64, String, Option<Code>)| {
        codes.note(code, format!("{} MiB of cold data in pool '{name}' {state}", bytes.div_ceil(1 << 20)))
    };
    all.into_iter().filter(|(bytes, ..)| *bytes > 0).map(warning).collect()
}

fn policy_warning(map: &ClusterMap, crush: &CrushMap, id: PoolId, state: &PoolState) -> Option<String> {
    let (pool, name) = (&map.pools[&id], &state.name);
    let Some(policy) = &state.policy else {
        return (state.tally.coded > 0).then(|| {
            format!("pool '{name}' has coded data, and a restore has lost its settings: set erasure and compression again with 'zabfs pool set'")
        });
    };
    let is_in = |server| map.data_servers.get(&server).is_some_and(|info| info.reweight > 0);
    let disks = Disks::new(crush, pool.rule, policy.class.as_deref(), is_in);
    let why = disks.check(policy.code(pool.size)?, policy.per_domain).err()?;
    let class = policy
        .class
        .as_ref()
        .map(|class| format!(" of class '{class}' (see 'zabfs data class')"))
        .unwrap_or_default();
    Some(format!("pool '{name}' cannot place its cold data until a disk{class} is added or replaced: {why}"))
}

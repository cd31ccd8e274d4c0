//! Whether stripes can do without some data servers. Pure.

use crate::plan::{Facts, Plan, Wait};
use crush::CrushMap;
use protocol::DataServerId;
use protocol::cold::{Disks, PoolState, Status};
use protocol::map::{ClusterMap, DataServerInfo, Pool};
use protocol::meta::{ClusterStatus, DiskRoom};
use protocol::monitor::Maintenance;
use protocol::space::{Form, Growth, Model, Usage};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long a check waits for groups that are counting their stripes.
const COUNT_TIMEOUT: Duration = Duration::from_secs(5);

/// The number of groups that have not counted their stripes yet.
pub(crate) fn uncounted(status: &Status) -> u32 {
    status.pools.values().map(|pool| pool.uncounted).sum()
}

/// The state of the cold data, once it is counted or that has taken too long.
pub(crate) fn counted(facts: &Facts) -> Plan<&Status> {
    let status = facts.cluster().cold_status()?;
    if uncounted(status) > 0 {
        facts.wait(Wait::new("count of stripes", COUNT_TIMEOUT))?;
    }
    Ok(status)
}

/// What the checks before a removal or a maintenance need.
pub(crate) struct Stripes<'a> {
    status: &'a Status,
    map: &'a ClusterMap,
    rooms: &'a BTreeMap<DataServerId, DiskRoom>,
}

impl<'a> Stripes<'a> {
    pub(crate) fn of(facts: &'a Facts) -> Plan<Self> {
        Ok(Self { status: counted(facts)?, map: facts.cluster().map()?, rooms: facts.cluster().rooms()? })
    }

    fn crush(&self) -> CrushMap {
        CrushMap::parse_text(&self.map.crush).unwrap_or_else(|_| crush::flat_hosts(&[]))
    }

    /// Each pool, with the disks that pass `is_in`.
    fn pools(
        &self,
        is_in: impl Fn(DataServerId, &DataServerInfo) -> bool,
    ) -> Vec<(&Pool, &PoolState, Disks)> {
        let crush = self.crush();
        let is_in = |id| self.map.data_servers.get(&id).is_some_and(|info| is_in(id, info));
        let pools = self.status.pools.iter().filter_map(|(id, state)| {
            let (pool, class) =
                (self.map.pools.get(id)?, state.policy.as_ref().and_then(|policy| policy.class.as_deref()));
            Some((pool, state, Disks::new(&crush, pool.rule, class, is_in)))
        });
        pools.collect()
    }

    fn is_up(&self, server: &DataServerId) -> bool {
        self.map.data_servers.get(server).is_some_and(|info| info.up)
    }

    /// Whether no stripe lacks a fragment.
    pub(crate) fn are_complete(&self) -> bool {
        let mut tallies = self.status.pools.values().map(|pool| &pool.tally);
        tallies.all(|tally| tally.degraded + tally.unavailable + tally.lost == 0)
    }

    /// Refuses if stripes wait for one of these servers.
    pub(crate) fn can_do_without(&self, leaving: &[DataServerId]) -> Result<(), String> {
        for PoolState { name, tally, .. } in
            self.status.pools.values().filter(|pool| pool.tally.unavailable + pool.tally.lost > 0)
        {
            if let Some(id) = leaving.iter().find(|id| !self.is_up(id) && tally.held.contains_key(id)) {
                return Err(format!(
                    "cold data of pool '{name}' has too few fragments without data server {id}. Bring the disks back that are \
                     down, on any machine ('zabfs disk add', 'zabfs join --disk'), or give it up with 'zabfs data lost {id}'"
                ));
            }
        }
        Ok(())
    }

    /// Refuses if the others have too few places.
    pub(crate) fn has_places_without(&self, leaving: &[DataServerId]) -> Result<(), String> {
        // Dead disks are replaced one after the other, so the others' places count while a dead one leaves.
        let others_down =
            self.map.data_servers.keys().filter(|id| !leaving.contains(id) && !self.is_up(id)).count();
        let expected = if leaving.iter().any(|id| self.is_up(id)) { 0 } else { others_down };
        let (now, after) = (
            self.pools(|id, info| (info.up && info.reweight > 0) || leaving.contains(&id)),
            self.pools(|id, info| info.up && info.reweight > 0 && !leaving.contains(&id)),
        );
        for ((pool, PoolState { policy, tally, .. }, disks), (.., before)) in after.into_iter().zip(now) {
            let is_concerned = leaving.iter().any(|id| {
                (before.is_eligible(*id) && self.map.data_servers[id].reweight > 0)
                    || tally.held.contains_key(id)
            });
            let wanted =
                policy.as_ref().and_then(|policy| Some((policy.code(pool.size)?, policy.per_domain)));
            let Some((code, per_domain)) = wanted.filter(|_| is_concerned) else { continue };
            // A disk whose successor is there takes no place away.
            let is_replaced = leaving.iter().all(|id| before.is_eligible(*id))
                && disks.places(per_domain) >= before.places(per_domain);
            if !is_replaced && disks.places(per_domain) + expected < code.width() {
                disks.check(code, per_domain).map_err(|why| {
                    format!("pool '{}' could not place its cold data: {why}. First add or start a disk of the right class, or change that with 'zabfs pool set'", pool.name)
                })?;
            }
        }
        Ok(())
    }

    /// Refuses if the others have no room for the fragments, beside the replicas that they gain.
    pub(crate) fn has_room_without(
        &self,
        leaving: &[DataServerId],
        status: &ClusterStatus,
        replicas: &Growth,
    ) -> Result<(), String> {
        let disks = status
            .data
            .iter()
            .map(|server| (server.id, server.used, server.capacity, self.rooms.get(&server.id).copied()));
        let is_in = |id| {
            !leaving.contains(&id) && self.map.data_servers.get(&id).is_some_and(|info| info.reweight > 0)
        };
        let crush = self.crush();
        let pools = Vec::from_iter(self.status.pools.iter().filter_map(|(id, state)| {
            let mut usage = Usage::default();
            usage.fragments.clone_from(&state.tally.held);
            Some((
                state.name.as_str(),
                Form::new(&crush, self.map.pools.get(id)?, state.policy.as_ref(), is_in),
                usage,
            ))
        }));
        Model::new(status.full_ratios, disks)
            .absorbs(replicas, pools.iter().map(|(name, form, usage)| (*name, form.clone(), usage)))
            .map_err(|why| format!("{why}; add a disk first"))
    }

    /// A pool whose stripes may become unreadable if this host and those in maintenance are down.
    pub(crate) fn blocked_without(&self, host: &str, maintenance: &Maintenance) -> Option<&str> {
        let is_blocked = |(_, PoolState { tally, uncounted, .. }, disks): &(_, &PoolState, Disks)| {
            let holders =
                self.map.data_servers.iter().filter(|(id, info)| info.up && tally.held.contains_key(id));
            let stopped = Vec::from_iter(
                holders.filter(|(_, info)| info.host == host || maintenance.contains_key(&info.host)),
            );
            let domains = BTreeSet::from_iter(stopped.iter().map(|(id, _)| disks.domain(**id)));
            let exceeds =
                |spare: Option<&u8>, count: usize| spare.is_some_and(|spare| count > usize::from(*spare));
            *uncounted > 0
                || (stopped.iter().any(|(_, info)| info.host == host)
                    && exceeds(tally.spare_disks.keys().next(), stopped.len())
                    && exceeds(tally.spare_domains.keys().next(), domains.len()))
        };
        self.pools(|_, _| true).into_iter().find(is_blocked).map(|(pool, ..)| pool.name.as_str())
    }
}

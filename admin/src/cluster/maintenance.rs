//! `zabfs maintenance on` and `off`: hosts whose data servers stay in however long they are down.

use super::stripes::Stripes;
use crate::client::Order;
use crate::plan::{Facts, Plan, Procedure};
use protocol::DataServerId;
use protocol::map::{ClusterMap, Member};
use protocol::monitor::Maintenance;
use protocol::text::escape;
use std::collections::BTreeSet;

/// Most hosts that an error message names.
const HOSTS_SHOWN_MAX: usize = 20;
const CURE: &str = "End other maintenance and run 'zabfs recovery wait' first, or give --force";

struct Maintain {
    host: String,
    on: bool,
    servers: Vec<DataServerId>,
}

pub(crate) fn begin(facts: &Facts, given: &str, on: bool, force: bool) -> Plan<Box<dyn Procedure>> {
    let (maintenance, map) = (&facts.cluster().overview()?.maintenance, facts.cluster().map()?);
    let host = find_host(given, map, maintenance)?;
    if on && !force && !maintenance.contains_key(&host) {
        let (blocked, shown) = (groups_blocked_without(&host, map, maintenance), escape(&host));
        ensure!(
            blocked == 0,
            "without host {shown}, {blocked} placement groups would have fewer than min_size replicas, and writes would wait. {CURE}"
        );
        if let Some(pool) = Stripes::of(facts)?.blocked_without(&host, maintenance) {
            fail!(
                "without host {shown}, cold data of pool '{pool}' may have too few fragments, and reads would wait. {CURE}"
            );
        }
    }
    let servers = map.data_servers.iter().filter(|(_, info)| info.host == host).map(|(id, _)| *id).collect();
    Ok(Box::new(Maintain { host, on, servers }))
}

impl Procedure for Maintain {
    fn describe(&self) -> String {
        format!(
            "the maintenance of host {} would {}",
            escape(&self.host),
            if self.on { "begin" } else { "end" }
        )
    }

    fn next(&self, facts: &Facts) -> Plan {
        let (status, host) = (facts.cluster().first_health()?, escape(&self.host));
        facts.cluster().order(Order::Maintain(self.host.clone(), self.on))?;
        if self.on {
            for absence in status.away(|_| false) {
                facts.warn(format_args!("{absence}; stopping another one may cost the quorum"))?;
            }
            let servers = Vec::from_iter(self.servers.iter().map(ToString::to_string)).join(", ");
            let servers = if servers.is_empty() { "none" } else { &servers };
            return facts.done(format_args!(
                "host {host} is in maintenance; its data servers ({servers}) stay in while they are down"
            ));
        }
        for server in
            status.data.iter().filter(|one| self.servers.contains(&one.id) && !one.up && one.in_cluster)
        {
            facts.warn(format_args!(
                "data server {} is still down, so its data may now be copied elsewhere",
                server.id
            ))?;
        }
        facts.done(format_args!("host {host} is not in maintenance"))
    }
}

/// The host of this name, or the only one that differs in case or whitespace, or has that name in the CRUSH map.
fn find_host(given: &str, map: &ClusterMap, maintenance: &Maintenance) -> Plan<String> {
    let hosts: BTreeSet<&str> = map
        .data_servers
        .values()
        .map(|info| &info.host)
        .chain(maintenance.keys())
        .map(String::as_str)
        .collect();
    let is_meant =
        |host: &&str| host.eq_ignore_ascii_case(given.trim()) || crush::host_name(host) == given.trim();
    match hosts.iter().copied().filter(is_meant).collect::<Vec<_>>()[..] {
        _ if hosts.contains(given) => Ok(given.to_owned()),
        [host] => Ok(host.to_owned()),
        _ => {
            let shown: Vec<_> =
                hosts.iter().take(HOSTS_SHOWN_MAX).map(|host| escape(host).to_string()).collect();
            let more = if hosts.len() > shown.len() { ", ..." } else { "" };
            fail!(
                "no data server runs on a host '{}'; the hosts are: {}{more}",
                escape(given),
                shown.join(", ")
            )
        }
    }
}

/// How many groups with a replica on `host` fall below `min_size` if it and the hosts in maintenance are down.
fn groups_blocked_without(host: &str, map: &ClusterMap, maintenance: &Maintenance) -> usize {
    // A server with a new disk has nothing of what its old store held.
    let server = |member: &Member| {
        map.data_servers.get(&member.server).filter(|info| info.up && info.store == member.store)
    };
    let remains = |member: &&Member| {
        server(member).is_some_and(|info| info.host != host && !maintenance.contains_key(&info.host))
    };
    let blocked = map.pgs.iter().filter(|(id, group)| {
        let min_size = map.pools.get(&id.pool).map_or(0, |pool| pool.min_size as usize);
        group.certain().filter_map(server).any(|info| info.host == host)
            && group.certain().filter(remains).count() < min_size
    });
    blocked.count()
}

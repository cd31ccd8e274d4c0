//! Mistakes in how a cluster is set up: addresses that cannot reach each other, and too few failure domains.

use crate::cluster::{Context, machines};
use crush::CrushMap;
use protocol::map::Pool;
use protocol::text::escape_word;
use protocol::transport::address_warnings;
use std::collections::{BTreeMap, BTreeSet};

/// Further servers of one failure domain are left out of a warning.
const SERVERS_NAMED_MAX: usize = 8;

pub(crate) fn setup_warnings(cx: &Context<'_>, crush: &CrushMap) -> Vec<String> {
    let map = cx.replica.machine.map();
    let members = machines::metadata_members(cx).members.into_iter();
    let metadata = members.filter_map(|one| Some((format!("metadata server {}", one.id), one.address?)));
    let data = map.data_servers.iter().filter(|(_, info)| info.up);
    let data = data.map(|(id, info)| (format!("data server {id}"), info.address));
    let mut warnings = address_warnings(&metadata.chain(data).collect::<Vec<_>>());
    let servers_in = map.data_servers.iter().filter(|(_, info)| info.reweight > 0);
    let devices = servers_in.map(|(id, _)| id.0 as i32).collect();
    warnings.extend(map.pools.values().filter_map(|pool| shared_domain_warning(crush, pool, &devices)));
    warnings
}

/// Warns if the pool has fewer failure domains than replicas while some of `devices` share a domain.
fn shared_domain_warning(crush: &CrushMap, pool: &Pool, devices: &BTreeSet<i32>) -> Option<String> {
    let spread = crush.spread(pool.rule)?;
    let kind = spread.failure_domain?;
    let mut domains: BTreeMap<&str, BTreeSet<i32>> = BTreeMap::new();
    let mut pending = vec![(spread.root, None)];
    let mut seen = BTreeSet::new();
    while let Some((item, domain)) = pending.pop() {
        if !seen.insert((item, domain)) {
            continue;
        }
        if let Some(bucket) = crush.bucket(item) {
            let is_domain = crush.type_name(bucket.bucket_type()) == Some(kind);
            let domain = domain.or(is_domain.then(|| bucket.name()));
            pending.extend(bucket.items().map(|(child, _)| (child, domain)));
        } else if let Some(domain) = domain
            && devices.contains(&item)
            && spread.class.is_none_or(|class| crush.device_class(item) == Some(class))
        {
            domains.entry(domain).or_default().insert(item);
        }
    }
    let (name, shared) = domains.iter().max_by_key(|(_, servers)| servers.len())?;
    if domains.len() >= pool.size as usize || shared.len() < 2 {
        return None;
    }
    let mut ids: Vec<String> = shared.iter().take(SERVERS_NAMED_MAX).map(i32::to_string).collect();
    ids.extend((shared.len() > SERVERS_NAMED_MAX).then(|| "...".to_owned()));
    let cure = if kind == "host" { "give each machine its own --host" } else { "change the CRUSH map" };
    Some(format!(
        "pool '{pool}' has too few failure domains: it needs {size} different {kind}s and has {count}, as data servers \
         {ids} share the {kind} name '{name}'; {cure}, add {kind}s, or allow replicas to share one with 'zabfs pool set \
         {pool} failure_domain server'",
        pool = escape_word(&pool.name),
        size = pool.size,
        count = domains.len(),
        ids = ids.join(", "),
        name = escape_word(name),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn warning(hosts: &[(&str, &[i32])], devices: &[i32], by_host: bool) -> Option<String> {
        let host =
            |(name, ids): &(&str, &[i32])| (name.to_string(), ids.iter().map(|id| (*id, 1 << 16)).collect());
        let crush = crush::flat_hosts(&hosts.iter().map(host).collect::<Vec<_>>());
        let pool = Pool {
            name: "data".to_owned(),
            size: 3,
            min_size: 2,
            pg_num: 8,
            rule: crush::flat_rule(None, by_host),
            chunk_size: 1 << 20,
            inline_limit: 0,
            first_chunk_size: None,
        };
        shared_domain_warning(&crush, &pool, &devices.iter().copied().collect())
    }

    #[test]
    fn a_shared_host_name_is_reported_only_when_it_leaves_too_few_domains() {
        let hosts: [(&str, &[i32]); 3] = [("a", &[1, 2]), ("b", &[3]), ("c", &[4])];
        let found = warning(&hosts, &[1, 2, 3], true).unwrap();
        assert!(
            found.contains("needs 3 different hosts and has 2, as data servers 1, 2 share the host name 'a'")
        );
        assert_eq!(warning(&hosts, &[1, 2, 3, 4], true), None, "there are enough hosts");
        assert_eq!(warning(&hosts, &[1, 3], true), None, "no host is shared");
        assert_eq!(warning(&hosts, &[1, 2, 3], false), None, "the pool does not separate hosts");
    }
}

//! The cluster's CRUSH map.
//!
//! At first it is made from what data servers say of themselves: hosts below one root. Once an administrator has set a map,
//! that one is kept, and changed only where a server comes, goes, moves to another machine or gets a class. Either way groups
//! are placed by a copy in which servers that are out weigh nothing, so that removing them later moves nothing more.

use super::balance;
use crate::cluster::pools::{self, PLACED_AT_ONCE};
use crate::cluster::{Transaction, cold};
use crate::state::{Result, View, encode, key, refused};
use crush::{Bucket, CrushMap, Draft, EditError, Scratch};
use protocol::map::{DataServerInfo, Pool};
use protocol::meta::{CRUSH_BYTES_MAX, CrushChange};
use protocol::{DataServerId, PoolId};
use std::collections::{BTreeMap, BTreeSet};

/// In the system table: the administrator's map, as text.
const OWN: &str = "crush_map";
/// In the system table: the names of all classes that ever were in maps that the cluster made, by their numbers.
const CLASSES: &str = "device_classes";
/// Tries of a rule for one replica. The leader makes all of them for every group that has too few places, with each plan.
const TRIES_MAX: u64 = 1000;
/// Buckets of a map, which the leader parses several times with each change.
const BUCKETS_MAX: usize = 8192;
/// Longest name of a device class in bytes.
const CLASS_NAME_MAX: usize = 16;

type Servers = [(DataServerId, DataServerInfo)];

/// The map to make another one from.
pub fn crush_text(txn: &dyn Transaction) -> Result<String> {
    let map = match own_crush(txn)? {
        Some(own) => own,
        None => made_crush(txn, |info| info.crush_weight)?,
    };
    Ok(map.to_text())
}

/// Takes an administrator's map, unless `dry_run`.
pub fn set_crush(txn: &mut dyn Transaction, text: &str, dry_run: bool) -> Result<CrushChange> {
    if text.len() > CRUSH_BYTES_MAX {
        return refused(format!("the map has {} bytes as text; {CRUSH_BYTES_MAX} fit", text.len()));
    }
    let own =
        CrushMap::parse_text(text).or_else(|error| refused(format!("the map does not parse: {error}")))?;
    let servers = pools::all_servers(txn)?;
    check_map(&own, &servers)?;
    let (before, after) = (placing_crush(txn)?, without_absent(&own, &servers));
    let mut change = CrushChange::default();
    for (id, pool) in pools::all_pools(txn)? {
        if own.rule(pool.rule).is_none() {
            return refused(format!(
                "pool '{}' is placed by rule {}, which the map lacks: keep it until the pool has another rule",
                pool.name, pool.rule
            ));
        }
        // Of a larger pool, the first groups stand for all.
        let (mut replicas, mut moving, sample) = (0, 0, PLACED_AT_ONCE.min(pool.pg_num as usize));
        for (old, new) in
            places(&before, id, &pool, &servers).zip(places(&after, id, &pool, &servers)).take(sample)
        {
            if new.len() < old.len() {
                return refused(format!(
                    "the map has places for only {} replicas of a group of pool '{}', which has {} now: give rule {} more \
                     to choose from, or lower the pool's size first",
                    new.len(),
                    pool.name,
                    old.len(),
                    pool.rule
                ));
            }
            replicas += new.len();
            moving += new.difference(&old).count();
        }
        change.replicas += (replicas * pool.pg_num as usize / sample) as u32;
        change.moving += (moving * pool.pg_num as usize / sample) as u32;
    }
    cold::check_crush(txn, &after)?;
    if !dry_run {
        txn.raise_format();
        keep_own(txn, &own);
        rebuild_crush(txn)?;
    }
    Ok(change)
}

/// Says of which kind a server's device is.
pub fn set_class(txn: &mut dyn Transaction, server: DataServerId, class: Option<&str>) -> Result<()> {
    if txn.load::<DataServerInfo>(&key::map_server(server))?.is_none() {
        return refused(format!("there is no data server {server}"));
    }
    let legal = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    if let Some(class) = class.filter(|c| c.is_empty() || c.len() > CLASS_NAME_MAX || !c.chars().all(legal)) {
        return refused(format!(
            "'{class}' is no device class: 1 to {CLASS_NAME_MAX} lower-case letters and digits are"
        ));
    }
    check_class_is_spare(txn, server, class)?;
    if let Some(own) = own_crush(txn)? {
        let name = device_name(&own, server);
        let changed = edited(&own, |draft| draft.set_class(&name, class));
        keep_own(
            txn,
            &changed.or_else(|error| refused(format!("the CRUSH map cannot be changed so: {error}")))?,
        );
    } else if let Some(class) = class {
        let mut names: Vec<String> = txn.load(&key::system(CLASSES))?.unwrap_or_default();
        if !names.iter().any(|name| name == class) {
            if names.len() >= crush::CLASSES_MAX {
                return refused(format!("there were {} device classes: no more fit", names.len()));
            }
            names.push(class.to_owned());
            txn.put(key::system(CLASSES), encode(&names));
        }
        txn.put(key::map_class(server), encode(&class.to_owned()));
    } else {
        txn.delete(key::map_class(server));
    }
    cold::keep_places(txn, rebuild_crush)
}

/// A pool that takes devices of one class keeps at least one.
fn check_class_is_spare(txn: &dyn Transaction, server: DataServerId, new: Option<&str>) -> Result<()> {
    let crush = placing_crush(txn)?;
    let class_of = |id: DataServerId| crush.device_class(id.0 as i32);
    let Some(class) = class_of(server).filter(|old| Some(*old) != new) else { return Ok(()) };
    let is_last = !pools::all_servers(txn)?
        .iter()
        .any(|(other, _)| *other != server && class_of(*other) == Some(class));
    let takes = |pool: &Pool| crush.spread(pool.rule).is_some_and(|spread| spread.class == Some(class));
    match pools::all_pools(txn)?.into_iter().find(|(_, pool)| is_last && takes(pool)) {
        Some((_, pool)) => refused(format!(
            "data server {server} is the last one of class '{class}', which pool '{}' takes",
            pool.name
        )),
        None => Ok(()),
    }
}

/// A server is new, on another machine than before, or (without `info`) gone. One for which an administrator's map has no
/// place stays out of it, and the status says so.
pub(crate) fn place_server(
    txn: &mut dyn Transaction,
    server: DataServerId,
    info: Option<&DataServerInfo>,
    has_moved: bool,
) -> Result<()> {
    let Some(own) = own_crush(txn)? else { return Ok(()) };
    let (name, is_placed) = (device_name(&own, server), own.parents(server.0 as i32).next().is_some());
    let changed = edited(&own, |draft| match info {
        None => draft.remove(&name),
        Some(info) if !is_placed => draft.add_device(
            &name,
            Some(server.0 as i32),
            info.crush_weight,
            None,
            &location(&own, &info.host),
        ),
        Some(info) if has_moved => draft.move_item(&name, &location(&own, &info.host)),
        // The administrator has made its place beforehand.
        Some(_) => Ok(()),
    });
    let is_reached = |map: &CrushMap| map.devices_in_reach().contains(&(server.0 as i32));
    match changed {
        Ok(changed) if has_moved && is_reached(&own) && !is_reached(&changed) => {
            tracing::warn!(
                "data server {server} is on a machine that the CRUSH map lacks, and keeps its place there"
            );
        }
        Ok(changed) => keep_own(txn, &changed),
        Err(error) => tracing::warn!("the CRUSH map does not follow data server {server}: {error}"),
    }
    Ok(())
}

/// Makes the map that groups are placed by.
pub(crate) fn rebuild_crush(txn: &mut dyn Transaction) -> Result<()> {
    let map = match own_crush(txn)? {
        Some(own) => without_absent(&own, &pools::all_servers(txn)?),
        None => made_crush(txn, |info| if info.reweight == 0 { 0 } else { info.crush_weight })?,
    };
    txn.put(key::map_crush(), map.to_text().into_bytes().into());
    Ok(())
}

/// The map that groups are placed by.
pub(crate) fn placing_crush(txn: &dyn Transaction) -> Result<CrushMap> {
    Ok(parsed(txn, &key::map_crush())?.unwrap_or_else(|| crush::flat_hosts(&[])))
}

fn own_crush(txn: &dyn Transaction) -> Result<Option<CrushMap>> {
    parsed(txn, &key::system(OWN))
}

fn keep_own(txn: &mut dyn Transaction, own: &CrushMap) {
    txn.put(key::system(OWN), own.to_text().into_bytes().into());
}

fn parsed(txn: &dyn Transaction, key: &[u8]) -> Result<Option<CrushMap>> {
    let parse = |text: bytes::Bytes| {
        CrushMap::parse_text(&String::from_utf8_lossy(&text))
            .or_else(|error| refused(format!("the cluster's CRUSH map does not parse: {error}")))
    };
    txn.draft().get(key)?.map(parse).transpose()
}

fn made_crush(txn: &dyn Transaction, weight: impl Fn(&DataServerInfo) -> u32) -> Result<CrushMap> {
    let mut hosts: BTreeMap<String, Vec<(i32, u32)>> = BTreeMap::new();
    let names: Vec<String> = txn.load(&key::system(CLASSES))?.unwrap_or_default();
    let mut classes: Vec<(String, Vec<i32>)> = names.into_iter().map(|name| (name, Vec::new())).collect();
    for (id, info) in pools::all_servers(txn)? {
        hosts.entry(info.host.clone()).or_default().push((id.0 as i32, weight(&info)));
        let class: Option<String> = txn.load(&key::map_class(id))?;
        let of_class = classes.iter_mut().find(|(name, _)| Some(name) == class.as_ref());
        of_class.into_iter().for_each(|(_, devices)| devices.push(id.0 as i32));
    }
    Ok(crush::flat_map(&hosts.into_iter().collect::<Vec<_>>(), &classes))
}

/// The servers that CRUSH wants for each group of a pool.
pub(crate) fn places<'a>(
    crush: &'a CrushMap,
    id: PoolId,
    pool: &'a Pool,
    servers: &Servers,
) -> impl Iterator<Item = BTreeSet<i32>> + use<'a> {
    let weights = balance::weights_of(servers.iter().map(|(id, info)| (id, info)));
    let (mut scratch, mut devices) = (Scratch::default(), Vec::new());
    (0..pool.pg_num).map(move |seed| {
        let x = crush::pps(id.0, seed, pool.pg_num);
        crush.do_rule_in_pool(
            id.0.into(),
            pool.rule,
            x,
            pool.size as usize,
            &weights,
            &mut scratch,
            &mut devices,
        );
        devices
            .iter()
            .copied()
            .filter(|device| weights.get(*device as usize).is_some_and(|weight| *weight > 0))
            .collect()
    })
}

/// What an administrator's map must be like whatever the pools are.
fn check_map(own: &CrushMap, servers: &Servers) -> Result<()> {
    let placed = own.placed_devices();
    if let Some((id, _)) = servers.iter().find(|(id, _)| !placed.contains(&(id.0 as i32))) {
        return refused(format!(
            "data server {id} is in no bucket of the map: begin again with 'zabfs crush get', or add device {id}, with weight 0 \
             if it is to hold nothing"
        ));
    }
    if own.buckets().count() > BUCKETS_MAX {
        return refused(format!(
            "the map has more than {BUCKETS_MAX} buckets, their copies for each class counted"
        ));
    }
    let mut held = BTreeSet::new();
    for bucket in own.buckets().filter(|bucket| !bucket.is_shadow()) {
        for below in bucket.items().filter_map(|(item, _)| own.bucket(item)) {
            if !held.insert(below.id()) {
                return refused(format!(
                    "bucket '{}' is in two places of the map; give it one",
                    below.name()
                ));
            }
            if is_uniform(bucket) {
                return refused(format!(
                    "the uniform bucket '{}' holds buckets, which would all lose their weight with one data server: make it straw2",
                    bucket.name()
                ));
            }
        }
    }
    if let Some(rule) = own.rules().find(|rule| own.tries_max(rule) > TRIES_MAX) {
        return refused(format!(
            "rule {} makes up to {} tries for a replica, which would keep the metadata leader busy: lower its tries or the \
             tunables, so that there are {TRIES_MAX} at most",
            rule.id,
            own.tries_max(rule)
        ));
    }
    Ok(())
}

/// The same map, in which devices weigh nothing that are out, or no servers of this cluster. Where that cannot be done they
/// are chosen and rejected.
pub(super) fn without_absent(own: &CrushMap, servers: &Servers) -> CrushMap {
    let mut absent = own.placed_devices();
    for (id, _) in servers.iter().filter(|(_, info)| info.reweight > 0) {
        absent.remove(&(id.0 as i32));
    }
    absent.retain(|device| !own.parents(*device).any(is_uniform));
    let mut absent = own.devices().filter(|(id, _)| absent.contains(id));
    let lighter =
        edited(own, |draft| absent.try_for_each(|(_, device)| draft.reweight(device.name(), 0, false)));
    lighter.unwrap_or_else(|_| own.clone())
}

/// Where a server on this machine belongs. A new host joins the others if they are all in one bucket; which rack it is in
/// nobody can guess.
fn location(own: &CrushMap, host: &str) -> Vec<String> {
    let host = crush::host_name(host);
    let hosts = own.buckets().filter(|b| !b.is_shadow() && Some(b.bucket_type()) == own.type_id("host"));
    let parents: BTreeSet<_> =
        hosts.flat_map(|host| own.parents(host.id())).map(|b| (b.bucket_type(), b.name())).collect();
    let only = parents.first().filter(|_| parents.len() == 1 && own.item_id(&host).is_none());
    let above = only.and_then(|(kind, name)| Some(format!("{}={name}", own.type_name(*kind)?)));
    [format!("host={host}")].into_iter().chain(above).collect()
}

/// All its items have one weight.
fn is_uniform(bucket: &Bucket) -> bool {
    bucket.algorithm().name() == "uniform"
}

fn device_name(own: &CrushMap, server: DataServerId) -> String {
    let named = own.devices().find(|(id, _)| *id == server.0 as i32);
    named.map_or_else(|| format!("osd.{server}"), |(_, device)| device.name().to_owned())
}

fn edited(
    map: &CrushMap,
    change: impl FnOnce(&mut Draft) -> std::result::Result<(), EditError>,
) -> std::result::Result<CrushMap, EditError> {
    let mut draft = map.edit();
    change(&mut draft)?;
    draft.finish()
}

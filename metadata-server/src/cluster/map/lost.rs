//! Data servers that will never come back.

use super::prep::{all_groups, put_group};
use super::stand_in::vacate_if_only_older_are_left;
use crate::cluster::{Transaction, placement, pools};
use crate::state::{Result, View, encode, key, refused};
use protocol::DataServerId;
use protocol::map::{DataServerInfo, Member, PgConfig, Pool};
use protocol::meta::{DataServerReport, LossReport, MetaError, SalvageReport};
use protocol::replication::{Holding, Position};
use std::collections::{BTreeMap, BTreeSet};

/// An administrator says that what a server held is gone for good: groups that wait for it go on with their other
/// members, and the store is refused. Nothing else lets a group have fewer than `min_size` members.
///
/// A group keeps its last member, so that nobody takes it for empty. Who leads the others is the planner's
/// decision, by the same rules as ever: a certain member, or when all are uncertain and there, the one with most.
pub fn declare_lost(
    txn: &mut dyn Transaction,
    nonce: u128,
    server: DataServerId,
    do_stripes_wait: bool,
) -> Result<LossReport> {
    let mut report = LossReport::default();
    if !pools::is_new_order(txn, nonce)? {
        return Ok(report);
    }
    let Some(mut info) = txn.load::<DataServerInfo>(&key::map_server(server))? else {
        return Err(MetaError::Refused(format!("there is no data server {server}")).into());
    };
    let groups = all_groups(txn)?;
    // A server that runs may have begun anew with an empty store: the one before is what groups wait for.
    let is_lost = |m: &Member| m.server == server && !(info.up && m.store == info.store);
    let members = |c: &PgConfig| c.in_sync.iter().chain(&c.learners).copied().collect::<Vec<_>>();
    let stores = groups.iter().flat_map(|(_, c)| members(c)).filter(is_lost).map(|m| m.store);
    let stores: BTreeSet<_> = stores.collect();
    if stores.is_empty() && info.up {
        let why = format!(
            "data server {server} is up, nothing of it is lost: 'zabfs data drain {server}' empties it"
        );
        return Err(MetaError::Refused(why).into());
    }
    let mut waiting = 0;
    for (pg, config) in &groups {
        let min_size = txn.load::<Pool>(&key::map_pool(pg.pool))?.map_or(1, |pool| pool.min_size);
        let holds = config.in_sync.iter().any(is_lost);
        waiting += u32::from(holds && (living(txn, config)? < min_size || !config.activated));
    }
    if waiting == 0 && !do_stripes_wait {
        let why = format!(
            "no placement group waits for data server {server}, all have enough copies without it: take it out with \
             'zabfs data out {server}', and when it is empty, forget it with 'zabfs data remove {server}'"
        );
        return Err(MetaError::Refused(why).into());
    }
    for (pg, mut config) in groups {
        let before = config.clone();
        config.learners.retain(|m| !is_lost(m));
        if config.in_sync.iter().any(is_lost) {
            if config.in_sync.iter().all(is_lost) {
                report.gone += 1;
            } else {
                config.in_sync.retain(|m| !is_lost(m));
                let has_to_wait = vacate_if_only_older_are_left(txn, &mut config)?;
                *(if has_to_wait { &mut report.gone } else { &mut report.freed }) += 1;
                report.complete += u32::from(config.certain().next().is_some());
                if config.primary == Some(server) {
                    (config.primary, config.activated) = (None, false);
                }
            }
        }
        if config != before {
            put_group(txn, pg, config);
        }
    }
    for store in stores {
        txn.put(key::map_removed(server, store), bytes::Bytes::new());
    }
    if !info.up {
        txn.put(key::map_removed(server, info.store), bytes::Bytes::new());
        info.reweight = 0;
        txn.put(key::map_server(server), encode(&info));
        // An empty store under the same number is a new server, and in.
        txn.put(key::map_auto_out(server), bytes::Bytes::new());
        placement::rebuild_crush(txn)?;
    }
    Ok(report)
}

/// Gives each group whose members were all declared lost another one, by what running servers said last.
pub fn salvage(
    txn: &mut dyn Transaction,
    nonce: u128,
    or_empty: bool,
    reports: &BTreeMap<DataServerId, DataServerReport>,
) -> Result<SalvageReport> {
    let mut report = SalvageReport::default();
    if !pools::is_new_order(txn, nonce)? {
        return Ok(report);
    }
    let mut running = Vec::new();
    for (server, info) in
        pools::all_servers(txn)?.into_iter().filter(|(_, info)| info.up || info.reweight > 0)
    {
        if !info.up {
            return refused(format!(
                "data server {server} is down, and may have a copy: start it, or take it out with 'zabfs data out {server}'"
            ));
        }
        let Some(said) = reports.get(&server).filter(|said| said.disk.is_some()) else {
            return refused(format!(
                "data server {server} has not said yet what it holds; try again in a moment"
            ));
        };
        let member = Member { server, store: info.store, incarnation: info.incarnation, uncertain: false };
        running.push((member, said.outside.iter().copied().collect::<BTreeMap<_, _>>()));
    }
    for (pg, mut config) in all_groups(txn)? {
        if !is_given_up(txn, &config)? {
            continue;
        }
        let nothing = Holding::complete(Position::default());
        let copies =
            running.iter().map(|(member, held)| (held.get(&pg).copied().unwrap_or(nothing), *member));
        let best = copies.filter(|(held, _)| held.is_complete).max_by_key(|(held, _)| *held);
        let Some((held, member)) = best.filter(|(held, _)| or_empty || *held > nothing) else {
            report.left += 1;
            continue;
        };
        *(if held > nothing { &mut report.from_copies } else { &mut report.emptied }) += 1;
        config.interrupt(held.at);
        txn.note_salvage()?;
        config.learners.retain(|learner| learner.server != member.server);
        (config.in_sync, config.primary, config.activated) = (vec![member], Some(member.server), false);
        put_group(txn, pg, config);
    }
    if report == SalvageReport::default() {
        return refused(
            "no placement group has lost all its members; 'zabfs data lost ID' gives one up".to_owned(),
        );
    }
    Ok(report)
}

fn is_given_up(txn: &dyn Transaction, config: &PgConfig) -> Result<bool> {
    for member in &config.in_sync {
        if txn.draft().get(&key::map_removed(member.server, member.store))?.is_none() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Members that know everything and run.
fn living(txn: &dyn Transaction, config: &PgConfig) -> Result<u32> {
    let mut living = 0;
    for member in config.certain() {
        let info: Option<DataServerInfo> = txn.load(&key::map_server(member.server))?;
        living += u32::from(info.is_some_and(|info| info.up && info.store == member.store));
    }
    Ok(living)
}

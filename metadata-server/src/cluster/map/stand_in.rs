//! A store that lacks what its groups count on: it is an older copy of itself, or a restored backup does not know that it has
//! handed a group over.
//!
//! Its place in such a group goes to a *stand-in*, the name of a store that nobody has. So the group waits as for a lost disk,
//! until its data turns up or an administrator gives that up.

use super::prep::{all_groups, put_group};
use crate::cluster::Transaction;
use crate::state::key::{self, Key};
use crate::state::{Result, encode};
use protocol::history::store::has_passed;
use protocol::map::{DataServerInfo, Member, PgConfig};
use protocol::meta::DataServerRegistration;
use protocol::{DataServerId, PgId, StoreUuid};

/// `start` is the mark that the awaited copy of the store has; 0 if none will do.
fn stand_in(store: StoreUuid, start: u64) -> StoreUuid {
    StoreUuid(!store.0 ^ u128::from(start))
}

pub(crate) fn stands_in_for(member: &Member, store: StoreUuid) -> bool {
    (member.store.0 ^ !store.0) >> 64 == 0
}

pub(crate) fn awaits_newer_copy(member: &Member, store: StoreUuid) -> bool {
    stands_in_for(member, store) && member.store != stand_in(store, 0)
}

/// The row with the start that an older copy lacks, until that copy is up to date.
pub(super) fn older_key(server: DataServerId) -> Key {
    key::system(&format!("older_{server}"))
}

pub(crate) fn vacate(config: &mut PgConfig, index: usize, start: u64) {
    let member = &mut config.in_sync[index];
    (member.store, member.uncertain) = (stand_in(member.store, start), true);
    (config.primary, config.activated) = (None, false);
}

/// Part of every registration, before the store rejoins its groups. An older copy lacks the start `missed`.
pub(super) fn follow_older_copy(
    txn: &mut dyn Transaction,
    server: DataServerId,
    said: &DataServerRegistration,
    missed: Option<u64>,
) -> Result<()> {
    let earlier: Option<u64> = txn.load(&older_key(server))?;
    if missed.or(earlier).is_none() {
        return Ok(());
    }
    let mut groups: Vec<(PgId, PgConfig)> = all_groups(txn)?;
    groups.retain(|(_, config)| config.in_sync_member(server).is_some());
    let is_behind =
        groups.iter().any(|(_, config)| config.in_sync_member(server).is_some_and(|own| own.uncertain));
    let lacked = match earlier.filter(|_| is_behind) {
        Some(start) if has_passed(&said.starts, start) => None,
        earlier => earlier.or(missed),
    };
    for (pg, before) in groups {
        let mut config = before.clone();
        let own = config.in_sync_member(server).map(|own| own.store);
        let awaited = own.and_then(|own| u64::try_from(own.0 ^ !said.store.0).ok());
        if awaited.is_some_and(|start| start != 0 && has_passed(&said.starts, start)) {
            end_stand_ins(txn, &mut config)?;
        } else if let Some(start) = missed.filter(|_| own == Some(said.store)) {
            vacate_if_all_are_older(txn, &mut config, server, lacked.unwrap_or(start))?;
        }
        if config != before {
            put_group(txn, pg, config);
        }
    }
    match lacked {
        Some(start) => txn.put(older_key(server), encode(&start)),
        _ => txn.delete(older_key(server)),
    }
    Ok(())
}

fn vacate_if_all_are_older(
    txn: &dyn Transaction,
    config: &mut PgConfig,
    server: DataServerId,
    own: u64,
) -> Result<()> {
    let mut starts = Vec::new();
    for member in &config.in_sync {
        let other = txn.load(&older_key(member.server))?.filter(|_| member.uncertain);
        starts.extend(if member.server == server { Some(own) } else { other });
    }
    if starts.len() == config.in_sync.len() {
        starts.into_iter().enumerate().for_each(|(index, start)| vacate(config, index, start));
    }
    Ok(())
}

/// For a group that has given up a member. `true` if only older copies are left, which then wait for a newer one or a salvage.
pub(super) fn vacate_if_only_older_are_left(txn: &dyn Transaction, config: &mut PgConfig) -> Result<bool> {
    for member in &config.in_sync {
        let info: Option<DataServerInfo> = txn.load(&key::map_server(member.server))?;
        if !member.uncertain || info.is_none_or(|info| info.store != member.store) {
            return Ok(false);
        }
    }
    let (server, before) = (config.in_sync[0].server, config.in_sync[0].store);
    if let Some(start) = txn.load(&older_key(server))? {
        vacate_if_all_are_older(txn, config, server, start)?;
    }
    Ok(config.in_sync[0].store != before)
}

/// An awaited copy is back, and will bring the others up to date.
fn end_stand_ins(txn: &dyn Transaction, config: &mut PgConfig) -> Result<()> {
    for member in &mut config.in_sync {
        let found = txn.load::<DataServerInfo>(&key::map_server(member.server))?;
        if let Some(info) = found.filter(|info| stands_in_for(member, info.store)) {
            (member.store, member.incarnation) = (info.store, info.incarnation);
        }
    }
    Ok(())
}

//! The cluster's part in the first transaction after a restore. No data server is up, and every member of a group is uncertain.

use crate::cluster::{Transaction, access, machines, map, placement, pools};
use crate::state::history::History;
use crate::state::{Result, View, encode, key};
use protocol::identity::Role;
use protocol::map::{DataServerInfo, Generation, PgConfig};
use protocol::{DataServerId, MapEpoch, PgId, SessionId};
use std::collections::BTreeSet;

/// More pools than were made after any backup: their groups are on the data servers still.
const POOLS_SINCE_BACKUP: u32 = 65_536;
/// The same for disks, which may turn up late.
const DISKS_SINCE_BACKUP: u32 = 100;

/// Sessions of the new generation begin at `sessions_from`. `raise` makes of a number one that was never used.
pub(crate) fn enter_generation(
    txn: &mut dyn Transaction,
    number: u64,
    sessions_from: SessionId,
    lost: &BTreeSet<DataServerId>,
    raise: impl Fn(u64) -> u64,
) -> Result<Generation> {
    let last_pool = pools::all_pools(txn)?.into_iter().map(|(id, _)| id.0).max().unwrap_or(0);
    let last_pool = last_pool.max(txn.load(&key::system("last_pool"))?.unwrap_or(0));
    let before: Generation = txn.load(&key::system("generation"))?.unwrap_or_default();
    // Each generation since the backup has made pools and disks of its own.
    let generations = number.saturating_sub(before.number).max(1) as u32;
    let skipped = POOLS_SINCE_BACKUP.saturating_mul(generations);
    if let Some(mut authority) = access::authority(txn.draft())? {
        let next = &mut authority.next_ids[Role::Data as usize];
        *next = next.saturating_add(DISKS_SINCE_BACKUP.saturating_mul(generations));
        txn.put(access::authority_key(), encode(&authority));
    }
    txn.put(key::system("last_pool"), encode(&last_pool.saturating_add(skipped)));
    txn.delete(History::key());
    machines::end_shutdown(txn);
    let epoch = MapEpoch(raise(map::map_epoch(txn)?.0));
    txn.put(key::system("map_epoch"), encode(&epoch));
    let generation = Generation { number, revision: txn.revision(), sessions_from };
    txn.put(key::system("generation"), encode(&generation));
    txn.raise_format();
    access::forget_tokens(txn)?;
    // Whoever has the backup knows it.
    txn.delete(key::system("tickets"));
    // The map changes in any case, as its generation does: no session that ended with the old one has this number.
    txn.delete(key::map_blocked(SessionId(0)));
    txn.put(key::system("fence"), encode(&MapEpoch(epoch.0 + 1)));
    doubt_servers(txn, lost)?;
    doubt_groups(txn, lost)?;
    Ok(generation)
}

/// No data server is up, and the lost ones are unknown.
fn doubt_servers(txn: &mut dyn Transaction, lost: &BTreeSet<DataServerId>) -> Result<()> {
    let prefix = [key::MAP, key::MAP_SERVER];
    for (row, _) in txn.draft().scan(&prefix, &key::prefix_end(&prefix), usize::MAX)? {
        let Some(mut info) = txn.load::<DataServerInfo>(&row)? else { continue };
        let id = DataServerId(key::number_at(&row, 2).unwrap_or_default() as u32);
        if lost.contains(&id) {
            txn.delete(row);
            txn.delete(key::map_auto_out(id));
            txn.put(key::map_removed(id, info.store), bytes::Bytes::new());
        } else {
            info.up = false;
            txn.put(row, encode(&info));
        }
    }
    if lost.is_empty() { Ok(()) } else { placement::rebuild_crush(txn) }
}

/// Nobody knows which member of a group holds most.
fn doubt_groups(txn: &mut dyn Transaction, lost: &BTreeSet<DataServerId>) -> Result<()> {
    let prefix = [key::PG];
    for (row, _) in txn.draft().scan(&prefix, &key::prefix_end(&prefix), usize::MAX)? {
        let Some(id) = key::number_at(&row, 1) else { continue };
        let Some(mut config) = txn.load::<PgConfig>(&row)? else { continue };
        // It keeps its last members, whose stores may be taken back.
        if config.in_sync.iter().any(|member| !lost.contains(&member.server)) {
            config.in_sync.retain(|member| !lost.contains(&member.server));
        }
        config.in_sync.iter_mut().for_each(|member| member.uncertain = true);
        config.learners.clear();
        map::forget_absences(txn, PgId::from_u64(id))?;
        (config.primary, config.activated, config.version) = (None, false, txn.revision());
        txn.put(key::pg(PgId::from_u64(id)), encode(&config));
    }
    Ok(())
}

/// Forgets a data server of the backup that has not registered since. Its groups look for their data elsewhere.
pub(crate) fn forget_retired(
    txn: &mut dyn Transaction,
    server: DataServerId,
    asker: Option<&str>,
) -> Result<()> {
    let generation: Generation = txn.load(&key::system("generation"))?.unwrap_or_default();
    let info = txn.load::<DataServerInfo>(&key::map_server(server))?;
    let Some(info) = info.filter(|info| info.session < generation.sessions_from) else { return Ok(()) };
    for holder in machines::certificates_of(txn, server, asker)? {
        access::set_revoked(txn, &holder.name, true)?;
    }
    map::forget_server(txn, server, &info)
}

//! A store that moves to another machine, or outlives its machine's operating system.

use super::prep::{certificates_of, known_machine_with, record_issued};
use crate::cluster::Transaction;
use crate::cluster::access::{self, authority_key, holder_key};
use crate::state::key::{self, Key};
use crate::state::{Result, StoreError, View, encode, load, refused};
use protocol::DataServerId;
use protocol::access::{Holder, TokenTerms};
use protocol::fleet::{Adoption, DISKS_MAX, StoreState, key_digest};
use protocol::identity::Role;
use protocol::map::{ClusterMap, DataServerInfo, Member};

/// Most removed stores of one data server that are looked at.
const STORES_MAX: usize = 64;

/// The rows that keep the server's last store from registering.
fn removals(state: &dyn View, server: DataServerId) -> std::result::Result<Vec<Key>, StoreError> {
    let Some(info) = load::<DataServerInfo>(state, &key::map_server(server))? else {
        return all_removals(state, server);
    };
    let last = key::map_removed(server, info.store);
    Ok(Vec::from_iter(state.get(&last)?.map(|_| last)))
}

fn all_removals(state: &dyn View, server: DataServerId) -> std::result::Result<Vec<Key>, StoreError> {
    let prefix = [&[key::MAP, key::MAP_REMOVED], &u64::from(server.0).to_be_bytes()[..]].concat();
    Ok(state.scan(&prefix, &key::prefix_end(&prefix), STORES_MAX)?.into_iter().map(|(row, _)| row).collect())
}

/// `certificate` is the name of the one on its disk.
pub(super) fn store_state(
    state: &dyn View,
    map: &ClusterMap,
    server: DataServerId,
    certificate: &str,
    lacks_fragments: bool,
) -> std::result::Result<StoreState, StoreError> {
    if let Some(info) = map.data_servers.get(&server).filter(|info| info.up) {
        return Ok(StoreState::Alive(info.host.clone()));
    }
    if removals(state, server)?.is_empty() && !access::is_revoked(state, certificate)? {
        return Ok(StoreState::Away);
    }
    let is_up = |member: &Member| map.data_servers.get(&member.server).is_some_and(|info| info.up);
    // Only the store itself knows which older copies and replaced fragments it has.
    let is_needed = lacks_fragments || map.pgs.values().any(|config| !config.certain().any(is_up));
    Ok(StoreState::Barred { is_needed })
}

/// `asker` is the certificate of a request that no administrator has sent. The store keeps only the places that it still has
/// in groups, so it overrides nothing newer.
pub(super) fn adopt_store(txn: &mut dyn Transaction, adoption: &Adoption, asker: Option<&str>) -> Result<()> {
    txn.raise_format();
    let (server, certificate) = (DataServerId(adoption.server), &adoption.certificate);
    if !certificate.ends_with(&format!(".data-{server}")) {
        return refused(format!("that is no certificate of data server {server} on a joined machine"));
    } else if let Some(asker) = asker
        && (adoption.takes_back || !may_adopt(txn, adoption, asker)?)
    {
        return refused(format!("only administrators take back the store of data server {server}"));
    } else if txn.load::<DataServerInfo>(&key::map_server(server))?.is_some_and(|info| info.up) {
        return refused(format!("data server {server} is running"));
    }
    let removals = removals(txn.draft(), server)?;
    if !adoption.takes_back && (!removals.is_empty() || access::is_revoked(txn.draft(), certificate)?) {
        return refused(format!("data server {server} was revoked, removed or declared lost"));
    }
    let holder = new_holder(txn, adoption)?;
    if asker.is_some() && access::is_revoked(txn.draft(), &holder.name)? {
        return refused(format!(
            "{0} is revoked; an administrator has to run 'zabfs cert unrevoke {0}' first",
            holder.name
        ));
    }
    unbar(txn, server, removals)?;
    if holder.name != *certificate {
        // It is no certificate of its former machine any more.
        let mut former = Holder::default();
        former.name.clone_from(certificate);
        txn.put(holder_key(certificate), encode(&former));
        access::set_revoked(txn, certificate, true)?;
    }
    access::set_revoked(txn, &holder.name, false)?;
    let mut authority = access::required_authority(txn)?;
    let next = &mut authority.next_ids[Role::Data as usize];
    *next = server.0.saturating_add(1).max(*next);
    txn.put(authority_key(), encode(&authority));
    record_issued(txn, &holder, Some(key_digest(&adoption.key)))
}

/// Whether a machine's request is enough: it has the store's certificate, or that has missed a rotation and can prove nothing.
fn may_adopt(txn: &dyn Transaction, adoption: &Adoption, asker: &str) -> Result<bool> {
    let (server, claimed) = (DataServerId(adoption.server), &adoption.certificate);
    if asker == claimed {
        return Ok(true);
    }
    // A restore may have forgotten the server.
    let is_named = txn.draft().get(&key::map_server(server))?.is_none()
        || certificates_of(txn, server, None)?.iter().any(|holder| holder.name == *claimed);
    Ok(asker == adoption.owner && is_named && access::is_locked_out(txn, claimed)?)
}

fn unbar(txn: &mut dyn Transaction, server: DataServerId, removals: Vec<Key>) -> Result<()> {
    if txn.draft().get(&key::map_server(server))?.is_none() && !removals.is_empty() {
        // With a start on record it is no stranger.
        txn.put(key::map_start(server), encode(&0_u64));
    }
    removals.into_iter().for_each(|row| txn.delete(row));
    Ok(())
}

/// Lets every store that a data server has had register again, with the certificate that it has. It may be repeated.
pub(super) fn take_back(txn: &mut dyn Transaction, server: DataServerId) -> Result<()> {
    let (info, removals) =
        (txn.load::<DataServerInfo>(&key::map_server(server))?, all_removals(txn.draft(), server)?);
    if info.as_ref().is_some_and(|info| info.up) {
        return refused(format!(
            "data server {server} is running; to put an earlier store back, stop it first"
        ));
    } else if info.is_none() && removals.is_empty() && txn.draft().get(&key::map_start(server))?.is_none() {
        return refused(format!("there never was a data server {server}"));
    }
    unbar(txn, server, removals)
}

fn new_holder(txn: &dyn Transaction, adoption: &Adoption) -> Result<Holder> {
    let all = known_machine_with(txn, &adoption.owner)?;
    let Some(model) = all.iter().find(|holder| holder.role.is_some_and(Role::is_server)) else {
        return refused("this machine has no server; 'zabfs leave', and join with the role data".into());
    };
    if all.iter().filter(|holder| holder.role == Some(Role::Data)).count() > DISKS_MAX {
        return refused(format!("a machine has at most {DISKS_MAX} disks"));
    }
    let mut holder =
        Holder::of_machine(model.machine.as_deref().unwrap_or_default(), Role::Data, adoption.server);
    holder.joined = model.joined;
    holder.lifetime_s = model.lifetime_s.min(TokenTerms::default().lifetime_of(Role::Data));
    Ok(holder)
}

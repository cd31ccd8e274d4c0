//! Changes that machines ask for themselves, and the journal of events.

use super::rows::{self, Backups, Dates, Journal, WARNING_S, dates_key, event_key, expiry_key};
use crate::cluster::access::{self, Servers, TokenRow, authority_key, holder_key, token_key};
use crate::cluster::{Transaction, map};
use crate::state::{Result, View, encode, key, refused};
use protocol::access::{Holder, JoinRequest, TokenTerms, revoked_message};
use protocol::fleet::{Certificate, DISKS_MAX, EVENTS_KEPT, Event, key_digest};
use protocol::identity::Role;
use protocol::map::DataServerInfo;
use protocol::{DataServerId, MetadataServerId};
use std::collections::{BTreeMap, BTreeSet};

/// How many metadata servers keep their machine's name. The lowest numbers go first.
const HOSTS_MAX: usize = 256;

fn is_data_server(holder: &Holder, server: DataServerId) -> bool {
    (holder.role, holder.id) == (Some(Role::Data), server.0)
}

/// Records a certificate that is about to be signed.
pub(crate) fn record_issued(txn: &mut dyn Transaction, holder: &Holder, key: Option<[u8; 32]>) -> Result<()> {
    txn.put(holder_key(&holder.name), encode(holder));
    let expires = txn.time().seconds + holder.lifetime_s.cast_signed();
    record_dates(txn, holder, Dates { expires, key })
}

fn record_dates(txn: &mut dyn Transaction, holder: &Holder, dates: Dates) -> Result<()> {
    txn.raise_format();
    if let Some(old) = txn.load::<Dates>(&dates_key(&holder.name))? {
        txn.delete(expiry_key(old.expires, &holder.name));
    }
    // A machine renews when two thirds are left.
    let warning =
        if holder.role.is_some_and(Role::is_server) { crate::replica::SERVER_WARNING_S } else { WARNING_S };
    let warns_from = dates.expires - warning.min(holder.lifetime_s.cast_signed() / 3);
    txn.put(expiry_key(dates.expires, &holder.name), encode(&warns_from));
    txn.put(dates_key(&holder.name), encode(&dates));
    if let (Some(Role::Metadata), Some(machine)) = (holder.role, &holder.machine) {
        let mut hosts = rows::metadata_hosts(txn.draft())?;
        hosts.insert(MetadataServerId(holder.id), machine.clone());
        if hosts.len() > HOSTS_MAX {
            hosts.pop_first();
        }
        txn.put(rows::hosts_key(), encode(&hosts));
    }
    Ok(())
}

/// Records the end of a verified certificate, and the certificate itself if a restore has forgotten it.
pub(super) fn check_in(txn: &mut dyn Transaction, certificate: &Certificate) -> Result<()> {
    let holder = &certificate.holder;
    if txn.load::<Holder>(&holder_key(&holder.name))?.is_none_or(|known| known.role.is_none()) {
        adopt_certificate(txn, holder)?;
    }
    let key = txn.load::<Dates>(&dates_key(&holder.name))?.and_then(|dates| dates.key);
    access::record_issuer(txn, &holder.name, certificate.issuer)?;
    record_dates(txn, holder, Dates { expires: certificate.expires, key })
}

/// It belongs to the newest machine of its name, unless it would be that one's second of a role that machines have once. All
/// other forgotten certificates count as having joined at the restore.
fn adopt_certificate(txn: &mut dyn Transaction, holder: &Holder) -> Result<()> {
    let (mut authority, mut holder) = (access::required_authority(txn)?, holder.clone());
    let mut known = access::holders_on(txn.draft(), holder.machine.as_deref().unwrap_or_default())?;
    known.retain(|other| !other.revoked);
    let newest = known.iter().map(|other| other.joined).max();
    known.retain(|other| Some(other.joined) == newest);
    let has = |role| known.iter().any(|other| other.role == role);
    let is_addition = has(Some(Role::Data)) && (holder.role == Some(Role::Data) || !has(holder.role));
    holder.joined = newest.filter(|_| is_addition).unwrap_or(rows::restored_at(txn.draft())?);
    if let Some(role) = holder.role {
        let next = &mut authority.next_ids[role as usize];
        *next = holder.id.saturating_add(1).max(*next);
    }
    txn.put(authority_key(), encode(&authority));
    txn.put(holder_key(&holder.name), encode(&holder));
    Ok(())
}

/// The valid certificates of the machine that has the certificate `name`.
pub(super) fn known_machine_with(txn: &dyn Transaction, name: &str) -> Result<Vec<Holder>> {
    let all = rows::machine_with(txn.draft(), name)?;
    if all.is_empty() {
        return refused(format!("the cluster does not know '{name}' as the certificate of a joined machine"));
    }
    Ok(all)
}

/// A further certificate for the machine of `asker`.
pub(super) fn reserve_certificate(
    txn: &mut dyn Transaction,
    asker: &str,
    role: Role,
    key: &[u8],
    servers: Servers,
) -> Result<()> {
    txn.raise_format();
    if !matches!(role, Role::Data | Role::Client) {
        return refused(format!("only 'zabfs join' gives a machine the role {role}"));
    }
    let (all, key) = (known_machine_with(txn, asker)?, Some(key_digest(key)));
    let Some(model) = all.iter().find(|holder| holder.role.is_some_and(Role::is_server)) else {
        return refused("this machine has no server; 'zabfs leave', and join with the role data".into());
    };
    let known = access::holders_on(txn.draft(), model.machine.as_deref().unwrap_or_default())?;
    let is_barred = |holder: &&Holder| {
        holder.joined == model.joined && holder.role == Some(Role::Client) && holder.revoked
    };
    if let Some(revoked) = known.iter().find(is_barred).filter(|_| role == Role::Client) {
        return refused(revoked_message(&revoked.name));
    }
    for holder in all.iter().filter(|holder| holder.role == Some(role)) {
        if role == Role::Client
            || txn.load::<Dates>(&dates_key(&holder.name))?.is_some_and(|dates| dates.key == key)
        {
            return record_issued(txn, holder, key);
        }
    }
    if all.iter().filter(|holder| holder.role == Some(role)).count() >= DISKS_MAX {
        return refused(format!("a machine has at most {DISKS_MAX} disks"));
    }
    let machine = model.machine.as_deref().unwrap_or_default();
    let mut holder = Holder::of_machine(machine, role, access::take_number(txn, role, servers)?);
    holder.joined = model.joined;
    holder.lifetime_s = model.lifetime_s.min(TokenTerms::default().lifetime_of(role));
    record_issued(txn, &holder, key)
}

/// Lets a machine have its certificates renewed. They are verified, unless the request has new keys. The token was
/// [judged](TokenRow::judge) valid, and must allow as much as they do.
pub(crate) fn rejoin(
    txn: &mut dyn Transaction,
    request: &JoinRequest,
    mut token: TokenRow,
    certificates: &[Certificate],
) -> Result<Vec<Holder>> {
    txn.raise_format();
    let terms = &token.terms;
    let allows = |role: Role| terms.roles.contains(&role);
    let mut holders = Vec::new();
    for certificate in certificates {
        let mut renewed = certificate.clone();
        if request.has_keys() {
            renewed.holder = access::left_behind(txn, &certificate.holder.name)?;
        }
        let holder = &renewed.holder;
        if access::is_revoked(txn.draft(), &holder.name)? {
            return refused(format!("{}; run 'zabfs leave', and join anew", revoked_message(&holder.name)));
        }
        let is_allowed = match holder.role.unwrap_or(Role::Admin) {
            Role::Admin => allows(Role::Metadata),
            Role::Client if terms.read_only || terms.scope.is_limited() => {
                (holder.read_only, &holder.scope) == (terms.read_only, &terms.scope)
            }
            Role::Client => true,
            role => allows(role),
        };
        if !is_allowed {
            return refused(format!("the token allows less than the certificate '{}'", holder.name));
        }
        // Only a connection shows which authority a holder has.
        (renewed.expires, renewed.issuer) = (txn.time().seconds + holder.lifetime_s.cast_signed(), 0);
        check_in(txn, &renewed)?;
        holders.push(renewed.holder);
    }
    token.joined.push((request.digest(), holders.iter().map(|holder| holder.name.clone()).collect()));
    txn.put(token_key(&request.secret.hash()), encode(&token));
    Ok(holders)
}

/// The certificates of a data server. `asker` is the certificate of a request that no administrator has sent.
pub(crate) fn certificates_of(
    txn: &dyn Transaction,
    server: DataServerId,
    asker: Option<&str>,
) -> Result<Vec<Holder>> {
    let own = asker.map(|name| txn.load::<Holder>(&holder_key(name))).transpose()?.flatten();
    let info: Option<DataServerInfo> = txn.load(&key::map_server(server))?;
    let machine = own.as_ref().and_then(|own| own.machine.clone()).or(info.map(|info| info.host));
    let mut all = access::holders_on(txn.draft(), &machine.unwrap_or_default())?;
    let is_own = |holder: &Holder| {
        own.as_ref().is_some_and(|own| own.machine.is_some() && own.joined == holder.joined)
    };
    all.retain(|holder| is_data_server(holder, server) && (asker.is_none() || is_own(holder)));
    if asker.is_some() && all.is_empty() {
        return refused(format!("only administrators and its own machine manage data server {server}"));
    }
    Ok(all)
}

pub(super) fn take_out(txn: &mut dyn Transaction, server: DataServerId, asker: Option<&str>) -> Result<()> {
    certificates_of(txn, server, asker)?;
    map::set_in(txn, server, false, false)
}

/// Also for one that has never registered.
pub(super) fn retire(txn: &mut dyn Transaction, server: DataServerId, asker: Option<&str>) -> Result<()> {
    let certificates = certificates_of(txn, server, asker)?;
    if txn.draft().get(&key::map_server(server))?.is_some() {
        map::remove_server(txn, server)?;
    }
    certificates.iter().try_for_each(|holder| access::set_revoked(txn, &holder.name, true))
}

/// Revokes the certificates of the machine of `asker`, and returns their names. `members` are the metadata servers.
pub(super) fn release_machine(
    txn: &mut dyn Transaction,
    asker: &str,
    members: &BTreeSet<u32>,
) -> Result<Vec<String>> {
    let all = known_machine_with(txn, asker)?;
    for Holder { role, id, name, .. } in &all {
        match role {
            Some(Role::Metadata) if members.contains(id) => {
                return refused(format!("this machine still has metadata server {id}"));
            }
            Some(Role::Data) if txn.draft().get(&key::map_server(DataServerId(*id)))?.is_some() => {
                return refused(format!("this machine still has data server {id}"));
            }
            _ => access::set_revoked(txn, name, true)?,
        }
    }
    Ok(all.into_iter().map(|holder| holder.name).collect())
}

pub(crate) fn schedule_backups(txn: &mut dyn Transaction) -> Result<()> {
    let backups = Backups { scheduled: txn.time().seconds, ..rows::backups(txn.draft())? };
    txn.put(rows::backups_key(), encode(&backups));
    Ok(())
}

pub(super) fn note_backup(txn: &mut dyn Transaction) -> Result<()> {
    txn.raise_format();
    let backups = Backups { last: Some(txn.time().seconds), ..rows::backups(txn.draft())? };
    txn.put(rows::backups_key(), encode(&backups));
    Ok(())
}

/// Numbers and appends events, and drops the oldest. `said` is what the journal has said afterwards.
pub(crate) fn record_events(
    txn: &mut dyn Transaction,
    events: &[Event],
    said: BTreeMap<(String, String), String>,
) -> Result<()> {
    txn.raise_format();
    let mut last = rows::journal(txn.draft())?.last;
    for mut event in events.iter().cloned() {
        last += 1;
        event.number = last;
        txn.put(event_key(last), encode(&event));
        if last > EVENTS_KEPT {
            txn.delete(event_key(last - EVENTS_KEPT));
        }
    }
    txn.put(rows::journal_key(), encode(&Journal { last, said }));
    Ok(())
}

//! The rows about machines: the dates of certificates and backups, the names of metadata servers, and the journal of events.

use crate::cluster::access;
use crate::state::key::{self, Key};
use crate::state::{StoreError, View, load};
use protocol::MetadataServerId;
use protocol::access::Holder;
use protocol::fleet::{Event, key_digest};
use protocol::map::Generation;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Most certificates of one page.
const PAGE_MAX: usize = 1024;
/// The earliest warning before a certificate expires, in seconds.
pub(super) const WARNING_S: i64 = 30 * 86_400;

type Result<T> = std::result::Result<T, StoreError>;

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Dates {
    /// Seconds since 1970.
    pub(crate) expires: i64,
    /// The digest of the key, if its machine has reserved the certificate.
    pub(crate) key: Option<[u8; 32]>,
}

/// Times are seconds since 1970.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Backups {
    pub(crate) last: Option<i64>,
    /// When the schedule was set.
    pub(crate) scheduled: i64,
}

/// What the journal has last said of each subject, and the number of its last event.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Journal {
    pub(crate) last: u64,
    pub(crate) said: BTreeMap<(String, String), String>,
}

pub(super) fn dates_key(name: &str) -> Key {
    [&[key::DATES], name.as_bytes()].concat()
}

pub(super) fn expiry_key(expires: i64, name: &str) -> Key {
    [&key::prefix1(key::EXPIRY, expires.max(0).unsigned_abs())[..], name.as_bytes()].concat()
}

pub(super) fn event_key(number: u64) -> Key {
    key::prefix1(key::JOURNAL, number)
}

pub(super) fn backups_key() -> Key {
    key::system("backups")
}

pub(super) fn hosts_key() -> Key {
    key::system("metadata_hosts")
}

pub(super) fn journal_key() -> Key {
    key::system("journal")
}

pub(super) fn backups(state: &dyn View) -> Result<Backups> {
    Ok(load(state, &backups_key())?.unwrap_or_default())
}

pub(crate) fn metadata_hosts(state: &dyn View) -> Result<BTreeMap<MetadataServerId, String>> {
    Ok(load(state, &hosts_key())?.unwrap_or_default())
}

pub(crate) fn journal(state: &dyn View) -> Result<Journal> {
    Ok(load(state, &journal_key())?.unwrap_or_default())
}

/// The revision of the last restore; 0 if there was none.
pub(crate) fn restored_at(state: &dyn View) -> Result<u64> {
    let generation: Generation = load(state, &key::system("generation"))?.unwrap_or_default();
    Ok(if generation.number == 0 { 0 } else { generation.revision })
}

/// The valid certificates of the machine that has the certificate `name`; none if that is revoked.
pub(super) fn machine_with(state: &dyn View, name: &str) -> Result<Vec<Holder>> {
    let own: Option<Holder> = load(state, &access::holder_key(name))?;
    let Some((machine, joined)) = own.and_then(|own| Some((own.machine?, own.joined))) else {
        return Ok(Vec::new());
    };
    let (mut all, is_valid) = (access::holders_on(state, &machine)?, !access::is_revoked(state, name)?);
    all.retain(|holder| is_valid && holder.joined == joined && !holder.revoked);
    Ok(all)
}

/// The certificate that the machine of `asker` has reserved for a public key.
pub(crate) fn reserved(state: &dyn View, asker: &str, key: &[u8]) -> Result<Option<Holder>> {
    for holder in machine_with(state, asker)? {
        if load::<Dates>(state, &dates_key(&holder.name))?
            .is_some_and(|dates| dates.key == Some(key_digest(key)))
        {
            return Ok(Some(holder));
        }
    }
    Ok(None)
}

/// When a certificate ends, as far as its holder has told.
pub(crate) fn expiry(state: &dyn View, name: &str) -> Result<Option<i64>> {
    Ok(load::<Dates>(state, &dates_key(name))?.map(|dates| dates.expires))
}

pub(super) fn expiry_page(state: &dyn View, after: Option<&str>) -> Result<Vec<(String, i64)>> {
    let (from, mut page) = ([dates_key(after.unwrap_or_default()), vec![0]].concat(), Vec::new());
    for (row, _) in state.scan(&from, &[key::DATES + 1], PAGE_MAX)? {
        let name = String::from_utf8_lossy(&row[1..]).into_owned();
        page.extend(load::<Dates>(state, &row)?.map(|dates| (name, dates.expires)));
    }
    Ok(page)
}

/// Of the certificates that expire next, those that should have been renewed by `now`; with their ends.
pub(super) fn expiring(state: &dyn View, now: i64) -> Result<Vec<(String, i64)>> {
    let mut found = Vec::new();
    for (row, _) in
        state.scan(&expiry_key(now, ""), &expiry_key(now + crate::replica::SERVER_WARNING_S, ""), PAGE_MAX)?
    {
        let (expires, name) = (key::number_at(&row, 1).unwrap_or(0), row.get(9..).unwrap_or_default());
        let name = String::from_utf8_lossy(name);
        if load::<i64>(state, &row)?.is_some_and(|from| from <= now) && !access::is_revoked(state, &name)? {
            found.push((name.into_owned(), expires.cast_signed()));
        }
    }
    Ok(found)
}

/// The first `limit` after a number, or else the last.
pub(super) fn events(state: &dyn View, after: Option<u64>, limit: u32) -> Result<Vec<Event>> {
    let after =
        after.map_or_else(|| journal(state).map(|head| head.last.saturating_sub(limit.into())), Ok)?;
    let rows = state.scan(&event_key(after.saturating_add(1)), &[key::JOURNAL + 1], limit as usize)?;
    rows.iter().filter_map(|(row, _)| load(state, row).transpose()).collect()
}

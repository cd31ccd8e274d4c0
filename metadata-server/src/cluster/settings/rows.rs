//! Cluster settings: one row of the system table for each that is set.

use super::version::cluster_version;
use crate::cluster::{Transaction, access, machines};
use crate::state::key::{self, Key};
use crate::state::{Result, StoreError, View, encode, load};
use protocol::meta::MetaError;
use protocol::settings::{
    ELECTION_TIMEOUT, RECALL_TIMEOUT, SETTINGS, STALE_TIMEOUT, Setting, SettingError, TRASH, TRASH_LIMIT,
    Values, ZOOKEEPER_MAX_BUFFER, limit_bytes, milliseconds, retention_seconds,
};

pub(crate) fn row(name: &str) -> Key {
    key::system(&format!("setting_{name}"))
}

/// For how long removed names are kept; `None` if the trash is off.
pub(crate) fn trash_seconds(view: &dyn View) -> std::result::Result<Option<u64>, StoreError> {
    Ok(load::<String>(view, &row(TRASH))?.and_then(|value| retention_seconds(&value)))
}

/// The size beyond which the oldest entries leave the trash.
pub(crate) fn trash_limit(view: &dyn View) -> std::result::Result<Option<u64>, StoreError> {
    Ok(load::<String>(view, &row(TRASH_LIMIT))?.and_then(|value| limit_bytes(&value)))
}

/// For how long a stale session is kept; `None` if no session becomes stale.
pub(crate) fn stale_seconds(view: &dyn View) -> std::result::Result<Option<u64>, StoreError> {
    let default = Setting::named(STALE_TIMEOUT).expect("it is in the table").default;
    Ok(retention_seconds(load::<String>(view, &row(STALE_TIMEOUT))?.as_deref().unwrap_or(default)))
}

/// `None` unless it is set.
pub(crate) fn election_timeout_ms(view: &dyn View) -> std::result::Result<Option<u64>, StoreError> {
    Ok(load::<String>(view, &row(ELECTION_TIMEOUT))?.as_deref().and_then(milliseconds))
}

/// What requests of ZooKeeper's clients stay below.
pub(crate) fn buffer_bytes(view: &dyn View) -> std::result::Result<usize, StoreError> {
    Ok(parse_buffer(load(view, &row(ZOOKEEPER_MAX_BUFFER))?))
}

pub(crate) fn parse_buffer(value: Option<String>) -> usize {
    value.as_deref().and_then(limit_bytes).map_or(protocol::znode::DATA_BYTES_MAX, |bytes| bytes as usize)
}

/// `None` if nobody is evicted.
pub(crate) fn recall_timeout_ms(view: &dyn View) -> std::result::Result<Option<u64>, StoreError> {
    let default = Setting::named(RECALL_TIMEOUT).expect("it is in the table").default;
    Ok(milliseconds(load::<String>(view, &row(RECALL_TIMEOUT))?.as_deref().unwrap_or(default)))
}

/// The settings that are set in `view`.
pub(crate) fn values(view: &dyn View) -> std::result::Result<Values, StoreError> {
    let stored = |setting: &'static Setting| {
        Some(load(view, &row(setting.name)).transpose()?.map(|value| (setting, value)))
    };
    SETTINGS.iter().filter_map(stored).collect()
}

/// Sets a setting, or gives it the value that a new cluster has.
pub(crate) fn configure(txn: &mut dyn Transaction, name: &str, value: Option<&str>) -> Result<()> {
    let refused = |error: SettingError| MetaError::Refused(error.to_string());
    let setting = Setting::named(name).map_err(refused)?;
    // Only joined machines make scheduled backups.
    let applies =
        setting.name != protocol::settings::BACKUP_INTERVAL || access::authority(txn.draft())?.is_some();
    match value.or(setting.initial().filter(|_| applies)) {
        Some(_) if setting.since > cluster_version(txn.draft())? => {
            let (name, since) = (setting.name, setting.since);
            let why = format!(
                "the setting '{name}' needs protocol version {since}: run 'zabfs upgrade finish' first"
            );
            return Err(MetaError::Refused(why).into());
        }
        Some(value) => {
            txn.put(row(setting.name), encode(&setting.canonical(value).map_err(refused)?));
            txn.raise_format();
            if setting.name == protocol::settings::BACKUP_INTERVAL {
                machines::schedule_backups(txn)?;
            }
        }
        None => txn.delete(row(setting.name)),
    }
    Ok(())
}

/// Sets the recipients of backups in a restored state, whatever its protocol version is.
pub(crate) fn keep_recipient(txn: &mut dyn Transaction, recipient: &str) -> Result<()> {
    txn.put(row(protocol::settings::BACKUP_RECIPIENT), encode(&recipient));
    Ok(())
}

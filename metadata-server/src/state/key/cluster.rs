//! Keys of the cluster map.

use super::*;
use protocol::{DataServerId, PgId, PoolId, StoreUuid};

/// Key of a data server in the map.
pub(crate) fn map_server(id: DataServerId) -> Key {
    map_entry(MAP_SERVER, u64::from(id.0))
}

/// Key of a pool in the map.
pub fn map_pool(id: PoolId) -> Key {
    map_entry(MAP_POOL, u64::from(id.0))
}

/// Key that says that a pool was removed.
pub(crate) fn map_pool_removed(id: PoolId) -> Key {
    map_entry(MAP_POOL_REMOVED, u64::from(id.0))
}

/// Key of the kind of a data server's device.
pub(crate) fn map_class(id: DataServerId) -> Key {
    map_entry(MAP_CLASS, u64::from(id.0))
}

/// Key of a fenced session in the map.
pub fn map_blocked(id: SessionId) -> Key {
    map_entry(MAP_BLOCKED, id.0)
}

/// Key of an automatic decision to take a server out.
pub(crate) fn map_auto_out(id: DataServerId) -> Key {
    map_entry(MAP_AUTO_OUT, u64::from(id.0))
}

/// Key of the mark of a server's last start.
pub(crate) fn map_start(id: DataServerId) -> Key {
    map_entry(MAP_START, u64::from(id.0))
}

/// Key of the store of a server that was removed.
pub(crate) fn map_removed(id: DataServerId, store: StoreUuid) -> Key {
    let mut key = map_entry(MAP_REMOVED, u64::from(id.0));
    key.extend_from_slice(&store.0.to_be_bytes());
    key
}

/// Key of a group's overrides.
pub(crate) fn map_override(pg: PgId) -> Key {
    map_entry(MAP_OVERRIDE, pg.to_u64())
}

/// Key of the CRUSH map.
pub(crate) fn map_crush() -> Key {
    vec![MAP, MAP_CRUSH]
}

fn map_entry(kind: u8, id: u64) -> Key {
    let mut key = vec![MAP, kind];
    key.extend_from_slice(&id.to_be_bytes());
    key
}

/// Key of a placement group's configuration.
pub fn pg(pg: PgId) -> Key {
    let mut key = vec![PG];
    key.extend_from_slice(&pg.to_u64().to_be_bytes());
    key
}

/// Key of the members that a group's takeover does not wait for.
pub(crate) fn absent(pg: PgId) -> Key {
    table1(ABSENT, pg.to_u64())
}

//! The epoch of the map, and the sessions that it fences.

use crate::cluster::Transaction;
use crate::state::{Result, View, encode, key};
use protocol::data_call::STAMP_FLOORS;
use protocol::map::BLOCKED_MAX;
use protocol::{MapEpoch, SessionId};

/// From this transaction on, grants carry the map epoch that fences the session, and every primary that
/// serves a holder of such a grant refuses what the session sent.
pub(crate) fn fence_session(txn: &mut dyn Transaction, id: SessionId) -> Result<()> {
    let epoch = raise_fence(txn)?;
    txn.put(key::map_blocked(id), encode(&epoch));
    let prefix = vec![key::MAP, key::MAP_BLOCKED];
    let blocked = txn.draft().scan(&prefix, &key::map_blocked(STAMP_FLOORS), BLOCKED_MAX + 1)?;
    if blocked.len() > BLOCKED_MAX {
        // The one that ended first, whose number may be larger than this one's.
        let ended = |row: &(_, bytes::Bytes)| postcard::from_bytes::<MapEpoch>(&row.1).unwrap_or_default();
        if let Some((oldest, _)) = blocked.into_iter().min_by_key(ended) {
            txn.delete(oldest);
        }
    }
    Ok(())
}

/// Data operations wait for the map of this transaction from now on. Returns its epoch.
pub(crate) fn raise_fence(txn: &mut dyn Transaction) -> Result<MapEpoch> {
    let epoch = MapEpoch(map_epoch(txn)?.0 + 1);
    txn.put(key::system("fence"), encode(&epoch));
    Ok(epoch)
}

pub(crate) fn map_epoch(txn: &dyn Transaction) -> Result<MapEpoch> {
    Ok(txn.load(&key::system("map_epoch"))?.unwrap_or_default())
}

/// The last step of every transaction: one that has touched the map raises its epoch.
pub(crate) fn finish_map(txn: &mut dyn Transaction) -> Result<()> {
    if txn.draft().writes().keys().any(|row| matches!(row.first(), Some(&key::MAP | &key::PG))) {
        let epoch = map_epoch(txn)?;
        txn.put(key::system("map_epoch"), encode(&MapEpoch(epoch.0 + 1)));
    }
    Ok(())
}

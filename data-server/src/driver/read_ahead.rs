//! Reads the next piece of a backfill or a scrub on another thread, so that its group finds index and blocks in memory.

use super::Driver;
use super::recovery::PIECE_BYTES;
use crate::pg::{Replica, Upcoming};
use crate::store::{BLOCK_BYTES, ObjectInfo, ObjectKey, Store, StoreError};
use protocol::replication::{Cursor, GroupObject};
use protocol::{InodeId, PgId};

impl Driver {
    /// Returns whether the group has anything to read.
    pub(super) async fn read_ahead(&self, pg: PgId, upcoming: fn(&Replica) -> Vec<Upcoming>) -> bool {
        let (all, store) =
            (self.groups.borrow().get(&pg).map(upcoming).unwrap_or_default(), self.store.clone());
        if all.is_empty() {
            return false;
        }
        let reading =
            tokio::task::spawn_blocking(move || all.iter().try_for_each(|one| read(&store, pg, one)));
        // The group meets any error itself.
        _ = tokio::time::timeout(super::cold::PATIENCE, reading).await;
        true
    }
}

/// Whole objects, since a backfill verifies each before its first piece.
fn read(store: &Store, pg: PgId, upcoming: &Upcoming) -> Result<(), StoreError> {
    let (pg, mut bytes) = (pg.to_u64(), 0);
    let mut keys: Vec<_> = upcoming
        .objects
        .iter()
        .map(|object| ObjectKey { pg, inode: object.inode.0, chunk: object.chunk })
        .collect();
    if upcoming.after != Cursor::End {
        let after =
            if let Cursor::At(object) = upcoming.after { Some((object.inode.0, object.chunk)) } else { None };
        let (inode, chunk) = after.unwrap_or_default();
        store.warm_index(ObjectKey { pg, inode, chunk }, Upcoming::OBJECTS_MAX + 1);
        let differs = |(key, info): &(ObjectKey, ObjectInfo)| {
            let object = GroupObject { inode: InodeId(key.inode), chunk: key.chunk };
            upcoming.held.as_ref().is_some_and(|held| held.get(&object) != Some(&info.version))
        };
        keys.extend(
            store.list(pg, after, Upcoming::OBJECTS_MAX)?.into_iter().filter(differs).map(|(key, _)| key),
        );
    }
    for key in keys.into_iter().filter(|_| upcoming.needs_blocks) {
        let size = store.info(key)?.map_or(0, |info| info.size);
        store.cold_blocks(key, 0, size.max(1)).iter().for_each(|blocks| blocks.wait());
        bytes += size.max(BLOCK_BYTES as u64);
        if bytes >= u64::from(upcoming.offset) + u64::from(PIECE_BYTES) {
            break;
        }
    }
    Ok(())
}

//! The namespace's side of the [interface](crate::cluster::interface) between the halves.

use crate::cluster::interface::Transaction;
use crate::state::key::{self, Key};
use crate::state::layers::{Draft, View};
use crate::state::prep::{NewSession, PrepError, refused};
use crate::state::record::Purge;
use crate::tree::files::Prep;
use crate::tree::{sessions, snapshot};
use bytes::Bytes;
use protocol::{PoolId, SessionId, Timestamp};

/// Rows of the purge queue that are looked through for a pool that is to go.
const PURGES_MAX: usize = 10_000;

impl Transaction for Prep<'_> {
    fn draft(&self) -> &Draft<'_> {
        &self.draft
    }

    fn put(&mut self, key: Key, value: Bytes) {
        self.draft.put(key, value);
    }

    fn delete(&mut self, key: Key) {
        self.draft.delete(key);
    }

    fn revision(&self) -> u64 {
        self.revision
    }

    fn time(&self) -> Timestamp {
        self.time
    }

    fn raise_format(&mut self) {
        Prep::raise_format(self);
    }

    fn open_session(&mut self, new: NewSession) -> Result<SessionId, PrepError> {
        sessions::open_session(self, new)
    }

    fn end_session(&mut self, id: SessionId, fenced: bool) -> Result<(), PrepError> {
        sessions::end_session(self, id, fenced)
    }

    fn release_pool(&mut self, id: PoolId, name: &str) -> Result<(), PrepError> {
        let inodes: u64 = self.load(&key::pool_inodes(id))?.unwrap_or(0);
        if inodes > 0 {
            return refused(format!(
                "{inodes} files and directories name pool '{name}': remove them, or give directories another pool \
                 ('setfattr -n zabfs.pool -v POOL DIR')"
            ));
        }
        let purges = self.draft.scan(&[key::PURGE], &[key::PURGE + 1], PURGES_MAX)?;
        let of_pool = |row: &Bytes| postcard::from_bytes::<Purge>(row).is_ok_and(|purge| purge.pool == id);
        if purges.len() == PURGES_MAX || purges.iter().any(|(_, row)| of_pool(row)) {
            return refused(format!(
                "objects of deleted files in pool '{name}' are still being removed: try again in a moment"
            ));
        }
        self.draft.delete(key::pool_inodes(id));
        Ok(())
    }

    fn note_salvage(&mut self) -> Result<(), PrepError> {
        snapshot::doubt_snapshots(self)
    }
}

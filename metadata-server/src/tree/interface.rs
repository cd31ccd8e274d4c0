//! The namespace's side of the [interface](crate::cluster::interface) between the halves.

use crate::cluster::interface::{Decide, Namespace, Summary, Transaction, Visit};
use crate::replica::AnyReplica;
use crate::state::key::{self, Key};
use crate::state::{Draft, NewSession, PrepError, Purge, StoreError, View, load, refused};
use crate::tree::half::TreeHalf;
use crate::tree::quota::read;
use crate::tree::{Prep, leases, sessions, snapshot, trash};
use bytes::Bytes;
use protocol::fleet::Usage;
use protocol::meta::{ClientInfo, MetaError};
use protocol::{InodeId, PoolId, SessionId, Timestamp};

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

impl Namespace for TreeHalf {
    fn propose(&mut self, visit: Visit<'_>, decide: Decide<'_>) -> Result<(), MetaError> {
        self.run(visit, |_, cx| cx.propose(|prep| decide(prep)))
    }

    fn evict(&mut self, visit: Visit<'_>, session: SessionId, why: &str) -> Result<(), MetaError> {
        self.run(visit, |_, cx| sessions::end_session_and_note(cx, session, why))
    }

    fn is_stale(&self, session: SessionId) -> bool {
        self.mounts.is_stale(session)
    }

    fn recall_deferred_work(&mut self, visit: Visit<'_>) -> Result<Vec<(ClientInfo, bool)>, MetaError> {
        self.run(visit, |_, cx| leases::recall_deferred_work(cx))
    }

    fn usage(&self, replica: &AnyReplica<'_>) -> Result<Usage, StoreError> {
        let (mut usage, (quotas, next)) =
            (Usage::default(), read::list(&replica.machine.committed(), InodeId(0))?);
        (usage.quotas, usage.has_more_quotas, usage.trash) =
            (quotas, next.is_some(), trash::trash_size(replica));
        Ok(usage)
    }

    fn summary(&mut self, visit: Visit<'_>) -> Summary {
        self.run(visit, |features, cx| {
            let machine = &cx.replica.machine;
            let count =
                |pool: &PoolId| Some((*pool, load(&machine.committed(), &key::pool_inodes(*pool)).ok()??));
            Summary {
                files: machine.inodes(),
                files_by_pool: machine.map().pools.keys().filter_map(count).collect(),
                sessions: sessions::client_sessions(cx),
                stop_warnings: sessions::stop_warnings(cx),
                recall_warnings: leases::recall_warnings(cx),
                snapshot_warnings: features.snapshots.snapshot_warnings(cx),
                damage_warnings: features.audit.findings(),
            }
        })
    }
}

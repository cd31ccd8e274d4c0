//! The numbers with which a restored generation begins. Pure.

use super::BackupError;
use super::builder::Builder;
use super::restore::raise;
use crate::state::key::{self, Key};
use crate::state::machine::Machine;
use crate::state::record::{Progress, encode};
use bytes::Bytes;
use protocol::history::Mark;
use protocol::map::RESTORE_RAISES;
use protocol::meta::BackupHead;
use protocol::{Revision, Timestamp};
use std::collections::{BTreeMap, BTreeSet};
use zab::Zxid;

/// What a restore knows of the cluster that it replaces.
#[derive(Clone, Debug, Default)]
pub struct Succession {
    /// The newest metadata that the restoring machines have seen.
    pub seen: Mark,
    /// Hosts that are in maintenance until their data servers are back.
    pub awaited: BTreeSet<String>,
    /// Certificates that the restored cluster refuses from its start.
    pub revoked: BTreeSet<String>,
    /// For so many seconds the trash and the bytes past the files' restored sizes are kept, for a newer backup.
    pub reprieve_s: u32,
    /// The authority of the restored cluster, if the backup's has been replaced since.
    pub authority: Option<protocol::access::AuthorityPem>,
    /// The setting `metadata_backup_recipient` of the restored cluster, instead of the backup's.
    pub backup_recipient: Option<String>,
    /// The keys for an encrypted backup.
    pub keys: super::encryption::Keys,
}

impl Succession {
    /// The [reprieve](Self::reprieve_s) that zabfs's commands give.
    pub const REPRIEVE_S: u32 = 86_400;

    /// The number of the new generation.
    pub fn generation(&self, backup: &BackupHead) -> u64 {
        backup.generation.max(self.seen.generation).saturating_add(1)
    }

    /// As [`raise`], and beyond every number of the generation that was seen, whatever the clock says. Two restores differ even
    /// if neither knows of the other.
    pub fn raise(&self, number: u64, backup: &BackupHead, now: Timestamp) -> u64 {
        // No counter of a generation is `RESTORE_RAISES` ahead of its revision.
        let beyond = self
            .seen
            .revision
            .saturating_add(2 * RESTORE_RAISES + (now.seconds.unsigned_abs() << 28) % RESTORE_RAISES);
        raise(number, backup, now).max(beyond).saturating_add((now.nanoseconds / 4).into())
    }

    /// Where the state stands before the transactions of the restore.
    pub(super) fn first_progress(&self, backup: &BackupHead, now: Timestamp) -> (Zxid, Progress) {
        let [zab_epoch, revision] =
            [backup.zxid.0, backup.revision.0].map(|number| self.raise(number, backup, now));
        (Zxid::new(zab_epoch, 1), Progress { zab_epoch, counter: 1, revision, time: now, digest: 0 })
    }

    /// Restores the rows of a checkpoint in memory, for simulations.
    ///
    /// # Errors
    /// They do not decode.
    pub fn restore_rows(
        &self,
        mut rows: BTreeMap<Key, Bytes>,
        now: Timestamp,
    ) -> Result<BTreeMap<Key, Bytes>, BackupError> {
        let old = Machine::open(rows.clone())?;
        let Progress { zab_epoch, counter, revision, time, .. } = old.progress();
        let backup = BackupHead {
            cluster: [0; 16],
            generation: old.map().generation.number,
            revision: Revision(revision),
            zxid: (zab_epoch, counter),
            state_format: 0,
            taken: time,
            directories: Vec::new(),
        };
        let (zxid, progress) = self.first_progress(&backup, now);
        rows.insert(key::system("progress"), encode(&progress));
        let mut builder = Builder { machine: Machine::open(rows.clone())?, file: rows, zxid, now };
        builder.begin_generation((self, &backup), &BTreeSet::new(), &BTreeSet::new())?;
        Ok(builder.file)
    }
}

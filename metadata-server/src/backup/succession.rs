//! The numbers with which a restored generation begins. Pure.

use super::restore::raise;
use protocol::Timestamp;
use protocol::history::Mark;
use protocol::map::RESTORE_RAISES;
use protocol::meta::BackupHead;
use std::collections::BTreeSet;

/// What a restore knows of the cluster that it replaces.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Succession {
    /// The newest metadata that the restoring machines have seen.
    pub seen: Mark,
    /// Hosts that are in maintenance until their data servers are back.
    pub awaited: BTreeSet<String>,
    /// Certificates that the restored cluster refuses from its start.
    pub revoked: BTreeSet<String>,
}

impl Succession {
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
}

//! A state that is being received. It outlives the transfer and the process, so that the next transfer has less to send.

use super::{STATE, StateFile, runs};
use crate::quorum::{SnapshotSource, StateError};
use crate::state::rows::Changes;
use crate::state::transfer::Piece;
use std::path::Path;
use zab::Zxid;

/// A crash loses so many bytes of rows at most.
const SYNC_BYTES: usize = 16 << 20;

pub(crate) struct PartialState {
    pub(crate) file: StateFile,
    unsynced: usize,
}

impl PartialState {
    /// Opens what an earlier transfer has left, or begins anew if that is of no use.
    pub(crate) fn open(path: &Path) -> Result<Self, StateError> {
        let file = StateFile::open(path).or_else(|_| {
            _ = std::fs::remove_file(path);
            StateFile::open(path)
        })?;
        Ok(Self { file, unsynced: 0 })
    }

    pub(crate) fn replace(&mut self, Piece { from, to, rows }: Piece) -> Result<(), StateError> {
        self.unsynced += rows.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>();
        let changes =
            Changes::of(&rows.into_iter().map(|(key, value)| (key.to_vec(), Some(value))).collect());
        let mut write = self.file.database.begin_write()?;
        if self.unsynced < SYNC_BYTES {
            write.set_durability(redb::Durability::None)?;
        } else {
            write.set_quick_repair(true);
            self.unsynced = 0;
        }
        let mut table = write.open_table(STATE)?;
        table.retain_in(from.as_slice()..to.as_slice(), |_, _| false)?;
        runs::write(&mut table, &changes)?;
        drop(table);
        Ok(write.commit()?)
    }

    /// Makes the file durable, and checks that it ends at `zxid` and has so many rows.
    pub(crate) fn finish(self, zxid: Zxid, rows: u64) -> Result<(), StateError> {
        let mut write = self.file.database.begin_write()?;
        write.set_quick_repair(true);
        write.commit()?;
        let source = self.file.source()?;
        let found = (source.zxid(), source.layer.rows()?);
        if found != (zxid, rows) {
            return Err(format!(
                "it has {} rows at {}, and was announced with {rows} at {zxid}",
                found.1, found.0
            )
            .into());
        }
        Ok(())
    }
}

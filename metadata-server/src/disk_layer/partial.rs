//! A state that is being received. It outlives the transfer and the process, so that the next transfer has less to send.

use super::{STATE, StateFile};
use crate::quorum::{SnapshotSource, StateError};
use crate::state::layers::Writes;
use crate::state::transfer::Piece;
use std::path::Path;
use zab::Zxid;

/// A crash loses so many bytes of rows at most.
const SYNC_BYTES: usize = 16 << 20;

pub(crate) struct PartialState {
    pub(crate) file: StateFile,
    splits: bool,
    unsynced: usize,
}

impl PartialState {
    /// Opens what an earlier transfer has left, or begins anew if that is of no use.
    /// `splits`: the state's format allows split values.
    pub(crate) fn open(path: &Path, splits: bool) -> Result<Self, StateError> {
        let is_whole =
            |file: &StateFile| file.view().is_ok_and(|view| view.table.has_pieces().is_ok_and(|has| !has));
        let file = match StateFile::open(path).ok().filter(|file| splits || is_whole(file)) {
            Some(file) => file,
            None => {
                _ = std::fs::remove_file(path);
                StateFile::open(path)?
            }
        };
        Ok(Self { file, splits, unsynced: 0 })
    }

    pub(crate) fn replace(&mut self, Piece { from, to, rows }: Piece) -> Result<(), StateError> {
        self.unsynced += rows.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>();
        let rows: Writes = rows.into_iter().map(|(key, value)| (key.to_vec(), Some(value))).collect();
        let file = self.file.0.current();
        let mut write = file.database.begin_write()?;
        if self.unsynced < SYNC_BYTES {
            write.set_durability(redb::Durability::None)?;
        } else {
            write.set_quick_repair(true);
            self.unsynced = 0;
        }
        let mut table = STATE.write(&write, self.splits)?;
        table.remove_range((&from, &to), |_, _| {})?;
        table.apply(rows.iter().map(|(key, value)| (&key[..], value.as_deref())), |_, _| {})?;
        drop(table);
        Ok(write.commit()?)
    }

    /// Makes the file durable, and checks that it ends at `zxid` and has so many rows.
    pub(crate) fn finish(self, zxid: Zxid, rows: u64) -> Result<(), StateError> {
        let mut write = self.file.0.current().database.begin_write()?;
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

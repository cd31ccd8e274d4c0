//! A backup of what one metadata server has that does not run.
//!
//! When a majority of them is lost for good, the others elect nobody: none can know what the lost ones had acknowledged.
//! But each has on its disk all that it acknowledged itself. So this takes its state and all of its log, also what may not
//! have been committed: nobody was told that it was refused. Nothing in the directory changes.

use super::builder::Builder;
use super::format::{BackupWriter, Summary};
use super::serve::head;
use super::{BackupError, BackupView};
use crate::disk_layer::StateFile;
use crate::quorum::storage;
use crate::quorum::{SnapshotSource, StorageError};
use crate::state::layers::StoreError;
use crate::state::machine::Machine;
use protocol::Timestamp;
use protocol::identity::ClusterId;
use std::fs;
use std::io::Write;
use std::path::Path;

/// Writes the backup to `out`. `scratch` is a file to work in, as large as the state; the caller removes it.
///
/// # Errors
/// The server runs, its state is lost or damaged, or the disk.
pub fn salvage<W: Write>(
    dir: &Path,
    scratch: &Path,
    out: W,
    now: Timestamp,
) -> Result<(W, Summary), BackupError> {
    salvage_into(dir, scratch, |_| Ok(out), now)
}

/// The same, with an output that depends on the head.
///
/// # Errors
/// As there.
pub fn salvage_into<W: Write>(
    dir: &Path,
    scratch: &Path,
    open: impl FnOnce(&protocol::meta::BackupHead) -> std::io::Result<W>,
    now: Timestamp,
) -> Result<(W, Summary), BackupError> {
    let unusable =
        |error: StorageError| BackupError::Salvage { path: dir.to_owned(), why: error.to_string() };
    let stopped = storage::inspect(dir).map_err(unusable)?;
    if stopped.state.exists() {
        fs::copy(&stopped.state, scratch).map_err(BackupError::io("write", scratch))?;
    }
    let file = StateFile::open(scratch).map_err(StoreError::from)?;
    let machine = Machine::open(file.view()?)?;
    let progress = machine.progress();
    let zxid = zab::Zxid { epoch: progress.zab_epoch, counter: progress.counter };
    let log = stopped.log_after(zxid).map_err(unusable)?;
    if let Some(damage) = &log.damage {
        tracing::warn!("{damage} The backup ends there.");
    }
    let mut builder = Builder { machine, file: file.clone(), zxid, now };
    for entry in &log.entries {
        builder.apply(entry.zxid, &entry.delivery())?;
    }
    builder.checkpoint()?;
    let directories = stopped.record.membership.directories().map(|uuid| uuid.0).collect();
    let view = BackupView { cluster: ClusterId(stopped.cluster), taken: now, directories };
    let head = head(&file.view()?, &view)?;
    let mut writer = open(&head)
        .and_then(|out| BackupWriter::new(out, head))
        .map_err(BackupError::io("write", Path::new("the backup")))?;
    let mut source = file.source()?;
    while let Some(rows) = source.next_chunk().map_err(|error| StoreError(error.to_string()))? {
        writer.push(&rows)?;
    }
    writer.finish()
}

//! The operations on the state's directory, so that tests can cut the power below them.

use crate::paced_file::PacedFile;
use checked_file::CheckedFile;
use redb::{Database, StorageBackend};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

/// Bytes of pages that redb keeps in memory.
pub(super) const CACHE_BYTES: usize = 8 << 20;

pub(super) trait Files: Send + Sync {
    /// Opens or creates a database. `is_damaged` is set once a page does not match its checksum.
    fn open(&self, path: &Path, is_damaged: Arc<AtomicBool>) -> Result<Database, redb::Error>;

    /// Puts a file in the place of another, which must exist. The next sync of the directory makes that durable.
    fn replace(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Removes a file, if it is there.
    fn remove(&self, path: &Path) -> io::Result<()>;
}

pub(super) fn database_on(
    file: impl StorageBackend,
    is_damaged: Arc<AtomicBool>,
) -> Result<Database, redb::Error> {
    let file = CheckedFile::open(file, is_damaged)?;
    Ok(Database::builder().set_cache_size(CACHE_BYTES).create_with_backend(file)?)
}

/// The operating system's files.
pub(super) struct OsFiles;

impl Files for OsFiles {
    fn open(&self, path: &Path, is_damaged: Arc<AtomicBool>) -> Result<Database, redb::Error> {
        database_on(PacedFile::open(path)?, is_damaged)
    }

    fn replace(&self, from: &Path, to: &Path) -> io::Result<()> {
        // A state that a transfer has superseded is gone, and must stay so.
        to.metadata()?;
        std::fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        std::fs::remove_file(path).or_else(|error| match error.kind() {
            io::ErrorKind::NotFound => Ok(()),
            _ => Err(error),
        })
    }
}

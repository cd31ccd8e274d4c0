//! The state's file, which the disk gets a little at a time.
//!
//! A checkpoint of a large state writes a hundred megabytes of scattered pages. If the kernel got them all before the disk
//! began, the log's next sync would wait for them, and every transaction with it.

use redb::{BackendError, StorageBackend};
use rustix::io::{Errno, ReadWriteFlags, preadv2};
use std::cell::Cell;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// Bytes written after which the disk is waited for. The log's next sync waits for them too: 1 ms or two for so many pages.
const BYTES_BETWEEN_SYNCS: usize = 256 << 10;

/// Where the kernel does not tell whether a read has to wait, one that takes longer has.
const CACHED_READ_MAX: Duration = Duration::from_micros(500);

thread_local! {
    static WAITED: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// How long this thread's reads have waited for the disk since the last call.
pub(crate) fn take_wait() -> Duration {
    WAITED.take()
}

/// A file that is synced as it is written. Nobody else opens it: the server holds its directory's lock.
#[derive(Debug)]
pub(crate) struct PacedFile {
    file: File,
    unsynced: AtomicUsize,
}

impl PacedFile {
    /// Opens or makes the file.
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        let mut options = OpenOptions::new();
        // What users keep to themselves is in here.
        let file = options.read(true).write(true).create(true).truncate(false).mode(0o600).open(path)?;
        Ok(Self { file, unsynced: AtomicUsize::new(0) })
    }
}

impl StorageBackend for PacedFile {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.file.metadata()?.len())
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let began = Instant::now();
        let cached = preadv2(&self.file, &mut [io::IoSliceMut::new(out)], offset, ReadWriteFlags::NOWAIT);
        if cached == Ok(out.len()) {
            return Ok(());
        }
        self.file.read_exact_at(out, offset)?;
        let took = began.elapsed();
        if matches!(cached, Ok(_) | Err(Errno::AGAIN)) || took > CACHED_READ_MAX {
            WAITED.set(WAITED.get() + took);
        }
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        Ok(self.file.set_len(len)?)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.unsynced.store(0, Ordering::Relaxed);
        Ok(self.file.sync_data()?)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.file.write_all_at(data, offset)?;
        let unsynced = self.unsynced.fetch_add(data.len(), Ordering::Relaxed) + data.len();
        if unsynced >= BYTES_BETWEEN_SYNCS { self.sync_data() } else { Ok(()) }
    }
}

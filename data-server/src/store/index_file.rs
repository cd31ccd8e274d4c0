//! redb's file, with all its blocks reserved, and some more.
//!
//! Others may use the disk, too, and a checkpoint that finds no space ends the store. redb makes its file larger long before it
//! writes to the end, and leaves holes; here they have their blocks at once, and there are some behind the end for when it
//! grows. If they cannot be had the store counts as full, and what is left is for the checkpoints of what deletes.

use std::{
    io,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use redb::{BackendError, StorageBackend};

use super::{disk::DiskFile, extents::locked};

/// Reserved behind the end: enough for several checkpoints.
const AHEAD_BYTES: u64 = 32 << 20;
/// A read from the disk that takes longer is worth another thread.
const SLOW_READ: Duration = Duration::from_millis(2);
/// For so long after one, more are expected.
const SLOW_FOR: Duration = Duration::from_secs(30);

/// Clones share the file.
#[derive(Clone, Debug)]
pub(super) struct IndexFile {
    file: Arc<dyn DiskFile>,
    /// Not behind a lock that is held while the disk works: everybody asks.
    has_space: Arc<AtomicBool>,
    last_slow_read: Arc<Mutex<Option<Instant>>>,
}

impl IndexFile {
    pub(super) fn new(file: Arc<dyn DiskFile>) -> io::Result<Self> {
        let this = Self { file, has_space: Arc::new(AtomicBool::new(true)), last_slow_read: Arc::default() };
        this.reserve(this.file.len()?);
        Ok(this)
    }

    pub(super) fn has_space(&self) -> bool {
        self.has_space.load(Ordering::Acquire)
    }

    pub(super) fn is_slow(&self) -> bool {
        locked(&self.last_slow_read).is_some_and(|at| at.elapsed() < SLOW_FOR)
    }

    /// Tries again, if there was too little.
    pub(super) fn look_for_space(&self) -> io::Result<()> {
        if !self.has_space() {
            self.reserve(self.file.len()?);
        }
        Ok(())
    }

    fn reserve(&self, len: u64) {
        let reserved = self.file.reserve(len + AHEAD_BYTES);
        let had_space = self.has_space.swap(reserved.is_ok(), Ordering::AcqRel);
        if let Err(error) = reserved
            && had_space
        {
            tracing::error!(
                "The disk has no space for the chunk store's index ({error}): the store takes no more data until there is some."
            );
        }
    }
}

impl StorageBackend for IndexFile {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.file.len()?)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let began = self.file.is_cold(offset).then(Instant::now);
        self.file.read_at(offset, out)?;
        if began.is_some_and(|began| began.elapsed() >= SLOW_READ) {
            *locked(&self.last_slow_read) = began;
        }
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.file.set_len(len)?;
        self.reserve(len);
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(self.file.sync()?)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        Ok(self.file.write_at(offset, data)?)
    }
}

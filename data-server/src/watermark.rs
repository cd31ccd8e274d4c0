//! How far one start of a store has written, in the kernel's memory.
//!
//! A store whose process has died under this kernel counts as whole if it reaches this mark. An image of it has the same boot id,
//! but is below the mark. The mark is the mtime of an empty file in `/dev/shm`, which takes no page.

use crate::store::Store;
use protocol::history::store::start_of;
use std::fs::{self, File};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

#[derive(Default)]
pub(crate) struct Watermark {
    path: PathBuf,
    /// Only that of the running start is open.
    file: Option<File>,
    written: Option<u64>,
}

fn encode(sequence: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_nanos(sequence)
}

impl Watermark {
    pub(crate) fn of(store: &Store, start: u64) -> Self {
        let path = format!("/dev/shm/zabfs-{:x}-{:x}", u128::from_be_bytes(store.uuid()), start_of(start));
        Self { path: path.into(), ..Self::default() }
    }

    pub(crate) fn begin(store: &Store, start: u64) -> Self {
        let mut mark = Self::of(store, start);
        let file = File::options().write(true).create_new(true).mode(0o600).open(&mark.path);
        mark.file = file.inspect_err(|error| tracing::debug!("the store has no watermark: {error}")).ok();
        mark.raise(store.progress().borrow().written);
        mark
    }

    /// Whether a store that has just been opened lacks nothing. Without the mark, as in a new container, nobody knows.
    pub(crate) fn is_reached(&self, store: &Store) -> bool {
        let reached = encode(store.progress().borrow().written);
        self.path.symlink_metadata().and_then(|found| found.modified()).is_ok_and(|mark| mark <= reached)
    }

    pub(crate) fn remove(&self) {
        _ = fs::remove_file(&self.path);
    }

    /// Comes before anything up to `written` is acknowledged.
    pub(crate) fn raise(&mut self, written: u64) {
        if Some(written) > self.written {
            self.written = Some(written);
            if self.file.as_ref().is_some_and(|file| file.set_modified(encode(written)).is_err()) {
                self.remove();
            }
        }
    }
}

//! How far one start of a store has synced, in the kernel's memory.
//!
//! A store whose process has died under this kernel counts as whole. An image of it has the same boot id, but is below this mark.
//! The mark is the mtime of an empty file, which takes no page. Without `/dev/shm` there is none.

use crate::store::Store;
use protocol::history::store::start_of;
use std::fs::{self, File};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

pub(crate) struct Watermark(PathBuf);

fn encode(sequence: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_nanos(sequence)
}

impl Watermark {
    pub(crate) fn of(store: &Store, start: u64) -> Self {
        Self(format!("/dev/shm/zabfs-{:x}-{:x}", u128::from_be_bytes(store.uuid()), start_of(start)).into())
    }

    /// Whether a store that has just been opened lacks something.
    pub(crate) fn is_above(&self, store: &Store) -> bool {
        let reached = encode(store.progress().borrow().written);
        self.0.symlink_metadata().and_then(|found| found.modified()).is_ok_and(|mark| mark > reached)
    }

    pub(crate) fn remove(self) {
        _ = fs::remove_file(self.0);
    }

    /// Raises it for as long as the store lives.
    pub(crate) fn follow(self, store: &Store) -> impl Future<Output = ()> + use<> {
        let mut progress = store.progress();
        async move {
            let file = match File::options().write(true).create_new(true).mode(0o600).open(&self.0) {
                Ok(file) => file,
                Err(error) => return tracing::debug!("the store has no watermark: {error}"),
            };
            let mut mark = None;
            while let Ok(now) = progress.wait_for(|now| Some(now.durable) > mark).await.map(|now| now.durable)
            {
                _ = file.set_modified(encode(now));
                mark = Some(now);
            }
        }
    }
}

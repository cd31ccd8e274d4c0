//! The directory of the buckets. A new one may take its path, as when a mirror is imported in its place.

use super::Store;
use protocol::InodeId;
use protocol::object::{CommittedRead, Read, Reading};
use protocol::text::escape_path;
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

const LOOK_EVERY: Duration = Duration::from_millis(500);

pub(super) struct Root(AtomicU64);

impl Root {
    pub(super) fn new(directory: InodeId) -> Self {
        Self(directory.0.into())
    }

    pub(super) fn get(&self) -> InodeId {
        InodeId(self.0.load(Relaxed))
    }
}

impl Store {
    /// It never returns. While the path leads to no directory, the last one is served.
    pub(crate) async fn follow_root(self: Arc<Self>, path: Option<PathBuf>) {
        let Some(path) = path else { return std::future::pending().await };
        let read = Read::Committed(CommittedRead::Directory(path.as_os_str().as_bytes().to_vec()));
        loop {
            tokio::time::sleep(LOOK_EVERY).await;
            if let Ok(Reading::Target(found)) = self.background_bucket("").read(read.clone()).await
                && self.root.0.swap(found.directory.0, Relaxed) != found.directory.0
            {
                tracing::warn!("{} was replaced, and the new directory is served", escape_path(&path));
            }
        }
    }
}

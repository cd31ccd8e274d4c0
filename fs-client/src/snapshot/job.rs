//! The snapshot that `zabfs snapshot run` shows to its command.

use protocol::identity::ClusterId;
use protocol::{Errno, InodeId};
use std::sync::{Arc, OnceLock};

/// A snapshot to be mounted with the [portable](super::portable) attributes. Clones share the first failure.
#[derive(Clone, Debug)]
pub struct JobSnapshot {
    pub(crate) cluster: ClusterId,
    pub(crate) id: u64,
    pub(crate) directory: InodeId,
    failure: Arc<OnceLock<String>>,
}

impl JobSnapshot {
    /// The whole of a snapshot of this cluster.
    pub fn new(cluster: ClusterId, snapshot: &protocol::snapshot::Snapshot) -> Self {
        Self { cluster, id: snapshot.id, directory: snapshot.directory, failure: Arc::default() }
    }

    /// The first thing that the mount could not show. A program may have ignored the error, as restic does for attributes.
    pub fn failure(&self) -> Option<&str> {
        self.failure.get().map(String::as_str)
    }

    pub(crate) fn note_failure(&self, inode: InodeId, cause: impl std::fmt::Display) {
        self.failure.get_or_init(|| format!("inode {inode}: {cause}"));
    }

    /// Notes an error, unless an intact snapshot gives it too.
    pub(crate) fn note_error(&self, inode: InodeId, errno: Errno) {
        use libc::{EINVAL, ENAMETOOLONG, ENODATA, ENOENT, ENOSYS, ENOTTY, ENXIO, EOPNOTSUPP, ERANGE, EROFS};
        let ordinary =
            [EINVAL, ENAMETOOLONG, ENODATA, ENOENT, ENOSYS, ENOTTY, ENXIO, EOPNOTSUPP, ERANGE, EROFS];
        if !ordinary.contains(&errno.0) {
            self.note_failure(inode, errno);
        }
    }
}

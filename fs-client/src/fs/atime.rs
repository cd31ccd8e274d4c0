//! Access times under `-o relatime`.

use super::handles::Handle;
use super::{FileHandle, ZabFs};
use crate::fuse::Operation;
use crate::os;
use protocol::{Attr, FileKind};
use std::rc::Rc;
use std::time::Duration;
use tokio::task::spawn_local;
use tokio::time::timeout;

/// Reads through one descriptor check the access time this often at most.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// A read waits this long for the update, which then goes on by itself.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(1);

impl ZabFs {
    /// Updates the access time if the operation reads a file or a directory, and the time is due.
    pub(super) async fn note_access(self: &Rc<Self>, node: u64, operation: &Operation) {
        if self.config.read_only || !self.is_access(operation) {
            return;
        }
        let (fs, inode) = (self.clone(), self.inode(node));
        let updating = spawn_local(async move {
            fs.engine.namespace.update_atime(inode, |attr| fs.is_atime_frozen(attr)).await;
        });
        let _ = timeout(UPDATE_TIMEOUT, updating).await;
    }

    fn is_access(&self, operation: &Operation) -> bool {
        match operation {
            Operation::Read { handle, flags, .. } if *flags as i32 & libc::O_NOATIME == 0 => {
                let now = os::boottime();
                let Ok(file) = self.handles.file(*handle) else { return false };
                let is_first = file.accessed_at.get().is_none_or(|at| now >= at + CHECK_EVERY);
                if is_first {
                    file.accessed_at.set(Some(now));
                }
                is_first
            }
            Operation::ReadDir { handle, offset: 0, .. } => {
                matches!(self.handles.get(*handle), Some(Handle::Directory(open)) if !open.keeps_atime)
            }
            _ => false,
        }
    }

    /// Whether the next read of this descriptor has to reach the mount, and cannot come from the page cache.
    pub(super) async fn must_see_read(&self, file: &FileHandle) -> bool {
        self.config.relatime
            && !self.config.read_only
            && file.flags & libc::O_NOATIME == 0
            && self.engine.namespace.is_atime_due(file.inode(), |attr| self.is_atime_frozen(attr)).await
    }

    /// The kernel keeps these options, and a remount changes them without a word.
    fn is_atime_frozen(&self, attr: &Attr) -> bool {
        let freezes = |option: &String| match option.as_str() {
            "ro" | "noatime" => true,
            "nodiratime" => attr.kind == FileKind::Directory,
            _ => false,
        };
        self.kernel.options().iter().any(freezes)
    }
}

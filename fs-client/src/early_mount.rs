//! A mount that is made before its cluster answers, as at boot. Calls wait, so nothing lands in the directory below.

use crate::fs::ZabFs;
use crate::fuse::{Filesystem, Interrupt, Operation, Reply, RequestHeader};
use protocol::{Attr, Errno, FileKind, InodeId, Timestamp};
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::watch;

/// Passes requests on once there is a file system.
#[derive(Default)]
pub(crate) struct EarlyMount(watch::Sender<Option<Result<Rc<ZabFs>, Errno>>>);

impl EarlyMount {
    /// With an error, every call fails from now on.
    pub(crate) fn resolve(&self, outcome: Result<Rc<ZabFs>, Errno>) {
        self.0.send_replace(Some(outcome));
    }

    fn file_system(&self) -> Option<Rc<ZabFs>> {
        self.0.borrow().clone()?.ok()
    }
}

/// What root sees of the mount's root meanwhile, so that mount(8) and umount(8) do not wait. No real directory has one link.
fn placeholder() -> Attr {
    let never = Timestamp::default();
    Attr {
        inode: InodeId::ROOT,
        kind: FileKind::Directory,
        mode: 0o700,
        nlink: 1,
        uid: 0,
        gid: 0,
        rdev: 0,
        size: 0,
        blocks: 0,
        atime: never,
        mtime: never,
        ctime: never,
        btime: never,
    }
}

impl Filesystem for EarlyMount {
    async fn handle(
        self: Rc<Self>,
        request: RequestHeader,
        operation: Operation,
        interrupt: Interrupt,
    ) -> Reply {
        if self.file_system().is_none() {
            match operation {
                Operation::SyncFs => return Reply::Done,
                Operation::GetAttr { .. } if request.uid == 0 => {
                    return Reply::Attributes(placeholder(), Duration::ZERO);
                }
                Operation::Statx { .. } if request.uid == 0 => {
                    return Reply::Statx(placeholder(), Duration::ZERO);
                }
                _ => {}
            }
        }
        let outcome =
            self.0.subscribe().wait_for(Option::is_some).await.ok().and_then(|outcome| outcome.clone());
        match outcome.unwrap_or(Err(Errno::EIO)) {
            Ok(fs) => fs.handle(request, operation, interrupt).await,
            Err(errno) => Reply::Error(errno),
        }
    }

    fn forget(&self, node: u64, lookups: u64) {
        self.file_system().inspect(|fs| Filesystem::forget(&**fs, node, lookups));
    }

    fn replied(&self) {
        self.file_system().inspect(|fs| fs.replied());
    }

    async fn unmounting(self: Rc<Self>) {
        if let Some(fs) = self.file_system() {
            fs.unmounting().await;
        }
    }

    fn destroy(&self) {
        self.file_system().inspect(|fs| fs.destroy());
    }
}

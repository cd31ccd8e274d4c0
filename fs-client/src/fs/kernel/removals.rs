//! Keeping programs from removing originals whose copies were lost (`-o errors=continue`).
//!
//! In `cp -r a b && rm -r a`, `rm` may be waiting for the cluster when the session expires and the last copies are dropped.
//! It would go on in the next session, so the threads that waited then may not remove or rename anything for a while.

use crate::fs::ZabFs;
use crate::fuse::Operation;
use crate::os;
use protocol::Errno;
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;

const REFUSED_FOR: Duration = Duration::from_secs(60);

/// The threads that had a call in progress when deferred changes were last lost.
#[derive(Default)]
pub(in crate::fs) struct Removals {
    threads: RefCell<BTreeSet<u32>>,
    until: Cell<Duration>,
}

impl Removals {
    pub(in crate::fs) fn check(&self, thread: u32, operation: &Operation) -> Result<(), Errno> {
        let is_refused = matches!(operation, Operation::Unlink { .. } | Operation::Rename { .. })
            && self.threads.borrow().contains(&thread)
            && os::boottime() < self.until.get();
        if is_refused { Err(Errno::EIO) } else { Ok(()) }
    }

    /// The loss has been reported.
    pub(in crate::fs) fn allow(&self) {
        self.threads.take();
    }
}

impl ZabFs {
    pub(in crate::fs) fn refuse_removals(&self) {
        let threads = self.waiting.list(Instant::now().into_std()).into_iter().map(|request| request.pid);
        // 0 stands for the kernel, and for every thread of another pid namespace.
        self.fence.removals.threads.replace(threads.filter(|thread| *thread != 0).collect());
        self.fence.removals.until.set(os::boottime() + REFUSED_FOR);
    }
}

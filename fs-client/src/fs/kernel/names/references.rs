//! Keeping files that the kernel refers to without having opened them: `O_PATH` descriptors and bind mounts.
//!
//! FUSE reports no such reference, only that the kernel has forgotten an inode. So a file gets a handle before it loses a
//! name, and keeps that until the FORGET, which usually follows at once. A stale name in the kernel's cache can delay the
//! FORGET indefinitely, so the handle is also closed when a [census](super::proc_scan) finds no user.

use crate::core::cache::Name;
use crate::fs::ZabFs;
use crate::os;
use protocol::handle::Purpose;
use protocol::{EntryName, InodeId};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::Duration;
use tokio::task::spawn_local;
use tokio::time::sleep;

/// Most files that are kept. Further ones end with their last name.
const KEPT_MAX: usize = 16_384;
/// Lookups without a name lease that are remembered. The kernel repeats those just before it removes the name.
const UNLEASED_MAX: usize = 256;
/// A file that is not forgotten is searched for after this time, and then at the second interval while it is found.
const FIRST_CHECK: Duration = Duration::from_secs(1);
const LATER_CHECKS: Duration = Duration::from_secs(30);
/// Closed handles are collected for this long, so that one transaction frees many files.
const LINGER: Duration = Duration::from_millis(10);

struct Kept {
    handle: u64,
    check_at: Duration,
}

#[derive(Default)]
pub(in crate::fs) struct References {
    kept: RefCell<BTreeMap<InodeId, Kept>>,
    unleased: RefCell<VecDeque<(Name, InodeId)>>,
    /// Closed, and not reported to the leader.
    closed: Rc<RefCell<Vec<(InodeId, u64)>>>,
}

impl References {
    pub(in crate::fs) fn note_unleased(&self, name: Name, inode: InodeId) {
        let mut unleased = self.unleased.borrow_mut();
        unleased.truncate(UNLEASED_MAX - 1);
        unleased.push_front((name, inode));
    }

    /// Has a kept file searched for soon. `false` if it is not kept.
    pub(in crate::fs) fn check_soon(&self, inode: InodeId) -> bool {
        let check_at = os::boottime() + FIRST_CHECK;
        self.kept.borrow_mut().get_mut(&inode).map(|kept| kept.check_at = check_at).is_some()
    }

    pub(in crate::fs) fn is_due(&self, now: Duration) -> bool {
        self.kept.borrow().values().any(|kept| kept.check_at <= now)
    }

    /// The session is lost, and its handles with it.
    pub(in crate::fs) fn lose(&self) {
        self.kept.take();
        self.closed.take();
    }
}

impl ZabFs {
    /// The inode that the kernel has just found under a name.
    pub(in crate::fs) fn kernel_target(&self, parent: InodeId, name: &EntryName) -> Option<InodeId> {
        self.meta.leased_target(parent, name).or_else(|| {
            let unleased = self.names.references.unleased.borrow();
            unleased.iter().find(|(known, _)| (known.0, &known.1) == (parent, name)).map(|(_, inode)| *inode)
        })
    }

    /// This mount is about to remove or replace a name.
    pub(in crate::fs) fn keep_target(&self, parent: InodeId, name: &EntryName) {
        let Some(inode) = self.kernel.callers().device().and_then(|_| self.kernel_target(parent, name))
        else {
            return;
        };
        if self.meta.known_links(inode).is_none_or(|links| links <= 1) {
            self.keep_locally(inode);
        }
        if self.meta.leased_target(parent, name).is_none() {
            self.meta.announce(inode);
        }
    }

    /// Keeps a file that the kernel knows, whoever removes it.
    pub(in crate::fs) fn keep_referenced(&self, inode: InodeId) {
        self.keep_locally(inode);
        self.meta.announce(inode);
    }

    fn keep_locally(&self, inode: InodeId) {
        let is_known_file =
            self.names.lending.is_known(self.node_id(inode)) && !self.names.moves.is_directory(inode);
        if is_known_file
            && !self.names.references.check_soon(inode)
            && self.names.references.kept.borrow().len() < KEPT_MAX
        {
            let handle = Purpose::Reference.handle(self.engine.files.next_number());
            self.meta.open_locally(inode, handle);
            self.names
                .references
                .kept
                .borrow_mut()
                .insert(inode, Kept { handle, check_at: os::boottime() + FIRST_CHECK });
        }
    }

    /// Closes a kept file's handle. `false` if it is not kept.
    pub(in crate::fs) fn stop_referring(&self, inode: InodeId) -> bool {
        let Some(Kept { handle, .. }) = self.names.references.kept.borrow_mut().remove(&inode) else {
            return false;
        };
        if self.meta.close_locally(inode, handle) {
            let (meta, closed) = (self.meta.clone(), self.names.references.closed.clone());
            closed.borrow_mut().push((inode, handle));
            if closed.borrow().len() == 1 {
                spawn_local(async move {
                    sleep(LINGER).await;
                    meta.report_closed(closed.take());
                });
            }
        }
        true
    }

    /// Follows a census that began at `began`.
    pub(in crate::fs) fn review_references(&self, began: Duration, in_use: &BTreeSet<InodeId>) {
        let mut unused = Vec::new();
        for (inode, kept) in
            self.names.references.kept.borrow_mut().iter_mut().filter(|(_, kept)| kept.check_at <= began)
        {
            kept.check_at = began + LATER_CHECKS;
            unused.extend((!in_use.contains(inode)).then_some(*inode));
        }
        unused.into_iter().for_each(|inode| _ = self.stop_referring(inode));
    }

    /// Keeps the files among these that no handle keeps: their name leases may be gone.
    pub(in crate::fs) fn adopt_references(&self, in_use: &BTreeSet<InodeId>) {
        for inode in in_use.iter().copied().filter(|inode| *inode != self.config.root) {
            let is_open = self.pages.find(inode).is_some_and(|node| node.opened.get() > 0);
            if !is_open && !self.names.references.kept.borrow().contains_key(&inode) {
                self.keep_referenced(inode);
            }
        }
    }
}

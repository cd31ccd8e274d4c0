//! Searching `/proc` for the inodes that processes use without an open handle.
//!
//! Name leases tell the mount when such an inode is [removed](super::references) or [moved](super::moves). A census covers the
//! cases in which they are missing: after a change of leader, an eviction, or a lookup under contention. It runs only then.

use crate::fs::ZabFs;
use crate::fuse::{Interrupt, RequestHeader};
use crate::os;
use protocol::{Attr, EntryName, FileKind, InodeId};
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::sleep;

/// How often it is checked whether a census is needed.
const CHECK_EVERY: Duration = Duration::from_millis(500);
/// After a census there is none for this many times its duration, within these bounds.
const REST_FACTOR: u32 = 100;
const REST_MIN: Duration = Duration::from_millis(500);
const REST_MAX: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(in crate::fs) struct Census {
    is_requested: Cell<bool>,
}

impl Census {
    pub(in crate::fs) fn request(&self) {
        self.is_requested.set(true);
    }
}

impl ZabFs {
    /// Never ends.
    pub(crate) async fn take_censuses(self: Rc<Self>) {
        let mut losses = self.meta.lease_losses();
        loop {
            sleep(CHECK_EVERY).await;
            let (began, before) = (os::boottime(), std::mem::replace(&mut losses, self.meta.lease_losses()));
            let has_lost = losses != before;
            if !(self.names.census.is_requested.take() | has_lost | self.names.references.is_due(began)) {
                continue;
            }
            let Some(in_use) = self.kernel.self_calls.inodes_in_use().await else { continue };
            let rest = (os::boottime() - began).saturating_mul(REST_FACTOR).clamp(REST_MIN, REST_MAX);
            self.review_references(began, &in_use);
            if has_lost {
                self.adopt_references(&in_use);
            }
            // It may wait for a dead mount's lease, and files must be freed meanwhile.
            let fs = self.clone();
            let following = tokio::task::spawn_local(async move { fs.follow_in_use(&in_use).await });
            sleep(rest).await;
            if !following.is_finished() {
                following.abort();
                self.names.census.request();
            }
        }
    }

    /// A LOOKUP is about to be answered with `attr`, which the kernel had below `known_parent` if that is a directory.
    pub(in crate::fs) fn note_lookup(
        self: &Rc<Self>,
        (request, caller): (RequestHeader, &Interrupt),
        (name, attr): (EntryName, &Attr),
        known_parent: Option<InodeId>,
    ) {
        if self.kernel.callers().device().is_none() || caller.is_abandoned() {
            return;
        }
        let parent = self.inode(request.node);
        if known_parent.is_some_and(|known| known != parent) {
            // Under the locks of a rename the kernel cannot move it. It repeats the call once, beginning with a GETATTR.
            self.suspect_move(attr.inode, true);
            self.kernel.invalidate_attributes(request.node);
        }
        if self.meta.leased_target(parent, &name).is_some() {
            return;
        }
        self.names.references.note_unleased((parent, name), attr.inode);
        if attr.kind == FileKind::Directory {
            self.names.census.request();
        } else {
            // The lookup may be all that an `O_PATH` descriptor or a bind mount needs.
            self.keep_referenced(attr.inode);
        }
    }
}

//! What the kernel caches under this mount's read leases: timeouts in replies, and invalidations on recall.

use super::mappings::{Untaken, WHOLE_FILE};
use super::{UNCACHED, ZabFs};
use crate::core::behind::Dropped;
use crate::core::cache::Name;
use crate::fuse::Entry;
use crate::fuse::notify::Known;
use crate::meta::Upstream;
use crate::os;
use fuser::InitFlags;
use protocol::{Attr, EntryName, FileKind, InodeId};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;
use tokio::task::spawn_local;

/// What the kernel has been told of one node.
#[derive(Clone, Copy, Default)]
pub(super) struct Given {
    lookups: u64,
    /// A digest of the name that it was given under last; 0 if it had none.
    pub(super) place: u64,
    /// The kernel has no larger size for it, and no larger one is on its way there.
    pub(super) size_max: u64,
    /// Likewise no smaller one.
    pub(super) size_min: u64,
    /// The kernel raises the size to this when the writers have taken their replies.
    pub(super) written_end: u64,
    pub(super) untaken: Untaken,
    /// It has had a size that no write through this kernel gave it.
    pub(super) was_resized: bool,
}

impl Given {
    fn note_size(&mut self, size: u64) {
        self.was_resized |= self.lookups > 0 && !(self.size_min..=self.size_max).contains(&size);
        self.size_max = self.size_max.max(size);
        self.size_min = if self.lookups == 0 { size } else { self.size_min.min(size) };
        self.written_end = self.written_end.min(size);
    }
}

pub(super) fn place_digest(parent: InodeId, name: &EntryName) -> u64 {
    (parent.0 << 32) ^ u64::from(protocol::crc32c::crc32c(name.as_bytes())) | 1 << 63
}

/// What the kernel has been given.
#[derive(Default)]
pub(super) struct Lending {
    /// The kernel gets no timeouts.
    is_off: Cell<bool>,
    /// Lookups by node that the kernel has not forgotten: as many as it has inodes.
    lookups: RefCell<BTreeMap<u64, Given>>,
    /// Nodes whose ACL the kernel has read since their last GETATTR. It drops its copy before a GETATTR, but not before
    /// every LOOKUP, so a LOOKUP must not extend the time in which it uses that copy.
    acl_copies: RefCell<BTreeSet<u64>>,
    /// Inodes with timeouts in the reply that is being made, and when the first was computed.
    unwritten: RefCell<Vec<InodeId>>,
    since: Cell<Duration>,
}

impl Lending {
    pub(super) fn switch_off(&self) {
        self.is_off.set(true);
    }

    pub(super) fn is_off(&self) -> bool {
        self.is_off.get()
    }

    pub(super) fn is_known(&self, node: u64) -> bool {
        self.lookups.borrow().contains_key(&node)
    }

    pub(super) fn given(&self, node: u64) -> Option<Given> {
        self.lookups.borrow().get(&node).copied()
    }

    /// Changes what is known of a node that the kernel has.
    pub(super) fn amend(&self, node: u64, change: impl FnOnce(&mut Given)) {
        self.lookups.borrow_mut().get_mut(&node).map(change);
    }

    /// The kernel may take this for the node's size.
    pub(super) fn note_size(&self, node: u64, size: u64) {
        self.amend(node, |given| given.note_size(size));
    }

    /// How many nodes the kernel has.
    pub(super) fn count(&self) -> usize {
        self.lookups.borrow().len()
    }

    /// At most `count` of them, from `first` on.
    pub(super) fn nodes_from(&self, first: u64, count: usize) -> Vec<u64> {
        self.lookups.borrow().range(first..).take(count).map(|(node, _)| *node).collect()
    }

    pub(super) fn note_acl_copy(&self, node: u64, has_copy: bool) {
        if has_copy {
            self.acl_copies.borrow_mut().insert(node);
        } else {
            self.acl_copies.borrow_mut().remove(&node);
        }
    }

    /// The time from which a timeout for `inode` in the next reply counts.
    fn begin(&self, inode: InodeId) -> Duration {
        let (now, mut unwritten) = (os::boottime(), self.unwritten.borrow_mut());
        if unwritten.is_empty() {
            self.since.set(now);
        }
        if unwritten.last() != Some(&inode) {
            unwritten.push(inode);
        }
        now
    }

    /// Whether the kernel has forgotten the node altogether.
    pub(super) fn forget(&self, node: u64, lookups: u64) -> bool {
        let mut all = self.lookups.borrow_mut();
        match all.get_mut(&node) {
            Some(given) if given.lookups > lookups => {
                given.lookups -= lookups;
                false
            }
            _ => {
                all.remove(&node);
                self.note_acl_copy(node, false);
                true
            }
        }
    }
}

impl ZabFs {
    /// One lookup of an inode, for a reply that follows without a wait. With `name` the kernel may cache that too.
    pub(crate) fn entry(&self, attr: Attr, name: Option<(InodeId, &EntryName)>) -> Entry {
        let entry = self.made(attr, name);
        let needs_getattr = attr.kind == FileKind::Directory && self.moves.has_suspects();
        if needs_getattr || self.lending.acl_copies.borrow().contains(&entry.node) {
            return entry;
        }
        Entry { attr_valid: self.attr_timeout(&entry.attr), ..entry }
    }

    /// As [`entry`](Self::entry) for a new name. Its attributes get no timeout: the kernel would take them even if they
    /// are invalidated before it consumes the reply.
    pub(super) fn made(&self, mut attr: Attr, name: Option<(InodeId, &EntryName)>) -> Entry {
        if let Some(node) = self.nodes.find(attr.inode) {
            attr.size = node.buffer.size(node.lease.get().size(attr.size));
        }
        self.vanished.note_attr(&attr);
        let node = self.node_id(attr.inode);
        self.count_mapped_blocks(&mut attr);
        let mut all = self.lending.lookups.borrow_mut();
        let given = all.entry(node).or_default();
        given.note_size(attr.size);
        given.lookups += 1;
        given.place = name.map_or(given.place, |(parent, name)| place_digest(parent, name));
        drop(all);
        if let Some((parent, name)) = name {
            self.usages.note_name(attr.inode, name.as_bytes());
            if attr.kind == FileKind::Directory && self.kernel.device().is_some() {
                self.moves.place(attr.inode, parent, name);
            }
        }
        let entry_valid = match name.filter(|_| !self.lending.is_off.get()) {
            Some((parent, name)) => {
                self.meta.lend_name(self.lending.begin(attr.inode), parent, name, attr.inode)
            }
            None => UNCACHED,
        };
        Entry { node, generation: 0, attr, entry_valid, attr_valid: UNCACHED }
    }

    /// For how long the kernel may use these attributes, in a reply that follows without a wait.
    pub(super) fn attr_timeout(&self, attr: &Attr) -> Duration {
        if self.lending.is_off.get() {
            return UNCACHED;
        }
        let now = self.lending.begin(attr.inode);
        // `fstat` has to come here and wait until they are dropped.
        let has_stale_pages = self.nodes.find(attr.inode).is_some_and(|node| node.cached_pages.are_stale());
        if has_stale_pages { UNCACHED } else { self.meta.lend_attr(now, attr) }
    }

    /// A timeout starts when the kernel gets the reply, and this process may have been stopped before it wrote that.
    pub(super) fn check_timeouts(&self) {
        let mut unwritten = self.lending.unwritten.take();
        if !unwritten.is_empty() {
            self.meta.lent_late(self.lending.since.get(), &unwritten);
            unwritten.clear();
        }
        self.lending.unwritten.replace(unwritten);
    }

    /// These names were removed or moved for a caller that was gone by then, so the kernel does not know.
    pub(super) fn drop_names(self: &Rc<Self>, names: Vec<Name>) {
        for name in names {
            spawn_local(self.clone().drop_name(name));
        }
    }
}

impl Upstream for ZabFs {
    fn drop_attributes(&self, inode: InodeId) -> bool {
        let node = self.node_id(inode);
        // A node that the kernel was given and does not know is in a reply that its caller has not consumed.
        self.kernel.invalidate_attributes(node) == Known::Yes
            || !self.lending.lookups.borrow().contains_key(&node)
    }

    fn drop_name(self: Rc<Self>, (parent, name): Name) -> Pin<Box<dyn Future<Output = ()>>> {
        Box::pin(async move {
            if let Err(error) = self.kernel.invalidate_entry(self.node_id(parent), name.as_bytes()).await {
                tracing::debug!(%parent, %error, "a name was not invalidated");
            }
        })
    }

    fn expire_names(self: Rc<Self>, names: Vec<Name>) {
        // Such a kernel would drop them instead, and detach what is mounted there.
        if self.kernel.limitations().missing & InitFlags::FUSE_HAS_EXPIRE_ONLY.bits() != 0 {
            return;
        }
        spawn_local(async move {
            for (parent, name) in names {
                if self.kernel.expire_entry(self.node_id(parent), name.as_bytes()).await.is_err() {
                    return;
                }
            }
        });
    }

    fn name_recalled(self: Rc<Self>, inode: InodeId) {
        if self.moves.is_directory(inode) {
            self.suspect_move(inode, false);
        } else if self.kernel.device().is_some() {
            self.keep_referenced(inode);
        }
    }

    fn may_have_dirty_pages(&self, inode: InodeId) -> bool {
        self.nodes.find(inode).is_some_and(|node| node.mappers.get() > 0)
    }

    fn pages_dropped(self: Rc<Self>, inode: InodeId) -> Pin<Box<dyn Future<Output = ()>>> {
        Box::pin(async move {
            if let Some(node) = self.nodes.find(inode) {
                node.cached_pages.wait_fresh().await;
            }
        })
    }

    fn start_drain(self: Rc<Self>, inode: InodeId) {
        self.request_drain(&self.nodes.get(inode));
    }

    fn drain_writes(self: Rc<Self>) -> Pin<Box<dyn Future<Output = ()>>> {
        Box::pin(async move { self.drain_all().await })
    }

    fn lose_changes(self: Rc<Self>, dropped: Dropped) {
        self.lose_work(dropped);
    }

    fn drop_pages(self: Rc<Self>, inode: InodeId) {
        if let Some(node) = self.nodes.find(inode).filter(|node| node.cached_pages.are_there()) {
            node.cached_pages.begin_stale();
            let dropping = self.invalidate(node.clone(), WHOLE_FILE);
            spawn_local(async move {
                let _ = dropping.await;
                node.cached_pages.end_stale().await;
            });
        }
    }
}

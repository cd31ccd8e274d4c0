//! What the kernel caches under this mount's read leases: its inodes, and the timeouts in replies.

use super::pages::FilePages;
use crate::core::permissions::{Permissions, SentPermissions};
use crate::fs::{UNCACHED, ZabFs};
use crate::fuse::Entry;
use crate::os;
use protocol::{Attr, EntryName, FileKind, InodeId};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

/// What the kernel has been told of one node.
#[derive(Clone, Copy, Default)]
pub(in crate::fs) struct Given {
    lookups: u64,
    /// A digest of the name that it was given under last; 0 if it had none.
    pub(in crate::fs) place: u64,
    pub(in crate::fs) permissions: SentPermissions,
    /// The kernel has seen this directory removed, and never uses that inode again.
    pub(in crate::fs) is_dead: bool,
    /// Rises when a restore brings such a directory back, so that the kernel makes a new inode.
    generation: u32,
}

pub(in crate::fs) fn place_digest(parent: InodeId, name: &EntryName) -> u64 {
    (parent.0 << 32) ^ u64::from(protocol::crc32c::crc32c(name.as_bytes())) | 1 << 63
}

/// What the kernel has been given.
#[derive(Default)]
pub(in crate::fs) struct Lending {
    /// The kernel gets no timeouts.
    is_off: Cell<bool>,
    /// Lookups by node that the kernel has not forgotten: as many as it has inodes. Boxed, as the tree's nodes are half empty.
    lookups: RefCell<BTreeMap<u64, Box<Given>>>,
    /// Nodes whose ACL the kernel has read since their last GETATTR. It drops its copy before a GETATTR, but not before
    /// every LOOKUP, so a LOOKUP must not extend the time in which it uses that copy.
    acl_copies: RefCell<BTreeSet<u64>>,
}

impl Lending {
    pub(in crate::fs) fn switch_off(&self) {
        self.is_off.set(true);
    }

    pub(in crate::fs) fn is_off(&self) -> bool {
        self.is_off.get()
    }

    pub(in crate::fs) fn is_known(&self, node: u64) -> bool {
        self.lookups.borrow().contains_key(&node)
    }

    pub(in crate::fs) fn given(&self, node: u64) -> Option<Given> {
        self.lookups.borrow().get(&node).map(|given| **given)
    }

    /// Changes what is known of a node that the kernel has.
    pub(in crate::fs) fn amend(&self, node: u64, change: impl FnOnce(&mut Given)) {
        self.lookups.borrow_mut().get_mut(&node).map(Box::as_mut).map(change);
    }

    /// How many nodes the kernel has.
    pub(in crate::fs) fn count(&self) -> usize {
        self.lookups.borrow().len()
    }

    /// At most `count` of them, from `first` on.
    pub(in crate::fs) fn nodes_from(&self, first: u64, count: usize) -> Vec<u64> {
        self.lookups.borrow().range(first..).take(count).map(|(node, _)| *node).collect()
    }

    pub(in crate::fs) fn note_acl_copy(&self, node: u64, has_copy: bool) {
        if has_copy {
            self.acl_copies.borrow_mut().insert(node);
        } else {
            self.acl_copies.borrow_mut().remove(&node);
        }
    }

    /// Whether the kernel has forgotten the node altogether.
    pub(in crate::fs) fn forget(&self, node: u64, lookups: u64) -> bool {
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
        // If the inode goes with another name before the kernel consumes this reply, so does what it was told meanwhile. Linux
        // before 6.13 then takes these attributes for current.
        let known = self.names.lending.given(self.node_id(attr.inode)).zip(name);
        let has_moved =
            known.is_some_and(|(given, (parent, name))| given.place != place_digest(parent, name));
        let entry = self.made(attr, name);
        if has_moved || name.is_none() {
            self.sizes().creations.note_found(entry.node);
        }
        let needs_getattr = match attr.kind {
            FileKind::Directory => self.names.moves.has_suspects(),
            _ => attr.nlink > 1 || has_moved,
        };
        if needs_getattr || self.names.lending.acl_copies.borrow().contains(&entry.node) {
            return entry;
        }
        Entry { attr_valid: self.attr_timeout(&entry.attr), ..entry }
    }

    /// The kernel is about to hear that it has removed or replaced this inode.
    pub(in crate::fs) fn note_removed(&self, inode: Option<InodeId>) {
        if let Some(inode) = inode {
            self.names.lending.amend(self.node_id(inode), |given| given.is_dead = true);
        }
    }

    /// As [`entry`](Self::entry) for a new name. Its attributes get no timeout: the kernel would take them even if they
    /// are invalidated before it consumes the reply.
    pub(in crate::fs) fn made(&self, mut attr: Attr, name: Option<(InodeId, &EntryName)>) -> Entry {
        attr.size = self.engine.files.size(attr.inode, attr.size);
        self.names.vanished.note_attr(&attr);
        let node = self.node_id(attr.inode);
        self.count_mapped_blocks(&mut attr);
        self.note_entry_size(node, &attr);
        let mut all = self.names.lending.lookups.borrow_mut();
        let given = all.entry(node).or_default();
        match given.lookups {
            0 => given.permissions = SentPermissions::new(Permissions::of(&attr)),
            _ => given.permissions.offer(Permissions::of(&attr)),
        }
        given.lookups += 1;
        if name.is_some() && std::mem::take(&mut given.is_dead) && attr.kind == FileKind::Directory {
            given.generation += 1;
        }
        let generation = given.generation.into();
        name.into_iter().for_each(|(parent, name)| given.place = place_digest(parent, name));
        drop(all);
        if let Some((parent, name)) = name {
            self.pages.usages.note_name(attr.inode, name.as_bytes());
            self.kernel.permissions.note_entry((parent, name.as_bytes()), Some(attr.inode));
            if attr.kind == FileKind::Directory && self.kernel.callers().device().is_some() {
                self.names.moves.place(attr.inode, parent, name);
            }
        }
        let entry_valid = match name.filter(|_| !self.names.lending.is_off.get()) {
            Some((parent, name)) => self.meta.lend_name(os::boottime(), parent, name, attr.inode),
            None => UNCACHED,
        };
        Entry { node, generation, attr, entry_valid, attr_valid: UNCACHED }
    }

    /// For how long the kernel may use these attributes, in a reply that follows without a wait.
    pub(in crate::fs) fn attr_timeout(&self, attr: &Attr) -> Duration {
        if self.names.lending.is_off.get() {
            return UNCACHED;
        }
        // `fstat` has to come here and wait until stale pages are dropped. The readers of a growing file must be known.
        let must_ask = |node: Rc<FilePages>| node.cached_pages.are_stale() || node.turns().is_watched();
        if self.pages.find(attr.inode).is_some_and(must_ask) || self.may_revert(attr) {
            UNCACHED
        } else {
            // The kernel drops them itself at the end of each later write.
            let is_settled = || {
                self.engine.files.is_settled(attr.inode)
                    && self.waiting.changes_to(self.node_id(attr.inode)).is_empty()
                    && self
                        .pages
                        .find(attr.inode)
                        .is_none_or(|node| node.write_backs.finished() == node.write_backs.begun())
            };
            self.meta.lend_attr(os::boottime(), attr, is_settled)
        }
    }
}

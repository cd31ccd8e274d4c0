//! What the kernel caches under [write-behind leases](crate::core::behind).
//!
//! Those cover it without the leader knowing. When one is returned, the batch names the [parts](Cache::parts_in_use) that
//! become a read lease.

use super::entry::{Entry, Link, NameLease};
use super::serve::CONSUMED_WITHIN;
use super::{Cache, Name};
use crate::core::behind::Prediction;
use protocol::lease::Parts;
use protocol::{EntryName, InodeId};
use std::time::Duration;

impl Cache {
    fn cover(&mut self, inode: InodeId) -> &mut Entry {
        self.entries.entry(inode).or_insert_with(|| {
            let entry = Box::<Entry>::default();
            self.bytes += entry.bytes();
            entry
        })
    }

    /// The kernel may cache this name.
    pub(crate) fn cover_name(
        &mut self,
        now: Duration,
        (parent, name): (InodeId, &EntryName),
        inode: InodeId,
    ) {
        let entry = self.cover(inode);
        entry.is_used = true;
        if entry.recalls == 0 && entry.name != NameLease::Held && now >= entry.name_until {
            self.edit(inode, |entry| (entry.name, entry.links) = (NameLease::Held, Vec::new()));
            self.withdrawn.remove(&inode);
        }
        self.link(inode, Link { parent, name: name.clone(), cookie: 0, found_until: 0 });
    }

    /// For how long the kernel may use the attributes.
    pub(crate) fn cover_attr(&mut self, now: Duration, inode: InodeId) -> Duration {
        if now >= self.horizon || self.changing_inodes.contains_key(&inode) {
            return Duration::ZERO;
        }
        self.cover(inode).attr_until = self.horizon + CONSUMED_WITHIN;
        self.horizon - now
    }

    /// The kernel is about to fill pages.
    pub(crate) fn cover_pages(&mut self, inode: InodeId) {
        self.cover(inode).has_pages = true;
    }

    /// The leader does not hear of this handle while the lease lasts.
    pub(crate) fn cover_handle(&mut self, inode: InodeId, handle: u64) {
        self.local_handles.insert((inode, handle));
    }

    /// Has the leader told of a handle with the next release, whether it knows that or not.
    pub(crate) fn announce(&mut self, inode: InodeId, handle: u64) {
        self.local_handles.insert((inode, handle));
        self.announcements.push(inode);
    }

    pub(crate) fn parts_in_use(&self, now: Duration, inode: InodeId) -> Parts {
        self.entries.get(&inode).map_or(Parts::NONE, |entry| entry.parts(now))
    }

    /// The inode that a name refers to, whether or not its attributes are cached.
    pub(crate) fn target(&self, now: Duration, parent: InodeId, name: &EntryName) -> Option<InodeId> {
        self.resolve(parent, name).filter(|_| now < self.horizon && !self.is_changing(parent, name))
    }

    /// Follows a deferred change. Returns the inodes whose attributes the kernel has to drop.
    pub(crate) fn predict(&mut self, now: Duration, prediction: &Prediction) -> Vec<InodeId> {
        for (inode, parts) in &prediction.inodes {
            let hidden = self.predicted.entry(*inode).or_default();
            *hidden = *hidden | *parts;
            self.edit(*inode, |entry| entry.body = None);
        }
        let lent = self.take_lent(prediction.inodes.iter().map(|(inode, _)| *inode));
        for ((parent, name), inode) in prediction.names.iter().map(|(name, inode): &(Name, _)| (name, inode))
        {
            self.unlink(*parent, name);
            inode.iter().for_each(|inode| self.cover_name(now, (*parent, name), *inode));
        }
        prediction.removed.into_iter().for_each(|inode| self.release(inode));
        lent
    }

    /// An inode's deferred changes are committed, by a batch whose answer has this number.
    pub(crate) fn settle(&mut self, inode: InodeId, number: u64) {
        self.predicted.remove(&inode);
        self.series.revoke(inode, number);
    }

    /// Whether an answer with this number may describe the inode before a change that the session knows of.
    pub(crate) fn is_overtaken(&self, inode: InodeId, number: u64) -> bool {
        self.series.is_overtaken(inode, number)
    }
}

//! Taking in what the leader grants, and following the session's own changes.

use super::entry::{Body, Entry, Link, NameLease};
use super::listing::Listing;
use super::{Cache, Name, Targets};
use protocol::lease::{Fetch, Fetched, Item, Parts, Recall, Stamp, Update};
use protocol::{EntryName, FileKind, InodeId};
use std::collections::BTreeMap;
use std::time::Duration;

pub(in crate::core) fn count_down<K: Ord>(counts: &mut BTreeMap<K, u32>, key: &K) {
    match counts.get_mut(key) {
        Some(count) if *count > 1 => *count -= 1,
        _ => drop(counts.remove(key)),
    }
}

impl Cache {
    /// Takes the leases in the answer to `fetch`. Views are moved out of a page of entries.
    pub(crate) fn accept(&mut self, now: Duration, fetch: &Fetch, fetched: &mut Fetched) {
        let Fetched { stamp, directory, items, end, .. } = fetched;
        self.evict(now, items.len() + 1);
        let parent = match fetch {
            Fetch::Entry { parent, .. } | Fetch::Entries { parent, .. } => Some(*parent),
            _ => None,
        };
        for item in items.iter_mut() {
            let is_accepted = self.accept_item(now, *stamp, item);
            if let (true, Some(parent), Some((name, cookie))) = (is_accepted, parent, &item.entry)
                && item.parts.has(Parts::NAME)
            {
                self.link(
                    item.attr.inode,
                    Link { parent, name: name.clone(), cookie: *cookie, found_until: 0 },
                );
            }
            if is_accepted
                && item.parts.has(Parts::BODY)
                && item.view.is_some()
                && self.bytes < self.bytes_max
            {
                let view = if parent.is_some() { item.view.take() } else { item.view.clone() };
                self.edit(item.attr.inode, |entry| entry.body.as_mut().map(|body| body.view = view));
            }
        }
        let Some(directory) = directory else { return };
        if !self.accept_item(now, *stamp, directory)
            || !directory.parts.has(Parts::BODY)
            || self.bytes >= self.bytes_max
        {
            return;
        }
        self.edit_listing(directory.attr.inode, |listing| match fetch {
            Fetch::Entry { name, .. } => listing.set(name, None),
            Fetch::Entries { cookie, .. } => {
                let page = items.iter().filter_map(|item| {
                    item.entry
                        .as_ref()
                        .map(|(name, cookie)| (name, (item.attr.inode, item.attr.kind, *cookie)))
                });
                listing.add_page(*cookie, page, *end);
            }
            _ => {}
        });
    }

    fn edit_listing(&mut self, directory: InodeId, change: impl FnOnce(&mut Listing)) {
        self.edit(directory, |entry| {
            entry.body.as_mut().map(|body| change(body.listing.get_or_insert_default()))
        });
    }

    /// Whether the grant counts. One that does not is released, unless other parts of the lease are in use.
    fn accept_item(&mut self, now: Duration, stamp: Stamp, item: &Item) -> bool {
        let inode = item.attr.inode;
        if item.parts == Parts::NONE {
            return false;
        }
        self.series.has_leased |= item.parts.has(Parts::BODY);
        let hidden = self.predicted.get(&inode).copied().unwrap_or_default();
        let is_overtaken = self.series.is_overtaken(inode, stamp.number) || hidden.has(Parts::NAME);
        let is_full = self.bytes >= self.bytes_max && !item.parts.has(Parts::PAGES);
        if !self.entries.contains_key(&inode) {
            if is_overtaken || is_full {
                self.series.revoke(inode, stamp.number + 1);
                self.releases.push(Recall { inode, parts: Parts::ALL, number: stamp.number });
                return false;
            }
            let entry = Box::<Entry>::default();
            self.bytes += entry.bytes();
            self.entries.insert(inode, entry);
        }
        self.tenures += 1;
        let tenure = self.tenures;
        let is_accepted = self.edit(inode, |entry| {
            let is_newest = stamp.number >= entry.number;
            entry.number = entry.number.max(stamp.number);
            if is_overtaken || entry.recalls > 0 {
                return false;
            }
            entry.has_pages |= item.parts.has(Parts::PAGES);
            if item.parts.has(Parts::NAME) && (entry.name == NameLease::None || now >= entry.name_until) {
                if entry.name == NameLease::Withdrawn {
                    entry.links.clear();
                }
                entry.name = NameLease::Held;
            }
            if (item.parts - hidden).has(Parts::BODY) && (is_newest || entry.body.is_none()) {
                entry.body = Some(renewed(entry.body.take(), item, stamp, tenure));
            }
            // An older grant may describe the inode before a change of this session whose answer is on its way.
            is_newest || entry.body.as_ref().is_none_or(|body| body.attr == item.attr)
        });
        if self.entries.get(&inode).is_some_and(|entry| entry.name == NameLease::Held) {
            self.withdrawn.remove(&inode);
        }
        is_accepted == Some(true)
    }

    /// Notes a name of `inode` that the kernel may come to know.
    pub(super) fn link(&mut self, inode: InodeId, link: Link) {
        let Some(state) =
            self.entries.get(&inode).map(|entry| entry.name).filter(|name| *name != NameLease::None)
        else {
            return;
        };
        if self.resolve(link.parent, &link.name) == Some(inode) {
            return;
        }
        if state == NameLease::Held {
            self.unlink(link.parent, &link.name);
            self.names.entry(link.parent).or_default().insert(link.name.clone(), inode);
        }
        self.edit(inode, |entry| {
            entry.links.retain(|other| (other.parent, &other.name) != (link.parent, &link.name));
            entry.links.reserve_exact(1);
            entry.links.push(link);
        });
    }

    pub(super) fn unlink(&mut self, parent: InodeId, name: &EntryName) {
        let Some(names) = self.names.get_mut(&parent) else { return };
        let Some(inode) = names.remove(name) else { return };
        if names.is_empty() {
            self.names.remove(&parent);
        }
        self.edit(inode, |entry| entry.links.retain(|link| (link.parent, &link.name) != (parent, name)));
    }

    /// A change is about to be sent. Returns the inodes whose attributes the kernel has to drop first.
    pub(crate) fn begin_change(&mut self, targets: &mut Targets) -> Vec<InodeId> {
        for (parent, name) in &targets.names {
            *self.changing_names.entry((*parent, name.clone())).or_default() += 1;
            let withdrawn = || self.withdrawn_at(*parent, name);
            if let Some(inode) = self.resolve(*parent, name).or_else(withdrawn) {
                targets.inodes.push(inode);
                // The leader does not recall a session's own name lease before it destroys the file.
                self.announcements.push(inode);
            }
        }
        for inode in &targets.inodes {
            *self.changing_inodes.entry(*inode).or_default() += 1;
        }
        self.take_lent(targets.inodes.iter().copied())
    }

    /// An inode that may be open under this name although the name is no longer served.
    fn withdrawn_at(&self, parent: InodeId, name: &EntryName) -> Option<InodeId> {
        self.withdrawn.iter().copied().find(|inode| {
            let links = self.entries.get(inode).into_iter().flat_map(|entry| &entry.links);
            links.into_iter().any(|link| (link.parent, &link.name) == (parent, name))
        })
    }

    pub(super) fn take_lent(&mut self, inodes: impl Iterator<Item = InodeId>) -> Vec<InodeId> {
        let take = |inode: &InodeId| {
            self.entries
                .get_mut(inode)
                .is_some_and(|entry| std::mem::take(&mut entry.attr_until) != Duration::ZERO)
        };
        inodes.filter(take).collect()
    }

    /// The change has its final answer, and `follow` or `doubt` was called if it took effect.
    pub(crate) fn end_change(&mut self, targets: &Targets) {
        targets.inodes.iter().for_each(|inode| count_down(&mut self.changing_inodes, inode));
        targets.names.iter().for_each(|name| count_down(&mut self.changing_names, name));
    }

    /// Follows a change of this session. Returns the inodes whose attributes the kernel has to drop.
    pub(crate) fn follow(&mut self, now: Duration, targets: &Targets, update: &Update) -> Vec<InodeId> {
        let mut lent = self.update(now, update);
        // A rename onto another link of the same file changes nothing, yet the kernel moves its entry.
        if update.entries.is_empty() && !targets.names.is_empty() {
            lent.extend(self.doubt(targets));
        }
        lent
    }

    pub(super) fn update(&mut self, now: Duration, update: &Update) -> Vec<InodeId> {
        let Update { stamp, items, removed, entries, .. } = update;
        let changed = || items.iter().map(|item| item.attr.inode).chain(removed.iter().copied());
        let lent = self.take_lent(changed());
        self.evict(now, 1);
        changed().for_each(|inode| self.series.revoke(inode, stamp.number));
        for item in items {
            self.update_item(now, *stamp, item);
        }
        for (parent, name, _) in entries {
            self.unlink(*parent, name);
        }
        for (parent, name, target) in entries {
            if self.entries.get(parent).is_some_and(|entry| entry.number == stamp.number) {
                self.edit_listing(*parent, |listing| listing.set(name, *target));
            }
            if let Some((inode, _, cookie)) = target {
                // The kernel moves a renamed entry with its timeout.
                self.link(
                    *inode,
                    Link { parent: *parent, name: name.clone(), cookie: *cookie, found_until: 0 },
                );
                self.withdraw_if_overtaken(*inode, stamp.number);
            }
        }
        removed.iter().for_each(|inode| self.remove(*inode));
        lent
    }

    /// A later grant or recall has come before the update with this number, so its names may be outdated.
    fn withdraw_if_overtaken(&mut self, inode: InodeId, number: u64) {
        if self.series.is_overtaken(inode, number) {
            self.withdraw(inode);
        }
    }

    fn update_item(&mut self, now: Duration, stamp: Stamp, item: &Item) {
        let inode = item.attr.inode;
        let is_new = !self.entries.contains_key(&inode);
        self.tenures += 1;
        let tenure = self.tenures;
        let is_current = item.parts.has(Parts::BODY) && !self.series.is_overtaken(inode, stamp.number);
        self.edit(inode, |entry| match &mut entry.body {
            Some(body) if is_current && entry.number <= stamp.number && entry.recalls == 0 => {
                body.tenure = tenure
            }
            body => *body = None,
        });
        let is_newest = self.entries.get(&inode).is_none_or(|entry| entry.number <= stamp.number);
        let is_created = is_new && item.parts.has(Parts::NAME);
        if is_newest
            && self.accept_item(now, stamp, item)
            && is_created
            && item.attr.kind == FileKind::Directory
        {
            self.edit_listing(inode, |listing| *listing = Listing::empty());
        }
    }

    /// A change took effect and the leader did not say how. Returns the inodes whose attributes the kernel has to drop.
    pub(crate) fn doubt(&mut self, targets: &Targets) -> Vec<InodeId> {
        let named =
            |(parent, name): &Name| self.resolve(*parent, name).or_else(|| self.withdrawn_at(*parent, name));
        let moved: Vec<_> = targets.names.iter().filter_map(named).collect();
        for inode in moved {
            self.withdraw(inode);
            for (parent, name) in &targets.names {
                self.link(inode, Link { parent: *parent, name: name.clone(), cookie: 0, found_until: 0 });
            }
        }
        // Only a change of names reaches inodes that it does not name.
        let inodes: Vec<_> = if targets.names.is_empty() {
            targets.inodes.clone()
        } else {
            self.entries.keys().copied().collect()
        };
        for inode in &inodes {
            self.edit(*inode, |entry| entry.body = None);
        }
        self.take_lent(inodes.into_iter())
    }

    /// The session has a write lease on the file from now on, or none.
    pub(crate) fn set_written(&mut self, inode: InodeId, is_written: bool) {
        if is_written {
            self.written.insert(inode);
        } else {
            self.written.remove(&inode);
        }
    }
}

/// The body after a grant. What the grant does not contradict stays.
fn renewed(before: Option<Body>, item: &Item, stamp: Stamp, tenure: u64) -> Body {
    let Item { attr, data_revision, parent, lacks_xattrs, .. } = *item;
    let map_epoch = stamp.map_epoch;
    let fresh = Body {
        attr,
        data_revision,
        parent,
        map_epoch,
        tenure,
        since: tenure as u32,
        view: None,
        lacks_xattrs,
        xattrs: None,
        listing: None,
    };
    let Some(before) = before else { return fresh };
    let mut view = before.view.filter(|view| view.data_revision == data_revision);
    view.iter_mut().for_each(|view| view.attr = attr);
    Body {
        view,
        tenure: before.tenure,
        since: before.since,
        xattrs: before.xattrs.filter(|_| before.attr == attr),
        listing: before.listing,
        ..fresh
    }
}

//! Answers from the cache, and the timeouts under which the kernel may keep them.

use super::Cache;
use super::entry::{Body, Entry, NameLease};
use protocol::lease::Target;
use protocol::{Attr, EntryName, FileKind, FileView, InodeId, MapEpoch};
use std::time::Duration;

/// A timeout starts when the kernel consumes the reply. Only a starved caller takes longer than this.
pub(super) const CONSUMED_WITHIN: Duration = Duration::from_millis(100);
/// Most inodes in an [ancestry](Cache::ancestry).
const ANCESTRY_MAX: usize = 64;

/// A directory entry, with its attributes if they are at hand.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Listed {
    pub(crate) name: EntryName,
    pub(crate) target: Target,
    pub(crate) attr: Option<Attr>,
}

impl Cache {
    pub(super) fn body(&self, now: Duration, inode: InodeId) -> Option<&Body> {
        let is_current = now < self.horizon && !self.changing_inodes.contains_key(&inode);
        self.entries.get(&inode).filter(|_| is_current)?.body.as_ref()
    }

    fn touch(&mut self, inode: InodeId) {
        if let Some(entry) = self.entries.get_mut(&inode) {
            entry.is_used = true;
        }
    }

    pub(super) fn is_changing(&self, parent: InodeId, name: &EntryName) -> bool {
        !self.changing_names.is_empty() && self.changing_names.contains_key(&(parent, name.clone()))
    }

    /// Attributes, and of a directory its parent.
    pub(crate) fn attr(&mut self, now: Duration, inode: InodeId) -> Option<(Attr, InodeId)> {
        self.touch(inode);
        self.body(now, inode).map(|body| (body.attr, body.parent))
    }

    /// What a name refers to: `Some(None)` if it is absent.
    pub(crate) fn lookup(
        &mut self,
        now: Duration,
        parent: InodeId,
        name: &EntryName,
    ) -> Option<Option<Attr>> {
        if self.is_changing(parent, name) {
            return None;
        }
        match self.resolve(parent, name) {
            Some(inode) => self.attr(now, inode).map(|(attr, _)| Some(attr)),
            None => self.body(now, parent)?.listing.as_ref()?.is_absent(name).then_some(None),
        }
    }

    /// At most `limit` entries after `cookie`; none at the end.
    pub(crate) fn list(
        &mut self,
        now: Duration,
        parent: InodeId,
        cookie: u64,
        limit: usize,
    ) -> Option<Vec<Listed>> {
        self.touch(parent);
        let entries = self.body(now, parent)?.listing.as_ref()?.after(cookie)?;
        let listed = |(name, target): (&EntryName, Target)| Listed {
            name: name.clone(),
            target,
            attr: self.body(now, target.0).map(|body| body.attr),
        };
        Some(entries.take(limit).map(listed).collect())
    }

    /// The `data_revision` that a file has now.
    pub(crate) fn data_revision(&self, now: Duration, inode: InodeId) -> Option<u64> {
        self.body(now, inode).map(|body| body.data_revision)
    }

    /// A file's view unless its revision is `known`, and a map epoch that no write to it was acknowledged after.
    pub(crate) fn view(
        &self,
        now: Duration,
        inode: InodeId,
        known: u64,
    ) -> Option<(Option<FileView>, MapEpoch)> {
        let body = self.body(now, inode).filter(|_| !self.written.contains(&inode))?;
        let view = if known != 0 && known == body.data_revision {
            None
        } else {
            Some(body.view.as_deref()?.clone())
        };
        Some((view, body.map_epoch))
    }

    /// Equal numbers before and after something was read from the inode mean that it is still current.
    pub(crate) fn tenure(&self, now: Duration, inode: InodeId) -> Option<u64> {
        self.body(now, inode).filter(|_| !self.written.contains(&inode)).map(|body| body.tenure)
    }

    /// Equal numbers, each taken before the horizon, mean that no other session has changed the inode in between.
    pub(crate) fn leased_since(&self, inode: InodeId) -> Option<u64> {
        self.entries.get(&inode)?.body.as_ref().map(|body| body.since.into())
    }

    /// The tenures of an inode and of every directory above it. Equal lists mean that none was changed or moved in between.
    pub(crate) fn ancestry(&self, now: Duration, mut inode: InodeId) -> Option<Vec<u64>> {
        let mut tenures = Vec::new();
        while tenures.len() < ANCESTRY_MAX {
            let body = self.body(now, inode)?;
            tenures.push(body.tenure);
            inode = match body.attr.kind {
                _ if inode == InodeId::ROOT => return Some(tenures),
                FileKind::Directory => body.parent,
                _ => self.place(inode).filter(|_| body.attr.nlink == 1)?.0,
            };
        }
        None
    }

    pub(crate) fn lacks_xattrs(&self, now: Duration, inode: InodeId) -> bool {
        self.body(now, inode).is_some_and(|body| body.lacks_xattrs)
    }

    /// Whether the entries that follow `cookie` would be kept.
    pub(crate) fn can_list_after(&self, now: Duration, parent: InodeId, cookie: u64) -> bool {
        self.body(now, parent).is_some_and(|body| {
            body.listing.as_ref().map_or(cookie == 0, |listing| listing.continues_at(cookie))
        })
    }

    /// Whether the leader has granted any lease that ends by the clock.
    pub(crate) fn has_leased(&self) -> bool {
        self.series.has_leased
    }

    /// Directory and cookie of one of the inode's names.
    pub(crate) fn place(&self, inode: InodeId) -> Option<(InodeId, u64)> {
        self.entries.get(&inode)?.links.first().map(|link| (link.parent, link.cookie))
    }

    /// Opens a file without the leader, whom its name lease keeps from destroying it.
    pub(crate) fn open(&mut self, now: Duration, inode: InodeId, handle: u64) -> Option<FileView> {
        let entry =
            self.entries.get(&inode).filter(|entry| entry.name == NameLease::Held && self.is_confirmed())?;
        entry.links.iter().find(|link| !self.is_changing(link.parent, &link.name))?;
        let view = self.body(now, inode)?.view.as_deref()?.clone();
        self.touch(inode);
        self.local_handles.insert((inode, handle));
        Some(view)
    }

    /// Whether the leader never heard of the handle.
    pub(crate) fn close(&mut self, inode: InodeId, handle: u64) -> bool {
        self.local_handles.remove(&(inode, handle))
    }

    /// The kernel is about to fill pages. `false` if no lease would tell when they become stale.
    pub(crate) fn use_pages(&mut self, inode: InodeId) -> bool {
        self.entries.get_mut(&inode).is_some_and(|entry| {
            entry.has_pages |= entry.body.is_some();
            entry.has_pages
        })
    }

    /// Whether a recall would have come if another session had changed what the kernel has of the file.
    pub(crate) fn has_current_pages(&self, now: Duration, inode: InodeId) -> bool {
        let is_leased = |entry: &Entry| entry.has_pages && entry.recalls == 0;
        self.has_leased()
            && now < self.horizon
            && self.entries.get(&inode).is_some_and(|entry| is_leased(entry))
    }

    /// Nobody has the file open, so nobody would drop its pages. The next open does, unless it may [keep](Self::keep_pages) them.
    pub(crate) fn forget_pages(&mut self, inode: InodeId) {
        if let Some(entry) = self.entries.get_mut(&inode)
            && std::mem::take(&mut entry.has_pages)
        {
            entry.kept_pages = entry.body.as_ref().and_then(|body| body.tenure.try_into().ok());
        }
    }

    /// At an open for reading: whether the pages that the kernel has are current. `None` if the file has no lease, so
    /// that pages would cost recalls.
    pub(crate) fn keep_pages(&mut self, now: Duration, inode: InodeId) -> Option<bool> {
        let tenure = self.tenure(now, inode);
        let entry = self.entries.get_mut(&inode).filter(|entry| entry.body.is_some())?;
        entry.has_pages |= tenure.is_some() && entry.kept_pages.take().map(u64::from) == tenure;
        Some(entry.has_pages && tenure.is_some())
    }

    /// Whether this session has a write lease, under which mtime changes without a word to this cache.
    pub(crate) fn is_written(&self, inode: InodeId) -> bool {
        self.written.contains(&inode)
    }

    /// For how long the kernel may use these attributes.
    pub(crate) fn lend_attr(&mut self, now: Duration, attr: &Attr) -> Duration {
        let inode = attr.inode;
        if self.body(now, inode).is_none_or(|body| body.attr != *attr) {
            return Duration::ZERO;
        }
        let until = self.horizon + CONSUMED_WITHIN;
        self.entries.entry(inode).and_modify(|entry| entry.attr_until = until);
        self.horizon - now
    }

    pub(crate) fn until_horizon(&self, now: Duration) -> Duration {
        self.horizon.saturating_sub(now)
    }

    /// The attributes could not be dropped, as they are still on their way to the kernel. Returns when they time out.
    pub(crate) fn keep_lent(&mut self, inode: InodeId) -> Duration {
        let until = self.horizon + CONSUMED_WITHIN;
        self.entries.entry(inode).and_modify(|entry| entry.attr_until = entry.attr_until.max(until));
        until
    }

    /// A lookup is answered with this name. `false` if no lease would tell when it ends.
    pub(crate) fn rely_on_name(
        &mut self,
        now: Duration,
        parent: InodeId,
        name: &EntryName,
        inode: InodeId,
    ) -> bool {
        let is_leased = self.target(now, parent, name) == Some(inode);
        let mut links = self.entries.get_mut(&inode).into_iter().flat_map(|entry| &mut entry.links);
        let link = links.find(|link| is_leased && (link.parent, &link.name) == (parent, name));
        link.map(|link| link.found_until = self.horizon.as_secs() + 1).is_some()
    }

    /// For how long the kernel may resolve this name by itself.
    pub(crate) fn lend_name(
        &mut self,
        now: Duration,
        parent: InodeId,
        name: &EntryName,
        inode: InodeId,
    ) -> Duration {
        let is_shared = self.shared.get(&parent).is_some_and(|until| now < *until);
        if now >= self.horizon
            || is_shared
            || self.is_changing(parent, name)
            || self.resolve(parent, name) != Some(inode)
        {
            return Duration::ZERO;
        }
        let until = self.horizon + CONSUMED_WITHIN;
        self.entries.entry(inode).and_modify(|entry| entry.name_until = until);
        self.horizon - now
    }
}

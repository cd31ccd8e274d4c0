//! Reads that the cache answers if it can, and that take leases otherwise.

use super::{CacheKind, MetaClient, MetaFailure, Protection};
use crate::backoff::Backoff;
use crate::core::behind::Found;
use crate::core::blocks::Cover;
use crate::core::cache::Listed;
use crate::core::prefetch::{Page, Wanted};
use crate::os;
use protocol::call::{Reply, Request};
use protocol::lease::{Fetch, Fetched, Item, Parts};
use protocol::meta::DirEntry;
use protocol::{Attr, EntryName, Errno, FileView, InodeId, MapEpoch};

/// Entries that are fetched at once of a directory whose listing can be cached.
const LISTING_PAGE: u32 = 1024;

fn only(fetched: Fetched) -> Result<Item, MetaFailure> {
    fetched.items.into_iter().next().ok_or(MetaFailure::Unexpected("a fetch"))
}

impl MetaClient {
    /// The answer shows the session's deferred changes. Only in a page of entries may attributes lack some, without a lease.
    async fn fetch(&self, subject: InodeId, fetch: Fetch) -> Result<Fetched, MetaFailure> {
        self.counts.miss(&fetch);
        // A lookup has waited for what it needs.
        let mut batch =
            if let Fetch::Entry { .. } = fetch { 0 } else { self.behind.get().last_batch(subject) };
        loop {
            // A lost session is reported where changes are synced, and reading goes on.
            let _ = self.commit_batch(batch).await;
            let forgotten = self.behind.get().forgotten();
            let (attachment, reply) = self.call(Request::Fetch(fetch.clone()), subject).await?;
            let Reply::Fetched(mut fetched) = reply else { return Err(MetaFailure::Unexpected("a fetch")) };
            self.note_fence(fetched.stamp.fence);
            let is_current =
                self.attachment.borrow().as_ref().is_some_and(|current| current.number == attachment);
            let found = fetched
                .items
                .first()
                .map(|item| item.attr.inode)
                .filter(|_| matches!(fetch, Fetch::Entry { .. }));
            // The copy that knew better may have gone since the leader answered.
            let is_outdated = self.behind.get().forgotten() != forgotten
                && found.is_some_and(|inode| {
                    !is_current || self.cache.borrow().is_overtaken(inode, fetched.stamp.number)
                });
            // The leases of an earlier attachment that were not reasserted are void.
            if is_current {
                self.cache.borrow_mut().accept(os::boottime(), &fetch, &mut fetched);
                self.send_releases();
            }
            let copy = |inode| self.copies().and_then(|copies| copies.attr(inode));
            for item in &mut fetched.items {
                item.attr = copy(item.attr.inode).map_or(item.attr, |(attr, _)| attr);
            }
            batch = found
                .filter(|inode| copy(*inode).is_none())
                .map_or(0, |inode| self.behind.get().last_batch(inode));
            if batch == 0 && !is_outdated {
                return Ok(fetched);
            }
        }
    }

    /// Attributes of an inode.
    pub async fn attr(&self, inode: InodeId) -> Result<Attr, MetaFailure> {
        Ok(self.attr_and_parent(inode).await?.0)
    }

    /// Attributes of an inode, and the parent that it has if it is a directory.
    pub(crate) async fn attr_and_parent(&self, inode: InodeId) -> Result<(Attr, InodeId), MetaFailure> {
        let copy = self.copies().and_then(|copies| copies.attr(inode));
        if let Some(cached) = copy.or_else(|| self.cache.borrow_mut().attr(os::boottime(), inode)) {
            self.counts.hit(CacheKind::Attributes);
            return Ok(cached);
        }
        let item = only(self.fetch(inode, Fetch::Attributes(inode)).await?)?;
        Ok((item.attr, item.parent))
    }

    /// What a directory has under a name, or ENOENT.
    pub async fn lookup(&self, parent: InodeId, name: EntryName) -> Result<Attr, MetaFailure> {
        if !self.writes_behind() {
            return self.lookup_committed(parent, name).await;
        }
        let (now, found) = (os::boottime(), self.copies().map(|copies| copies.lookup(parent, &name)));
        if matches!(found, Some(Found::Absent | Found::Present(..))) {
            self.counts.hit(CacheKind::Name);
        }
        let batch = match found {
            Some(Found::Absent) => return Err(Errno::ENOENT.into()),
            Some(Found::Present(attr, covers_name)) => {
                if covers_name {
                    self.cache.borrow_mut().cover_name(now, (parent, &name), attr.inode);
                }
                return Ok(attr);
            }
            Some(Found::After(batch)) => batch,
            None => self.behind.get().newest_batch(),
        };
        let _ = self.commit_batch(batch).await;
        let tenure = self.behind.get().tenure(parent);
        let target = self.cache.borrow().target(os::boottime(), parent, &name);
        let found = match target.and_then(|inode| self.copies()?.attr(inode)) {
            Some((attr, _)) => {
                self.counts.hit(CacheKind::Name);
                Ok(attr)
            }
            None => self.lookup_committed(parent, name.clone()).await,
        };
        if let (Some(tenure), Ok(_) | Err(MetaFailure::Errno(Errno::ENOENT))) = (tenure, &found) {
            let inode = found.as_ref().ok().map(|attr| attr.inode);
            self.behind.change(|core| core.note_entry(tenure, (parent, &name), inode));
        }
        found
    }

    /// For a name that no uncommitted change affects.
    async fn lookup_committed(&self, parent: InodeId, name: EntryName) -> Result<Attr, MetaFailure> {
        let cached = || self.cache.borrow_mut().lookup(os::boottime(), parent, &name);
        let mut found = cached();
        if found.is_some() {
            self.counts.hit(CacheKind::Name);
            self.prefetch.borrow_mut().hit(parent, Wanted::Attributes);
        } else if self.prefetch(parent, Wanted::Attributes).await {
            found = cached();
        }
        if found.is_none() {
            let fetched = self.fetch(parent, Fetch::Entry { parent, name }).await?;
            let item = fetched.items.first();
            if let Some((_, cookie)) = item.and_then(|item| item.entry.as_ref()) {
                self.note_found(parent, Wanted::Attributes, *cookie);
            }
            found = Some(item.map(|item| item.attr));
        }
        found.flatten().ok_or(MetaFailure::Errno(Errno::ENOENT))
    }

    fn note_found(&self, directory: InodeId, wanted: Wanted, cookie: u64) {
        if let Some((attr, _)) = self.cache.borrow_mut().attr(os::boottime(), directory) {
            self.prefetch.borrow_mut().found(directory, wanted, cookie, attr.size);
        }
    }

    /// After a miss in a directory that nobody else is changing: whether a page of its entries was fetched.
    async fn prefetch(&self, parent: InodeId, wanted: Wanted) -> bool {
        let now = os::boottime();
        let is_leased = self.cache.borrow().data_revision(now, parent).is_some();
        let page = is_leased.then(|| self.prefetch.borrow_mut().miss(now, parent, wanted)).flatten();
        let Some(Page { cookie, limit }) = page else { return false };
        let fetch = Fetch::Entries { parent, cookie, limit, views: wanted == Wanted::Views };
        // The request that follows meets the same error.
        let fetched = self.fetch(parent, fetch).await.unwrap_or_default();
        let leased = fetched.items.iter().filter(|item| item.parts.has(Parts::BODY)).count();
        let last = fetched.items.last().and_then(|item| item.entry.as_ref()).map(|(_, cookie)| *cookie);
        let next = last.filter(|_| !fetched.end && 2 * leased >= fetched.items.len());
        self.prefetch.borrow_mut().fetched(parent, wanted, next);
        true
    }

    /// Entries of a directory behind `cookie`, and whether nothing follows.
    pub async fn list(
        &self,
        inode: InodeId,
        cookie: u64,
        limit: u32,
    ) -> Result<(Vec<DirEntry>, bool), MetaFailure> {
        let fetched =
            self.fetch(inode, Fetch::Entries { parent: inode, cookie, limit, views: false }).await?;
        let entry = |item: Item| item.entry.map(|(name, cookie)| DirEntry { name, cookie, attr: item.attr });
        Ok((fetched.items.into_iter().filter_map(entry).collect(), fetched.end))
    }

    /// As [`list`](Self::list), from the cache if it has them: then some may lack attributes. Empty at the end.
    pub(crate) async fn page(
        &self,
        inode: InodeId,
        cookie: u64,
        limit: u32,
    ) -> Result<Vec<Listed>, MetaFailure> {
        let now = os::boottime();
        if let Some(page) = self.cache.borrow_mut().list(now, inode, cookie, limit as usize) {
            self.counts.hit(CacheKind::Listing);
            return Ok(page);
        }
        let is_leased = self.cache.borrow().can_list_after(now, inode, cookie);
        let (entries, _) = self.list(inode, cookie, if is_leased { LISTING_PAGE } else { limit }).await?;
        let listed = |DirEntry { name, cookie, attr }| Listed {
            name,
            target: (attr.inode, attr.kind, cookie),
            attr: Some(attr),
        };
        Ok(entries.into_iter().take(limit as usize).map(listed).collect())
    }

    /// The view of a file if it has another number than `known`, and a map epoch that covers every write to it so far.
    pub async fn confirm(
        &self,
        inode: InodeId,
        known: u64,
    ) -> Result<(Option<FileView>, MapEpoch), MetaFailure> {
        if let Some(cached) = self.cache.borrow().view(os::boottime(), inode, known) {
            self.counts.hit(CacheKind::Layout);
            return Ok(cached);
        }
        let fetched = self.fetch(inode, Fetch::View { inode, known, pages: false }).await?;
        let map_epoch = fetched.stamp.map_epoch;
        let view = only(fetched)?.view.filter(|view| known == 0 || view.data_revision != known);
        Ok((view.map(|view| *view), map_epoch))
    }

    /// Whether nobody else changes a file now, of which the view with this number is known.
    pub(crate) fn is_view_leased(&self, inode: InodeId, data_revision: u64) -> bool {
        self.cache.borrow().data_revision(os::boottime(), inode) == Some(data_revision)
    }

    /// Equal numbers before and after something was read from a file mean that it is still current.
    pub(crate) fn tenure(&self, inode: InodeId) -> Option<u64> {
        self.cache.borrow().tenure(os::boottime(), inode)
    }

    /// The read and write-behind leases on a file. `None` if the session may have lost any lease unnoticed.
    pub(crate) fn cover(&self, inode: InodeId) -> Option<Cover> {
        let cache = self.cache.borrow();
        (cache.has_leased() && os::boottime() < cache.horizon() && self.is_session_valid()).then(|| Cover {
            read: cache.leased_since(inode),
            write_behind: self.behind.get().tenure(inode),
            ..Cover::default()
        })
    }

    /// The kernel gets pages of the file. Returns whether a lease will tell when they become stale.
    pub(crate) fn use_pages(&self, inode: InodeId) -> bool {
        if self.copies().is_some_and(|copies| copies.attr(inode).is_some()) {
            self.cache.borrow_mut().cover_pages(inode);
        }
        self.cache.borrow_mut().use_pages(inode)
    }

    /// Takes a lease that tells when the pages which the kernel is about to fill become stale. That is needless once
    /// `is_dropped` says that an invalidation waits for them. `false` if it gets none.
    pub(crate) async fn lease_pages(
        &self,
        inode: InodeId,
        known: u64,
        is_dropped: impl Fn() -> bool,
    ) -> Result<bool, MetaFailure> {
        let mut backoff = Backoff::short();
        for attempt in 0.. {
            if self.use_pages(inode) || is_dropped() {
                break;
            }
            if attempt > 1 {
                backoff.wait().await;
            }
            let (progress, attachment) = (self.progress.notified(), self.attachments());
            if !self.cache.borrow().is_confirmed() {
                progress.await;
                continue;
            }
            let granted = only(self.fetch(inode, Fetch::View { inode, known, pages: true }).await?)?.parts;
            // A recall is on its way, or the session has as many leases as it can.
            if !granted.has(Parts::PAGES)
                && self.attachments() == attachment
                && self.attachment.borrow().is_some()
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Nobody has the file open.
    pub(crate) fn forget_pages(&self, inode: InodeId) {
        self.cache.borrow_mut().forget_pages(inode);
    }

    /// At an open for reading: `None` if the file should bypass the page cache, otherwise whether its pages are current.
    pub(crate) fn keep_pages(&self, inode: InodeId) -> Option<bool> {
        let is_leased = self.copies().is_some_and(|copies| copies.attr(inode).is_some());
        self.cache.borrow_mut().keep_pages(os::boottime(), inode).or(is_leased.then_some(false))
    }

    /// Whether a lease says that no other session has changed the file since the kernel's pages were filled under it.
    pub(crate) fn has_current_pages(&self, inode: InodeId) -> bool {
        self.cache.borrow().has_current_pages(os::boottime(), inode)
    }

    /// Opens a handle; its number must never have been used in this session.
    pub async fn open_file(&self, inode: InodeId, handle: u64) -> Result<FileView, MetaFailure> {
        match self.open_cached(inode, handle) {
            Some(view) => Ok(view),
            None => Ok(self.open_at_leader(inode, handle).await?.0),
        }
    }

    pub(super) async fn open_at_leader(
        &self,
        inode: InodeId,
        handle: u64,
    ) -> Result<(FileView, Protection), MetaFailure> {
        self.state.borrow_mut().handles.insert(handle, inode);
        let opened = self.fetch(inode, Fetch::Open { inode, handle }).await.and_then(only);
        let split = |Item { view, flags, is_running, .. }| {
            Ok((*view.ok_or(MetaFailure::Unexpected("an open"))?, Protection { flags, is_running }))
        };
        match opened.and_then(split) {
            Ok(opened) => {
                // Again: a session lost meanwhile took its handles with it, and this one is of the next.
                self.state.borrow_mut().handles.insert(handle, inode);
                Ok(opened)
            }
            Err(failure) => {
                self.state.borrow_mut().handles.remove(&handle);
                Err(failure)
            }
        }
    }

    /// As [`open_file`](Self::open_file) for a reader, which may be about to read the file's siblings too.
    pub(crate) async fn open_to_read(&self, inode: InodeId, handle: u64) -> Result<FileView, MetaFailure> {
        let place = self.cache.borrow().place(inode);
        let Some((parent, cookie)) = place else { return self.open_file(inode, handle).await };
        if let Some(view) = self.open_cached(inode, handle) {
            self.prefetch.borrow_mut().hit(parent, Wanted::Views);
            return Ok(view);
        }
        self.note_found(parent, Wanted::Views, cookie.saturating_sub(1));
        self.prefetch(parent, Wanted::Views).await;
        self.open_file(inode, handle).await
    }

    pub(super) fn open_cached(&self, inode: InodeId, handle: u64) -> Option<FileView> {
        // An attachment on its way would not name the handle.
        let view =
            self.is_reachable().then(|| self.cache.borrow_mut().open(os::boottime(), inode, handle))??;
        self.counts.hit(CacheKind::Open);
        self.state.borrow_mut().handles.insert(handle, inode);
        Some(view)
    }
}

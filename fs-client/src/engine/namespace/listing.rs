//! Listings that can be resumed, and that end.
//!
//! A listing goes on behind a *cookie*, which the leader gives to every entry. A name that is added or renamed gets a place
//! behind all others, so a program that renames what it lists would never come to an end. But a directory that had N entries at
//! the start has shown all that are left of them after N.

use super::Namespace;
use crate::core::cache::Listed;
use crate::engine::files::DirectoryErrors;
use crate::engine::is_alias;
use crate::meta::MetaFailure;
use protocol::{Errno, InodeId, Timestamp};
use std::cell::RefCell;
use std::collections::VecDeque;

/// Entries asked for at once: at least, and as many as the leader gives.
const BATCH_MIN: u32 = 16;
const BATCH_MAX: u32 = 1024;

/// An open directory.
pub(crate) struct Listing {
    inode: InodeId,
    errors: DirectoryErrors,
    /// Entries that were fetched and not taken, and the cookie before them.
    ahead: RefCell<Option<(u64, VecDeque<Listed>)>>,
    course: RefCell<Course>,
}

/// How far a listing may go on.
#[derive(Default)]
struct Course {
    /// The directory's ctime when its entries were counted.
    counted_at: Timestamp,
    /// How many entries may follow each cookie of the last batch. The caller goes on at one of them.
    left: Vec<(u64, u64)>,
}

/// A place in a listing.
pub(crate) struct Cursor {
    /// The directory's parent. It is known at the start of the listing.
    pub(crate) parent: InodeId,
    cookie: u64,
    counted_at: Timestamp,
    left: u64,
}

impl Namespace {
    pub(crate) fn open_directory(&self, inode: InodeId) -> Listing {
        let errors = self.files.watch_directory(inode);
        Listing { inode, errors, ahead: RefCell::default(), course: RefCell::default() }
    }

    /// Returns when every change of this session is committed. Fails once if changes of the directory were dropped.
    pub(crate) async fn sync_directory(&self, listing: &Listing) -> Result<(), Errno> {
        self.files.sync_directory(listing.inode, &listing.errors).await
    }

    /// The place behind a cookie, or the start.
    pub(crate) async fn seek(&self, listing: &Listing, after: Option<u64>) -> Cursor {
        let (Course { counted_at, left }, inode, cookie) =
            (listing.course.take(), listing.inode, after.unwrap_or(0));
        listing.ahead.borrow_mut().take_if(|(before, _)| after != Some(*before));
        if let Some((_, left)) = left.into_iter().find(|(at, _)| after == Some(*at)) {
            return Cursor { parent: inode, cookie, counted_at, left };
        }
        if is_alias(inode) {
            return Cursor { parent: inode, cookie, counted_at, left: u64::MAX };
        }
        match self.meta.attr_and_parent(inode).await {
            Ok((attr, parent)) => Cursor { parent, cookie, counted_at: attr.ctime, left: attr.size },
            // Fetching the entries meets the same error.
            Err(_) => Cursor { parent: inode, cookie, counted_at: Timestamp::default(), left: u64::MAX },
        }
    }

    /// Offers one batch of about `limit` entries to `take`, until that refuses one. The listing has ended if none is offered.
    ///
    /// Nothing is awaited after the first offer. The entries' attributes are current only with `is_fresh`.
    pub(crate) async fn list(
        &self,
        listing: &Listing,
        Cursor { mut cookie, counted_at, mut left, .. }: Cursor,
        (limit, is_fresh): (u32, bool),
        mut take: impl FnMut(&Listed) -> bool,
    ) -> Result<(), Errno> {
        let mut entries = match listing.ahead.take().filter(|_| !is_fresh) {
            Some((_, entries)) => entries,
            None => self.fetch_entries(listing.inode, cookie, limit).await?,
        };
        // A directory that has not changed has a wrong count, which must not hide names.
        if left == 0
            && !entries.is_empty()
            && !self.meta.attr(listing.inode).await.is_ok_and(|attr| attr.ctime != counted_at)
        {
            left = u64::MAX;
            entries = self.fetch_entries(listing.inode, cookie, limit).await?;
        }
        let mut course = Course { counted_at, left: vec![(cookie, left)] };
        while let Some(entry) = entries.front().filter(|_| left > 0) {
            if !take(entry) {
                listing.ahead.replace((!is_fresh).then_some((cookie, entries)));
                break;
            }
            (cookie, left) = (entry.target.2, left - 1);
            entries.pop_front();
            course.left.push((cookie, left));
        }
        listing.course.replace(course);
        Ok(())
    }

    async fn fetch_entries(
        &self,
        inode: InodeId,
        cookie: u64,
        limit: u32,
    ) -> Result<VecDeque<Listed>, Errno> {
        if is_alias(inode) {
            return Box::pin(self.contents.snapshots.entries(inode, cookie)).await;
        }
        match self.meta.page(inode, cookie, limit.clamp(BATCH_MIN, BATCH_MAX)).await {
            // Removed while it was open: it is empty.
            Err(MetaFailure::Errno(Errno::ENOENT | Errno::ESTALE)) => Ok(VecDeque::new()),
            entries => Ok(entries?.into()),
        }
    }
}

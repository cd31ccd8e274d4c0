//! READDIR and READDIRPLUS.
//!
//! The kernel's offset 0 is the start, 1 comes after `.`, 2 after `..`, and the server's cookies follow from there.
//! Names that did not fit wait in the handle for the next call; a call that continues elsewhere (seekdir, rewind)
//! asks anew, and so does one that wants attributes.

use super::handles::{Ahead, Handle};
use super::{Answer, ZabFs};
use crate::core::cache::Listed;
use crate::fuse::{Directory, DirectoryEntry, Reply};
use crate::meta::MetaFailure;
use protocol::{Errno, FileKind, InodeId, Timestamp};
use std::rc::Rc;

const AFTER_DOT: u64 = 1;
const AFTER_DOTS: u64 = 2;
/// Entries asked for at once, as many as the server gives.
const BATCH: u32 = 1024;
/// Bytes of an entry in the kernel's form, about: to ask for no more than an answer takes, and some.
const ENTRY_BYTES_PLAIN: u32 = 32;
const ENTRY_BYTES_PLUS: u32 = 160;

/// How far a listing may go on.
///
/// A name that is added or renamed gets a place behind all others, so a program that renames what it lists would never come to
/// an end. But a directory that had N entries at the start has shown all that are left of them after N.
#[derive(Default)]
pub(crate) struct Course {
    /// The directory's ctime when its entries were counted.
    counted_at: Timestamp,
    /// How many may follow each offset of the last answer. The kernel goes on at one of them.
    left: Vec<(u64, u64)>,
}

impl ZabFs {
    pub(super) async fn readdir(
        self: &Rc<Self>,
        node: u64,
        handle: u64,
        offset: u64,
        size: u32,
        plus: bool,
    ) -> Answer {
        let Some(Handle::Directory(open)) = self.handles.get(handle) else { return Err(Errno::EBADF) };
        let inode = self.inode(node);
        let mut listing = Directory::new(size);
        let mut position = offset.max(AFTER_DOTS);
        let course = open.course.take();
        let known = course.left.iter().find(|(at, _)| *at == offset && offset >= AFTER_DOTS);
        let (counted_at, mut left, parent) = match known {
            Some((_, left)) => (course.counted_at, *left, inode),
            None => match self.meta.attr_and_parent(inode).await {
                Ok((attr, parent)) => {
                    (attr.ctime, attr.size, if inode == self.config.root { inode } else { parent })
                }
                // Fetching the entries meets the same error.
                Err(_) => (Timestamp::default(), u64::MAX, inode),
            },
        };
        if offset < AFTER_DOTS && !list_dots((inode, parent), offset, plus, &mut listing) {
            return Ok(Reply::Directory(listing));
        }
        let is_next = |ahead: &Ahead| ahead.offset == position && offset >= AFTER_DOTS && !plus;
        let ahead = open.ahead.take().filter(is_next);
        let limit = (size / if plus { ENTRY_BYTES_PLUS } else { ENTRY_BYTES_PLAIN }).clamp(16, BATCH);
        // One batch per answer: nothing may be awaited once an entry has its timeouts.
        let mut batch = match ahead {
            Some(batch) => batch,
            None => self.fetch_entries(inode, position, limit).await?,
        };
        if left == 0 && !batch.entries.is_empty() {
            // A directory that has not changed has a wrong count, which must not hide names.
            if self.meta.attr(inode).await.is_ok_and(|attr| attr.ctime != counted_at) {
                batch.entries.clear();
            } else {
                left = u64::MAX;
                batch = self.fetch_entries(inode, position, limit).await?;
            }
        }
        let mut course = Course { counted_at, left: vec![(position, left)] };
        while let Some(entry) = batch.entries.front().filter(|_| left > 0) {
            if !self.list(inode, entry, plus, &mut listing) {
                batch.offset = position;
                // In the next answer old attributes would pass for new ones, and the kernel would cut what was written
                // into mapped files that grew meanwhile.
                open.ahead.replace(Some(batch).filter(|_| !plus));
                break;
            }
            position = offset_after(entry);
            batch.entries.pop_front();
            left -= 1;
            course.left.push((position, left));
        }
        open.course.replace(course);
        Ok(Reply::Directory(listing))
    }

    async fn fetch_entries(&self, inode: InodeId, offset: u64, limit: u32) -> Result<Ahead, Errno> {
        match self.meta.page(inode, offset - AFTER_DOTS, limit).await {
            Ok(entries) => Ok(Ahead { offset, entries: entries.into() }),
            // Removed while it was open: it is empty.
            Err(MetaFailure::Errno(Errno::ENOENT | Errno::ESTALE)) => {
                Ok(Ahead { offset, entries: [].into() })
            }
            Err(failure) => Err(failure.into()),
        }
    }

    /// `false`: the answer is full.
    fn list(&self, directory: InodeId, entry: &Listed, plus: bool, listing: &mut Directory) -> bool {
        let (inode, kind, _) = entry.target;
        let shown =
            DirectoryEntry { inode: inode.0, offset: offset_after(entry), kind, name: entry.name.as_bytes() };
        if !plus {
            return listing.push(&shown);
        }
        if !listing.fits_plus(&shown) {
            return false;
        }
        listing.push_plus(
            &shown,
            entry.attr.map(|attr| self.entry(attr, Some((directory, &entry.name)))).as_ref(),
        )
    }
}

fn list_dots((inode, parent): (InodeId, InodeId), offset: u64, plus: bool, listing: &mut Directory) -> bool {
    let mut dot = |inode: InodeId, offset, name: &[u8]| {
        let entry = DirectoryEntry { inode: inode.0, offset, kind: FileKind::Directory, name };
        if plus { listing.push_plus(&entry, None) } else { listing.push(&entry) }
    };
    (offset >= AFTER_DOT || dot(inode, AFTER_DOT, b".")) && dot(parent, AFTER_DOTS, b"..")
}

fn offset_after(entry: &Listed) -> u64 {
    // Cookies are below 2^63; two of them cannot be told from their neighbours, in no directory that exists.
    entry.target.2.saturating_add(AFTER_DOTS).min(i64::MAX as u64)
}

//! A bucket's keys in S3's order.
//!
//! Directory entries are sorted by name, but a directory's keys sort as its name plus a slash: `a-1`, `a.b`, `a/x`, `a0`. So a
//! scan holds each directory back until the names have passed it, and one that resumes at `a-1` looks back for `a`.

use super::public::is_readable;
use super::snapshots::Entrance;
use super::{Tree, decode_entry, entry_key, entry_name};
use crate::state::{Dentry, Patience, StoreError, key};
use crate::tree::snapshot::At;
use protocol::object::key::{KEY_BYTES_MAX, UPLOADS_NAME, common_prefix, successor};
use protocol::object::{List, Listed, PAGE_MAX, Page};
use protocol::{FileKind, InodeId, SessionId};
use std::ops::ControlFlow::{self, Break, Continue};

/// A page ends after so many rows, however few of them were objects.
const ROWS_MAX: usize = 6000;
/// Entries that the first scan of a directory reads, and the most that a later one does.
const SCAN_MIN: usize = 8;
const SCAN_MAX: usize = 256;

type Entries = Vec<(Vec<u8>, Dentry)>;
type Flow = Result<ControlFlow<()>, StoreError>;

/// A page, and what it rests on.
pub(crate) struct Listing {
    pub(crate) page: Page<Listed>,
    /// The inodes that it has read.
    pub(crate) seen: Vec<InodeId>,
    /// Files whose size or times a session may have deferred.
    pub(crate) unsettled: Vec<(SessionId, InodeId)>,
}

struct Walk<'a> {
    tree: Tree<'a>,
    /// The snapshot that `tree` shows, and the length of the part of each key that leads into it.
    snapshot: Option<(&'a At<'a>, usize)>,
    /// It leaves out what others may not read.
    is_public: bool,
    asked: &'a List,
    /// Nothing less is shown. It moves past each common prefix.
    from: Vec<u8>,
    rows: usize,
    patience: Patience,
    found: Listing,
}

pub(super) fn list(
    tree: Tree<'_>,
    bucket: InodeId,
    asked: &List,
    is_public: bool,
) -> Result<Listing, StoreError> {
    let from = asked.from.as_slice().max(asked.prefix.as_bytes()).to_vec();
    let found =
        Listing { page: Page { entries: Vec::new(), next: None }, seen: Vec::new(), unsettled: Vec::new() };
    let entrance = Entrance::find(tree, bucket, &asked.prefix)?.filter(|_| !is_public);
    let snapshots = entrance.as_ref().map_or(Ok(Vec::new()), |entrance| entrance.snapshots(tree))?;
    let mut walk = Walk {
        tree,
        snapshot: None,
        is_public,
        asked,
        from,
        rows: 0,
        patience: Patience::begin(tree.0),
        found,
    };
    match entrance.filter(|_| !snapshots.is_empty()) {
        None => _ = walk.directory(bucket, b"")?,
        Some(Entrance { directory, base, .. }) => {
            for (name, at) in &snapshots {
                (walk.tree, walk.snapshot) = (Tree(at), Some((at, base.len() + name.len())));
                let top = Dentry { inode: directory, kind: FileKind::Directory, cookie: 0 };
                if walk.visit(base.as_bytes(), name, top)?.is_break() {
                    break;
                }
            }
            // No mount has anything to add to a snapshot.
            (walk.found.seen, walk.found.unsettled) = Default::default();
        }
    }
    let entries = &walk.found.page.entries;
    assert!(entries.is_sorted_by(|a, b| a.key < b.key), "a listing is in the order of its keys");
    Ok(walk.found)
}

impl Walk<'_> {
    /// The part of the lower bound that lies in the directory with the key `path`; `None` once the bound has passed it.
    fn bound_in(&self, path: &[u8]) -> Option<&[u8]> {
        self.from.strip_prefix(path).or((self.from.as_slice() < path).then_some(b""))
    }

    /// `path` is empty, or ends with a slash.
    fn directory(&mut self, id: InodeId, path: &[u8]) -> Flow {
        self.found.seen.push(id);
        let Some(mut next) = self.bound_in(path).map(<[u8]>::to_vec) else { return Ok(Continue(())) };
        let (mut held, mut limit) = (self.look_back(id, &next)?, SCAN_MIN);
        loop {
            let (entries, is_last) = self.entries(id, &next, limit)?;
            for (name, entry) in entries {
                while let Some((earlier, directory)) = held.pop_if(|(earlier, _)| *earlier < name) {
                    if self.visit(path, &earlier, directory)?.is_break() {
                        return Ok(Break(()));
                    }
                }
                next = [&name[..], &[0]].concat();
                if entry.kind == FileKind::Directory {
                    held.push(([&name[..], b"/"].concat(), entry));
                } else if self.visit(path, &name, entry)?.is_break() {
                    return Ok(Break(()));
                }
            }
            match self.bound_in(path) {
                Some(bound) if !is_last => next = next.max(bound.to_vec()),
                _ => break,
            }
            limit = SCAN_MAX.min(limit * 4);
        }
        while let Some((name, directory)) = held.pop() {
            if self.visit(path, &name, directory)?.is_break() {
                return Ok(Break(()));
            }
        }
        Ok(Continue(()))
    }

    /// The next entries of a directory, and whether they are its last.
    fn entries(&mut self, id: InodeId, from: &[u8], limit: usize) -> Result<(Entries, bool), StoreError> {
        let Some((at, _)) = self.snapshot else {
            let entries = self.tree.entries(id, from, limit)?;
            let is_last = entries.len() < limit;
            self.rows += entries.len();
            return Ok((entries, is_last));
        };
        let (rows, end) =
            at.page((&entry_key(id, from), false), &key::prefix_end(&entry_key(id, b"")), limit)?;
        let mut entries: Entries = rows.into_iter().map(decode_entry).collect::<Result<_, _>>()?;
        self.rows += 2 * limit;
        // Any number of names may be newer than the snapshot. An entry without an inode lets the page end among them.
        let reached =
            end.as_deref().map(entry_name).filter(|end| entries.last().is_none_or(|(last, _)| last != end));
        entries.extend(
            reached.map(|name| (name, Dentry { inode: InodeId(0), kind: FileKind::File, cookie: 0 })),
        );
        Ok((entries, end.is_none()))
    }

    /// The directories whose names are less than `bound` although some of their keys may not be, each with its slash. The one
    /// with the least keys is last.
    fn look_back(&mut self, id: InodeId, bound: &[u8]) -> Result<Vec<(Vec<u8>, Dentry)>, StoreError> {
        let mut held = Vec::new();
        for (end, byte) in bound.iter().enumerate().take(KEY_BYTES_MAX) {
            let is_candidate = *byte <= b'/';
            if is_candidate
                && let Some(entry) = self.tree.entry(id, &bound[..end])?
                && entry.kind == FileKind::Directory
            {
                held.push(([&bound[..end], b"/"].concat(), entry));
            }
            if *byte == b'/' {
                break;
            }
        }
        Ok(held)
    }

    /// A directory's `name` ends with a slash.
    fn visit(&mut self, path: &[u8], name: &[u8], entry: Dentry) -> Flow {
        let (key, List { prefix, delimiter, limit, .. }) = ([path, name].concat(), self.asked);
        let is_reached = key >= self.from;
        if is_reached && !key.starts_with(prefix.as_bytes()) {
            return Ok(Break(()));
        }
        let is_full = self.found.page.entries.len() >= (*limit).clamp(1, PAGE_MAX) as usize;
        // The next page must begin further on than this one.
        let is_long = self.rows > ROWS_MAX || self.patience.is_over(self.tree.0);
        if is_reached && (is_full || (is_long && key > self.asked.from)) {
            self.found.page.next = Some(key);
            return Ok(Break(()));
        }
        let below = &key[self.snapshot.map_or(0, |(_, length)| length)..];
        let is_reserved = below.strip_suffix(b"/").unwrap_or(below) == UPLOADS_NAME.as_bytes()
            || self.tree.is_upload(path.rsplit(|byte| *byte == b'/').nth(1).unwrap_or_default(), entry)?;
        let Some(text) =
            std::str::from_utf8(&key).ok().filter(|_| key.len() <= KEY_BYTES_MAX && !is_reserved)
        else {
            return Ok(Continue(()));
        };
        if self.is_public {
            self.rows += 1;
            self.found.seen.push(entry.inode);
            if !self.tree.inode(entry.inode)?.is_some_and(|inode| is_readable(&inode)) {
                return Ok(Continue(()));
            }
        }
        let (is_directory, common) =
            (entry.kind == FileKind::Directory, common_prefix(text, prefix, delimiter));
        if is_reached && is_directory && common.is_some() && delimiter == "/" {
            self.show_prefix(text);
        } else if is_reached
            && !below.is_empty()
            && let Some(inode) = self.tree.inode(entry.inode)?
        {
            self.rows += 2;
            self.found.seen.push(entry.inode);
            match (self.tree.object(&inode)?, common) {
                (Some(_), Some(common)) => self.show_prefix(common),
                (Some(object), None) => {
                    self.found.unsettled.extend(inode.deferred_by.map(|session| (session, entry.inode)));
                    let object = Some((object.size, object.mtime, object.digest.etag));
                    self.found.page.entries.push(Listed { key: text.to_owned(), object });
                }
                (None, _) => {}
            }
        }
        let is_passed = self.bound_in(&key).is_none_or(|bound| bound == [0xff]);
        if is_directory && !is_passed { self.directory(entry.inode, &key) } else { Ok(Continue(())) }
    }

    fn show_prefix(&mut self, common: &str) {
        self.from = successor(common, &self.asked.prefix, &self.asked.delimiter);
        self.found.page.entries.push(Listed { key: common.to_owned(), object: None });
    }
}

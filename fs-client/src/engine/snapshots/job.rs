//! The extended attributes of a [`JobSnapshot`]. Most inodes have none, which one request finds out for a page of entries.

use crate::meta::MetaFailure;
use crate::snapshot::portable::{self, LOST, MANIFEST_XATTR, Manifest, RESERVED, escape};
use crate::snapshot::{JobSnapshot, SnapshotReader, UNEXPECTED};
use protocol::meta::{MetaReply, ReadOp, XATTR_VALUE_MAX};
use protocol::snapshot::{DESCRIBED_MAX, Described, PROPERTIES_XATTR, Property, Reply, Request};
use protocol::{Errno, FileKind, InodeId};
use std::cell::RefCell;
use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;

/// Listings that are kept of the inodes read last. Each has the names, and at most 64 KiB of properties.
const LISTINGS_MAX: usize = 64;
/// Most inodes that are remembered to have an empty listing. In a larger directory, each file costs a request.
const PLAIN_MAX: usize = 1 << 20;

enum Value {
    /// The inode's own attribute, which has this name in the snapshot.
    Stored(Vec<u8>),
    Made(Vec<u8>),
}

type Listing = Vec<(Vec<u8>, Value)>;

pub(crate) struct JobXattrs {
    pub(super) snapshot: JobSnapshot,
    reader: SnapshotReader,
    listings: RefCell<VecDeque<(InodeId, Rc<Listing>)>>,
    plain: RefCell<BTreeSet<InodeId>>,
}

impl JobXattrs {
    pub(super) fn new(snapshot: JobSnapshot, reader: SnapshotReader) -> Self {
        Self { snapshot, reader, listings: RefCell::default(), plain: RefCell::default() }
    }

    /// Finds out which of a directory's entries have an empty listing.
    pub(super) async fn prefetch(&self, inodes: &[InodeId]) -> Result<(), MetaFailure> {
        for some in inodes.chunks(DESCRIBED_MAX) {
            let (described, mut plain) = (self.describe(some).await?, self.plain.borrow_mut());
            if plain.len() + some.len() > PLAIN_MAX {
                plain.clear();
            }
            let is_plain = |one: &Described| !one.has_xattrs && one.attr.kind != FileKind::Directory;
            plain.extend(described.into_iter().flatten().filter(is_plain).map(|one| one.attr.inode));
        }
        Ok(())
    }

    async fn describe(&self, inodes: &[InodeId]) -> Result<Vec<Option<Described>>, MetaFailure> {
        match self
            .reader
            .ask(Request::Describe { snapshot: self.snapshot.id, inodes: inodes.to_vec() })
            .await?
        {
            Reply::Described(all) => Ok(all),
            _ => Err(UNEXPECTED),
        }
    }

    pub(crate) async fn names(&self, inode: InodeId) -> Result<Vec<Vec<u8>>, Errno> {
        Ok(self.listing(inode).await?.iter().map(|(name, _)| name.clone()).collect())
    }

    pub(crate) async fn value(&self, inode: InodeId, name: &[u8]) -> Result<Vec<u8>, Errno> {
        let listing = self.listing(inode).await?;
        match &listing.iter().find(|(shown, _)| shown == name).ok_or(Errno::ENODATA)?.1 {
            Value::Made(value) => Ok(value.clone()),
            Value::Stored(name) => {
                match self
                    .reader
                    .metadata(self.snapshot.id, ReadOp::Getxattr { inode, name: name.clone() })
                    .await?
                {
                    MetaReply::Bytes(value) => Ok(value),
                    _ => Err(UNEXPECTED.into()),
                }
            }
        }
    }

    async fn listing(&self, inode: InodeId) -> Result<Rc<Listing>, MetaFailure> {
        if self.plain.borrow().contains(&inode) {
            return Ok(Rc::default());
        }
        if let Some((_, listing)) = self.listings.borrow().iter().find(|(known, _)| *known == inode) {
            return Ok(listing.clone());
        }
        let listing = Rc::new(self.fetch(inode).await?);
        let mut listings = self.listings.borrow_mut();
        listings.truncate(LISTINGS_MAX - 1);
        listings.push_front((inode, listing.clone()));
        Ok(listing)
    }

    async fn fetch(&self, inode: InodeId) -> Result<Listing, MetaFailure> {
        let JobSnapshot { cluster, id: snapshot, directory, .. } = self.snapshot;
        let described = self.describe(&[inode]).await?.pop().flatten().ok_or(Errno::ESTALE)?;
        let mut listing = if described.has_xattrs { self.contents(inode).await? } else { Vec::new() };
        // Linux allows no `user.` attribute on other kinds.
        let (entries, (unusual, bytes, owners)) = match described.attr.kind {
            FileKind::Directory => (described.attr.size, self.tally(inode).await?),
            FileKind::File if !listing.is_empty() => (0, (0, 0, 0)),
            _ => return Ok(listing),
        };
        let origin = (inode == directory).then(|| format!("{cluster} {snapshot}"));
        let manifest = Manifest { xattrs: listing.len() as u64, entries, unusual, bytes, owners, origin };
        listing.insert(0, (MANIFEST_XATTR.to_vec(), Value::Made(manifest.encode())));
        Ok(listing)
    }

    /// [`Manifest::unusual`], [`Manifest::bytes`] and [`Manifest::owners`], for the entries that have no manifest of their own.
    async fn tally(&self, directory: InodeId) -> Result<(u64, u64, u64), MetaFailure> {
        let (mut count, mut bytes, mut owners, mut next) = (0, 0_u64, 0_u64, Some(0));
        while let Some(after) = next {
            let request = Request::Entries { snapshot: self.snapshot.id, directory, after };
            let Reply::Entries(page) = self.reader.ask(request).await? else { return Err(UNEXPECTED) };
            let others = page
                .items
                .iter()
                .filter(|entry| !matches!(entry.attr.kind, FileKind::File | FileKind::Directory));
            for some in Vec::from_iter(others.map(|entry| entry.attr.inode)).chunks(DESCRIBED_MAX) {
                let described = self.describe(some).await?.into_iter().flatten();
                count += described.filter(|one| one.has_xattrs || one.attr.nlink > 1).count() as u64;
            }
            for entry in &page.items {
                owners = owners.wrapping_add(portable::owner(entry.attr.uid, entry.attr.gid));
            }
            let files = page.items.iter().filter(|entry| entry.attr.kind == FileKind::File);
            (bytes, next) = (files.fold(bytes, |sum, file| sum.wrapping_add(file.attr.size)), page.next);
        }
        Ok((count, bytes, owners))
    }

    /// An inode's properties, and then its own attributes.
    async fn contents(&self, inode: InodeId) -> Result<Listing, MetaFailure> {
        let snapshot = self.snapshot.id;
        let (Reply::Properties(properties, true), MetaReply::Names(names)) = (
            self.reader.ask(Request::Properties { snapshot, inode }).await?,
            self.reader.metadata(snapshot, ReadOp::Listxattr(inode)).await?,
        ) else {
            return Err(UNEXPECTED);
        };
        let mut encoded = Property::encode(&properties);
        if encoded.len() > XATTR_VALUE_MAX {
            self.snapshot.note_failure(inode, "its properties are too large for an extended attribute");
            encoded = LOST.to_vec();
        }
        let made = (!properties.is_empty()).then(|| (PROPERTIES_XATTR.to_vec(), Value::Made(encoded)));
        let stored = names.into_iter().map(|name| (escape(&name, &RESERVED), Value::Stored(name)));
        Ok(made.into_iter().chain(stored).collect())
    }
}

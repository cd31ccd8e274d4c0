//! Typed questions about snapshots.

mod backend;

use crate::step::{Attributes, Node};
use anyhow::{Result, anyhow, bail};
pub(crate) use backend::{Backend, on_thread};
use bytes::Bytes;
use fs_client::meta::MetaFailure;
use protocol::data_call::Question;
use protocol::meta::{DirEntry, MetaReply, ReadOp};
use protocol::snapshot::{DESCRIBED_MAX, Described, Property, Reply, Request};
use protocol::{Attr, EntryName, Errno, FileKind, FileView, InodeId};
use rangemap::RangeSet;
use std::ops::Range;
use std::rc::Rc;

/// Questions that are under way at once.
pub(crate) const PARALLEL: usize = 16;
pub(crate) const WRONG_KIND: &str = "the metadata leader gave an answer of the wrong kind";

fn explain(failure: MetaFailure) -> anyhow::Error {
    match failure {
        MetaFailure::Errno(Errno::ESTALE) => anyhow!(failure).context("the snapshot has been deleted"),
        MetaFailure::Errno(Errno::EAGAIN) => {
            anyhow!(failure).context("too many snapshots in between are being deleted; try again later")
        }
        other => other.into(),
    }
}

/// Whether an error concerns the session or a whole snapshot, so that the next file would fail too.
pub(crate) fn is_fatal(error: &anyhow::Error) -> bool {
    error.downcast_ref::<MetaFailure>().is_some_and(|failure| *failure != MetaFailure::Errno(Errno::EIO))
}

#[derive(Clone)]
pub(crate) struct Source(pub(crate) Rc<dyn Backend>);

impl Source {
    async fn ask(&self, request: Request) -> Result<Reply> {
        self.0.ask(request).await.map_err(explain)
    }

    async fn metadata(&self, snapshot: u64, op: ReadOp) -> Result<MetaReply> {
        let Reply::Read(reply) = self.ask(Request::Read { snapshot, op }).await? else { bail!(WRONG_KIND) };
        Ok(*reply)
    }

    pub(crate) async fn changes(&self, between: [u64; 2]) -> Result<Vec<InodeId>> {
        let (mut all, mut next) = (Vec::new(), Some(InodeId(0)));
        while let Some(after) = next {
            let Reply::Inodes(page) = self.ask(Request::Changes { between, after }).await? else {
                bail!(WRONG_KIND)
            };
            all.extend(page.items);
            next = page.next;
        }
        Ok(all)
    }

    pub(crate) async fn changed_entries(
        &self,
        between: [u64; 2],
        directory: InodeId,
    ) -> Result<Vec<(EntryName, [Option<InodeId>; 2])>> {
        let (mut all, mut after) = (Vec::new(), None);
        loop {
            let request = Request::ChangedEntries { between, directory, after };
            let Reply::ChangedEntries(page) = self.ask(request).await? else { bail!(WRONG_KIND) };
            all.extend(page.items);
            after = page.next;
            if after.is_none() {
                return Ok(all);
            }
        }
    }

    /// Those of the inodes that the snapshot has.
    pub(crate) async fn describe(&self, snapshot: u64, inodes: &[InodeId]) -> Result<Vec<Described>> {
        let mut all = Vec::new();
        for some in inodes.chunks(DESCRIBED_MAX) {
            let request = Request::Describe { snapshot, inodes: some.to_vec() };
            let Reply::Described(described) = self.ask(request).await? else { bail!(WRONG_KIND) };
            all.extend(described.into_iter().flatten());
        }
        Ok(all)
    }

    /// Some entries after a cookie, and the cookie for more.
    pub(crate) async fn entries(
        &self,
        snapshot: u64,
        directory: InodeId,
        after: u64,
    ) -> Result<(Vec<DirEntry>, Option<u64>)> {
        let Reply::Entries(page) = self.ask(Request::Entries { snapshot, directory, after }).await? else {
            bail!(WRONG_KIND)
        };
        Ok((page.items, page.next))
    }

    async fn bytes(&self, snapshot: u64, op: ReadOp) -> Result<Bytes> {
        let MetaReply::Bytes(bytes) = self.metadata(snapshot, op).await? else { bail!(WRONG_KIND) };
        Ok(bytes.into())
    }

    pub(crate) async fn node(&self, snapshot: u64, attr: &Attr) -> Result<Node> {
        Ok(match attr.kind {
            FileKind::File => Node::File,
            FileKind::Directory => Node::Directory,
            FileKind::Symlink => Node::Symlink(self.bytes(snapshot, ReadOp::Readlink(attr.inode)).await?),
            special => Node::Special { format: special.mode_bits(), device: attr.rdev },
        })
    }

    pub(crate) async fn attributes(&self, snapshot: u64, inode: &Described) -> Result<Attributes> {
        let xattrs =
            if inode.has_xattrs { self.xattrs(snapshot, inode.attr.inode).await? } else { Vec::new() };
        Ok(Attributes::new(&inode.attr, xattrs))
    }

    pub(crate) async fn xattrs(&self, snapshot: u64, inode: InodeId) -> Result<Vec<(Bytes, Bytes)>> {
        let MetaReply::Names(names) = self.metadata(snapshot, ReadOp::Listxattr(inode)).await? else {
            bail!(WRONG_KIND)
        };
        let mut all = Vec::new();
        for name in names {
            let value = self.bytes(snapshot, ReadOp::Getxattr { inode, name: name.clone() }).await?;
            all.push((name.into(), value));
        }
        crate::properties::add(&mut all, &self.properties(snapshot, inode).await?.0);
        Ok(all)
    }

    /// With whether the snapshot is new enough to be sure of them.
    pub(crate) async fn properties(&self, snapshot: u64, inode: InodeId) -> Result<(Vec<Property>, bool)> {
        match self.ask(Request::Properties { snapshot, inode }).await? {
            Reply::Properties(all, is_sure) => Ok((all, is_sure)),
            _ => bail!(WRONG_KIND),
        }
    }

    pub(crate) async fn view(&self, snapshot: u64, inode: InodeId) -> Result<Rc<FileView>> {
        let MetaReply::View(view) = self.metadata(snapshot, ReadOp::View { inode, known: 0 }).await? else {
            bail!(WRONG_KIND)
        };
        Ok(Rc::new(view))
    }

    pub(crate) async fn read(&self, snapshot: u64, view: &Rc<FileView>, bytes: Range<u64>) -> Result<Bytes> {
        let mut parts = self.0.read(snapshot, view, bytes).await.map_err(explain)?;
        Ok(if parts.len() == 1 { parts.remove(0) } else { parts.concat().into() })
    }

    pub(crate) async fn survey(
        &self,
        snapshot: u64,
        view: &FileView,
        mut bytes: Range<u64>,
        question: Question,
    ) -> Result<RangeSet<u64>> {
        let mut all = RangeSet::new();
        while !bytes.is_empty() {
            let found =
                self.0.survey(snapshot, view, bytes.clone(), &question).await.map_err(explain)?.stored;
            all.extend(found.spans.into_iter().filter(|span| !span.is_empty()));
            bytes.start = found.until;
        }
        Ok(all)
    }
}

/// The entries of everything below a directory, a page at a time. A directory comes before its entries.
pub(crate) struct Walk<T> {
    /// Each with what its owner notes of it, and the cookie of its next page.
    pending: Vec<(InodeId, T, u64)>,
}

impl<T: Clone> Walk<T> {
    pub(crate) fn new() -> Self {
        Self { pending: Vec::new() }
    }

    pub(crate) fn enter(&mut self, directory: InodeId, note: T) {
        self.pending.push((directory, note, 0));
    }

    /// Makes the pending page with this number the next one.
    pub(crate) fn choose(&mut self, number: usize) {
        if let Some(last) = self.pending.len().checked_sub(1) {
            self.pending.swap(number % (last + 1), last);
        }
    }

    /// The note of a directory, some of its entries, and whether they are its last.
    pub(crate) async fn next(
        &mut self,
        source: &Source,
        snapshot: u64,
    ) -> Result<Option<(T, Vec<DirEntry>, bool)>> {
        let Some((directory, note, after)) = self.pending.pop() else { return Ok(None) };
        let (entries, next) = source.entries(snapshot, directory, after).await?;
        self.pending.extend(next.map(|after| (directory, note.clone(), after)));
        Ok(Some((note, entries, next.is_none())))
    }
}

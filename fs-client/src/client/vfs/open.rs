//! Opening and closing files and directories.

use super::walk::{Node, replaced, retrying, retrying_change};
use super::{Call, Subject};
use crate::client::OpenOptions;
use crate::client::path::{LastLink, Target};
use crate::core::cache::Listed;
use crate::core::removers::Act;
use crate::engine::permissions::{READ, SEARCH, WRITE};
use crate::engine::{NewInode, OpenFile, OpenMode, Position};
use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use protocol::handle::Purpose;
use protocol::{Attr, EntryName, Errno, FileKind, InodeId};
use std::rc::Rc;

/// Entries of a listing that one call returns.
const BATCH: u32 = 1024;

impl<'a> Call<'a> {
    pub(in crate::client) fn file(self, number: u64) -> Result<Rc<OpenFile>, Errno> {
        self.vfs.files.borrow().get(&number).cloned().ok_or(Errno::EBADF)
    }

    pub(super) fn register(self, file: Rc<OpenFile>) -> Rc<OpenFile> {
        self.vfs.files.borrow_mut().insert(file.number(), file.clone());
        file
    }

    pub(in crate::client) fn close(self, number: u64) -> Result<(), Errno> {
        self.vfs.engine.close(&self.vfs.files.borrow_mut().remove(&number).ok_or(Errno::EBADF)?);
        Ok(())
    }

    pub(in crate::client) fn open(
        self,
        path: &'a [u8],
        options: OpenOptions,
    ) -> LocalBoxFuture<'a, Result<Rc<OpenFile>, Errno>> {
        Box::pin(async move {
            if !options.is_valid() {
                return Err(Errno::EINVAL);
            }
            let link = if options.follow && !options.create_new { LastLink::Follow } else { LastLink::Keep };
            let opened = match options.creates() {
                true => retrying_change(async || self.open_or_create(path, link, options).await).await,
                false => {
                    self.with(Subject::Path(path, link), async |attr| {
                        self.open_existing(&attr, options).await
                    })
                    .await
                }
            };
            Ok(self.register(opened?))
        })
    }

    async fn open_or_create(
        self,
        path: &[u8],
        link: LastLink,
        options: OpenOptions,
    ) -> Result<Rc<OpenFile>, Errno> {
        let found = match self.resolve_for_create(path, link).await? {
            Target::Missing { directory, name } => return self.create(directory.node(), name, options).await,
            Target::Existing(_) if options.create_new => return Err(Errno::EEXIST),
            Target::Existing(found) => found,
        };
        let attr = self.attr_of(found.node()).await?;
        if let Some(directory) = found.ancestors().last() {
            self.vfs.policy.check_create(&self.from.who, &self.attr_of(directory).await?, &attr)?;
        }
        self.open_existing(&attr, options).await.map_err(replaced)
    }

    async fn open_existing(self, attr: &Attr, options: OpenOptions) -> Result<Rc<OpenFile>, Errno> {
        match attr.kind {
            FileKind::Directory => return Err(Errno::EISDIR),
            FileKind::Symlink => return Err(Errno::ELOOP),
            _ => {}
        }
        let change = options.writes().then(|| self.change()).transpose()?;
        self.check(attr, if options.read { READ } else { 0 } | if options.writes() { WRITE } else { 0 })
            .await?;
        if attr.kind != FileKind::File {
            return Err(Errno::ENXIO);
        }
        let mode =
            OpenMode { writes: options.writes(), appends: options.only_appends(), purpose: Purpose::Access };
        match change.filter(|_| options.truncate) {
            Some(change) => {
                let truncation = Some((change, !self.from.who.is_root()));
                self.alone(attr.inode, self.vfs.engine.open(attr.inode, mode, truncation)).await
            }
            None => self.vfs.engine.open(attr.inode, mode, None).await,
        }
    }

    async fn new_file(self, directory: &Node, mode: u32) -> Result<NewInode, Errno> {
        let mode = match mode & libc::S_ISGID {
            0 => mode,
            _ => self.from.who.file_mode(&self.attr_of(directory).await?, mode),
        };
        Ok(self.new_inode(FileKind::File, mode))
    }

    async fn create(
        self,
        directory: &Node,
        name: EntryName,
        options: OpenOptions,
    ) -> Result<Rc<OpenFile>, Errno> {
        let change = self.change()?;
        let approval = self.may_create(directory, &name).await?;
        let (new, place) = (self.new_file(directory, options.mode).await?, (directory.inode, name));
        match self
            .holding(
                &[&place],
                self.vfs.engine.namespace.create(
                    change.approved(&approval),
                    place.clone(),
                    new,
                    options.writes(),
                ),
            )
            .await
        {
            // Another call has made the name since the lookup.
            Err(Errno::EEXIST) if !options.create_new => Err(Errno::ESTALE),
            created => Ok(created?.1),
        }
    }

    pub(in crate::client) fn create_unnamed(
        self,
        path: &'a [u8],
        mode: u32,
    ) -> LocalBoxFuture<'a, Result<Rc<OpenFile>, Errno>> {
        Box::pin(async move {
            let created = self.with(Subject::Path(path, LastLink::Follow), async |attr| {
                let (directory, change) = (Node::of(require_directory(attr)?), self.change()?);
                self.check(&attr, WRITE | SEARCH).await?;
                let new = self.new_file(&directory, mode & 0o7777).await?;
                self.vfs.engine.namespace.create_unnamed(change, attr.inode, new, true).await
            });
            Ok(self.register(created.await?.1))
        })
    }

    pub(in crate::client) fn write_file(
        self,
        path: &'a [u8],
        data: Bytes,
    ) -> LocalBoxFuture<'a, Result<(), Errno>> {
        Box::pin(async move {
            let file = self.open(path, OpenOptions::new().write(true).create(true).truncate(true)).await?;
            let written = self.write(&file, Position::At(0), data).await.and(self.flush(&file).await);
            written.and(self.close(file.number()))
        })
    }

    pub(in crate::client) fn find_directory(
        self,
        path: &'a [u8],
    ) -> LocalBoxFuture<'a, Result<InodeId, Errno>> {
        Box::pin(async move {
            Ok(require_directory(self.stat(Subject::Path(path, LastLink::Follow)).await?)?.inode)
        })
    }

    /// The directory that has the last name of `path` itself, and not through a link.
    pub(in crate::client) fn enter(self, path: &'a [u8]) -> LocalBoxFuture<'a, Result<InodeId, Errno>> {
        Box::pin(async move {
            let parent = retrying(async || self.resolve_parent((self.from.directory, path)).await).await?;
            let name = &parent.last.name().ok_or(Errno::EINVAL)??;
            Ok(require_directory(
                self.lookup(parent.directory.node().inode, name).await?.ok_or(Errno::ENOENT)?,
            )?
            .inode)
        })
    }

    /// Returns the directory and the number of its listing.
    pub(in crate::client) fn open_listing(
        self,
        path: &'a [u8],
    ) -> LocalBoxFuture<'a, Result<(InodeId, u64), Errno>> {
        Box::pin(async move {
            let readable =
                async |attr| self.check(&require_directory(attr)?, READ).await.map(|()| attr.inode);
            let inode = self.with(Subject::Path(path, LastLink::Follow), readable).await?;
            let (number, listing) =
                (self.vfs.engine.files.next_number(), self.vfs.engine.namespace.open_directory(inode));
            self.vfs.listings.borrow_mut().insert(number, Rc::new(listing));
            self.note(Act::Lists(inode));
            Ok((inode, number))
        })
    }

    /// The next entries of a listing of the call's directory.
    pub(in crate::client) fn list(
        self,
        number: u64,
        after: Option<u64>,
    ) -> LocalBoxFuture<'a, Result<Vec<Listed>, Errno>> {
        Box::pin(async move {
            let (listing, namespace) = (
                self.vfs.listings.borrow().get(&number).cloned().ok_or(Errno::EBADF)?,
                &self.vfs.engine.namespace,
            );
            let may_stat = self.check_node(&Node::bare(self.from.directory), SEARCH).await.is_ok();
            let (cursor, mut entries) = (namespace.seek(&listing, after).await, Vec::new());
            let take = |entry: &Listed| {
                // Attributes of a file that this client has open may lack its last writes.
                let attr = entry.attr.filter(|attr| may_stat && !self.vfs.engine.files.is_in_use(attr.inode));
                entries.push(Listed { attr, ..entry.clone() });
                true
            };
            namespace.list(&listing, cursor, (BATCH, true), take).await?;
            Ok(entries)
        })
    }

    pub(in crate::client) fn close_listing(self, number: u64) {
        self.vfs.listings.borrow_mut().remove(&number);
    }

    pub(in crate::client) fn sync_directory(self) -> LocalBoxFuture<'a, Result<(), Errno>> {
        Box::pin(async move {
            let namespace = &self.vfs.engine.namespace;
            namespace.sync_directory(&namespace.open_directory(self.from.directory)).await
        })
    }
}

fn require_directory(attr: Attr) -> Result<Attr, Errno> {
    if attr.kind == FileKind::Directory { Ok(attr) } else { Err(Errno::ENOTDIR) }
}

//! Creating, linking, removing and renaming, with Linux's checks in Linux's order.

use super::walk::{Node, replaced, retrying_change};
use super::{Call, Subject};
use crate::client::path::{Last, LastLink, Parent};
use crate::core::cache::Name;
use crate::core::removers::Act;
use crate::engine::permissions::{READ, SEARCH, WRITE};
use crate::engine::{Approval, Change, NewInode, Rename, check_live, rechecking};
use crate::os;
use futures_util::future::LocalBoxFuture;
use protocol::meta::{RenameMode, SYMLINK_MAX};
use protocol::precondition::Precondition;
use protocol::trash::{Motive, Removal};
use protocol::{Attr, EntryName, Errno, FileKind, InodeId};

/// A mount of the same directory would hide an entry of this name.
const RESERVED: &[u8] = b".zabfs";

fn is_directory(attr: &Attr) -> bool {
    attr.kind == FileKind::Directory
}

impl<'a> Call<'a> {
    /// Runs `work` while this client makes no other change of these names.
    pub(super) async fn holding<T>(self, names: &[&Name], work: impl Future<Output = T>) -> T {
        let mut names = names.to_vec();
        names.sort();
        names.dedup();
        let locks: Vec<_> = names
            .into_iter()
            .map(|name| self.vfs.name_locks.get_or(name.clone(), Default::default))
            .collect();
        let mut guards = Vec::new();
        for lock in &locks {
            guards.push(lock.lock().await);
        }
        work.await
    }

    pub(super) fn new_inode(self, kind: FileKind, mode: u32) -> NewInode {
        let who = &self.from.who;
        self.note(Act::Writes);
        NewInode::new(kind, (mode, who.umask), (who.uid, who.gid))
    }

    fn check_new_name(self, directory: &Node, name: &EntryName) -> Result<(), Errno> {
        check_live(directory.inode)?;
        if directory.inode == self.vfs.root && name.as_bytes() == RESERVED {
            Err(Errno::EPERM)
        } else {
            Ok(())
        }
    }

    /// Checks a new entry of a directory.
    pub(super) async fn may_create(self, directory: &Node, name: &EntryName) -> Result<Approval, Errno> {
        self.check_new_name(directory, name)?;
        if self.from.who.is_root() {
            return Ok(Approval::default());
        }
        self.approve(&self.attr_of(directory).await?, WRITE | SEARCH).await
    }

    /// Checks taking a name from its entry. Another client may give it one before the change.
    async fn may_take(
        self,
        (directory, name): (&Node, &EntryName),
        entry: Option<&Attr>,
    ) -> Result<Approval, Errno> {
        let who = &self.from.who;
        if who.is_root() {
            return Ok(Approval::default());
        }
        let directory = self.attr_of(directory).await?;
        let approval = self.approve(&directory, WRITE | SEARCH).await?;
        Ok(match who.check_sticky(&directory, entry)? {
            true => approval.and(Precondition::entry((directory.inode, name.clone()), who.uid)),
            false => approval,
        })
    }

    /// Checks the removal of an entry by a call that expects a directory, or expects none.
    async fn may_delete(
        self,
        place: (&Node, &EntryName),
        entry: &Attr,
        expects_directory: bool,
    ) -> Result<Approval, Errno> {
        check_live(entry.inode)?;
        let approval = self.may_take(place, Some(entry)).await?;
        match (expects_directory, is_directory(entry)) {
            (true, false) => Err(Errno::ENOTDIR),
            (false, true) => Err(Errno::EISDIR),
            _ => Ok(approval),
        }
    }

    /// Runs `create` on the free name at `path`, after `check` and the permissions of its directory.
    async fn on_free_name(
        self,
        (place, is_directory): ((InodeId, &[u8]), bool),
        check: impl AsyncFnOnce() -> Result<Approval, Errno>,
        create: impl AsyncFnOnce(Change<'_>, Name) -> Result<Attr, Errno>,
    ) -> Result<(), Errno> {
        let Parent { directory, last, has_trailing_slash } = self.resolve_parent(place).await?;
        let (directory, name) = (directory.into_node(), last.name().ok_or(Errno::EEXIST)??);
        let place = (directory.inode, name);
        let allowed = async {
            if has_trailing_slash && !is_directory {
                return Err(Errno::ENOENT);
            }
            self.change()?;
            Ok(check().await?.and(self.may_create(&directory, &place.1).await?))
        };
        let create = async |approval| create(self.change()?.approved(&approval), place.clone()).await;
        // A name that is taken comes before every other refusal. It is looked up only then, as the creation finds it too.
        let refusal = match allowed.await {
            Ok(approval) => match self.holding(&[&place], create(approval)).await {
                Err(errno @ (Errno::EPERM | Errno::ENOENT)) => errno,
                created => return created.map(drop),
            },
            Err(errno) => errno,
        };
        Err(self.lookup(place.0, &place.1).await?.map_or(refusal, |_| Errno::EEXIST))
    }

    async fn make(self, path: &[u8], new: NewInode) -> Result<(), Errno> {
        let place = ((self.from.directory, path), new.kind == FileKind::Directory);
        let make =
            async |change: Change<'_>, name| self.vfs.engine.namespace.make(change, name, new.clone()).await;
        retrying_change(async || self.on_free_name(place, async || Ok(Approval::default()), &make).await)
            .await
    }

    pub(in crate::client) fn create_directory(
        self,
        path: &'a [u8],
        mode: u32,
    ) -> LocalBoxFuture<'a, Result<(), Errno>> {
        Box::pin(async move { self.make(path, self.new_inode(FileKind::Directory, mode & 0o1777)).await })
    }

    pub(in crate::client) fn create_special(
        self,
        path: &'a [u8],
        mode: u32,
        rdev: u32,
    ) -> LocalBoxFuture<'a, Result<(), Errno>> {
        Box::pin(async move {
            let kinds = [FileKind::Fifo, FileKind::Socket, FileKind::CharDevice, FileKind::BlockDevice];
            let kind = kinds
                .into_iter()
                .find(|kind| kind.mode_bits() == mode & libc::S_IFMT)
                .ok_or(Errno::EINVAL)?;
            let (new, is_device) = (self.new_inode(kind, mode & 0o1777), kinds[2..].contains(&kind));
            if is_device && new.owner.0 != 0 {
                return Err(Errno::EPERM);
            }
            self.make(path, NewInode { rdev: if is_device { rdev } else { 0 }, ..new }).await
        })
    }

    pub(in crate::client) fn create_symlink(
        self,
        path: &'a [u8],
        target: Vec<u8>,
    ) -> LocalBoxFuture<'a, Result<(), Errno>> {
        Box::pin(async move {
            match target.len() {
                0 => Err(Errno::ENOENT),
                _ if target.contains(&0) => Err(Errno::EINVAL),
                length if length > SYMLINK_MAX => Err(Errno::ENAMETOOLONG),
                _ => {
                    self.make(path, NewInode { target, umask: 0, ..self.new_inode(FileKind::Symlink, 0o777) })
                        .await
                }
            }
        })
    }

    pub(in crate::client) fn read_link(self, path: &'a [u8]) -> LocalBoxFuture<'a, Result<Vec<u8>, Errno>> {
        Box::pin(async move {
            self.with(Subject::Path(path, LastLink::Keep), async |link| match link.kind {
                FileKind::Symlink => self.vfs.engine.namespace.read_link(link.inode).await,
                _ => Err(Errno::EINVAL),
            })
            .await
        })
    }

    pub(in crate::client) fn link(
        self,
        source: Subject<'a>,
        to: (InodeId, &'a [u8]),
    ) -> LocalBoxFuture<'a, Result<(), Errno>> {
        Box::pin(async move {
            self.note(Act::Writes);
            let link = async |source: Attr, gone: fn(Errno) -> Errno| {
                check_live(source.inode).map_err(|_| Errno::EXDEV)?;
                let check = async || match self.vfs.policy.check_link(&self.from.who, &source)? {
                    true => self
                        .approve(&source, READ | WRITE)
                        .await
                        .map_err(|errno| if errno == Errno::EACCES { Errno::EPERM } else { errno }),
                    false => Ok(self.approval_by_owners(&source)),
                };
                let link = async |change: Change<'_>, name| {
                    self.vfs.engine.namespace.link(change, source.inode, name).await.map_err(gone)
                };
                self.on_free_name((to, false), check, link).await
            };
            match source {
                Subject::Path(path, last) => {
                    retrying_change(async || link(self.resolve(path, last).await?, replaced).await).await
                }
                Subject::File(file) => {
                    file.check_change()?;
                    self.ticket.outlast(file.inode()).await;
                    rechecking(async |_| link(self.stat(source).await?, |errno| errno).await).await
                }
            }
        })
    }

    /// `tree` numbers the removal of a whole tree that this is a part of.
    pub(in crate::client) fn remove(
        self,
        path: &'a [u8],
        wants_directory: bool,
        tree: Option<u64>,
    ) -> LocalBoxFuture<'a, Result<(), Errno>> {
        Box::pin(async move {
            retrying_change(async || {
                let Parent { directory, last, has_trailing_slash } =
                    self.resolve_parent((self.from.directory, path)).await?;
                let (directory, name) = match last {
                    Last::Name(name) => (directory.into_node(), name),
                    Last::Illegal(errno) => return Err(errno),
                    _ if !wants_directory => return Err(Errno::EISDIR),
                    Last::Dot => return Err(Errno::EINVAL),
                    Last::DotDot => return Err(Errno::ENOTEMPTY),
                    Last::Root => return Err(Errno::EBUSY),
                };
                let (change, place) = (self.change()?, (directory.inode, name));
                let remove = async {
                    let entry = self.lookup(place.0, &place.1).await?.ok_or(Errno::ENOENT)?;
                    if has_trailing_slash && !wants_directory {
                        return Err(if is_directory(&entry) { Errno::EISDIR } else { Errno::ENOTDIR });
                    }
                    let approval = self.may_delete((&directory, &place.1), &entry, wants_directory).await?;
                    let single = || {
                        self.vfs.removers.borrow_mut().remove(os::boottime(), (0, place.0), |process| process)
                    };
                    let removal = tree.map_or_else(single, |run| Removal { run, motive: Motive::Listed });
                    let removed = self
                        .vfs
                        .engine
                        .namespace
                        .remove(change.approved(&approval), place.clone(), (wants_directory, removal), || {
                            false
                        })
                        .await;
                    self.vfs.removers.borrow_mut().end(os::boottime(), 0);
                    removed.map(drop)
                };
                self.holding(&[&place], remove).await
            })
            .await
        })
    }

    pub(in crate::client) fn rename(
        self,
        from: &'a [u8],
        to: (InodeId, &'a [u8]),
        mode: RenameMode,
    ) -> LocalBoxFuture<'a, Result<(), Errno>> {
        Box::pin(async move {
            self.note(Act::Writes);
            retrying_change(async || {
                let (old, new) =
                    (self.resolve_parent((self.from.directory, from)).await?, self.resolve_parent(to).await?);
                let busy = if mode == RenameMode::NoReplace { Errno::EEXIST } else { Errno::EBUSY };
                let (old_name, new_name) =
                    (old.last.name().ok_or(Errno::EBUSY)?, new.last.name().ok_or(busy)?);
                let from = (old.directory.node().inode, old_name?);
                let to = match new_name {
                    Ok(name) => (new.directory.node().inode, name),
                    Err(errno) => {
                        return Err(self.lookup(from.0, &from.1).await?.map_or(Errno::ENOENT, |_| errno));
                    }
                };
                let change = self.change()?;
                let rename = async {
                    let source = self.lookup(from.0, &from.1).await?.ok_or(Errno::ENOENT)?;
                    let target = self.lookup(to.0, &to.1).await?;
                    check_rename((&old, &source), (&new, target.as_ref()), mode)?;
                    let approval = match self
                        .may_rename(
                            (old.directory.node(), &from.1, &source),
                            (new.directory.node(), &to.1, target.as_ref()),
                            mode,
                        )
                        .await
                    {
                        // Renaming a file to itself needs no permission. With permission the leader decides, because another client
                        // may have made this very rename between the two lookups.
                        Err(_) if target.is_some_and(|target| target.inode == source.inode) => return Ok(()),
                        // A walk from a handle has not met the directories above it, and their errors come first.
                        Err(errno) if from.0 != to.0 => {
                            if let (Ok(old), Ok(new)) =
                                (self.with_ancestry(&old).await, self.with_ancestry(&new).await)
                            {
                                check_rename((&old, &source), (&new, target.as_ref()), mode)?;
                            }
                            return Err(errno);
                        }
                        allowed => allowed?,
                    };
                    let (expects_target, removal) =
                        (target.is_some(), self.vfs.removers.borrow_mut().replace());
                    let rename = Rename {
                        from: from.clone(),
                        to: to.clone(),
                        mode,
                        expects_target,
                        whiteout: None,
                        removal,
                    };
                    self.vfs
                        .engine
                        .namespace
                        .rename(change.approved(&approval), &rename, || false)
                        .await
                        .map(drop)
                };
                self.holding(&[&from, &to], rename).await
            })
            .await
        })
    }

    /// `parent` with all directories above it.
    async fn with_ancestry(self, parent: &Parent<Node>) -> Result<Parent<Node>, Errno> {
        Ok(Parent { directory: self.ancestry(parent.directory.node().inode).await?, ..parent.clone() })
    }

    async fn may_rename(
        self,
        (old, old_name, source): (&Node, &EntryName, &Attr),
        (new, name, target): (&Node, &EntryName, Option<&Attr>),
        mode: RenameMode,
    ) -> Result<Approval, Errno> {
        let exchanged = target.filter(|_| mode == RenameMode::Exchange);
        let from = self.may_delete((old, old_name), source, is_directory(source)).await?;
        let to = match target {
            Some(target) => {
                self.may_delete((new, name), target, is_directory(exchanged.unwrap_or(source))).await?
            }
            None => {
                self.check_new_name(new, name)?;
                self.may_take((new, name), None).await?
            }
        };
        // A directory that gets another parent has its `..` changed.
        for moved in [Some(source), exchanged]
            .into_iter()
            .flatten()
            .filter(|moved| is_directory(moved) && old.inode != new.inode)
        {
            self.check(moved, WRITE).await?;
        }
        Ok(from.and(to))
    }
}

/// The checks of a rename that precede its permissions.
fn check_rename(
    (old, source): (&Parent<Node>, &Attr),
    (new, target): (&Parent<Node>, Option<&Attr>),
    mode: RenameMode,
) -> Result<(), Errno> {
    let is_exchange = mode == RenameMode::Exchange;
    let is_above = |attr: &Attr, Parent { directory, .. }: &Parent<Node>| {
        directory.ancestors().iter().chain([directory.node()]).any(|node| node.inode == attr.inode)
    };
    let ends_as_directory = old.has_trailing_slash || (new.has_trailing_slash && !is_exchange);
    match target {
        Some(_) if mode == RenameMode::NoReplace => Err(Errno::EEXIST),
        None if is_exchange => Err(Errno::ENOENT),
        Some(target) if is_exchange && new.has_trailing_slash && !is_directory(target) => Err(Errno::ENOTDIR),
        _ if ends_as_directory && !is_directory(source) => Err(Errno::ENOTDIR),
        _ if is_above(source, new) => Err(Errno::EINVAL),
        Some(target) if is_above(target, old) => {
            Err(if is_exchange { Errno::EINVAL } else { Errno::ENOTEMPTY })
        }
        _ => Ok(()),
    }
}

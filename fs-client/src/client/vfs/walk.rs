//! Resolving a call's paths.

use super::Call;
use crate::client::path::{self, Ancestry, LastLink, Parent, Target, Tree};
use crate::engine::permissions::{SEARCH, WRITE};
use crate::engine::{Approval, OpenFile, check_live, rechecking};
use protocol::posix_acl::Acl;
use protocol::precondition::{AclDigest, Precondition};
use protocol::{Attr, EntryName, Errno, FileKind, InodeId};

/// A call fails with ESTALE after other clients have replaced its file so often between the lookup and the use.
const RACES_MAX: u32 = 1000;
/// Most directories between an open one and the root. Renames can make a chain of parents seem endless.
const DEPTH_MAX: usize = 4096;

/// The file that a call is about.
#[derive(Clone, Copy)]
pub(in crate::client) enum Subject<'a> {
    Path(&'a [u8], LastLink),
    File(&'a OpenFile),
}

/// A file that a walk has met. A directory that it began at comes without attributes, which root never needs.
#[derive(Clone, Copy)]
pub(super) struct Node {
    pub(super) inode: InodeId,
    attr: Option<Attr>,
}

impl Node {
    pub(super) fn of(attr: Attr) -> Self {
        Self { inode: attr.inode, attr: Some(attr) }
    }

    pub(super) fn bare(directory: InodeId) -> Self {
        Self { inode: directory, attr: None }
    }
}

/// The tree as a call's user sees it.
struct Walker<'a> {
    call: Call<'a>,
    /// The directory that the walk began at, while its parents are not known.
    orphan: Option<InodeId>,
    needs_parents: bool,
    /// Sizes and times include the writes that this session has not committed.
    settles: bool,
}

impl Tree for Walker<'_> {
    type Node = Node;
    type Error = Errno;

    fn kind(node: &Node) -> FileKind {
        node.attr.map_or(FileKind::Directory, |attr| attr.kind)
    }

    async fn check_search(&mut self, directory: &Node, component: &[u8]) -> Result<(), Errno> {
        if component == b".." && self.orphan == Some(directory.inode) {
            self.needs_parents = true;
            return Err(Errno::EAGAIN);
        }
        self.call.check_node(directory, SEARCH).await
    }

    async fn lookup(&mut self, directory: &Node, name: &EntryName) -> Result<Option<Node>, Errno> {
        if !self.settles {
            return Ok(Some(Node::of(self.call.meta().lookup(directory.inode, name.clone()).await?)));
        }
        Ok(self.call.lookup(directory.inode, name).await?.map(Node::of))
    }

    async fn read_link(&mut self, directory: &Node, link: &Node, is_last: bool) -> Result<Vec<u8>, Errno> {
        let call = self.call;
        if is_last {
            call.vfs.policy.check_follow(
                &call.from.who,
                &call.attr_of(directory).await?,
                &call.attr_of(link).await?,
            )?;
        }
        call.vfs.engine.namespace.read_link(link.inode).await.map_err(replaced)
    }
}

/// An inode that was just looked up is gone. Its name may have another by now, so the lookup has to be repeated.
pub(super) fn replaced(errno: Errno) -> Errno {
    if errno == Errno::ENOENT { Errno::ESTALE } else { errno }
}

/// Repeats a call that has met a [replaced] inode. On a local disk, looking a name up and using it are one step.
pub(super) async fn retrying<T>(call: impl AsyncFn() -> Result<T, Errno>) -> Result<T, Errno> {
    for _ in 1..RACES_MAX {
        match call().await {
            Err(Errno::ESTALE) => {}
            result => return result,
        }
    }
    call().await
}

/// The same for a change with an [`Approval`].
pub(super) async fn retrying_change<T>(call: impl AsyncFn() -> Result<T, Errno>) -> Result<T, Errno> {
    rechecking(async |_| retrying(&call).await).await
}

impl Call<'_> {
    /// An entry, after the abandoned changes of its file.
    pub(super) async fn lookup(self, directory: InodeId, name: &EntryName) -> Result<Option<Attr>, Errno> {
        let lookup = async || match self.vfs.engine.namespace.lookup(directory, name.clone()).await {
            Err(Errno::ENOENT) => Ok(None),
            found => found.map(Some),
        };
        match lookup().await? {
            Some(attr) if self.ticket.has_abandoned(attr.inode) => {
                self.ticket.outlast(attr.inode).await;
                lookup().await
            }
            found => Ok(found),
        }
    }

    pub(super) async fn attr_of(self, node: &Node) -> Result<Attr, Errno> {
        match node.attr {
            Some(attr) => Ok(attr),
            None => self.vfs.engine.namespace.attr(node.inode).await,
        }
    }

    /// EACCES unless the user has all of the permissions `wanted`.
    pub(super) async fn check(self, attr: &Attr, wanted: u32) -> Result<(), Errno> {
        self.check_with_acl(attr, wanted).await.map(drop)
    }

    /// The same for a change of that inode.
    pub(super) async fn approve(self, attr: &Attr, wanted: u32) -> Result<Approval, Errno> {
        let (who, acl) = (&self.from.who, self.check_with_acl(attr, wanted).await?);
        if who.is_root() {
            return Ok(Approval::default());
        }
        let acl = who.needs_acl(attr).then(|| AclDigest::of(acl.as_ref()));
        Ok(Precondition::owners(attr.inode, (attr.uid, attr.gid)).with_access(attr.mode, acl).into())
    }

    /// For a change that was allowed whatever the mode is.
    pub(super) fn approval_by_owners(self, attr: &Attr) -> Approval {
        match self.from.who.is_root() {
            true => Approval::default(),
            false => Precondition::owners(attr.inode, (attr.uid, attr.gid)).into(),
        }
    }

    /// Returns the ACL, if one has counted.
    async fn check_with_acl(self, attr: &Attr, wanted: u32) -> Result<Option<Acl>, Errno> {
        let who = &self.from.who;
        if wanted & WRITE != 0 {
            check_live(attr.inode)?;
        }
        let acl = if who.needs_acl(attr) {
            self.vfs.engine.namespace.access_acl(attr.inode).await.map_err(replaced)?
        } else {
            None
        };
        if who.permits(attr, acl.as_ref(), wanted) { Ok(acl) } else { Err(Errno::EACCES) }
    }

    pub(super) async fn check_node(self, node: &Node, wanted: u32) -> Result<(), Errno> {
        if self.from.who.is_root() { Ok(()) } else { self.check(&self.attr_of(node).await?, wanted).await }
    }

    /// Runs a walk from `start`. Its parents are looked for only if the path leads there.
    async fn walk<T>(
        self,
        start: InodeId,
        walk: impl AsyncFn(&mut Walker<'_>, Ancestry<Node>) -> Result<T, Errno>,
    ) -> Result<T, Errno> {
        let orphan = Some(start).filter(|start| *start != self.vfs.root);
        let mut walker = Walker { call: self, orphan, needs_parents: false, settles: true };
        let result = walk(&mut walker, self.below_root(orphan.as_slice())).await;
        if !walker.needs_parents {
            return result;
        }
        walker.orphan = None;
        walk(&mut walker, self.ancestry(start).await?).await
    }

    /// A directory with all those above it.
    pub(super) async fn ancestry(self, mut directory: InodeId) -> Result<Ancestry<Node>, Errno> {
        let mut upwards = Vec::new();
        while directory != self.vfs.root {
            match directory {
                // The directory was moved out of the root.
                InodeId::ROOT => return Err(Errno::ENOENT),
                _ if upwards.len() >= DEPTH_MAX => return Err(Errno::ELOOP),
                _ => upwards.push(directory),
            }
            directory = self.vfs.engine.namespace.parent(directory).await?;
        }
        Ok(self.below_root(&upwards))
    }

    /// The ancestry of the first of `upwards`, the last of which is taken for an entry of the root.
    fn below_root(self, upwards: &[InodeId]) -> Ancestry<Node> {
        let mut ancestry = Ancestry::root(Node::bare(self.vfs.root));
        upwards.iter().rev().for_each(|inode| ancestry.push(Node::bare(*inode)));
        ancestry
    }

    pub(super) async fn resolve(self, path: &[u8], link: LastLink) -> Result<Attr, Errno> {
        let found = self
            .walk(self.from.directory, async |tree, start| path::resolve(tree, start, path, link).await)
            .await?;
        self.attr_of(found.node()).await
    }

    pub(in crate::client) async fn inode_at(self, path: &[u8]) -> Result<InodeId, Errno> {
        let found = self.walk(self.from.directory, async |tree, start| {
            tree.settles = false;
            path::resolve(tree, start, path, LastLink::Follow).await
        });
        Ok(found.await?.node().inode)
    }

    pub(super) async fn resolve_parent(self, (start, path): (InodeId, &[u8])) -> Result<Parent<Node>, Errno> {
        self.walk(start, async |tree, start| path::resolve_parent(tree, start, path).await).await
    }

    pub(super) async fn resolve_for_create(self, path: &[u8], link: LastLink) -> Result<Target<Node>, Errno> {
        self.walk(self.from.directory, async |tree, start| {
            path::resolve_for_create(tree, start, path, link).await
        })
        .await
    }

    /// [`with`](Self::with) for a change with an [`Approval`].
    pub(super) async fn changing<T>(
        self,
        subject: Subject<'_>,
        work: impl AsyncFn(Attr) -> Result<T, Errno>,
    ) -> Result<T, Errno> {
        rechecking(async |_| self.with(subject, &work).await).await
    }

    /// Runs `work` with the subject's attributes. A path is resolved again if its file is gone meanwhile.
    pub(super) async fn with<T>(
        self,
        subject: Subject<'_>,
        work: impl AsyncFn(Attr) -> Result<T, Errno>,
    ) -> Result<T, Errno> {
        match subject {
            Subject::Path(path, link) => {
                retrying(async || work(self.resolve(path, link).await?).await.map_err(replaced)).await
            }
            Subject::File(file) => {
                file.check_read()?;
                // An open file is gone only with its session.
                work(self.vfs.engine.namespace.attr(file.inode()).await.map_err(replaced)?)
                    .await
                    .map_err(replaced)
            }
        }
    }
}

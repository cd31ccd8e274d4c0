//! Names and attributes in `.zabfs`. The kernel checks owners and modes, as for any file.

use super::nodes::{FIXED, Family, Node, Report};
use super::sizes::for_kernel;
use super::{ROOT, STATUS_PATIENCE};
use crate::engine::rechecking;
use crate::fs::{Answer, Right, UNCACHED, ZabFs};
use crate::fuse::operation::SetAttr;
use crate::fuse::{Entry, Reply, RequestHeader};
use crate::meta::MetaClient;
use protocol::coordination::{Permissions, Subject, barrier_parties};
use protocol::meta::ReadOp;
use protocol::{Attr, EntryName, Errno, FileKind, InodeId};
use std::rc::Rc;

/// What `chown` and `chmod` of the node change.
fn subject(meta: &MetaClient, node: &Node) -> Option<Subject> {
    match node {
        Node::Family(family) => Some(meta.shown_names().parent(family.kind()?)),
        Node::Named(family, name) => Some((family.kind()?, Some(name.clone()))),
        _ => None,
    }
}

impl ZabFs {
    pub(super) async fn special_lookup(self: &Rc<Self>, id: u64, parent: Node, name: Vec<u8>) -> Answer {
        let node = match (parent, name.as_slice()) {
            (parent, b".") => parent,
            (Node::Root, b"..") => {
                let root = self.meta.read(ReadOp::Getattr(self.config.root)).await?;
                return Ok(Reply::Entry(self.entry(crate::engine::expect_attr(root, "a lookup")?, None)));
            }
            (Node::Named(family, _), b"..") => Node::Family(family),
            (_, b"..") if id < super::nodes::FIRST => Node::Root,
            (Node::Root, name) => {
                FIXED.iter().find(|(entry, _)| *entry == name).ok_or(Errno::ENOENT)?.1.clone()
            }
            (Node::Family(family), _) => {
                let name = self.meta.shown_names().qualify(&name)?;
                if family == Family::Barriers && barrier_parties(&name).is_none() {
                    return Err(Errno::EINVAL);
                }
                Node::Named(family, name)
            }
            (Node::Named(Family::Services, service), _) => {
                let id = EntryName::new(name)?;
                let (instance, _) = self.instance(&service, &id).await?.ok_or(Errno::ENOENT)?;
                return Ok(Reply::Entry(self.entry_with(Node::Instance(service, id), instance.permissions)));
            }
            (Node::Named(Family::Fenced, lock), token) => return self.enter_view(lock, token).await,
            (Node::WatchRoot, name) => self.watch_lookup(b"/", Some(self.config.root), name).await?,
            (Node::WatchDirectory(parent, inode), name) => {
                self.watch_lookup(&parent.path, inode, name).await?
            }
            _ => return Err(Errno::ENOTDIR),
        };
        Ok(Reply::Entry(self.special_entry(node)))
    }

    /// One more lookup of a node. The kernel asks for current attributes before it relies on them.
    pub(super) fn special_entry(&self, node: Node) -> Entry {
        let permissions = self.permissions_of(&node);
        self.entry_with(node, permissions)
    }

    fn entry_with(&self, node: Node, Permissions { uid, gid, mode }: Permissions) -> Entry {
        let id = self.special.lookup(node.clone());
        let attr = for_kernel(&node, Attr { uid, gid, mode, ..self.known_attr(id, &node) });
        if node.is_private() {
            self.special.nodes.borrow_mut().note_found(id, &attr);
        }
        self.offer_permissions(id, &attr);
        Entry { node: id, generation: 0, attr, entry_valid: UNCACHED, attr_valid: UNCACHED }
    }

    pub(crate) async fn special_attr(&self, id: u64, node: &Node) -> Result<Attr, Errno> {
        match node {
            Node::Family(_) | Node::Named(..) => self.learn_permissions().await?,
            Node::Instance(service, name) => {
                if let Some((instance, time)) = self.instance(service, name).await? {
                    let (Permissions { uid, gid, mode }, size) =
                        (instance.permissions, instance.value.len() as u64);
                    return Ok(Attr {
                        uid,
                        gid,
                        mode,
                        size,
                        mtime: time,
                        ctime: time,
                        ..self.known_attr(id, node)
                    });
                }
            }
            _ => {}
        }
        Ok(self.known_attr(id, node))
    }

    /// For a GETATTR, which may precede a check of access.
    pub(super) async fn special_stat(
        self: &Rc<Self>,
        request: RequestHeader,
        node: &Node,
    ) -> Result<Attr, Errno> {
        let attr = self.special_attr(request.node, node).await?;
        if !node.is_directory() {
            return Ok(self.for_stat(request.node, node, attr));
        }
        self.settle_permissions(request, &attr).await.map(|_| attr)
    }

    /// While no server answers the last known ones count, so that `ls -l .zabfs` works, and an `open` gets as far as the wait
    /// that a signal ends.
    async fn learn_permissions(&self) -> Result<(), Errno> {
        let refreshing = self.meta.refresh_permissions();
        if !self.meta.knows_permissions() {
            return Ok(refreshing.await?);
        }
        if self.meta.is_reachable() {
            let _ = tokio::time::timeout(STATUS_PATIENCE, refreshing).await;
        }
        Ok(())
    }

    /// Only root and the owners of a lock and of its directory may break it.
    pub(super) fn check_breaker(&self, uid: u32, name: &EntryName) -> Result<(), Errno> {
        let nodes = [Node::Family(Family::Locks), Node::Named(Family::Locks, name.clone())];
        let may = uid == 0 || nodes.iter().any(|node| self.permissions_of(node).uid == uid);
        if may { Ok(()) } else { Err(Errno::EPERM) }
    }

    pub(super) async fn special_setattr(
        self: &Rc<Self>,
        request: RequestHeader,
        node: &Node,
        change: &SetAttr,
    ) -> Answer {
        let id = request.node;
        // O_TRUNC and `touch` mean nothing here and harm nothing.
        if change.mode.is_some() || change.uid.is_some() || change.gid.is_some() {
            let SetAttr { mode, uid, gid, .. } = *change;
            self.special.nodes.borrow_mut().note_changed(id);
            let change = protocol::meta::SetAttr {
                mode: mode.map(|mode| mode & 0o777),
                uid,
                gid,
                ..Default::default()
            };
            rechecking(async |_| self.change_permissions(request, node, &change).await).await?;
        }
        Ok(Reply::Attributes(for_kernel(node, self.special_attr(id, node).await?), UNCACHED))
    }

    /// EAGAIN if another mount has changed them meanwhile.
    async fn change_permissions(
        self: &Rc<Self>,
        request: RequestHeader,
        node: &Node,
        change: &protocol::meta::SetAttr,
    ) -> Result<(), Errno> {
        let subject = subject(&self.meta, node).ok_or(Errno::EPERM)?;
        self.meta.refresh_permissions().await?;
        let (old, attr) = (self.meta.permissions(&subject), self.known_attr(request.node, node));
        self.check_special(request, &attr, Right::Change(change)).await?;
        let new = Permissions {
            uid: change.uid.unwrap_or(attr.uid),
            gid: change.gid.unwrap_or(attr.gid),
            mode: change.mode.unwrap_or(attr.mode),
        };
        let new = Some(new).filter(|new| *new != self.default_permissions(node));
        Ok(self.meta.replace_permissions(subject, old, new).await?)
    }

    fn default_permissions(&self, node: &Node) -> Permissions {
        let (uid, gid) = self.special.owner;
        let (uid, gid, mode) = match node {
            Node::WatchDirectory(watched, _) | Node::WatchFile(watched, _) => watched.access,
            Node::Report(Report::Errors) => (uid, gid, 0o644),
            Node::Report(_) => (uid, gid, 0o444),
            Node::Named(Family::Services, _) => (uid, gid, 0o777),
            _ if node.is_directory() => (uid, gid, 0o755),
            _ => (uid, gid, 0o666),
        };
        Permissions { uid, gid, mode }
    }

    fn permissions_of(&self, node: &Node) -> Permissions {
        let set = subject(&self.meta, node).and_then(|subject| self.meta.permissions(&subject));
        set.unwrap_or_else(|| self.default_permissions(node))
    }

    fn known_attr(&self, id: u64, node: &Node) -> Attr {
        let (Permissions { uid, gid, mode }, since) = (self.permissions_of(node), self.special.since);
        let (kind, nlink) = match node {
            _ if id == ROOT => {
                (FileKind::Directory, 2 + FIXED.iter().filter(|(_, node)| node.is_directory()).count())
            }
            _ if node.is_directory() => (FileKind::Directory, 2),
            _ => (FileKind::File, 1),
        };
        Attr {
            inode: InodeId(id),
            kind,
            mode,
            nlink: nlink as u32,
            uid,
            gid,
            rdev: 0,
            size: 0,
            blocks: 0,
            atime: since,
            mtime: since,
            ctime: since,
            btime: since,
        }
    }
}

//! Keeps the kernel's checks of access in line with `chmod` and `chown` on other mounts.
//!
//! | module | job |
//! |---|---|
//! | this one | the [`SentPermissions`] of each node, and the calls that hold its lock |
//! | `correction` | the checks that follow a GETATTR |
//! | `checks` | those that precede a change |
//! | `rights` | their rules |

mod checks;
mod correction;
mod rights;

pub(in crate::fs) use checks::Need;
pub(crate) use rights::Right;

use crate::core::padding::Sizing;
use crate::core::permissions::{Permissions, SentPermissions, StickyRemovals};
use crate::fs::{Answer, ROOT_NODE, ZabFs};
use crate::fuse::{Operation, Reply, RequestHeader};
use crate::special::{self, Node};
use protocol::posix_acl::{ACCESS_XATTR, Acl};
use protocol::precondition::AclDigest;
use protocol::{Attr, Errno, FileKind, InodeId};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::rc::Rc;

/// What a request in flight does with a node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Role {
    /// It has the lock, and the kernel takes the attributes in its answer.
    Setter,
    /// It has the lock, and may keep the kernel from taking any.
    Writer,
    /// It has pages locked, and waits for servers to fill them.
    Filler,
    /// It is in an attempt at a correction.
    Corrector,
    /// The mount takes the lock for it.
    Knocker,
    /// The mount keeps the lock for it.
    Excluder,
}

#[derive(Default)]
pub(in crate::fs) struct KernelPermissions {
    /// Those of the root and of the nodes below `.zabfs`. Others are in [`Given`](super::cache::Given).
    unlent: RefCell<BTreeMap<u64, SentPermissions>>,
    /// By node, with the request's number.
    roles: RefCell<BTreeSet<(u64, Role, u64)>>,
    removals: RefCell<StickyRemovals>,
}

/// Ends a role when it is dropped.
pub(in crate::fs) struct RoleGuard(Rc<ZabFs>, (u64, Role, u64));

impl Drop for RoleGuard {
    fn drop(&mut self) {
        self.0.kernel.permissions.roles.borrow_mut().remove(&self.1);
    }
}

impl KernelPermissions {
    fn requests(&self, node: u64, roles: RangeInclusive<Role>) -> Vec<(u64, Role, u64)> {
        self.roles
            .borrow()
            .range((node, *roles.start(), 0)..=(node, *roles.end(), u64::MAX))
            .copied()
            .collect()
    }

    fn has(&self, node: u64, role: Role) -> bool {
        !self.requests(node, role..=role).is_empty()
    }

    pub(in crate::fs) fn note_entry(&self, name: (InodeId, &[u8]), found: Option<InodeId>) {
        self.removals.borrow_mut().note_entry(name, found);
    }

    pub(in crate::fs) fn forget(&self, node: u64) {
        self.unlent.borrow_mut().remove(&node);
    }
}

/// How the kernel takes the attributes in the answer.
pub(in crate::fs) fn sizing_of(operation: &Operation) -> Sizing {
    match operation {
        Operation::SetAttr(_) | Operation::Link { .. } => Sizing::Sets,
        Operation::MkDir { .. } | Operation::MkNod { .. } => Sizing::Creates,
        _ => Sizing::Offers,
    }
}

pub(in crate::fs) fn reads_acl(operation: &Operation) -> bool {
    matches!(operation, Operation::GetXattr { name, .. } if name == ACCESS_XATTR)
}

impl ZabFs {
    fn with_permissions<T>(&self, node: u64, act: impl FnOnce(&mut SentPermissions) -> T) -> Option<T> {
        if node == ROOT_NODE || special::is_local(node) {
            return self.kernel.permissions.unlent.borrow_mut().get_mut(&node).map(act);
        }
        let mut result = None;
        self.names.lending.amend(node, |given| result = Some(act(&mut given.permissions)));
        result
    }

    fn take_role(self: &Rc<Self>, node: u64, role: Role, request: RequestHeader) -> RoleGuard {
        self.kernel.permissions.roles.borrow_mut().insert((node, role, request.unique));
        RoleGuard(self.clone(), (node, role, request.unique))
    }

    /// To be kept while a READ for the page cache waits for its bytes.
    pub(in crate::fs) fn note_filler(self: &Rc<Self>, request: RequestHeader) -> RoleGuard {
        self.take_role(request.node, Role::Filler, request)
    }

    /// To be kept until the request is answered.
    pub(in crate::fs) fn note_lock_holder(
        self: &Rc<Self>,
        request: RequestHeader,
        operation: &Operation,
    ) -> Option<RoleGuard> {
        // A direct write voids attributes only when it ends.
        let is_cached = |handle| self.handles.file(handle).is_ok_and(|file| file.is_cached.get());
        let (node, role) = match operation {
            Operation::SetAttr(_) => (request.node, Role::Setter),
            Operation::Link { source, .. } => (*source, Role::Setter),
            Operation::Write(write) if !write.from_cache && is_cached(write.handle) => {
                (request.node, Role::Writer)
            }
            Operation::Fallocate { .. } => (request.node, Role::Writer),
            Operation::CopyFileRange { target_node, .. } => (*target_node, Role::Writer),
            _ => return None,
        };
        Some(self.take_role(node, role, request))
    }

    pub(crate) fn offer_permissions(&self, node: u64, attr: &Attr) {
        let permissions = Permissions::of(attr);
        if self.with_permissions(node, |sent| sent.offer(permissions)).is_none()
            && (node == ROOT_NODE
                || matches!(
                    self.special.node(node),
                    Some(Node::Fenced(..) | Node::Family(_) | Node::Named(..))
                ))
        {
            self.kernel.permissions.unlent.borrow_mut().insert(node, SentPermissions::new(permissions));
        }
    }

    /// A SETATTR or LINK will have these in its answer, however long that still waits.
    pub(in crate::fs) fn announce_permissions(&self, request: RequestHeader, attr: &Attr) {
        if let Some(node) = self.node_for(request, attr.inode) {
            self.with_permissions(node, |sent| sent.announce(Permissions::of(attr)));
        }
    }

    /// The request has this answer.
    pub(in crate::fs) fn note_permissions(
        self: &Rc<Self>,
        request: RequestHeader,
        reply: &Reply,
        sizing: Sizing,
    ) {
        let (node, attr) = match reply {
            Reply::Attributes(attr, _) | Reply::Statx(attr, _) => (request.node, attr),
            Reply::Entry(entry) if sizing != Sizing::Offers => (entry.node, &entry.attr),
            _ => return,
        };
        match sizing {
            Sizing::Sets => _ = self.with_permissions(node, |sent| sent.force(Permissions::of(attr))),
            _ => self.offer_permissions(node, attr),
        }
        // Answers about files are noted for their sizes. A creator has no lock of the node that would prove anything.
        let is_awaited = sizing == Sizing::Sets
            || sizing == Sizing::Creates && self.kernel.callers().sees_threads(request.pid);
        if is_awaited && (attr.kind != FileKind::File || special::is_local(attr.inode.0)) {
            self.note_answer(request.pid, (node, attr.size), sizing);
        }
    }

    /// A request that [`reads_acl`] has this answer.
    pub(in crate::fs) fn note_acl(&self, node: u64, answer: &Answer) {
        let acl = match answer {
            Ok(Reply::Data(value)) => Acl::decode(value).ok(),
            Err(Errno::ENODATA) => None,
            _ => return,
        };
        self.with_permissions(node, |sent| sent.offer_acl(AclDigest::of(acl.as_ref())));
    }

    /// Whether a caller that forces attributes has yet to wake.
    fn has_setter(&self, node: u64) -> bool {
        self.kernel.permissions.has(node, Role::Setter) || !self.untaken_setters(node).is_empty()
    }

    /// Whether such a caller may replace these by older ones. Then the kernel has to ask before each check.
    pub(super) fn may_revert(&self, attr: &Attr) -> bool {
        let node = self.node_id(attr.inode);
        self.begin_attempt(node, attr).is_some_and(|attempt| attempt.awaits_setters && self.has_setter(node))
    }
}

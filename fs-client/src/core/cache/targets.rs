//! What a change of this session may affect, as far as it can tell beforehand.

use super::Name;
use protocol::inode_flags::FLAGS_XATTR;
use protocol::meta::WriteOp;
use protocol::posix_acl::is_acl;
use protocol::{EntryName, InodeId};

/// The deferred work that has to be committed before a change is sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Order {
    /// It is a batch of that work.
    None,
    /// All changes, so that a crash leaves a prefix.
    Stream,
    /// As `Stream`, and behind this session's earlier unlocks, which would otherwise release what it takes.
    Locks,
    /// Buffered writes too: another session may rely on them once a lock is free.
    #[default]
    Everything,
}

/// See the module.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Targets {
    pub(super) inodes: Vec<InodeId>,
    pub(super) names: Vec<Name>,
    order: Order,
    changes_xattr: bool,
    sets_xattr: bool,
    sets_rules: bool,
}

impl Targets {
    /// Of a change of a file's bytes or write lease.
    pub(crate) fn inode(inode: InodeId) -> Self {
        Self { inodes: vec![inode], order: Order::Stream, ..Self::default() }
    }

    pub(crate) fn batch() -> Self {
        Self { order: Order::None, ..Self::default() }
    }

    /// The same for a change that is sent with the batch that it would wait for.
    pub(crate) fn of_tail(&self) -> Self {
        Self { order: Order::None, ..self.clone() }
    }

    pub(crate) fn of(op: &WriteOp) -> Self {
        let ordered = Self { order: Order::Stream, ..Self::default() };
        let named = |names: &[(&InodeId, &EntryName)]| Self {
            inodes: names.iter().map(|(parent, _)| **parent).collect(),
            names: names.iter().map(|(parent, name)| (**parent, (*name).clone())).collect(),
            ..ordered.clone()
        };
        match op {
            WriteOp::Create { parent, name, .. }
            | WriteOp::Unlink { parent, name }
            | WriteOp::Rmdir { parent, name } => named(&[(parent, name)]),
            WriteOp::Link { inode, parent, name } => {
                Self { inodes: vec![*parent, *inode], ..named(&[(parent, name)]) }
            }
            WriteOp::Rename { parent, name, new_parent, new_name, .. } => {
                named(&[(parent, name), (new_parent, new_name)])
            }
            WriteOp::Setattr { inode, .. } => Self { inodes: vec![*inode], ..ordered },
            WriteOp::Removexattr { inode, .. } => {
                Self { inodes: vec![*inode], changes_xattr: true, ..ordered }
            }
            WriteOp::Setxattr { inode, name, .. } => {
                let sets_rules = is_acl(name) || name == FLAGS_XATTR;
                Self { inodes: vec![*inode], changes_xattr: true, sets_xattr: true, sets_rules, ..ordered }
            }
            WriteOp::WriteInline { inode, .. }
            | WriteOp::Hold(inode)
            | WriteOp::CommitWrite { inode, .. } => Self::inode(*inode),
            WriteOp::Tmpfile { .. } => ordered,
            WriteOp::Lock { .. }
            | WriteOp::CancelWait { .. }
            | WriteOp::StopWaiting { .. }
            | WriteOp::KeepLocks(_) => Self { order: Order::Locks, ..ordered },
            WriteOp::Unlock { .. } | WriteOp::BreakLock { .. } | WriteOp::ReturnLocks { .. } => {
                Self::default()
            }
            protocol::retired_write!(never) => match *never {},
        }
    }

    /// The inode that the kernel's request is about.
    pub(crate) fn subject(&self) -> Option<InodeId> {
        self.inodes.first().copied()
    }

    pub(crate) fn inodes(&self) -> &[InodeId] {
        &self.inodes
    }

    pub(crate) fn names(&self) -> &[Name] {
        &self.names
    }

    pub(crate) fn order(&self) -> Order {
        self.order
    }

    /// Whether it sets or removes one.
    pub(crate) fn changes_xattr(&self) -> bool {
        self.changes_xattr
    }

    pub(crate) fn sets_xattr(&self) -> bool {
        self.sets_xattr
    }

    /// Whether it sets an ACL or flags.
    pub(crate) fn sets_rules(&self) -> bool {
        self.sets_rules
    }
}

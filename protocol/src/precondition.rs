//! What a client has checked a user's permission against. The leader verifies it in the change's own transaction.

use crate::crc32c::crc32c;
use crate::meta::WriteOp;
use crate::posix_acl::Acl;
use crate::{Attr, EntryName, InodeId};
use serde::{Deserialize, Serialize};

/// Most preconditions of one change: a rename has two directories and two names.
pub const PRECONDITIONS_MAX: usize = 4;

/// A checksum of those parts of an access ACL that the mode does not show.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AclDigest(u32);

impl AclDigest {
    /// That of an inode with this ACL, or without one.
    pub fn of(acl: Option<&Acl>) -> Self {
        Self(acl.map_or(0, |acl| crc32c(&acl.with_mode(0).encode())))
    }
}

/// The inode that a precondition is about.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Subject {
    /// This one.
    Inode(InodeId),
    /// Whichever has this name in this directory.
    Entry(InodeId, EntryName),
}

/// What an inode must still have; `None` allows any value. It is met if the inode does not exist.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Precondition {
    /// One that the change names.
    pub subject: Subject,
    /// Its number.
    pub inode: Option<InodeId>,
    /// Its owner.
    pub uid: u32,
    /// Its group.
    pub gid: Option<u32>,
    /// Its permission bits, with setuid, setgid and sticky.
    pub mode: Option<u32>,
    /// Its access ACL.
    pub acl: Option<AclDigest>,
}

impl Precondition {
    /// The name is free, or its inode is this user's.
    pub fn entry((parent, name): (InodeId, EntryName), uid: u32) -> Self {
        Self { subject: Subject::Entry(parent, name), inode: None, uid, gid: None, mode: None, acl: None }
    }

    /// The name is free, or has this very inode with this owner.
    pub fn same_entry(name: (InodeId, EntryName), attr: &Attr) -> Self {
        Self { inode: Some(attr.inode), ..Self::entry(name, attr.uid) }
    }

    /// The inode has this owner and group.
    pub fn owners(inode: InodeId, (uid, gid): (u32, u32)) -> Self {
        Self { subject: Subject::Inode(inode), inode: None, uid, gid: Some(gid), mode: None, acl: None }
    }

    /// It also has this mode and ACL.
    #[must_use]
    pub fn with_access(self, mode: u32, acl: Option<AclDigest>) -> Self {
        Self { mode: Some(mode & 0o7777), acl, ..self }
    }

    /// Whether an inode with these attributes and this access ACL meets it.
    pub fn is_met_by(&self, attr: &Attr, acl: Option<&Acl>) -> bool {
        self.uid == attr.uid
            && self.inode.is_none_or(|inode| inode == attr.inode)
            && self.gid.is_none_or(|gid| gid == attr.gid)
            && self.mode.is_none_or(|mode| mode == attr.mode & 0o7777)
            && self.acl.is_none_or(|digest| digest == AclDigest::of(acl))
    }

    /// Whether the change names its subject. Only then do the change's leases and rights cover it.
    pub fn concerns(&self, op: &WriteOp) -> bool {
        let is_inode = |inode: &InodeId| self.subject == Subject::Inode(*inode);
        let is_at = |parent: &InodeId, name: &EntryName| {
            is_inode(parent)
                || matches!(&self.subject, Subject::Entry(directory, entry) if (directory, entry) == (parent, name))
        };
        match op {
            WriteOp::Create { parent: inode, .. }
            | WriteOp::Setattr { inode, .. }
            | WriteOp::Setxattr { inode, .. }
            | WriteOp::Removexattr { inode, .. } => is_inode(inode),
            WriteOp::Link { inode, parent, .. } => is_inode(inode) || is_inode(parent),
            WriteOp::Unlink { parent, name } | WriteOp::Rmdir { parent, name } => is_at(parent, name),
            WriteOp::Rename { parent, name, new_parent, new_name, .. } => {
                is_at(parent, name) || is_at(new_parent, new_name)
            }
            _ => false,
        }
    }
}

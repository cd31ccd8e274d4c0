//! The limits of a client's certificate beyond read-only.

use crate::coordination::watch::{is_within, normalize};
use crate::inode_flags::FLAGS_XATTR;
use crate::meta::WriteOp;
use crate::posix_acl::Acl;
use crate::text::escape;
use crate::{Attr, Errno, FileKind};
use serde::{Deserialize, Serialize};

/// The user and group that root is mapped to.
pub const NOBODY: u32 = 65_534;
/// Longest path of a subtree, in bytes.
pub(crate) const SUBTREE_BYTES_MAX: usize = 1024;

/// What a client's certificate is confined to. The default has no limit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scope {
    /// The normalized path of the only directory that the client may use. Never `/`.
    pub subtree: Option<String>,
    /// The client has the rights of every user and group but root.
    pub root_squash: bool,
    /// The client may set quotas, and take, schedule and delete snapshots, of the directories below its subtree. Only a
    /// certificate carries this right: the encoding of join tokens has no place for it.
    #[serde(skip)]
    pub manages: bool,
}

impl Scope {
    /// A scope from a path as a user types it.
    ///
    /// # Errors
    /// The path cannot be a subtree.
    pub fn new(subtree: Option<&str>, root_squash: bool) -> Result<Self, String> {
        let normalized = |path: &str| {
            let bytes = normalize(path.as_bytes()).and_then(|bytes| String::from_utf8(bytes).ok());
            bytes.filter(|path| path.len() <= SUBTREE_BYTES_MAX && !is_within(path.as_bytes(), b"/.zabfs")).ok_or_else(|| {
                format!(
                    "'{}' cannot be a subtree: give an absolute path without '..', outside /.zabfs, of at most \
                     {SUBTREE_BYTES_MAX} bytes",
                    escape(path)
                )
            })
        };
        let subtree = subtree.map(normalized).transpose()?.filter(|path| path != "/");
        Ok(Self { subtree, root_squash, manages: false })
    }

    /// The same scope with the right to [manage](Self::manages).
    ///
    /// # Errors
    /// It has no subtree, or squashes root.
    pub fn managing(self) -> Result<Self, String> {
        if self.subtree.is_none() || self.root_squash {
            return Err(
                "managing quotas and snapshots needs a subtree other than /, without root squashing".into()
            );
        }
        Ok(Self { manages: true, ..self })
    }

    /// # Errors
    /// [`Self::new`] would not have made it.
    pub fn validate(&self) -> Result<(), String> {
        let plain = Self::new(self.subtree.as_deref(), self.root_squash)?;
        let is_normal = if self.manages { plain.managing()? } else { plain } == *self;
        if is_normal { Ok(()) } else { Err("the path of the subtree is not normalized".into()) }
    }

    /// Whether it restricts anything.
    pub fn is_limited(&self) -> bool {
        self.subtree.is_some() || self.root_squash
    }

    /// Whether a normalized path is at or below the subtree.
    pub fn covers(&self, path: &[u8]) -> bool {
        self.subtree.as_ref().is_none_or(|subtree| is_within(path, subtree.as_bytes()))
    }

    /// The user or group that `id` acts as.
    pub fn map_id(&self, id: u32) -> u32 {
        if self.root_squash && id == 0 { NOBODY } else { id }
    }

    /// Whether root squashing leaves the client these permissions (4 read, 2 write, 1 search): some user other than root,
    /// in any groups but root's, must have them. A program that runs as root cannot be written.
    pub fn permits(&self, attr: &Attr, wanted: u32) -> bool {
        self.permits_with(attr, None, wanted)
    }

    /// Whether [`Self::permits_with`] depends on this inode's access ACL.
    pub fn needs_acl(&self, attr: &Attr) -> bool {
        self.root_squash && attr.uid == 0 && attr.mode & 0o070 != 0
    }

    /// As [`Self::permits`], for an inode that may have an access ACL.
    pub fn permits_with(&self, attr: &Attr, acl: Option<&Acl>, wanted: u32) -> bool {
        let runs_as_root = attr.kind != FileKind::Directory
            && ((attr.uid == 0 && attr.mode & libc::S_ISUID != 0)
                || (attr.gid == 0 && attr.mode & libc::S_ISGID != 0));
        let is_granted = match (attr.uid, attr.gid, acl) {
            (0, gid, Some(acl)) => acl.grants_without_root(gid, wanted),
            (0, 0, None) => attr.mode & wanted == wanted,
            (0, _, None) => (attr.mode | attr.mode >> 3) & wanted == wanted,
            _ => true,
        };
        !self.root_squash || (is_granted && !(runs_as_root && wanted & 0o2 != 0))
    }

    /// The rules of root squashing that need no state. A mount applies them before it defers a change, so that no server
    /// refuses one that was acknowledged.
    ///
    /// # Errors
    /// EPERM for a change that only root may make.
    #[deny(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]
    pub fn check_privilege(&self, op: &WriteOp) -> Result<(), Errno> {
        if !self.root_squash {
            return Ok(());
        }
        let needs_root = match op {
            WriteOp::Create { node, .. } | WriteOp::Tmpfile { node, .. } => {
                // Character device 0:0 is a whiteout, which any user may make.
                let is_device = node.kind == FileKind::BlockDevice
                    || (node.kind == FileKind::CharDevice && node.rdev != 0);
                node.uid == 0 || node.gid == 0 || is_device
            }
            WriteOp::Setattr { change, .. } => change.uid == Some(0) || change.gid == Some(0),
            WriteOp::Setxattr { name, .. } | WriteOp::Removexattr { name, .. } => {
                name.starts_with(b"trusted.") || name.starts_with(b"security.") || name == FLAGS_XATTR
            }
            WriteOp::BreakLock { .. } => true,
            WriteOp::Link { .. }
            | WriteOp::Unlink { .. }
            | WriteOp::Rmdir { .. }
            | WriteOp::Rename { .. }
            | WriteOp::WriteInline { .. }
            | WriteOp::CommitWrite { .. }
            | WriteOp::Hold(_)
            | WriteOp::Lock { .. }
            | WriteOp::Unlock { .. }
            | WriteOp::CancelWait { .. }
            | WriteOp::StopWaiting { .. }
            | WriteOp::KeepLocks(_)
            | WriteOp::ReturnLocks { .. } => false,
            crate::retired_write!(never) => match *never {},
        };
        if needs_root { Err(Errno::EPERM) } else { Ok(()) }
    }
}

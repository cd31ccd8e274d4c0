//! Arguments of system calls that a [`WriteOp`] has no field for. They travel in the [`Call`](crate::call::Call).

use crate::attr::FileKind;
use crate::meta::{NewNode, WriteOp};
use serde::{Deserialize, Serialize};

/// Refines one kind of [`WriteOp`], and has no effect on others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Qualifier {
    /// Of a creation: the permission bits before the umask, which does not apply below a default ACL.
    Unmasked(u32),
    /// Of a new access ACL: the caller is not in the inode's group, so setgid is cleared.
    ClearSetgid,
    /// Of a rename: `RENAME_WHITEOUT`, with the owner of the whiteout.
    Whiteout {
        /// User.
        uid: u32,
        /// Group.
        gid: u32,
    },
    /// Of a change of attributes, which it replaces: the inode was read. Only the access time changes, and only if it
    /// [is due](crate::attr_rules::is_atime_due).
    Access,
    /// Of the commit of writes that have returned already: the time of the last one.
    Written(crate::Timestamp),
    /// Of an unlink, rmdir or rename: who removes the name.
    Removal(crate::trash::Removal),
    /// Of the commit of writes: its session has changed no byte below the size. The time is that of [`Self::Written`].
    Appended(Option<crate::Timestamp>),
}

impl Qualifier {
    /// What it says apart from [`Self::Appended`].
    pub fn plain(self) -> Option<Self> {
        if let Self::Appended(at) = self { at.map(Self::Written) } else { Some(self) }
    }

    /// The creation that follows `op` in the same transaction.
    pub fn whiteout(self, op: &WriteOp) -> Option<WriteOp> {
        let (Self::Whiteout { uid, gid }, WriteOp::Rename { parent, name, .. }) = (self, op) else {
            return None;
        };
        let node = NewNode { kind: FileKind::CharDevice, mode: 0, uid, gid, rdev: 0, target: Vec::new() };
        Some(WriteOp::Create { parent: *parent, name: name.clone(), node, handle: None })
    }
}

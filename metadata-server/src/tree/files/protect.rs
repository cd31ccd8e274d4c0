//! Refusing changes of inodes that are immutable or append-only, or that another session executes.
//!
//! The kernel enforces none of this for FUSE. Deferred changes are not checked: their mount had a lease that excluded it.

use super::Prep;
use super::protection::flags;
use crate::state::{Result, key};
use crate::tree::leases::{write_mode, writers};
use protocol::inode_flags::{FLAGS_XATTR, Flags};
use protocol::lease::WriteMode;
use protocol::meta::{MetaError, MetaReply, Push, WriteOp};
use protocol::{EntryName, Errno, FileKind, InodeId, SessionId};

impl Prep<'_> {
    pub(crate) fn set_flags(&mut self, id: InodeId, value: &[u8]) -> Result<MetaReply> {
        let (mut inode, wanted) = (self.inode(id)?, Flags::decode(value)?);
        if !matches!(inode.attr.kind, FileKind::File | FileKind::Directory) {
            return Err(Errno::EOPNOTSUPP.into());
        }
        // Data servers know nothing of flags, so every write lease ends first.
        let writers = if wanted == Flags::NONE { Vec::new() } else { writers(&self.draft, &inode)? };
        if !writers.is_empty() {
            self.pushes.extend(writers.into_iter().map(|writer| (writer, Push::RecallHold(id))));
            return Err(MetaError::Busy.into());
        }
        if wanted == Flags::NONE {
            self.draft.delete(key::xattr(id, FLAGS_XATTR));
        } else {
            self.draft.put(key::xattr(id, FLAGS_XATTR), wanted.encode().into());
            self.raise_format();
        }
        inode.attr.ctime = self.time;
        self.put_inode(&inode);
        Ok(MetaReply::Done)
    }

    #[deny(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]
    pub(super) fn check_protection(&self, session: SessionId, op: &WriteOp) -> Result<()> {
        if self.is_deferred {
            return Ok(());
        }
        match op {
            WriteOp::Create { parent, name, .. } => self.check_addition(*parent, name),
            WriteOp::Tmpfile { parent, .. } => self.check_flags(*parent, true),
            WriteOp::Link { inode, parent, name } => {
                self.check_addition(*parent, name).and_then(|()| self.check_flags(*inode, false))
            }
            WriteOp::Unlink { parent, name } | WriteOp::Rmdir { parent, name } => {
                self.check_removal(*parent, name)
            }
            WriteOp::Rename { parent, name, new_parent, new_name, .. } => {
                self.check_removal(*parent, name)?;
                self.check_removal(*new_parent, new_name)?;
                self.check_addition(*new_parent, new_name)
            }
            WriteOp::Setattr { inode, change } => {
                flags(&self.draft, *inode)?.check_setattr(change)?;
                change.size.map_or(Ok(()), |_| self.check_not_running(session, *inode))
            }
            WriteOp::Setxattr { name, .. } if name == FLAGS_XATTR => Ok(()),
            WriteOp::Setxattr { inode, .. } | WriteOp::Removexattr { inode, .. } => {
                self.check_flags(*inode, false)
            }
            WriteOp::WriteInline { inode, offset, .. } => {
                let size = self.inode(*inode)?.attr.size;
                self.check_write(session, *inode, offset.is_none_or(|offset| offset >= size))
            }
            WriteOp::Hold(inode) => self.check_write(session, *inode, true),
            WriteOp::CommitWrite { inode, .. } => self.check_commit(session, *inode),
            // Flags do not restrict locks.
            WriteOp::Lock { .. }
            | WriteOp::Unlock { .. }
            | WriteOp::CancelWait { .. }
            | WriteOp::StopWaiting { .. }
            | WriteOp::BreakLock { .. }
            | WriteOp::KeepLocks(_)
            | WriteOp::ReturnLocks { .. } => Ok(()),
            protocol::retired_write!(never) => match *never {},
        }
    }

    /// A commit changes times and allocated space, and may clear setuid bits. The holder of a write lease may always commit,
    /// because its writes may have been acknowledged.
    fn check_commit(&self, session: SessionId, id: InodeId) -> Result<()> {
        match flags(&self.draft, id)?.check(true) {
            Err(errno) if write_mode(&self.draft, &self.inode(id)?, session)? == WriteMode::None => {
                Err(errno.into())
            }
            Ok(()) | Err(_) => Ok(()),
        }
    }

    /// For a change of a file's bytes, or a write lease.
    pub(crate) fn check_write(&self, session: SessionId, id: InodeId, appends: bool) -> Result<()> {
        self.check_flags(id, appends).and_then(|()| self.check_not_running(session, id))
    }

    pub(crate) fn check_flags(&self, id: InodeId, appends: bool) -> Result<()> {
        Ok(flags(&self.draft, id)?.check(appends)?)
    }

    fn check_not_running(&self, session: SessionId, id: InodeId) -> Result<()> {
        if self.open.is_running_elsewhere(session, id) { Err(Errno::ETXTBSY.into()) } else { Ok(()) }
    }

    /// A name that exists gives EEXIST instead.
    pub(crate) fn check_addition(&self, parent: InodeId, name: &EntryName) -> Result<()> {
        match flags(&self.draft, parent)?.check(true) {
            Err(errno) if self.dentry(parent, name)?.is_none() => Err(errno.into()),
            _ => Ok(()),
        }
    }

    fn check_removal(&self, parent: InodeId, name: &EntryName) -> Result<()> {
        let Some(entry) = self.dentry(parent, name)? else { return Ok(()) };
        self.check_flags(parent, false).and_then(|()| self.check_flags(entry.inode, false))
    }
}

//! Extended attributes, and the flags of chattr(1), which are stored as one.

use super::Namespace;
use crate::engine::{Change, is_alias};
use protocol::claim::{CLAIM_XATTR, Step};
use protocol::inode_flags::{FLAGS_XATTR, Flags};
use protocol::meta::{MetaReply, ReadOp, WriteOp, XATTR_VALUE_MAX, XattrMode};
use protocol::name::NAME_MAX;
use protocol::posix_acl::{ACCESS_XATTR, Acl, is_acl};
use protocol::qualifier::Qualifier;
use protocol::quota::Totals;
use protocol::{Errno, FileKind, InodeId};

impl Namespace {
    /// Every write clears this attribute.
    pub(crate) const CAPABILITY_XATTR: &[u8] = protocol::terms::CAPABILITY_XATTR;

    pub(crate) async fn set_xattr(
        &self,
        change: Change<'_>,
        inode: InodeId,
        (name, value): (Vec<u8>, &[u8]),
        mode: XattrMode,
    ) -> Result<(), Errno> {
        check_name(&name)?;
        if value.len() > XATTR_VALUE_MAX {
            return Err(Errno::E2BIG);
        }
        // An earlier write must not be lost without this, nor take a capability away again.
        self.files.settle_inode(inode).await;
        let op = WriteOp::Setxattr { inode, name, value: value.to_vec(), mode };
        let qualifier = change.clears_setgid().then_some(Qualifier::ClearSetgid);
        self.meta.write_qualified(change.binding, change.request(op, qualifier)).await?;
        self.files.node(inode).privileges.given();
        Ok(())
    }

    pub(crate) async fn xattr(&self, inode: InodeId, name: Vec<u8>) -> Result<Vec<u8>, Errno> {
        check_name(&name)?;
        if let Some((job, inode)) = self.contents.snapshots.job_xattrs(inode) {
            return Box::pin(job.value(inode, &name)).await;
        }
        if is_alias(inode) {
            let reading = self.contents.snapshots.metadata(
                inode,
                |inode| ReadOp::Getxattr { inode, name },
                Err(Errno::ENODATA),
            );
            return if let MetaReply::Bytes(value) = Box::pin(reading).await? {
                Ok(value)
            } else {
                Err(Errno::EIO)
            };
        }
        if is_acl(&name) {
            return self.meta.protecting_xattr(inode, &name).await?.ok_or(Errno::ENODATA);
        }
        if self.is_total(inode, &name).await? {
            // With every write that has returned.
            self.files.drain_all().await;
            self.files.settle_all().await;
            let total = self.meta.totals(inode).await?.totals.xattr(&name);
            return Ok(total.ok_or(Errno::ENODATA)?.to_string().into_bytes());
        }
        self.meta.xattr(inode, &name).await?.ok_or(Errno::ENODATA)
    }

    pub(crate) async fn access_acl(&self, inode: InodeId) -> Result<Option<Acl>, Errno> {
        if !is_alias(inode) {
            return Ok(self.meta.access_acl(inode).await?);
        }
        match self.xattr(inode, ACCESS_XATTR.to_vec()).await {
            Err(Errno::ENODATA) => Ok(None),
            value => Acl::decode(&value?).map(Some),
        }
    }

    /// Whether the name is that of a recursive total. ENODATA if so, and the inode is no directory.
    pub(crate) async fn is_total(&self, inode: InodeId, name: &[u8]) -> Result<bool, Errno> {
        match Totals::default().xattr(name).filter(|_| !is_alias(inode)) {
            Some(_) if self.meta.attr(inode).await?.kind != FileKind::Directory => Err(Errno::ENODATA),
            total => Ok(total.is_some()),
        }
    }

    /// The names of the attributes. `sees_trusted` is asked only if there are some that need CAP_SYS_ADMIN.
    pub(crate) async fn xattr_names(
        &self,
        inode: InodeId,
        sees_trusted: impl FnOnce() -> bool,
    ) -> Result<Vec<Vec<u8>>, Errno> {
        let mut names = match self.contents.snapshots.job_xattrs(inode) {
            Some((job, inode)) => Box::pin(job.names(inode)).await?,
            None if is_alias(inode) => match Box::pin(self.contents.snapshots.metadata(
                inode,
                ReadOp::Listxattr,
                Ok(MetaReply::Done),
            ))
            .await?
            {
                MetaReply::Names(names) => names,
                _ => Vec::new(),
            },
            None => self.meta.list_xattrs(inode).await?,
        };
        let is_trusted = |name: &Vec<u8>| name.starts_with(b"trusted.");
        if names.iter().any(is_trusted) && !sees_trusted() {
            names.retain(|name| !is_trusted(name));
        }
        Ok(names)
    }

    pub(crate) async fn remove_xattr(
        &self,
        change: Change<'_>,
        inode: InodeId,
        name: Vec<u8>,
    ) -> Result<(), Errno> {
        check_name(&name)?;
        self.files.settle_inode(inode).await;
        self.meta
            .write_qualified(change.binding, change.request(WriteOp::Removexattr { inode, name }, None))
            .await?;
        Ok(())
    }

    pub(crate) async fn claim(&self, change: Change<'_>, inode: InodeId, step: &Step) -> Result<(), Errno> {
        let op = WriteOp::Setxattr {
            inode,
            name: CLAIM_XATTR.to_vec(),
            value: step.encode(),
            mode: XattrMode::Either,
        };
        self.meta.write_in(Some(change.generation), op).await?;
        Ok(())
    }

    /// The leader enforces the flags, and the engine does for writes to chunks.
    pub(crate) async fn set_flags(
        &self,
        change: Change<'_>,
        inode: InodeId,
        flags: Flags,
    ) -> Result<(), Errno> {
        // What was written before must not be refused later.
        self.files.settle_inode(inode).await;
        let op = WriteOp::Setxattr {
            inode,
            name: FLAGS_XATTR.to_vec(),
            value: flags.encode(),
            mode: XattrMode::Either,
        };
        self.meta.write_in(change.binding, op).await?;
        self.files.node(inode).flags.set(flags);
        Ok(())
    }
}

/// SELinux labels are not enforced, so they are not stored either. Saying so lets `ls -l` ask once per file system instead
/// of once per file. Flags are changed only by [`Namespace::set_flags`], which needs privileges.
fn check_name(name: &[u8]) -> Result<(), Errno> {
    if name.len() > NAME_MAX {
        return Err(Errno::ERANGE);
    }
    if name == FLAGS_XATTR || name == CLAIM_XATTR || name == b"security.selinux" {
        return Err(Errno::EOPNOTSUPP);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_and_overlong_names_are_refused() {
        assert_eq!(check_name(b"system.posix_acl_access"), Ok(()));
        assert_eq!(check_name(FLAGS_XATTR), Err(Errno::EOPNOTSUPP));
        assert_eq!(check_name(b"security.selinux"), Err(Errno::EOPNOTSUPP));
        assert_eq!(check_name(b"security.capability"), Ok(()));
        assert_eq!(check_name(&[b'x'; 256]), Err(Errno::ERANGE));
    }
}

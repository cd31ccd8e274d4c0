//! Extended attributes.

use super::{Answer, ROOT_NODE, ZabFs};
use crate::fuse::{Interrupt, Reply, RequestHeader};
use crate::meta::{MetaFailure, Qualified};
use crate::processes;
use bytes::Bytes;
use protocol::inode_flags::FLAGS_XATTR;
use protocol::meta::{MetaReply, POOL_XATTR, ReadOp, WriteOp, XATTR_VALUE_MAX, XattrMode};
use protocol::name::NAME_MAX;
use protocol::posix_acl::{ACCESS_XATTR, is_acl};
use protocol::qualifier::Qualifier;
use protocol::quota::Totals;
use protocol::{Errno, FileKind};
use std::rc::Rc;

impl ZabFs {
    pub(super) async fn setxattr(
        self: &Rc<Self>,
        node: u64,
        name: Vec<u8>,
        value: &[u8],
        (flags, clears_setgid): (u32, bool),
        caller: &Interrupt,
    ) -> Answer {
        self.check_writable()?;
        check_name(&name)?;
        if value.len() > XATTR_VALUE_MAX {
            return Err(Errno::E2BIG);
        }
        let mode = match flags as i32 {
            0 => XattrMode::Either,
            libc::XATTR_CREATE => XattrMode::Create,
            libc::XATTR_REPLACE => XattrMode::Replace,
            _ => return Err(Errno::EINVAL),
        };
        let binding = self.binding();
        if name == b"security.capability" {
            // The commit of an earlier write would take it away again.
            self.fetch_mapped_pages(node, caller).await?;
            self.outlast_changes(node).await;
            self.settle_inode(self.inode(node)).await;
        }
        let op = WriteOp::Setxattr { inode: self.inode(node), name, value: value.to_vec(), mode };
        let qualifier = clears_setgid.then_some(Qualifier::ClearSetgid);
        self.meta.write_qualified(binding, Qualified { op, qualifier }).await?;
        self.nodes.get(self.inode(node)).privileges.given();
        Ok(Reply::Done)
    }

    /// One of a directory's recursive totals, with every write that has returned.
    async fn total(self: &Rc<Self>, node: u64, name: &[u8], size: u32) -> Answer {
        if self.meta.attr(self.inode(node)).await?.kind != FileKind::Directory {
            return Err(Errno::ENODATA);
        }
        if size == 0 {
            // The value may have more digits by the time that it is read.
            return Ok(Reply::XattrSize(u64::MAX.ilog10() + 1));
        }
        self.drain_all().await;
        self.settle_all().await;
        let value = self.meta.totals(self.inode(node)).await?.totals.xattr(name).ok_or(Errno::ENODATA)?;
        sized(value.to_string().into_bytes(), size)
    }

    pub(super) async fn getxattr(self: &Rc<Self>, node: u64, name: Vec<u8>, size: u32) -> Answer {
        check_name(&name)?;
        if is_acl(&name) {
            return sized(self.acl(node, &name).await?.ok_or(Errno::ENODATA)?, size);
        }
        if Totals::default().xattr(&name).is_some() {
            return self.total(node, &name, size).await;
        }
        if name != POOL_XATTR && self.meta.lacks_xattrs(self.inode(node)) {
            return Err(Errno::ENODATA);
        }
        match self.meta.read(ReadOp::Getxattr { inode: self.inode(node), name }).await? {
            MetaReply::Bytes(value) => sized(value, size),
            _ => Err(MetaFailure::Unexpected("a getxattr").into()),
        }
    }

    /// The kernel reads the access ACL to check the permissions of anybody but the owner.
    async fn acl(&self, node: u64, name: &[u8]) -> Result<Option<Vec<u8>>, Errno> {
        let acl = match node == ROOT_NODE && name == ACCESS_XATTR {
            true => self.root_acl().await,
            false => self.meta.protecting_xattr(self.inode(node), name).await.map_err(Errno::from),
        };
        self.lending.note_acl_copy(node, true);
        match acl {
            // A removed directory may still be a working directory.
            Err(Errno::ENOENT) if self.vanished.attr(self.inode(node)).is_some() => Ok(None),
            acl => acl,
        }
    }

    pub(super) async fn listxattr(&self, request: RequestHeader, size: u32) -> Answer {
        let mut names = self.meta.list_xattrs(self.inode(request.node)).await?;
        // The kernel checks who reads a trusted attribute, and leaves the listing to the file system.
        let is_trusted = |name: &Vec<u8>| name.starts_with(b"trusted.");
        if names.iter().any(is_trusted) && !self.is_administrator(request) {
            names.retain(|name| !is_trusted(name));
        }
        let mut list = Vec::new();
        for name in names {
            list.extend_from_slice(&name);
            list.push(0);
        }
        sized(list, size)
    }

    fn is_administrator(&self, request: RequestHeader) -> bool {
        self.kernel
            .device()
            .and_then(|_| processes::is_administrator(request.pid))
            .unwrap_or(request.uid == 0)
    }

    pub(super) async fn removexattr(self: &Rc<Self>, node: u64, name: Vec<u8>) -> Answer {
        self.check_writable()?;
        check_name(&name)?;
        self.change(WriteOp::Removexattr { inode: self.inode(node), name }).await?;
        Ok(Reply::Done)
    }
}

/// SELinux labels are not enforced, so they are not stored either. Saying so lets `ls -l` ask once per file system instead
/// of once per file. Flags are changed only by the ioctl, for which the kernel checks privileges.
fn check_name(name: &[u8]) -> Result<(), Errno> {
    if name.len() > NAME_MAX {
        return Err(Errno::ERANGE);
    }
    if name == FLAGS_XATTR || name == b"security.selinux" {
        return Err(Errno::EOPNOTSUPP);
    }
    Ok(())
}

fn sized(value: Vec<u8>, size: u32) -> Answer {
    if size == 0 {
        Ok(Reply::XattrSize(value.len() as u32))
    } else if value.len() > size as usize {
        Err(Errno::ERANGE)
    } else {
        Ok(Reply::Data(Bytes::from(value)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_fits_its_buffer_or_its_length_is_told() {
        assert_eq!(sized(b"abc".to_vec(), 0), Ok(Reply::XattrSize(3)));
        assert_eq!(sized(b"abc".to_vec(), 2), Err(Errno::ERANGE));
        assert_eq!(sized(b"abc".to_vec(), 3), Ok(Reply::Data(Bytes::from_static(b"abc"))));
        assert_eq!(check_name(b"system.posix_acl_access"), Ok(()));
        assert_eq!(check_name(FLAGS_XATTR), Err(Errno::EOPNOTSUPP));
        assert_eq!(check_name(b"security.selinux"), Err(Errno::EOPNOTSUPP));
        assert_eq!(check_name(b"security.capability"), Ok(()));
        assert_eq!(check_name(&[b'x'; 256]), Err(Errno::ERANGE));
    }
}

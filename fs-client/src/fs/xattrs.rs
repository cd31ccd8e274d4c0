//! Extended attributes.

use super::kernel::permissions::{Need, Right};
use super::{Answer, ROOT_NODE, ZabFs};
use crate::callers;
use crate::engine::Namespace;
use crate::fuse::{Interrupt, Reply, RequestHeader};
use bytes::Bytes;
use protocol::Errno;
use protocol::meta::XattrMode;
use protocol::posix_acl::{ACCESS_XATTR, is_acl};
use std::rc::Rc;

impl ZabFs {
    pub(super) async fn setxattr(
        self: &Rc<Self>,
        request: RequestHeader,
        name: Vec<u8>,
        value: &[u8],
        (flags, clears_setgid): (u32, bool),
        caller: &Interrupt,
    ) -> Answer {
        let (node, change) = (request.node, self.engine.begin(caller)?);
        let mode = match flags as i32 {
            0 => XattrMode::Either,
            libc::XATTR_CREATE => XattrMode::Create,
            libc::XATTR_REPLACE => XattrMode::Replace,
            _ => return Err(Errno::EINVAL),
        };
        if name == Namespace::CAPABILITY_XATTR {
            // The commit of an earlier write would take it away again.
            self.fetch_mapped_pages(request, caller).await?;
            self.outlast_changes(node).await;
        }
        let (namespace, inode) = (&self.engine.namespace, self.inode(node));
        self.checked(request, &[Need::Right(inode, Right::Xattr(&name))], async |approval| {
            let approval = approval.clearing_setgid(clears_setgid);
            namespace.set_xattr(change.approved(&approval), inode, (name.clone(), value), mode).await
        })
        .await?;
        Ok(Reply::Done)
    }

    pub(super) async fn removexattr(
        self: &Rc<Self>,
        request: RequestHeader,
        name: Vec<u8>,
        caller: &Interrupt,
    ) -> Answer {
        let (inode, change) = (self.inode(request.node), self.engine.begin(caller)?);
        self.checked(request, &[Need::Right(inode, Right::Xattr(&name))], async |approval| {
            self.engine.namespace.remove_xattr(change.approved(&approval), inode, name.clone()).await
        })
        .await?;
        Ok(Reply::Done)
    }

    pub(super) async fn getxattr(&self, node: u64, name: Vec<u8>, size: u32) -> Answer {
        let (namespace, inode) = (&self.engine.namespace, self.inode(node));
        if is_acl(&name) {
            return sized(self.acl(node, name).await?, size);
        }
        if size == 0 && namespace.is_total(inode, &name).await? {
            // The value may have more digits by the time that it is read.
            return Ok(Reply::XattrSize(u64::MAX.ilog10() + 1));
        }
        sized(namespace.xattr(inode, name).await?, size)
    }

    /// The kernel reads the access ACL to check the permissions of anybody but the owner.
    async fn acl(&self, node: u64, name: Vec<u8>) -> Result<Vec<u8>, Errno> {
        let acl = match node == ROOT_NODE && name == ACCESS_XATTR {
            true => self.root_acl().await.and_then(|acl| acl.ok_or(Errno::ENODATA)),
            false => self.engine.namespace.xattr(self.inode(node), name).await,
        };
        self.names.lending.note_acl_copy(node, true);
        match acl {
            // A removed directory may still be a working directory.
            Err(Errno::ENOENT) if self.names.vanished.attr(self.inode(node)).is_some() => Err(Errno::ENODATA),
            acl => acl,
        }
    }

    pub(super) async fn listxattr(&self, request: RequestHeader, size: u32) -> Answer {
        // The kernel checks who reads a trusted attribute, and leaves the listing to the file system.
        let names = self
            .engine
            .namespace
            .xattr_names(self.inode(request.node), || self.is_administrator(request))
            .await?;
        let mut list = Vec::new();
        for name in names {
            list.extend_from_slice(&name);
            list.push(0);
        }
        sized(list, size)
    }

    fn is_administrator(&self, request: RequestHeader) -> bool {
        self.kernel
            .callers()
            .device()
            .and_then(|_| callers::rights::is_administrator(request.pid))
            .unwrap_or(request.uid == 0)
    }
}

pub(super) fn sized(value: Vec<u8>, size: u32) -> Answer {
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
    }
}

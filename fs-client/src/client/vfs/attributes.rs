//! Attributes and extended attributes.

use super::{Call, Subject};
use crate::core::removers::Act;
use crate::engine::permissions::{READ, WRITE, XattrRule};
use crate::engine::{OpenFile, check_live};
use protocol::meta::{SetAttr, XattrMode};
use protocol::posix_acl::{ACCESS_XATTR, DEFAULT_XATTR};
use protocol::quota::Capacity;
use protocol::{Attr, Errno, FileKind};
use std::cell::Cell;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

/// What to do with an extended attribute.
pub(in crate::client) enum XattrCall {
    Get,
    Set(Vec<u8>, XattrMode),
    Remove,
}

impl XattrCall {
    pub(in crate::client) fn changes(&self) -> bool {
        !matches!(self, Self::Get)
    }

    pub(in crate::client) fn verb(&self) -> &'static str {
        match self {
            Self::Get => "read an extended attribute of",
            Self::Set(..) => "set an extended attribute of",
            Self::Remove => "remove an extended attribute of",
        }
    }
}

impl<'a> Subject<'a> {
    fn file(self) -> Option<&'a OpenFile> {
        if let Self::File(file) = self { Some(file) } else { None }
    }
}

impl Call<'_> {
    pub(in crate::client) async fn stat(self, subject: Subject<'_>) -> Result<Attr, Errno> {
        self.with(subject, async |attr| Ok(attr)).await
    }

    pub(in crate::client) async fn set_attributes(
        self,
        subject: Subject<'_>,
        wanted: SetAttr,
    ) -> Result<(), Errno> {
        subject.file().map_or(Ok(()), OpenFile::check_change)?;
        self.with(subject, async |attr| {
            check_live(attr.inode)?;
            let (change, namespace, who) = (self.change()?, &self.vfs.engine.namespace, &self.from.who);
            if attr.kind == FileKind::Symlink && wanted.mode.is_some() {
                return Err(Errno::EOPNOTSUPP);
            }
            let found = Cell::new(Some(attr));
            let check = async |wanted: &mut SetAttr| {
                let attr = match found.take() {
                    Some(attr) => attr,
                    None => namespace.attr(attr.inode).await?,
                };
                if who.prepare(&attr, wanted)? {
                    self.check(&attr, WRITE).await?;
                }
                Ok((!who.is_root()).then_some(attr))
            };
            self.alone(
                attr.inode,
                namespace.set_attr_checked(change, (attr.inode, subject.file()), &wanted, check),
            )
            .await
            .map(drop)
        })
        .await
    }

    /// Returns the value for [`XattrCall::Get`], and otherwise nothing.
    pub(in crate::client) async fn xattr(
        self,
        subject: Subject<'_>,
        name: Vec<u8>,
        access: XattrCall,
    ) -> Result<Vec<u8>, Errno> {
        let (namespace, who) = (&self.vfs.engine.namespace, &self.from.who);
        if name.contains(&0) {
            return Err(Errno::EINVAL);
        }
        if access.changes() {
            subject.file().map_or(Ok(()), OpenFile::check_change)?;
            self.note(Act::Writes);
        }
        self.with(subject, async |attr| {
            if access.changes() {
                check_live(attr.inode)?;
            }
            match &access {
                _ if name != DEFAULT_XATTR || attr.kind == FileKind::Directory => {}
                XattrCall::Get => return Err(Errno::ENODATA),
                XattrCall::Set(..) => return Err(Errno::EACCES),
                XattrCall::Remove => return Ok(Vec::new()),
            }
            if who.xattr_rule(&attr, &name, access.changes())? == XattrRule::ByPermissions {
                self.check(&attr, if access.changes() { WRITE } else { READ }).await?;
            }
            let (inode, clears_setgid) = (attr.inode, name == ACCESS_XATTR && !who.may_set_gid(attr.gid));
            match &access {
                XattrCall::Get => return namespace.xattr(inode, name.clone()).await,
                XattrCall::Set(value, mode) => {
                    let set = namespace.set_xattr(
                        self.change()?,
                        inode,
                        (name.clone(), value),
                        (*mode, clears_setgid),
                    );
                    self.alone(inode, set).await?;
                }
                XattrCall::Remove => {
                    self.alone(inode, namespace.remove_xattr(self.change()?, inode, name.clone())).await?
                }
            }
            Ok(Vec::new())
        })
        .await
    }

    pub(in crate::client) async fn list_xattrs(self, subject: Subject<'_>) -> Result<Vec<OsString>, Errno> {
        let list = async |attr: Attr| {
            self.vfs.engine.namespace.xattr_names(attr.inode, || self.from.who.is_root()).await
        };
        Ok(self.with(subject, list).await?.into_iter().map(OsString::from_vec).collect())
    }

    pub(in crate::client) async fn capacity(self) -> Result<Capacity, Errno> {
        self.vfs.engine.namespace.capacity(self.from.directory).await
    }
}

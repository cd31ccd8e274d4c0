//! Attributes and extended attributes.

use super::{Call, Subject};
use crate::core::removers::Act;
use crate::engine::permissions::{READ, WRITE, XattrRule};
use crate::engine::{OpenFile, check_live};
use futures_util::future::LocalBoxFuture;
use protocol::meta::{SetAttr, XattrMode};
use protocol::posix_acl::{ACCESS_XATTR, DEFAULT_XATTR};
use protocol::quota::Capacity;
use protocol::{Attr, Errno, FileKind};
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

impl<'a> Call<'a> {
    pub(in crate::client) fn stat(self, subject: Subject<'a>) -> LocalBoxFuture<'a, Result<Attr, Errno>> {
        Box::pin(async move { self.with(subject, async |attr| Ok(attr)).await })
    }

    pub(in crate::client) fn set_attributes(
        self,
        subject: Subject<'a>,
        wanted: SetAttr,
    ) -> LocalBoxFuture<'a, Result<(), Errno>> {
        Box::pin(async move {
            subject.file().map_or(Ok(()), OpenFile::check_change)?;
            self.changing(subject, async |attr| {
                check_live(attr.inode)?;
                let (change, namespace, who) = (self.change()?, &self.vfs.engine.namespace, &self.from.who);
                if attr.kind == FileKind::Symlink && wanted.mode.is_some() {
                    return Err(Errno::EOPNOTSUPP);
                }
                let mut allowed = wanted.clone();
                let approval = match who.prepare(&attr, &mut allowed)? {
                    true => self.approve(&attr, WRITE).await?,
                    false => self.approval_by_owners(&attr),
                };
                let set =
                    namespace.set_attr(change.approved(&approval), (attr.inode, subject.file()), allowed);
                self.alone(attr.inode, set).await.map(drop)
            })
            .await
        })
    }

    /// Returns the value for [`XattrCall::Get`], and otherwise nothing.
    pub(in crate::client) fn xattr(
        self,
        subject: Subject<'a>,
        name: Vec<u8>,
        access: XattrCall,
    ) -> LocalBoxFuture<'a, Result<Vec<u8>, Errno>> {
        Box::pin(async move {
            let (namespace, who) = (&self.vfs.engine.namespace, &self.from.who);
            if name.contains(&0) {
                return Err(Errno::EINVAL);
            }
            if access.changes() {
                subject.file().map_or(Ok(()), OpenFile::check_change)?;
                self.note(Act::Writes);
            }
            let work = async |attr: Attr| {
                if access.changes() {
                    check_live(attr.inode)?;
                }
                match &access {
                    _ if name != DEFAULT_XATTR || attr.kind == FileKind::Directory => {}
                    XattrCall::Get => return Err(Errno::ENODATA),
                    XattrCall::Set(..) => return Err(Errno::EACCES),
                    XattrCall::Remove => return Ok(Vec::new()),
                }
                let approval = match who.xattr_rule(&attr, &name, access.changes())? {
                    XattrRule::ByPermissions => {
                        self.approve(&attr, if access.changes() { WRITE } else { READ }).await?
                    }
                    XattrRule::Granted => self.approval_by_owners(&attr),
                };
                let approval = approval.clearing_setgid(name == ACCESS_XATTR && !who.may_set_gid(attr.gid));
                let (inode, change) = (attr.inode, || self.change().map(|change| change.approved(&approval)));
                match &access {
                    XattrCall::Get => return namespace.xattr(inode, name.clone()).await,
                    XattrCall::Set(value, mode) => {
                        self.alone(inode, namespace.set_xattr(change()?, inode, (name.clone(), value), *mode))
                            .await?
                    }
                    XattrCall::Remove => {
                        self.alone(inode, namespace.remove_xattr(change()?, inode, name.clone())).await?
                    }
                }
                Ok(Vec::new())
            };
            if access.changes() { self.changing(subject, work).await } else { self.with(subject, work).await }
        })
    }

    pub(in crate::client) fn list_xattrs(
        self,
        subject: Subject<'a>,
    ) -> LocalBoxFuture<'a, Result<Vec<OsString>, Errno>> {
        Box::pin(async move {
            let list = async |attr: Attr| {
                self.vfs.engine.namespace.xattr_names(attr.inode, || self.from.who.is_root()).await
            };
            Ok(self.with(subject, list).await?.into_iter().map(OsString::from_vec).collect())
        })
    }

    pub(in crate::client) fn capacity(self) -> LocalBoxFuture<'a, Result<Capacity, Errno>> {
        Box::pin(async move { self.vfs.engine.namespace.capacity(self.from.directory).await })
    }
}

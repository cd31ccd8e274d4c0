//! Setting and inheriting POSIX ACLs.

use super::Prep;
use super::protection::default_acl;
use crate::state::{Result, View, key};
use protocol::meta::MetaReply;
use protocol::posix_acl::{ACCESS_XATTR, Acl, DEFAULT_XATTR};
use protocol::qualifier::Qualifier;
use protocol::{Attr, Errno, FileKind, InodeId, attr_rules};

impl Prep<'_> {
    /// Sets or removes one of the two ACLs. Removing one that is absent succeeds.
    pub(super) fn set_posix_acl(
        &mut self,
        id: InodeId,
        name: &[u8],
        value: Option<&[u8]>,
    ) -> Result<MetaReply> {
        let (mut inode, mut acl) = (self.inode(id)?, value.map(Acl::decode).transpose()?);
        if inode.attr.kind == FileKind::Symlink {
            return Err(Errno::EOPNOTSUPP.into());
        }
        if name == DEFAULT_XATTR && acl.is_some() && !inode.is_directory() {
            return Err(Errno::EACCES.into());
        }
        if let Some(access) = acl.as_ref().filter(|_| name == ACCESS_XATTR) {
            attr_rules::follow_acl(&mut inode.attr, access, self.qualifier == Some(Qualifier::ClearSetgid));
            acl.take_if(|access| access.is_minimal());
        }
        let row = key::xattr(id, name);
        match acl.map(|acl| acl.encode()) {
            Some(value) => {
                self.check_xattr_room(id, name, value.len())?;
                self.draft.put(row, value.into());
                self.raise_format();
            }
            None if self.draft.get(&row)?.is_some() => self.draft.delete(row),
            None => {}
        }
        inode.attr.ctime = self.time;
        self.put_inode(&inode);
        Ok(MetaReply::Done)
    }

    /// Gives a new inode the ACLs and the mode that follow from its directory's default ACL, if that has one.
    pub(crate) fn inherit_acl(&mut self, directory: InodeId, attr: &mut Attr) -> Result<()> {
        let Some(default) = default_acl(&self.draft, directory)?.filter(|_| attr.kind != FileKind::Symlink)
        else {
            return Ok(());
        };
        let unmasked = if let Some(Qualifier::Unmasked(mode)) = self.qualifier { Some(mode) } else { None };
        attr_rules::inherit_mode(attr, &default, unmasked);
        if !default.is_minimal() {
            self.draft.put(key::xattr(attr.inode, ACCESS_XATTR), default.encode().into());
        }
        if attr.kind == FileKind::Directory {
            self.draft.put(key::xattr(attr.inode, DEFAULT_XATTR), default.encode().into());
        }
        Ok(())
    }
}

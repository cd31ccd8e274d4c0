//! Setting and inheriting POSIX ACLs.

use super::{Prep, Result};
use crate::state::key;
use crate::state::layers::View;
use crate::state::protection::default_acl;
use protocol::meta::MetaReply;
use protocol::posix_acl::{ACCESS_XATTR, Acl, DEFAULT_XATTR};
use protocol::qualifier::Qualifier;
use protocol::{Attr, Errno, FileKind, InodeId};

const PERMISSION_BITS: u32 = 0o777;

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
            let cleared = if self.qualifier == Some(Qualifier::ClearSetgid) { libc::S_ISGID } else { 0 };
            inode.attr.mode = inode.attr.mode & !(PERMISSION_BITS | cleared) | access.mode();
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
    pub(super) fn inherit_acl(&mut self, directory: InodeId, attr: &mut Attr) -> Result<()> {
        let Some(default) = default_acl(&self.draft, directory)?.filter(|_| attr.kind != FileKind::Symlink)
        else {
            return Ok(());
        };
        let asked = if let Some(Qualifier::Unmasked(mode)) = self.qualifier { mode } else { attr.mode };
        attr.mode = attr.mode & !PERMISSION_BITS | asked & default.mode();
        if !default.is_minimal() {
            self.draft.put(key::xattr(attr.inode, ACCESS_XATTR), default.encode().into());
        }
        if attr.kind == FileKind::Directory {
            self.draft.put(key::xattr(attr.inode, DEFAULT_XATTR), default.encode().into());
        }
        Ok(())
    }
}

//! Operations on one inode: attributes and extended attributes.

use super::Prep;
use crate::cluster::interface::pool_named;
use crate::state::{DEFAULT_POOL, Inode, Result, View, encode, key};
use crate::tree::claim;
use protocol::inode_flags::FLAGS_XATTR;
use protocol::meta::{MetaReply, POOL_XATTR, SetAttr, XATTR_VALUE_MAX, XattrMode};
use protocol::posix_acl::is_acl;
use protocol::{Errno, FileKind, InodeId, SessionId, attr_rules};

/// Most bytes of all names of one inode's extended attributes: what listxattr(2) can return.
const XATTR_NAMES_MAX: usize = 65_536;
/// Bytes of all values of one inode: whoever asks for their names reads them, too.
const XATTR_VALUES_MAX: usize = 1 << 20;
/// Capabilities of an executable file: capabilities(7).
const CAPABILITIES_XATTR: &[u8] = protocol::terms::CAPABILITY_XATTR;
/// Longest name of an extended attribute, as in the kernel.
const XATTR_NAME_MAX: usize = 255;

impl Prep<'_> {
    pub(super) fn setattr(&mut self, session: SessionId, id: InodeId, change: &SetAttr) -> Result<MetaReply> {
        let mut inode = self.inode(id)?;
        if !attr_rules::has_legal_times(change) {
            return Err(Errno::EINVAL.into());
        }
        self.check_deferral(session, &inode)?;
        if let Some(size) = change.size {
            self.resize(session, &mut inode, size)?;
            self.drop_capabilities(&inode)?;
        }
        if change.kill_privileges {
            self.kill_privileges(&mut inode)?;
        }
        attr_rules::set(&mut inode.attr, change, self.time);
        self.put_inode(&inode);
        Ok(MetaReply::Attr(inode.attr))
    }

    pub(super) fn setxattr(
        &mut self,
        session: SessionId,
        inode: InodeId,
        name: &[u8],
        value: &[u8],
        mode: XattrMode,
    ) -> Result<MetaReply> {
        if name == POOL_XATTR {
            return match mode {
                XattrMode::Create => Err(Errno::EEXIST.into()),
                XattrMode::Either | XattrMode::Replace => self.choose_pool(inode, Some(value)),
            };
        }
        if is_acl(name) {
            return self.set_posix_acl(inode, name, Some(value));
        }
        if name == FLAGS_XATTR {
            return self.set_flags(inode, value);
        }
        if name == protocol::claim::CLAIM_XATTR {
            return claim::change(self, session, inode, value);
        }
        check_xattr_name(name)?;
        if value.len() > XATTR_VALUE_MAX {
            return Err(Errno::E2BIG.into());
        }
        let mut inode = self.inode(inode)?;
        if name == CAPABILITIES_XATTR {
            // Who has the right to defer counts on it that nobody else gives the file privileges.
            self.check_deferral(session, &inode)?;
        }
        let key = key::xattr(inode.attr.inode, name);
        let exists = self.draft.get(&key)?.is_some();
        match mode {
            XattrMode::Create if exists => return Err(Errno::EEXIST.into()),
            XattrMode::Replace if !exists => return Err(Errno::ENODATA.into()),
            _ => {}
        }
        self.check_xattr_room(inode.attr.inode, name, value.len())?;
        self.draft.put(key, value.to_vec().into());
        inode.attr.ctime = self.time;
        self.put_inode(&inode);
        Ok(MetaReply::Done)
    }

    /// Refuses a value of `bytes` that does not fit beside the inode's other extended attributes.
    pub(super) fn check_xattr_room(&self, id: InodeId, name: &[u8], bytes: usize) -> Result<()> {
        let prefix = key::prefix1(key::XATTR, id.0);
        let mut others = self.draft.scan(&prefix, &key::prefix_end(&prefix), usize::MAX)?;
        others.retain(|(other, _)| other[prefix.len()..] != *name);
        let names: usize = others.iter().map(|(other, _)| other.len() - prefix.len() + 1).sum();
        let values: usize = others.iter().map(|(_, value)| value.len()).sum();
        if names + name.len() + 1 > XATTR_NAMES_MAX || values + bytes > XATTR_VALUES_MAX {
            return Err(Errno::ENOSPC.into());
        }
        Ok(())
    }

    pub(super) fn removexattr(&mut self, inode: InodeId, name: &[u8]) -> Result<MetaReply> {
        if name == POOL_XATTR {
            return self.choose_pool(inode, None);
        }
        if is_acl(name) {
            return self.set_posix_acl(inode, name, None);
        }
        check_xattr_name(name)?;
        let mut inode = self.inode(inode)?;
        let key = key::xattr(inode.attr.inode, name);
        if self.draft.get(&key)?.is_none() {
            return Err(Errno::ENODATA.into());
        }
        self.draft.delete(key);
        inode.attr.ctime = self.time;
        self.put_inode(&inode);
        Ok(MetaReply::Done)
    }

    /// A write or a change of owner takes setuid, setgid where it means "run as group", and capabilities.
    pub(crate) fn kill_privileges(&mut self, inode: &mut Inode) -> Result<()> {
        if inode.attr.kind == FileKind::Directory {
            return Ok(());
        }
        attr_rules::kill_privileges(&mut inode.attr);
        self.drop_capabilities(inode)
    }

    /// Every change of a file's bytes takes its capabilities, also one by root.
    pub(super) fn drop_capabilities(&mut self, inode: &Inode) -> Result<()> {
        let capabilities = key::xattr(inode.attr.inode, CAPABILITIES_XATTR);
        if self.draft.get(&capabilities)?.is_some() {
            self.draft.delete(capabilities);
        }
        Ok(())
    }

    /// `zabfs.pool` of a directory: what is made in it from now on gets this pool. `None` for that of its parent.
    fn choose_pool(&mut self, inode: InodeId, name: Option<&[u8]>) -> Result<MetaReply> {
        let mut directory = self.directory(inode)?;
        let pool = match name {
            Some(name) => {
                let name = std::str::from_utf8(name).map_err(|_| Errno::EINVAL)?;
                pool_named(self, name)?.ok_or(Errno::EINVAL)?.0
            }
            None if inode == InodeId::ROOT => DEFAULT_POOL,
            None => self.inode(directory.parent)?.pool,
        };
        self.count_in_pool(&directory, false)?;
        directory.pool = pool;
        self.count_in_pool(&directory, true)?;
        directory.attr.ctime = self.time;
        self.put_inode(&directory);
        Ok(MetaReply::Done)
    }

    /// An inode names its pool from now on, or does not any more. The default pool's are not counted: it stays.
    pub(crate) fn count_in_pool(&mut self, inode: &Inode, more: bool) -> Result<()> {
        let names_pool = matches!(inode.attr.kind, FileKind::File | FileKind::Directory);
        if inode.pool == DEFAULT_POOL || !names_pool {
            return Ok(());
        }
        let key = key::pool_inodes(inode.pool);
        let count: u64 = self.load(&key)?.unwrap_or(0);
        let count = if more { count + 1 } else { count.saturating_sub(1) };
        self.draft.put(key, encode(&count));
        Ok(())
    }
}

/// The namespaces of xattr(7) without ACLs, which have their own semantics.
fn check_xattr_name(name: &[u8]) -> Result<()> {
    let mut known = [&b"user."[..], b"trusted.", b"security."].into_iter();
    let Some(prefix) = known.find(|prefix| name.starts_with(prefix)) else {
        return Err(Errno::EOPNOTSUPP.into());
    };
    if name.len() == prefix.len() {
        return Err(Errno::EINVAL.into());
    }
    if name.len() > XATTR_NAME_MAX || name.contains(&0) {
        return Err(Errno::ERANGE.into());
    }
    Ok(())
}

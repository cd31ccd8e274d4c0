//! Reading what protects an inode beyond its mode: ACLs and flags. Both are rows of the table of extended attributes, so
//! leases, backups and the inode's removal cover them.

use crate::state::{StoreError, View, key};
use protocol::inode_flags::{FLAGS_XATTR, Flags};
use protocol::posix_acl::{ACCESS_XATTR, Acl, DEFAULT_XATTR};
use protocol::{Attr, Errno, InodeId};

type Result<T> = std::result::Result<T, StoreError>;

fn decoded<T>(
    state: &dyn View,
    id: InodeId,
    name: &[u8],
    decode: impl FnOnce(&[u8]) -> std::result::Result<T, Errno>,
) -> Result<Option<T>> {
    let damaged =
        |_| StoreError(format!("the attribute {} of inode {id} does not decode", name.escape_ascii()));
    state.get(&key::xattr(id, name))?.map(|value| decode(&value).map_err(damaged)).transpose()
}

pub(crate) fn flags(state: &dyn View, id: InodeId) -> Result<Flags> {
    Ok(decoded(state, id, FLAGS_XATTR, Flags::decode)?.unwrap_or_default())
}

/// With the entries that the mode decides.
pub(crate) fn access_acl(state: &dyn View, attr: &Attr) -> Result<Option<Acl>> {
    Ok(decoded(state, attr.inode, ACCESS_XATTR, Acl::decode)?.map(|acl| acl.with_mode(attr.mode)))
}

/// For a record that has no room for an ACL: the mode gives group and others only what the ACL grants to all.
pub(crate) fn without_acl(state: &dyn View, attr: Attr) -> Result<Attr> {
    let common = access_acl(state, &attr)?.map(|acl| acl.common_permissions());
    Ok(Attr { mode: common.map_or(attr.mode, |common| attr.mode & !0o077 | common << 3 | common), ..attr })
}

pub(crate) fn default_acl(state: &dyn View, id: InodeId) -> Result<Option<Acl>> {
    decoded(state, id, DEFAULT_XATTR, Acl::decode)
}

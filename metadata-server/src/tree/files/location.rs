//! The path of a directory together with the permissions on the way to it.

use super::protection::without_acl;
use crate::state::{Inode, StoreError, View, find, key};
use protocol::coordination::Permissions;
use protocol::coordination::watch::{PATH_BYTES_MAX, join};
use protocol::{Attr, InodeId};

/// Most directories on a path, the root included.
const DEPTH_MAX: usize = 128;

/// Where a directory is.
pub(crate) struct Location {
    pub(crate) path: Vec<u8>,
    /// From the root to the directory itself.
    pub(crate) directories: Vec<(InodeId, Permissions)>,
}

/// They allow nothing that an ACL denies.
pub(crate) fn permissions(state: &dyn View, attr: Attr) -> Result<Permissions, StoreError> {
    let Attr { uid, gid, mode, .. } = without_acl(state, attr)?;
    Ok(Permissions { uid, gid, mode })
}

/// `None` if the directory has no name, or its path is too deep or too long.
pub(crate) fn locate(state: &dyn View, mut id: InodeId) -> Result<Option<Location>, StoreError> {
    let (mut names, mut directories) = (Vec::new(), Vec::new());
    while directories.len() < DEPTH_MAX
        && let Some(inode) = find::<Inode>(state, &key::inode(id))?.value()
    {
        directories.push((id, permissions(state, inode.attr)?));
        if id == InodeId::ROOT {
            directories.reverse();
            let path = names.iter().rev().fold(b"/".to_vec(), |path, name: &Vec<u8>| join(&path, name));
            return Ok((path.len() <= PATH_BYTES_MAX).then_some(Location { path, directories }));
        }
        let prefix = key::prefix1(key::LINK, id.0);
        let links = state.scan(&prefix, &key::prefix_end(&prefix), 1)?;
        let Some((parent, name)) = links.first().and_then(|(row, _)| key::parse_link(row)) else { break };
        names.push(name.as_bytes().to_vec());
        id = parent;
    }
    Ok(None)
}

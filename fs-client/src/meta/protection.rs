//! Reading ACLs and flags, and opening a file with what may forbid writing it.

use super::{MetaClient, MetaFailure};
use crate::os;
use protocol::inode_flags::{FLAGS_XATTR, Flags};
use protocol::posix_acl::{ACCESS_XATTR, Acl};
use protocol::{FileView, InodeId};

/// What may forbid writing a file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Protection {
    pub(crate) flags: Flags,
    /// Another mount executes it.
    pub(crate) is_running: bool,
}

impl MetaClient {
    /// An ACL, or the flags.
    pub(crate) async fn protecting_xattr(
        &self,
        inode: InodeId,
        name: &[u8],
    ) -> Result<Option<Vec<u8>>, MetaFailure> {
        if self.copies().is_some_and(|copies| copies.lacks_rules(inode)) {
            return Ok(None);
        }
        self.xattr(inode, name).await
    }

    pub(crate) async fn access_acl(&self, inode: InodeId) -> Result<Option<Acl>, MetaFailure> {
        Ok(self.protecting_xattr(inode, ACCESS_XATTR).await?.as_deref().map(Acl::decode).transpose()?)
    }

    pub(crate) async fn flags(&self, inode: InodeId) -> Result<Flags, MetaFailure> {
        Ok(self
            .protecting_xattr(inode, FLAGS_XATTR)
            .await?
            .as_deref()
            .map_or(Ok(Flags::NONE), Flags::decode)?)
    }

    /// Opens a file for a writer. A file with a write-behind lease comes without a view.
    pub(crate) async fn open_to_write(
        &self,
        inode: InodeId,
        handle: u64,
    ) -> Result<(Option<FileView>, Protection), MetaFailure> {
        let may_have_flags = self.behind.get().may_have_flags(inode);
        if !may_have_flags && self.open_leased(inode, handle) {
            return Ok((None, Protection::default()));
        }
        let cached = self.cache.borrow_mut().attr(os::boottime(), inode);
        let is_plain = cached.is_some_and(|(attr, _)| attr.mode & 0o111 == 0) && self.lacks_xattrs(inode);
        if let Some(view) = is_plain.then(|| self.open_cached(inode, handle)).flatten() {
            return Ok((Some(view), Protection::default()));
        }
        let (view, protection) = self.open_at_leader(inode, handle).await?;
        Ok((Some(view), protection))
    }
}

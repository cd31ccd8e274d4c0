//! Reading extended attributes: from a write-behind lease, from the cache, or from the leader.

use super::{MetaClient, MetaFailure};
use crate::os;
use protocol::meta::{MetaReply, MetaRequest, POOL_XATTR, ReadOp};
use protocol::{Errno, InodeId};

impl MetaClient {
    /// The value of one; `None` if it is absent.
    pub(crate) async fn xattr(&self, inode: InodeId, name: &[u8]) -> Result<Option<Vec<u8>>, MetaFailure> {
        // It is not stored, so no lease covers it.
        let is_covered = name != POOL_XATTR;
        let leased = || self.copies()?.xattrs(inode).map(|(xattrs, mode)| xattrs.get(name, mode));
        let known = || leased().or_else(|| self.cache.borrow().xattr(os::boottime(), inode, name));
        if let Some(value) = is_covered.then(known).flatten() {
            return Ok(value);
        }
        let (value, tenure) =
            match self.read_xattrs(inode, ReadOp::Getxattr { inode, name: name.to_vec() }).await {
                (Ok(MetaReply::Bytes(value)), tenure) => (Some(value), tenure),
                (Err(MetaFailure::Errno(Errno::ENODATA)), tenure) => (None, tenure),
                (Ok(_), _) => return Err(MetaFailure::Unexpected("a getxattr")),
                (Err(failure), _) => return Err(failure),
            };
        if let Some(tenure) = tenure.filter(|_| is_covered) {
            self.cache.borrow_mut().note_xattr(inode, tenure, name, value.as_deref());
        }
        Ok(value)
    }

    pub(crate) async fn list_xattrs(&self, inode: InodeId) -> Result<Vec<Vec<u8>>, MetaFailure> {
        let leased = self.copies().and_then(|copies| copies.xattrs(inode).map(|(xattrs, _)| xattrs.names()));
        if let Some(names) = leased.or_else(|| self.cache.borrow().xattr_names(os::boottime(), inode)) {
            return Ok(names);
        }
        let (answer, tenure) = self.read_xattrs(inode, ReadOp::Listxattr(inode)).await;
        let MetaReply::Names(names) = answer? else { return Err(MetaFailure::Unexpected("a listxattr")) };
        tenure.into_iter().for_each(|tenure| self.cache.borrow_mut().note_xattr_names(inode, tenure, &names));
        Ok(names)
    }

    /// Asks the leader. The answer may be cached under the tenure that comes with it.
    async fn read_xattrs(&self, inode: InodeId, op: ReadOp) -> (Result<MetaReply, MetaFailure>, Option<u64>) {
        let batch = self.behind.get().last_batch(inode);
        // A lost session is reported where changes are synced, and reading goes on.
        let _ = self.commit_batch(batch).await;
        let tenure = || self.cache.borrow().xattr_tenure(os::boottime(), inode);
        let before = tenure();
        let answer = self.ask(MetaRequest::Read(op)).await;
        (answer, before.filter(|_| tenure() == before))
    }

    /// Whether a lease says that the inode has none.
    pub(crate) fn lacks_xattrs(&self, inode: InodeId) -> bool {
        self.copies().is_some_and(|copies| copies.xattrs(inode).is_some_and(|(xattrs, _)| xattrs.is_empty()))
            || self.cache.borrow().lacks_xattrs(os::boottime(), inode)
    }
}

//! Calls about [totals and quotas](protocol::quota) and about the [trash](protocol::trash). They wait while there is no leader.

use super::{MetaClient, MetaFailure};
use crate::os;
use protocol::quota::{self, Capacity, LimitsChange, Report};
use protocol::{InodeId, call, trash};

const UNEXPECTED: MetaFailure = MetaFailure::Unexpected("a request about quotas");

impl MetaClient {
    /// A directory's totals and limits, with every change of a name or size that has returned in another live session.
    /// EAGAIN while the tree is being counted.
    pub async fn totals(&self, directory: InodeId) -> Result<Report, MetaFailure> {
        match self.ask_quota(quota::Request::Report(directory)).await? {
            quota::Reply::Report(report) => Ok(report),
            _ => Err(UNEXPECTED),
        }
    }

    /// The space of an inode's pool, and what the quotas above it allow.
    pub async fn capacity(&self, inode: InodeId) -> Result<Capacity, MetaFailure> {
        match self.ask_quota(quota::Request::Capacity(inode)).await? {
            quota::Reply::Capacity(capacity) => Ok(capacity),
            _ => Err(UNEXPECTED),
        }
    }

    /// Equal lists before and after an answer of [`Self::capacity`] mean that the inode has got no quota above it, nor another pool.
    pub(crate) fn ancestry(&self, inode: InodeId) -> Option<Vec<u64>> {
        self.attachment.borrow().as_ref()?;
        self.cache.borrow().ancestry(os::boottime(), inode)
    }

    /// Every quota that the certificate may see, with its path and committed totals.
    pub async fn quotas(&self) -> Result<Vec<Report>, MetaFailure> {
        let (mut all, mut next) = (Vec::new(), Some(InodeId(0)));
        while let Some(after) = next {
            let quota::Reply::Quotas(page, more) = self.ask_quota(quota::Request::List { after }).await?
            else {
                return Err(UNEXPECTED);
            };
            all.extend(page);
            next = more;
        }
        Ok(all)
    }

    /// Changes a directory's limits. Needs an administrator's certificate. EAGAIN while the tree is being counted.
    pub async fn set_quota(&self, directory: InodeId, change: LimitsChange) -> Result<(), MetaFailure> {
        self.ask_quota(quota::Request::Set(directory, change)).await.map(drop)
    }

    /// Lists, restores or purges entries of the trash.
    pub async fn trash(&self, request: trash::Request) -> Result<trash::Reply, MetaFailure> {
        match self.call(call::Request::Trash(request), InodeId(0)).await?.1 {
            call::Reply::Trash(reply) => Ok(reply),
            _ => Err(MetaFailure::Unexpected("a request about the trash")),
        }
    }

    async fn ask_quota(&self, request: quota::Request) -> Result<quota::Reply, MetaFailure> {
        // A lost session is reported where changes are synced, and reading goes on.
        let _ = self.commit_deferred().await;
        match self.call(call::Request::Quota(request), InodeId(0)).await?.1 {
            call::Reply::Quota(reply) => Ok(reply),
            _ => Err(UNEXPECTED),
        }
    }
}

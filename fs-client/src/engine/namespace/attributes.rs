//! Changing attributes; access times.

use super::Namespace;
use crate::engine::{Change, OpenFile, after_exits, expect_attr};
use crate::meta::Qualified;
use protocol::meta::{SetAttr, WriteOp};
use protocol::qualifier::Qualifier;
use protocol::{Attr, Errno, InodeId, attr_rules};

impl Namespace {
    /// Changes attributes, the size among them. `file` is the handle that the call names, if any.
    pub(crate) async fn set_attr(
        &self,
        change: Change<'_>,
        (inode, file): (InodeId, Option<&OpenFile>),
        mut wanted: SetAttr,
    ) -> Result<Attr, Errno> {
        wanted.mode = wanted.mode.map(|mode| change.allowed_mode(mode));
        file.map_or(Ok(()), OpenFile::check_change)?;
        if let Some((file, size)) = file.zip(wanted.size) {
            self.files.drain_before_extending(file, size).await?;
        }
        // What was overwritten before must not get a later time than what is set now.
        self.files.settle_inode(inode).await;
        let gives_mode = wanted.mode.is_some();
        let attr = if wanted.size.is_some() {
            after_exits(async || self.contents.truncate(change, inode, wanted.clone()).await).await?
        } else {
            // What is asked of an open file ends with the session that it was asked in.
            let generation = file.map(|_| change.generation).or(change.binding);
            let op = WriteOp::Setattr { inode, change: wanted };
            expect_attr(self.meta.write_qualified(generation, change.request(op, None)).await?, "a setattr")?
        };
        if gives_mode {
            self.files.node(inode).privileges.given();
        }
        Ok(attr)
    }

    /// Whether a read has to update the access time, by the rule of `relatime`, unless `is_frozen` objects.
    pub(crate) async fn is_atime_due(&self, inode: InodeId, is_frozen: impl FnOnce(&Attr) -> bool) -> bool {
        let Ok(attr) = self.meta.attr(inode).await else { return false };
        let now = self.meta.session().map(|session| session.cluster_time).unwrap_or_default();
        attr_rules::is_atime_due(&attr, now) && !is_frozen(&attr)
    }

    /// Updates the access time if that is due. A failure is only logged.
    pub(crate) async fn update_atime(&self, inode: InodeId, is_frozen: impl FnOnce(&Attr) -> bool) {
        self.files.settle_inode(inode).await;
        if self.is_atime_due(inode, is_frozen).await {
            let op = WriteOp::Setattr { inode, change: SetAttr::default() };
            if let Err(failure) =
                self.meta.write_qualified(None, Qualified::new(op, Some(Qualifier::Access))).await
            {
                tracing::debug!(%inode, %failure, "an access time was not updated");
            }
        }
    }
}

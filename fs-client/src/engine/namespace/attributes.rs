//! Changing attributes; access times; free space.

use super::Namespace;
use crate::engine::{Change, OpenFile, after_exits, expect_attr};
use crate::meta::{MetaFailure, Qualified};
use protocol::meta::{SetAttr, WriteOp};
use protocol::qualifier::Qualifier;
use protocol::quota::Capacity;
use protocol::{Attr, Errno, InodeId, attr_rules};
use std::time::Duration;

/// Directories whose free space is remembered for when no server answers.
const SPACES_MAX: usize = 1024;
/// Free space is reported from memory if no server answers in this time.
const CAPACITY_TIMEOUT: Duration = Duration::from_secs(1);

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

    /// What is known is told at once when no server answers. A leader that no data server has reported to yet says 0:
    /// then too. Only a client that never knew waits.
    pub(crate) async fn capacity(&self, at: InodeId) -> Result<Capacity, Errno> {
        let at = if crate::engine::is_alias(at) { InodeId::ROOT } else { at };
        let known = self.capacities.borrow().get(&at).copied();
        let asking = self.meta.capacity(at);
        let asked = match known {
            Some(_) => tokio::time::timeout(CAPACITY_TIMEOUT, asking).await.ok(),
            None => Some(asking.await),
        };
        let space = match (asked, known) {
            (Some(Ok(mut new)), Some(known)) if new.space.total == 0 => {
                new.space = known.space;
                new
            }
            (Some(Ok(new)), _) => new,
            (_, Some(known)) => known,
            (Some(Err(failure)), None) => return Err(failure.into()),
            (None, None) => return Err(MetaFailure::Unexpected("a statfs").into()),
        };
        let mut spaces = self.capacities.borrow_mut();
        if spaces.len() >= SPACES_MAX {
            spaces.clear();
        }
        spaces.insert(at, space);
        Ok(space)
    }
}

//! Correcting a file's count of allocated bytes.
//!
//! The count is a sum of what writes and punches report, so it lacks the holes that a dead client filled last. That is harmless
//! until it reads zero: `tar --sparse` then skips the whole file. So no change leaves a count of zero beside stored data.

use super::commit::Commit;
use super::holes::FileBytes;
use super::write::{Job, Round};
use super::{Contents, Position};
use crate::core::write_lease::Need;
use crate::data::{DataFailure, WriteData};
use crate::engine::files::Node;
use protocol::{Errno, FileView, Layout};
use std::rc::Rc;

/// The unit in which data servers allocate.
const BLOCK_BYTES: u64 = protocol::crc32c::BLOCK_BYTES as u64;

fn counted_bytes(view: &FileView) -> i64 {
    view.attr.blocks.saturating_mul(512).cast_signed()
}

/// Whether a change of the count by `allocated` bytes leaves it at zero.
fn empties_count(view: &FileView, allocated: i64) -> bool {
    counted_bytes(view).saturating_add(allocated) <= 0
}

/// The count of one file, after `cause` has changed its chunks.
#[derive(Clone, Copy)]
pub(super) struct Count<'a> {
    pub(super) contents: &'a Rc<Contents>,
    pub(super) node: &'a Node,
    pub(super) cause: &'a Job,
}

impl Count<'_> {
    /// An overwrite may have met only blocks that were never counted.
    pub(super) async fn check_overwrite(self) -> Result<(), Errno> {
        let is_suspect =
            self.cause.allocated == 0 && self.node.view().is_some_and(|view| empties_count(&view, 0));
        if is_suspect && Box::pin(self.hides_data()).await? {
            Box::pin(self.correct()).await?;
        }
        Ok(())
    }

    /// A punch is committed. Others may have freed the rest of what was counted while it was on its way.
    pub(super) async fn check_punch(self) -> Result<(), Errno> {
        // Only then does the view have the count of that commit.
        let committed = self.node.view().filter(|_| self.node.lease.owns_size());
        if committed.is_none_or(|view| empties_count(&view, 0)) && Box::pin(self.hides_data()).await? {
            Box::pin(self.correct()).await?;
        }
        Ok(())
    }

    /// Whether a punch under `view` has freed all that is counted, and yet left data.
    pub(super) async fn is_overdrawn(self, view: &FileView) -> Result<bool, Errno> {
        let is_suspect = self.cause.allocated < 0 && empties_count(view, self.cause.allocated);
        Ok(is_suspect && self.hides_data().await?)
    }

    /// Whether the file would have data and a count of zero after the commit of `cause`.
    async fn hides_data(self) -> Result<bool, Errno> {
        let Self { contents, node, cause } = self;
        contents.files.settle_writes(node).await;
        let view = contents.files.fetch_view(node, 0).await?;
        if view.layout != Layout::Chunks || !empties_count(&view, cause.allocated) {
            return Ok(false);
        }
        let size = view.attr.size;
        match contents.find(&FileBytes::Chunks(view), 0, true).await {
            Ok(first) => Ok(first < size),
            // A correction is right for any file.
            Err(DataFailure::Stale) => Ok(true),
            Err(failure) => Err(failure.into()),
        }
    }

    /// Sets the count to what the data servers store. The exclusive gate and lease keep all other changes out meanwhile.
    pub(super) async fn correct(self) -> Result<(), Errno> {
        let Self { contents, node, cause } = self;
        let _resizing = contents.begin_resize(node, cause).await;
        let _gate = node.gate.write().await;
        let _using = contents.files.use_lease(node, Need::Whole, cause.generation).await?;
        contents.files.settle_writes(node).await;
        let view = contents.files.fetch_view(node, 0).await?;
        if view.layout != Layout::Chunks {
            return Ok(());
        }
        let (mut offset, mut stored_bytes) = (0, 0);
        while offset < view.attr.size {
            let stored = contents.data.survey(cause.generation, &view, offset..view.attr.size).await?;
            let lengths =
                stored.spans.iter().map(|span| (span.end - span.start).next_multiple_of(BLOCK_BYTES));
            (offset, stored_bytes) = (stored.until, stored_bytes + lengths.sum::<u64>());
        }
        let mut job = Job::new(Position::At(0), WriteData::default(), cause.generation);
        job.allocated = stored_bytes.cast_signed() - counted_bytes(&view);
        match contents.commit(node, &job, Commit::Chunks { view: &view, end: view.attr.size }).await? {
            Round::Done => Ok(()),
            // Only the loss of the lease lets another session truncate the file.
            Round::Again => Err(Errno::EIO),
        }
    }
}

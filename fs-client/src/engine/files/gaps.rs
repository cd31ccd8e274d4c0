//! Keeping later writes from landing behind buffered ones that were refused, by the rules of [`crate::core::gap`].

use super::{Files, OpenFile};
use crate::engine::Position;
use protocol::Errno;
use std::rc::Rc;

pub(super) type Gap = crate::core::gap::Gap<Position>;

impl OpenFile {
    /// The write that has failed may have been a later part of its call.
    pub(crate) fn doubt_error(&self) {
        self.gap.update(|gap| gap.map(Gap::doubted));
    }
}

impl Files {
    /// Whether changes through the handle have to pass [`drain_before_writing`](Self::drain_before_writing).
    pub(super) fn has_gap(&self, file: &OpenFile) -> bool {
        file.gap.get().is_some() || self.ledger.borrow().unheard_refusal(file.inode()).is_some()
    }

    /// Drains the file. Fails if a write at `start` would land behind bytes that were refused.
    pub(in crate::engine) async fn drain_before_writing(
        self: &Rc<Self>,
        file: &OpenFile,
        start: Position,
    ) -> Result<(), Errno> {
        self.drain(file.inode()).await;
        if !self.has_gap(file) {
            return Ok(());
        }
        let size = Box::pin(self.fetch_view(&file.node, 0)).await?.attr.size;
        let unheard = self.ledger.borrow().unheard_refusal(file.inode());
        let Some(gap) = unheard.map(Gap::Untold).or(file.gap.get()) else { return Ok(()) };
        let (result, left) = gap.judge(start, start.offset(size), size);
        if matches!(gap, Gap::Untold(_)) {
            self.ledger.borrow_mut().hear(file.inode());
        }
        file.gap.set(left);
        result
    }

    /// The same before the file gets this size at least, which is harmless if it has it already.
    pub(in crate::engine) async fn drain_before_extending(
        self: &Rc<Self>,
        file: &OpenFile,
        size: u64,
    ) -> Result<(), Errno> {
        self.drain(file.inode()).await;
        if self.has_gap(file) && size > Box::pin(self.fetch_view(&file.node, 0)).await?.attr.size {
            return self.drain_before_writing(file, Position::At(size)).await;
        }
        Ok(())
    }
}

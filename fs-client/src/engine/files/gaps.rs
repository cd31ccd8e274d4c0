//! Keeping later writes from landing behind buffered ones that were refused.
//!
//! The program's offset is then beyond the file's size. A write there would leave zeros in the middle of a file that looks
//! complete, so the next write fails, and further ones while they would leave such a gap.

use super::{Files, OpenFile};
use crate::engine::Position;
use protocol::Errno;
use std::rc::Rc;

/// That writes which a handle has seen succeed were refused, and why. It lasts until a sync has said so, or the program goes on
/// at the file's end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Gap {
    Untold(Errno),
    /// A write has failed with this error.
    Told(Errno),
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
        let unheard = self.ledger.borrow().unheard_refusal(file.inode());
        match unheard.map(Gap::Untold).or(file.gap.get()) {
            None => Ok(()),
            Some(Gap::Untold(errno)) => {
                self.ledger.borrow_mut().hear(file.inode());
                file.gap.set(Some(Gap::Told(errno)));
                Err(errno)
            }
            Some(Gap::Told(errno)) => {
                let size = Box::pin(self.fetch_view(&file.node, 0)).await?.attr.size;
                if start.offset(size) == size && file.gap.get() == Some(Gap::Told(errno)) {
                    file.gap.set(None);
                }
                if start.offset(size) > size { Err(errno) } else { Ok(()) }
            }
        }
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

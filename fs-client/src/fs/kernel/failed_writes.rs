//! Noting a handle's writes, so that the kernel's truncation after a [failed one](crate::core::write_calls) is recognised.

use crate::core::padding::Bounds;
use crate::fs::handles::{FileHandle, Handles};
use crate::fuse::Operation;
use std::rc::Rc;

/// A WRITE of a program that is being served. It has failed unless it is told otherwise.
pub(in crate::fs) struct Writing {
    file: Rc<FileHandle>,
    may_be_later_part: bool,
    pub(in crate::fs) is_written: bool,
}

impl Writing {
    /// `None` for other operations. `bounds` gives those of the file.
    pub(in crate::fs) fn begin(
        handles: &Handles,
        (thread, operation): (u32, &Operation),
        bounds: impl FnOnce() -> Option<Bounds>,
    ) -> Option<Self> {
        let Operation::Write(write) = operation else { return None };
        let file = handles.file(write.handle).ok().filter(|_| !write.from_cache)?;
        let bytes = write.offset..write.offset.saturating_add(write.data.len() as u64);
        let known = bounds().map_or(0, |bounds| *bounds.sizes().start());
        let may_be_later_part = file.write_call.get().may_continue(thread, write.offset);
        file.write_call.update(|call| call.begin(thread, bytes, known));
        Some(Self { file, may_be_later_part, is_written: false })
    }
}

impl Drop for Writing {
    fn drop(&mut self) {
        self.file.write_call.update(|call| call.end(self.is_written));
        if self.may_be_later_part && !self.is_written {
            self.file.open.doubt_error();
        }
    }
}

//! Reading and changing the bytes of open files, in order with the pages that the kernel caches.

use super::handles::Handle;
use super::kernel::pages::{OwnChange, WHOLE_FILE};
use super::{Answer, ZabFs};
use crate::engine::{self, Allocation, CopyRange, Position};
use crate::fuse::operation::Write;
use crate::fuse::{Interrupt, Reply, RequestHeader};
use crate::{callers, special};
use bytes::Bytes;
use protocol::Errno;
use std::rc::Rc;
use tokio::time::Instant;

/// What one reply can report if the kernel asks in 32 bits.
const SHORT_REPLY_MAX: u64 = 1 << 31;

/// A position in an open file.
#[derive(Clone, Copy)]
pub(super) struct Cursor {
    pub(super) node: u64,
    pub(super) handle: u64,
    pub(super) offset: u64,
}

/// What a mode of fallocate(2) asks for.
fn allocation(mode: u32) -> Result<Allocation, Errno> {
    const KEEP: i32 = libc::FALLOC_FL_KEEP_SIZE;
    const PUNCH: i32 = libc::FALLOC_FL_PUNCH_HOLE | KEEP;
    const ZERO: i32 = libc::FALLOC_FL_ZERO_RANGE;
    const ZERO_KEEP: i32 = ZERO | KEEP;
    match mode as i32 {
        0 => Ok(Allocation { zero: false, extend: true }),
        KEEP => Ok(Allocation { zero: false, extend: false }),
        PUNCH | ZERO_KEEP => Ok(Allocation { zero: true, extend: false }),
        ZERO => Ok(Allocation { zero: true, extend: true }),
        _ => Err(Errno::EOPNOTSUPP),
    }
}

/// The kernel does not say whether `fallocate` and `copy_file_range` clear setuid and setgid.
fn keeps_set_id(caller: RequestHeader) -> bool {
    callers::rights::keeps_set_id(caller.pid).unwrap_or(caller.uid == 0)
}

impl ZabFs {
    pub(super) async fn read(
        &self,
        node: u64,
        handle: u64,
        offset: u64,
        size: u32,
        caching: engine::Caching,
    ) -> Result<Vec<Bytes>, Errno> {
        let (inode, contents) = (self.inode(node), &self.engine.contents);
        if let Some(pages) = self.pages.find(inode) {
            pages.write_backs.settle(offset..offset.saturating_add(size.into())).await;
        }
        // The page cache may name any handle, or one that is closed by now.
        match self.handles.file(handle) {
            Ok(file) => contents.read(&file.open, offset, size, caching).await,
            Err(_) => contents.read_inode(inode, offset, size).await,
        }
    }

    pub(super) async fn write(self: &Rc<Self>, node: u64, write: Write, caller: &Interrupt) -> Answer {
        let change = self.engine.begin(caller)?;
        if write.from_cache {
            // It may carry any opener's handle: pages are the inode's.
            self.engine.files.check_flags(self.inode(node), false).await?;
            return self.write_back(node, write).await;
        }
        let (file, length) = (self.handles.file(write.handle)?, write.data.len() as u32);
        // Those of this write: fcntl(2) may have changed the file's since it was opened.
        let has = |flag: i32| write.flags as i32 & flag != 0;
        let (appends, is_cached) = (has(libc::O_APPEND), file.is_cached.get());
        self.engine.contents.check_change(&file.open, appends).await?;
        file.has_written.set(true);
        // The kernel may be wrong about where an append goes.
        let end = if appends && !is_cached { u64::MAX } else { write.offset.saturating_add(length.into()) };
        let own = if is_cached {
            let own = OwnChange::cached(self, &file.pages, write.offset..end).await;
            self.note_write_through(&file.pages, write.offset, &write.data);
            own
        } else {
            OwnChange::direct(self, &file.pages, write.offset..end, caller).await
        };
        self.outlast_changes(node).await;
        let position = if appends { Position::End } else { Position::At(write.offset) };
        let may_buffer = (!is_cached || file.writes_through.get()) && !has(libc::O_DIRECT | libc::O_DSYNC);
        let asked =
            engine::Write { position, data: write.data, kill_privileges: write.kill_suid_gid, may_buffer };
        let written = self.engine.contents.write(change, &file.open, asked).await;
        if !is_cached {
            own.finish(caller).await;
        }
        written?;
        if has(libc::O_DSYNC) {
            self.engine.files.sync_change(change, &file.open).await?;
        }
        Ok(Reply::Written(length))
    }

    pub(super) async fn fallocate(
        self: &Rc<Self>,
        request: RequestHeader,
        handle: u64,
        offset: u64,
        length: u64,
        mode: u32,
        caller: &Interrupt,
    ) -> Answer {
        let (change, allocation) = (self.engine.begin(caller)?, allocation(mode)?);
        self.outlast_changes(request.node).await;
        let (file, keeps) = (self.handles.file(handle)?, || keeps_set_id(request));
        // The kernel zeroes parts of pages in place, and their baselines would not know.
        let direct = match allocation.zero {
            true => Some(
                OwnChange::direct(self, &file.pages, offset..offset.saturating_add(length), caller).await,
            ),
            false => None,
        };
        let allocating =
            self.engine.contents.allocate(change, &file.open, (offset, length), allocation, keeps);
        let allocated = file.pages.resize(allocating).await;
        if let Some(direct) = direct {
            direct.finish(caller).await;
        }
        allocated.map(|()| Reply::Done)
    }

    pub(super) async fn seek(
        self: &Rc<Self>,
        request: RequestHeader,
        handle: u64,
        (offset, whence): (u64, u32),
        caller: &Interrupt,
    ) -> Answer {
        let wants_data = match whence as i32 {
            libc::SEEK_DATA => true,
            libc::SEEK_HOLE => false,
            _ => return Err(Errno::EINVAL),
        };
        let file = self.handles.file(handle)?;
        self.fetch_mapped_pages(request, caller).await?;
        self.engine.contents.seek(&file.open, offset, wants_data).await.map(Reply::Seek)
    }

    pub(super) async fn copy_range(
        self: &Rc<Self>,
        request: RequestHeader,
        (from, to): (Cursor, Cursor),
        length: u64,
        caller: &Interrupt,
    ) -> Answer {
        if special::is_local(to.node) {
            // The kernel then reads and writes.
            return Err(Errno::EOPNOTSUPP);
        }
        let change = self.engine.begin(caller)?;
        let (source, target) = (self.handles.file(from.handle)?, self.handles.file(to.handle)?);
        self.outlast_changes(from.node).await;
        self.outlast_changes(to.node).await;
        let asked = CopyRange {
            source: &source.open,
            source_offset: from.offset,
            target: &target.open,
            target_offset: to.offset,
            length: if length <= u32::MAX.into() { length.min(SHORT_REPLY_MAX) } else { length },
            // So that it does not meet `-o timeout`.
            deadline: self.config.timeout.map(|timeout| Instant::now() + timeout / 4),
            is_awaited: &target.pages.resizes.is_awaited,
            kill_privileges: request.uid != 0,
            may_buffer: !target.is_cached.get() && target.flags & libc::O_DIRECT == 0,
        };
        let range = to.offset..to.offset.saturating_add(asked.length);
        let direct = OwnChange::direct(self, &target.pages, range, caller).await;
        let copied =
            target.pages.resize(self.engine.contents.copy(change, asked, || keeps_set_id(request))).await?;
        if copied > 0 {
            direct.up_to(to.offset + copied).finish(caller).await;
            if target.flags & libc::O_DSYNC != 0 {
                self.engine.files.sync_change(change, &target.open).await?;
            }
        }
        Ok(Reply::Copied(copied))
    }

    pub(super) async fn fsync(self: &Rc<Self>, handle: u64) -> Answer {
        let file = self.handles.file(handle)?;
        self.send_gathered(&file.pages);
        file.pages.write_backs.settle(WHOLE_FILE).await;
        if file.dropped_pages.take() {
            self.revert_pages(&file.pages).await;
        }
        let synced = self.engine.files.sync(&file.open).await;
        if synced.is_err() && file.writes_through.get() {
            // They have the bytes that were lost.
            self.revert_pages(&file.pages).await;
        }
        synced.map(|()| Reply::Done)
    }

    pub(super) async fn fsyncdir(&self, handle: u64) -> Answer {
        let Some(Handle::Directory(open)) = self.handles.get(handle) else { return Err(Errno::EBADF) };
        self.engine.namespace.sync_directory(&open.listing).await.map(|()| Reply::Done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_that_move_bytes_are_refused() {
        assert_eq!(allocation(0), Ok(Allocation { zero: false, extend: true }));
        let punch = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
        assert_eq!(allocation(punch as u32), Ok(Allocation { zero: true, extend: false }));
        for mode in [libc::FALLOC_FL_COLLAPSE_RANGE, libc::FALLOC_FL_INSERT_RANGE, libc::FALLOC_FL_PUNCH_HOLE]
        {
            assert_eq!(allocation(mode as u32), Err(Errno::EOPNOTSUPP));
        }
    }
}

//! The bytes of open files.

use super::Call;
use super::walk::replaced;
use crate::core::removers::Act;
use crate::engine::{Allocation, Change, CopyRange, OpenFile, Position, Write};
use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use protocol::meta::{SetAttr, SetTime};
use protocol::{Errno, InodeId};

/// Longer reads and writes are made in parts of this size, each of which is atomic.
const ATOMIC_BYTES_MAX: usize = 8 << 20;
/// No file has a byte at a larger offset.
const OFFSET_MAX: u64 = i64::MAX as u64;

impl<'a> Call<'a> {
    /// Runs `work` while this client makes no other change of the file.
    pub(super) async fn alone<T>(self, inode: InodeId, work: impl Future<Output = T>) -> T {
        let lock = self.vfs.inode_locks.get_or(inode, Default::default);
        let _alone = lock.write().await;
        work.await
    }

    pub(super) fn change_of(self, file: &OpenFile) -> Result<Change<'a>, Errno> {
        file.check_change()?;
        self.note(Act::Writes);
        self.change()
    }

    pub(in crate::client) fn read(
        self,
        file: &'a OpenFile,
        mut offset: u64,
        length: u64,
    ) -> LocalBoxFuture<'a, Result<Vec<Bytes>, Errno>> {
        Box::pin(async move {
            let (end, mut parts) = (offset.saturating_add(length).min(OFFSET_MAX), Vec::new());
            while offset < end {
                let size = (end - offset).min(ATOMIC_BYTES_MAX as u64);
                let read = self
                    .vfs
                    .engine
                    .contents
                    .read(file, offset, size as u32, crate::engine::Caching::Fill)
                    .await
                    .map_err(replaced)?;
                let got: u64 = read.iter().map(|part| part.len() as u64).sum();
                parts.extend(read.into_iter().filter(|part| !part.is_empty()));
                offset = if got < size { end } else { offset + got };
            }
            Ok(parts)
        })
    }

    pub(in crate::client) fn write(
        self,
        file: &'a OpenFile,
        position: Position,
        data: Bytes,
    ) -> LocalBoxFuture<'a, Result<(), Errno>> {
        Box::pin(async move {
            let change = self.change_of(file)?;
            if position.offset(0).saturating_add(data.len() as u64) > OFFSET_MAX {
                return Err(Errno::EFBIG);
            }
            // An append has to know the end of the file, which a write in progress may move.
            let lock = self.vfs.inode_locks.get_or(file.inode(), Default::default);
            let _guards = if position == Position::End {
                (Some(lock.write().await), None)
            } else {
                (None, Some(lock.read().await))
            };
            for start in (0..data.len()).step_by(ATOMIC_BYTES_MAX) {
                let position = if let Position::At(offset) = position {
                    Position::At(offset + start as u64)
                } else {
                    position
                };
                let data = data.slice(start..data.len().min(start + ATOMIC_BYTES_MAX));
                let write =
                    Write { position, data, kill_privileges: !self.from.who.is_root(), may_buffer: true };
                self.vfs.engine.contents.write(change, file, write).await.map_err(replaced)?;
            }
            Ok(())
        })
    }

    pub(in crate::client) fn set_len(
        self,
        file: &'a OpenFile,
        size: u64,
    ) -> LocalBoxFuture<'a, Result<(), Errno>> {
        Box::pin(async move {
            let kill_privileges = !self.from.who.is_root();
            let wanted = SetAttr {
                size: Some(size),
                mtime: Some(SetTime::Now),
                kill_privileges,
                ..SetAttr::default()
            };
            let truncate =
                self.vfs.engine.namespace.set_attr(self.change_of(file)?, (file.inode(), Some(file)), wanted);
            self.alone(file.inode(), truncate).await.map(drop).map_err(replaced)
        })
    }

    pub(in crate::client) fn allocate(
        self,
        file: &'a OpenFile,
        range: (u64, u64),
        allocation: Allocation,
    ) -> LocalBoxFuture<'a, Result<(), Errno>> {
        Box::pin(async move {
            if range.1 == 0 {
                return Err(Errno::EINVAL);
            }
            let (engine, change, inode) = (&self.vfs.engine, self.change_of(file)?, file.inode());
            let allocate = async {
                let before = engine.namespace.attr(inode).await?.mtime;
                engine.contents.allocate(change, file, range, allocation, || self.from.who.is_root()).await?;
                // A range without data needs no commit, and still counts as a change.
                if engine.namespace.attr(inode).await?.mtime == before {
                    let touch = SetAttr { mtime: Some(SetTime::Now), ..SetAttr::default() };
                    engine.namespace.set_attr(change, (inode, Some(file)), touch).await?;
                }
                Ok(())
            };
            self.alone(inode, allocate).await.map_err(replaced)
        })
    }

    pub(in crate::client) fn seek(
        self,
        file: &'a OpenFile,
        offset: u64,
        wants_data: bool,
    ) -> LocalBoxFuture<'a, Result<Option<u64>, Errno>> {
        Box::pin(async move {
            match self.vfs.engine.contents.seek(file, offset, wants_data).await {
                Err(Errno::ENXIO) => Ok(None),
                found => found.map(Some).map_err(replaced),
            }
        })
    }

    pub(in crate::client) fn copy(
        self,
        (source, source_offset): (&'a OpenFile, u64),
        (target, target_offset): (&'a OpenFile, u64),
        length: u64,
    ) -> LocalBoxFuture<'a, Result<u64, Errno>> {
        Box::pin(async move {
            let (change, is_root) = (self.change_of(target)?, self.from.who.is_root());
            self.ticket.outlast(source.inode()).await;
            let size = self.vfs.engine.namespace.attr(source.inode()).await.map_err(replaced)?.size;
            let length = length.min(size.saturating_sub(source_offset));
            if source.inode() == target.inode() && source_offset.abs_diff(target_offset) < length {
                return Err(Errno::EINVAL);
            }
            if length == 0 {
                return Ok(0);
            }
            let (deadline, kill_privileges) = (None, !is_root);
            let asked = CopyRange {
                source,
                source_offset,
                target,
                target_offset,
                length,
                deadline,
                is_awaited: &std::cell::Cell::new(false),
                kill_privileges,
                may_buffer: true,
            };
            self.alone(target.inode(), self.vfs.engine.contents.copy(change, asked, || is_root))
                .await
                .map_err(replaced)
        })
    }

    pub(in crate::client) fn sync(self, file: &'a OpenFile) -> LocalBoxFuture<'a, Result<(), Errno>> {
        Box::pin(async move { self.vfs.engine.files.sync(file).await.map_err(replaced) })
    }

    pub(in crate::client) fn flush(self, file: &'a OpenFile) -> LocalBoxFuture<'a, Result<(), Errno>> {
        Box::pin(async move { self.vfs.engine.files.flush(file).await })
    }
}

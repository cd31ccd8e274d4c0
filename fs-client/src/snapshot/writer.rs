//! Writing the chunks of a file that is being restored. The session must have no file engine, which would return the lease.

use super::SnapshotReader;
use crate::backoff::Backoff;
use crate::data::{Basis, ChunkedFile, DataClient, DataFailure, Piece};
use crate::meta::{Attempt, MetaClient, MetaFailure};
use bytes::Bytes;
use protocol::data::IO_MAX;
use protocol::data_call::Revert;
use protocol::lease::{LeaseChange, WriteGrant, WriteMode};
use protocol::{Errno, FileView, InodeId};
use std::ops::Range;
use std::rc::Rc;

/// A file under this session's exclusive write lease. It answers no recall, so readers wait for the whole file.
pub struct ChunkWriter {
    data: Rc<DataClient>,
    basis: Basis,
    file: ChunkedFile,
    stamp: u64,
    /// [`DataClient::losses`] before the first write.
    losses: u64,
}

async fn change_lease(
    meta: &Rc<MetaClient>,
    generation: u64,
    change: LeaseChange,
) -> Result<(WriteGrant, u64), MetaFailure> {
    let (mut ticket, mut backoff) = (None, Backoff::short());
    loop {
        match meta.change_lease(generation, (change, None), ticket.take()).await? {
            Attempt::Done(granted) => return Ok(granted),
            Attempt::Queued(wait) => {
                ticket = Some(wait.ticket);
                wait.woken().await;
            }
            Attempt::Busy => backoff.wait().await,
        }
    }
}

impl ChunkWriter {
    /// Waits for the lease.
    pub async fn open(reader: &SnapshotReader, inode: InodeId) -> Result<Self, MetaFailure> {
        let (data, generation) = (reader.0.clone(), reader.meta().generation());
        let (grant, stamp) =
            change_lease(data.meta(), generation, LeaseChange::new(inode, WriteMode::Exclusive)).await?;
        let view = grant.view.filter(|_| grant.mode == WriteMode::Exclusive).ok_or(Errno::ENOENT)?;
        data.set_stamp(generation, inode, stamp);
        Ok(Self {
            basis: Basis::new(generation, &view),
            file: data.chunked(&view).await,
            stamp,
            losses: data.losses(),
            data,
        })
    }

    fn pieces(&self, bytes: Range<u64>) -> Result<Vec<Piece>, DataFailure> {
        let pieces = self.file.pieces(bytes.start, bytes.end - bytes.start, IO_MAX);
        pieces.map_err(|error| DataFailure::Rejected(error.to_string()))
    }

    /// Writes bytes.
    pub async fn write(&self, offset: u64, bytes: Bytes) -> Result<(), DataFailure> {
        for piece in self.pieces(offset..offset + bytes.len() as u64)? {
            let part = bytes.slice(piece.at as usize..).slice(..piece.length as usize);
            self.data.write(&self.basis, piece, part).await?;
        }
        Ok(())
    }

    /// Punches a hole.
    pub async fn zero(&self, bytes: Range<u64>) -> Result<(), DataFailure> {
        for piece in self.pieces(bytes)? {
            self.data.zero(&self.basis, piece).await?;
        }
        Ok(())
    }

    /// Has data servers put back the bytes that a snapshot has of this file, where it has the view `old`.
    pub async fn revert(&self, snapshot: u64, old: &FileView, bytes: Range<u64>) -> Result<(), DataFailure> {
        for piece in self.pieces(bytes)? {
            self.data.revert(&self.basis, piece, Revert::new(snapshot, old, self.stamp)).await?;
        }
        Ok(())
    }

    /// Makes the first `size` bytes durable.
    pub async fn sync(&self, size: u64) -> Result<(), DataFailure> {
        self.data.sync(self.basis.generation, self.data.groups_of(&self.file, 0..size)).await?;
        if self.data.losses() == self.losses { Ok(()) } else { Err(DataFailure::LostWrites) }
    }

    /// Returns the lease after a failure. No write may be under way.
    pub async fn abandon(self) -> Result<(), MetaFailure> {
        let mut change = LeaseChange::new(self.file.inode, WriteMode::None);
        (change.written, change.discard) = (true, true);
        change_lease(self.data.meta(), self.basis.generation, change).await.map(drop)
    }
}

impl Drop for ChunkWriter {
    fn drop(&mut self) {
        if self.data.meta().generation() == self.basis.generation {
            self.data.set_stamp(self.basis.generation, self.file.inode, 0);
        }
    }
}

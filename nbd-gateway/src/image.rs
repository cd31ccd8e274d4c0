//! A file as a disk.

use crate::wire::Extent;
use bytes::Bytes;
use fs_client::client::{Error, File, Lock};
use futures_util::future::join_all;
use std::ops::Range;
use tokio::sync::RwLock;

/// Each read or write of the file lies between multiples of this, so that it touches one chunk.
const PIECE_BYTES: u64 = protocol::data::IO_MAX as u64;
/// Most extents in one answer. The client asks again for the rest.
const EXTENTS_MAX: usize = 64;

/// The library binds each write to the session that holds the lock, and data servers refuse a session that has ended.
pub(crate) struct Image {
    file: File,
    /// `None` if it is only read.
    lock: Option<Lock>,
    /// Shared by the changes in progress.
    changes: RwLock<()>,
}

fn pieces(range: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    let next = move |start: u64| {
        (start < range.end).then(|| start..range.end.min((start / PIECE_BYTES + 1) * PIECE_BYTES))
    };
    std::iter::successors(next(range.start), move |piece| next(piece.end))
}

impl Image {
    pub(crate) fn new(file: File, lock: Option<Lock>) -> Self {
        Self { file, lock, changes: RwLock::new(()) }
    }

    /// Waits for the changes in progress. A client that has given up on some and reconnects must not be overtaken by them.
    pub(crate) async fn quiesce(&self) {
        drop(self.changes.write().await);
    }

    pub(crate) async fn size(&self) -> Result<u64, Error> {
        Ok(self.file.metadata().await?.size())
    }

    /// Whether its lock is lost, so that another server may be writing.
    pub(crate) async fn is_fenced(&self) -> bool {
        match &self.lock {
            Some(lock) => lock.is_lost().await,
            None => false,
        }
    }

    /// Fewer bytes than were asked for if the file has been cut.
    pub(crate) async fn read(&self, range: Range<u64>) -> Result<Vec<Bytes>, Error> {
        let reads =
            pieces(range).map(|piece| self.file.read_at(piece.start, (piece.end - piece.start) as usize));
        join_all(reads).await.into_iter().collect()
    }

    pub(crate) async fn write(&self, offset: u64, data: Bytes) -> Result<(), Error> {
        let _changing = self.changes.read().await;
        let part =
            |piece: &Range<u64>| data.slice((piece.start - offset) as usize..(piece.end - offset) as usize);
        let writes = pieces(offset..offset + data.len() as u64)
            .map(|piece| self.file.write_at(piece.start, part(&piece)));
        join_all(writes).await.into_iter().collect()
    }

    pub(crate) async fn zero(&self, range: Range<u64>) -> Result<(), Error> {
        let _changing = self.changes.read().await;
        if range.is_empty() {
            Ok(())
        } else {
            self.file.punch_hole(range.start, range.end - range.start).await
        }
    }

    pub(crate) async fn flush(&self) -> Result<(), Error> {
        if self.lock.is_some() { self.file.sync().await } else { Ok(()) }
    }

    /// At least one extent from the start of `range` on, which is not empty and shorter than 4 GiB.
    pub(crate) async fn extents(&self, range: Range<u64>, only_one: bool) -> Result<Vec<Extent>, Error> {
        let (mut extents, mut start) = (Vec::new(), range.start);
        while start < range.end && extents.len() < if only_one { 1 } else { EXTENTS_MAX } {
            let data = self.file.seek_data(start).await?.unwrap_or(range.end);
            let is_hole = data > start;
            // If the data has just been trimmed, calling the rest data is still true enough.
            let end = if is_hole {
                data
            } else {
                self.file.seek_hole(start).await?.filter(|hole| *hole > start).unwrap_or(range.end)
            };
            extents.push(Extent { length: (end.min(range.end) - start) as u32, is_hole });
            start = end;
        }
        Ok(extents)
    }
}

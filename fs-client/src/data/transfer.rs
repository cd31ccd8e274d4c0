//! Tells the [block cache](crate::core::blocks) what travels to and from the data servers.

use super::{Basis, DataClient, Piece};
use crate::core::blocks::{Blocks, Direction, TransferId};
use bytes::Bytes;
use protocol::InodeId;
use std::cell::RefMut;
use std::ops::Range;

/// Transfers from this length on are those of a stream.
const STREAM_BYTES_MIN: u64 = 64 << 10;

/// It ends when it is dropped.
pub(crate) struct Transfer<'a> {
    client: &'a DataClient,
    id: TransferId,
    /// What is cached at the end.
    pub(crate) carried: Vec<Bytes>,
}

impl Drop for Transfer<'_> {
    fn drop(&mut self) {
        self.client.blocks().end(self.id, &self.carried);
    }
}

impl DataClient {
    pub(crate) fn blocks(&self) -> RefMut<'_, Blocks> {
        self.blocks.borrow_mut()
    }

    pub(crate) fn begin_transfer(
        &self,
        file: (InodeId, u64),
        range: Range<u64>,
        direction: Direction,
    ) -> Transfer<'_> {
        Transfer { client: self, id: self.blocks().begin(file, range, direction), carried: Vec::new() }
    }

    /// Also returns whether its bytes are worth caching.
    pub(super) fn begin_change(&self, basis: &Basis, piece: Piece) -> (Transfer<'_>, bool) {
        let start = u64::from(piece.object.chunk) * u64::from(basis.chunk_size) + u64::from(piece.offset);
        let (end, truncate_seq) =
            (start + u64::from(piece.length), basis.truncations.last().map_or(0, |last| last.seq));
        (
            self.begin_transfer((piece.object.inode, truncate_seq), start..end, Direction::Write),
            self.is_worth_caching(piece.length, end),
        )
    }

    /// A stream through a file that does not fit would only evict everything, itself too.
    pub(crate) fn is_worth_caching(&self, length: u32, file_size: u64) -> bool {
        u64::from(length) < STREAM_BYTES_MIN || file_size <= self.blocks().bytes_max() as u64
    }

    /// See [`Cover::upsets`](crate::core::blocks::Cover::upsets).
    pub(crate) fn upsets(&self) -> u64 {
        let map = self.map.current();
        if self.starts.get().0 != map.epoch {
            self.starts.set((
                map.epoch,
                map.data_servers.values().map(|info| info.incarnation).fold(0, u64::wrapping_add),
            ));
        }
        self.starts.get().1.wrapping_add(self.losses())
    }
}

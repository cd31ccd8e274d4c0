//! The chunk store behind the replicas' [`PgStore`].

use super::cold::{Awaited, Place};
use crate::pg::PgStore;
use crate::store::{
    ColdBlocks, Digest, LostBlock, ObjectInfo, ObjectKey, Piece, Placed, Progress, Store, StoreError,
    Submitted, Ticket, Transaction,
};
use bytes::Bytes;
use protocol::meta::FullRatios;
use protocol::replication::Room;
use std::ops::Range;

/// The store as a replica sees it during one step.
pub struct Access<'a> {
    pub(super) store: &'a Store,
    pub(super) ratios: FullRatios,
    pub(super) submitted: Option<Ticket>,
    /// Of the contents that were submitted.
    pub(super) bytes: usize,
    /// Without it, every read waits for the disk itself.
    pub(super) awaited: Option<&'a Awaited>,
    /// What the replica has begun to wait for.
    pub(super) cold: Vec<(Place, ColdBlocks)>,
}

impl<'a> Access<'a> {
    /// For one step.
    pub fn new(store: &'a Store) -> Self {
        Self {
            store,
            ratios: FullRatios::default(),
            submitted: None,
            bytes: 0,
            awaited: None,
            cold: Vec::new(),
        }
    }
}

impl PgStore for Access<'_> {
    fn submit(&mut self, transaction: Transaction) -> Result<Submitted, StoreError> {
        self.submit_with_lost(transaction, &[])
    }

    fn checksum(&mut self, key: ObjectKey, block: u32) -> Result<Option<u32>, StoreError> {
        self.store.checksum(key, block)
    }

    fn save_older_blocks(
        &mut self,
        key: ObjectKey,
        version: u64,
        blocks: &[(u32, Bytes)],
    ) -> Result<(), StoreError> {
        self.store.save_older_blocks(key, version, blocks)
    }

    fn submit_with_lost(
        &mut self,
        transaction: Transaction,
        lost: &[LostBlock],
    ) -> Result<Submitted, StoreError> {
        let submitted = self.store.submit_with_lost(&transaction, lost)?;
        self.submitted = Some(submitted.ticket);
        for op in &transaction.ops {
            if let crate::store::Op::Write { data, .. } = op {
                self.bytes += data.len();
            }
        }
        Ok(submitted)
    }

    fn read(&mut self, key: ObjectKey, offset: u64, len: usize) -> Result<Option<Piece>, StoreError> {
        self.store.read(key, offset, len)
    }

    fn is_warm(&mut self, key: ObjectKey, bytes: Range<u32>) -> bool {
        let (Some(awaited), place) = (self.awaited, (key, bytes.start)) else { return true };
        if let Some(has_ended) = awaited.get(&place) {
            return *has_ended;
        }
        let Some(blocks) = self.store.cold_blocks(key, bytes.start.into(), bytes.len() as u64) else {
            return true;
        };
        self.cold.push((place, blocks));
        false
    }

    fn place(&mut self, key: ObjectKey, offset: u64, len: usize) -> Result<Option<Placed>, StoreError> {
        self.store.place(key, offset, len)
    }

    fn info(&mut self, key: ObjectKey) -> Result<Option<ObjectInfo>, StoreError> {
        self.store.info(key)
    }

    fn list(
        &mut self,
        pg: u64,
        after: Option<(u64, u32)>,
        limit: usize,
    ) -> Result<Vec<(ObjectKey, ObjectInfo)>, StoreError> {
        self.store.list(pg, after, limit)
    }

    fn get_meta(&mut self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.store.get_meta(key)
    }

    fn list_meta(
        &mut self,
        prefix: &[u8],
        after: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<(Vec<u8>, Bytes)>, StoreError> {
        self.store.list_meta(prefix, after, limit)
    }

    fn digest(&mut self, key: ObjectKey) -> Result<Option<Digest>, StoreError> {
        self.store.digest(key)
    }

    fn fits(&mut self, key: ObjectKey, offset: u64, bytes: &[u8]) -> Result<bool, StoreError> {
        self.store.fits(key, offset, bytes)
    }

    fn stored(&mut self, key: ObjectKey, bytes: Range<u32>) -> Result<Vec<Range<u32>>, StoreError> {
        self.store.stored(key, bytes)
    }

    fn progress(&self) -> Progress {
        self.store.progress().borrow().clone()
    }

    fn room(&self) -> Room {
        let space = self.store.space();
        if self.store.is_full() {
            Room::Full
        } else if space.used >= self.ratios.backfill_until(space.capacity) {
            Room::Little
        } else {
            Room::Plenty
        }
    }
}

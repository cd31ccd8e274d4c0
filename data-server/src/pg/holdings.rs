//! What a store says of its groups when it registers.
//!
//! A restored backup may name it as a member of a group that it has handed over since. A tombstone tells that from a group which
//! was never written to, so that the group waits for its data and does not begin empty.

use super::{PgStore, Replica};
use crate::store::{Op, StoreError};
use bytes::Bytes;
use protocol::PgId;
use protocol::replication::{Holding, Position};
use std::collections::BTreeMap;

const PREFIX: &[u8] = b"x";
const LIST_BATCH: usize = 1024;

pub(super) fn tombstone(pg: PgId) -> Op {
    Op::PutMeta { key: [PREFIX, &pg.to_u64().to_be_bytes()].concat(), value: Bytes::from_static(&[1]) }
}

/// What these replicas hold, and the groups that their store has [handed over](Holding::HANDED_OVER).
///
/// # Errors
/// What the store says.
pub fn holdings<'a>(
    replicas: impl IntoIterator<Item = &'a Replica>,
    store: &mut dyn PgStore,
) -> Result<Vec<(PgId, Holding)>, StoreError> {
    // Any other replica only stands for a place in the map.
    let counts = |one: &&Replica| one.group.copy.exists() || one.holding_outside().is_none();
    let mut held: BTreeMap<_, _> =
        replicas.into_iter().filter(counts).map(|one| (one.group.copy.pg, one.holding())).collect();
    let mut batch = store.list_meta(PREFIX, None, LIST_BATCH)?;
    while let Some((last, _)) = batch.last() {
        for number in batch.iter().filter_map(|(key, _)| key.last_chunk()) {
            let holding = held.entry(PgId::from_u64(u64::from_be_bytes(*number))).or_default();
            if holding.at == Position::default() {
                *holding = Holding::HANDED_OVER;
            }
        }
        batch = store.list_meta(PREFIX, Some(last), LIST_BATCH)?;
    }
    Ok(held.into_iter().collect())
}

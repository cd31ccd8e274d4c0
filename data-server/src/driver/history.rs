//! The store's record of the newest metadata that it has served ([`protocol::history`]).

use crate::store::{Op, Store, StoreError, Transaction};
use protocol::history::Mark;

const KEY: &[u8] = b"history";

pub(super) fn read(store: &Store) -> Result<Mark, StoreError> {
    let Some(bytes) = store.get_meta(KEY)? else { return Ok(Mark::default()) };
    postcard::from_bytes(&bytes)
        .map_err(|error| StoreError::Damaged(format!("its history does not decode: {error}")))
}

/// The journal keeps its order, so no later write is durable without this one.
pub(super) fn write(store: &Store, mark: Mark) -> Result<(), StoreError> {
    let value = postcard::to_vec(&mark).expect("four numbers encode").into();
    store
        .submit(&Transaction { ops: vec![Op::PutMeta { key: KEY.to_vec(), value }], use_reserve: true })
        .map(drop)
}

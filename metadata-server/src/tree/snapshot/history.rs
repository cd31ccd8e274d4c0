//! The values that rows had before they changed. No name has a zero byte, so history is in the order of its keys.

use super::{Result, rows_below};
use crate::state::View;
use crate::state::key::{self, Key};
use bytes::Bytes;
use protocol::InodeId;

/// The value of a key before its first change with this stamp; `None` if it had none.
pub(crate) struct Saved {
    pub(crate) key: Key,
    pub(crate) stamp: u64,
    pub(crate) value: Option<Bytes>,
}

/// The key of history that sorts as `row` does.
pub(super) fn place(row: &[u8]) -> Key {
    [&[key::HISTORY], row].concat()
}

/// The first key of history behind all of `row`.
pub(super) fn behind(row: &[u8]) -> Key {
    [&[key::HISTORY], row, &[1]].concat()
}

pub(super) fn key_of(row: &[u8], stamp: u64) -> Key {
    [&[key::HISTORY], row, &[0], &stamp.to_be_bytes()].concat()
}

pub(super) fn encode(value: Option<&Bytes>) -> Bytes {
    value.map_or_else(|| Bytes::from_static(&[0]), |value| [&[1], &value[..]].concat().into())
}

/// The history between two of its own keys.
pub(super) fn scan(state: &dyn View, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Saved>> {
    let decode = |(row, value): (Key, Bytes)| {
        let end = row.len().checked_sub(9)?;
        let value = (value.first() == Some(&1)).then(|| value.slice(1..));
        Some(Saved { key: row.get(1..end)?.to_vec(), stamp: key::number_at(&row, end + 1)?, value })
    };
    Ok(state.scan(from, to, limit)?.into_iter().filter_map(decode).collect())
}

/// The first values of a row that were saved at or after a stamp.
pub(super) fn from(state: &dyn View, row: &[u8], stamp: u64, limit: usize) -> Result<Vec<Saved>> {
    scan(state, &key_of(row, stamp), &behind(row), limit)
}

/// Whether an inode has history. Its own row has some whenever any other of its rows or chunks has.
pub(crate) fn exists(state: &dyn View, id: InodeId) -> Result<bool> {
    Ok(!rows_below(state, &place(&key::inode(id)), 1)?.is_empty())
}

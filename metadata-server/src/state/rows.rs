//! One layer's rows in memory. Every change looks up and writes a dozen of them on every server.
//!
//! So each table has a tree of its own, and most keys lie within the tree's nodes, where they compare as two numbers.

use super::layers::Writes;
use bytes::{Bytes, BytesMut};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

/// Longest key that needs no allocation.
const SHORT_BYTES_MAX: usize = 31;
/// Values up to this size share blocks of that size.
const SHARED_BYTES_MAX: usize = 1024;
const BLOCK_BYTES: usize = 32 << 10;

/// A key, in the order of its bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct RowKey {
    /// The first bytes, padded with zeros, then the length; that of a long key counts as one more than they are.
    head: [u8; SHORT_BYTES_MAX + 1],
    /// All bytes of a long key.
    long: Option<Box<[u8]>>,
}

impl RowKey {
    pub(super) fn new(key: &[u8]) -> Self {
        let (mut head, short) = ([0; SHORT_BYTES_MAX + 1], key.len().min(SHORT_BYTES_MAX));
        head[..short].copy_from_slice(&key[..short]);
        head[SHORT_BYTES_MAX] = key.len().min(SHORT_BYTES_MAX + 1) as u8;
        Self { head, long: (key.len() > SHORT_BYTES_MAX).then(|| key.into()) }
    }

    pub(super) fn as_slice(&self) -> &[u8] {
        self.long.as_deref().unwrap_or_else(|| &self.head[..self.head[SHORT_BYTES_MAX].into()])
    }

    fn table(&self) -> usize {
        self.head[0].into()
    }

    #[inline]
    fn half(&self, index: usize) -> u128 {
        u128::from_be_bytes(self.head.as_chunks().0[index])
    }
}

impl Ord for RowKey {
    #[inline]
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        let half = |index| self.half(index).cmp(&other.half(index));
        half(0).then_with(|| half(1)).then_with(|| self.long.cmp(&other.long))
    }
}

impl PartialOrd for RowKey {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

/// Rows by key.
#[derive(Clone, Debug)]
pub(crate) struct Rows<V> {
    tables: Vec<BTreeMap<RowKey, V>>,
}

/// What a checkpoint writes; `None` deletes.
pub(crate) type Changes = Rows<Option<Bytes>>;

impl<V> Default for Rows<V> {
    fn default() -> Self {
        Self { tables: Vec::new() }
    }
}

impl<V> Rows<V> {
    pub(super) fn get(&self, key: &RowKey) -> Option<&V> {
        self.tables.get(key.table())?.get(key)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&[u8], &V)> {
        self.tables.iter().flatten().map(|(key, value)| (key.as_slice(), value))
    }

    /// The rows in `[from, to)`, which is not empty.
    pub(super) fn range(&self, from: &[u8], to: &[u8]) -> impl Iterator<Item = (&[u8], &V)> + use<'_, V> {
        let (from, to) = (RowKey::new(from), RowKey::new(to));
        let tables = self.tables.iter().take(to.table() + 1).skip(from.table());
        tables.flat_map(move |table| table.range(&from..&to)).map(|(key, value)| (key.as_slice(), value))
    }

    /// Sets a row. Returns the one before.
    pub(super) fn insert(&mut self, key: RowKey, value: V) -> Option<V> {
        if self.tables.len() <= key.table() {
            self.tables.resize_with(key.table() + 1, BTreeMap::new);
        }
        self.tables[key.table()].insert(key, value)
    }

    /// Removes a row for which `is_it` holds.
    pub(super) fn remove_if(&mut self, key: &RowKey, is_it: impl FnOnce(&V) -> bool) -> Option<V> {
        match self.tables.get_mut(key.table()).filter(|table| !table.is_empty())?.entry(key.clone()) {
            Entry::Occupied(row) if is_it(row.get()) => Some(row.remove()),
            _ => None,
        }
    }
}

impl Changes {
    pub(crate) fn of(writes: &Writes) -> Self {
        let mut rows = Self::default();
        writes.iter().for_each(|(key, value)| drop(rows.insert(RowKey::new(key), value.clone())));
        rows
    }

    pub(super) fn to_writes(&self) -> Writes {
        self.iter().map(|(key, value)| (key.to_vec(), value.clone())).collect()
    }
}

/// Copies values. A block lasts as long as one of its values, so a layer takes no more than what was applied to it.
#[derive(Debug, Default)]
pub(super) struct Blocks(BytesMut);

impl Blocks {
    pub(super) fn copy(&mut self, value: &[u8]) -> Bytes {
        if value.is_empty() || value.len() > SHARED_BYTES_MAX {
            return Bytes::copy_from_slice(value);
        }
        if self.0.capacity() < value.len() {
            self.0 = BytesMut::with_capacity(BLOCK_BYTES);
        }
        self.0.extend_from_slice(value);
        self.0.split().freeze()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn key() -> impl Strategy<Value = Vec<u8>> {
        (0usize..40, prop::collection::vec(0u8..2, 0..4))
            .prop_map(|(zeros, end)| [vec![0; zeros], end].concat())
    }

    proptest! {
        #[test]
        fn keys_are_in_the_order_of_their_bytes(a in key(), b in key()) {
            prop_assert_eq!(RowKey::new(&a).cmp(&RowKey::new(&b)), a.cmp(&b));
            prop_assert_eq!(RowKey::new(&a).as_slice().to_vec(), a);
        }
    }
}

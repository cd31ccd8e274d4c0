//! One layer's rows, and how many it has of each table: most tables have none in most layers, which is then known
//! without a search.

use super::key::Key;
use super::row_key::RowKey;
use std::collections::BTreeMap;
use std::collections::btree_map::{Entry, Range};

/// Number of rows by table.
#[derive(Clone, Copy, Debug)]
struct Tables([usize; 64]);

impl Tables {
    /// Tables beyond 64 share a number: an answer is then "perhaps" more often.
    fn of(&mut self, key: &[u8]) -> &mut usize {
        &mut self.0[usize::from(key.first().copied().unwrap_or_default()) % 64]
    }

    fn may_have(&self, key: &[u8]) -> bool {
        self.0[usize::from(key.first().copied().unwrap_or_default()) % 64] > 0
    }
}

/// Rows by key.
#[derive(Debug)]
pub(crate) struct Rows<V> {
    rows: BTreeMap<RowKey, V>,
    tables: Tables,
}

impl<V> Default for Rows<V> {
    fn default() -> Self {
        Self { rows: BTreeMap::new(), tables: Tables([0; 64]) }
    }
}

impl<V> Rows<V> {
    /// In key order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (Key, &V)> {
        self.rows.iter().map(|(key, value)| (key.to_key(), value))
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&V> {
        if self.tables.may_have(key) { self.rows.get(&RowKey::new(key)) } else { None }
    }

    pub(super) fn contains_key(&self, key: &[u8]) -> bool {
        self.get(key).is_some()
    }

    pub(super) fn range(&self, from: &[u8], to: &[u8]) -> Range<'_, RowKey, V> {
        self.rows.range(RowKey::new(from)..RowKey::new(to))
    }

    /// Sets a row. Returns the one before.
    pub(crate) fn insert(&mut self, key: &[u8], value: V) -> Option<V> {
        let before = self.rows.insert(RowKey::new(key), value);
        *self.tables.of(key) += usize::from(before.is_none());
        before
    }

    /// Removes a row for which `is_it` holds.
    pub(super) fn remove_if(&mut self, key: &[u8], is_it: impl FnOnce(&V) -> bool) -> Option<V> {
        match self.tables.may_have(key).then(|| self.rows.entry(RowKey::new(key)))? {
            Entry::Occupied(row) if is_it(row.get()) => {
                *self.tables.of(key) -= 1;
                Some(row.remove())
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_of_a_table_are_counted() {
        let mut rows = Rows::default();
        assert_eq!(rows.insert(&[1, 7], 'a'), None);
        assert_eq!(rows.insert(&[1, 7], 'b'), Some('a'));
        assert_eq!((rows.get(&[1, 7]), rows.get(&[1, 8]), rows.get(&[2, 7])), (Some(&'b'), None, None));
        assert_eq!(rows.remove_if(&[1, 7], |value| *value == 'a'), None);
        assert_eq!(rows.remove_if(&[1, 7], |value| *value == 'b'), Some('b'));
        assert!(!rows.tables.may_have(&[1]));
    }
}

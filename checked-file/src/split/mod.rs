//! A redb table whose large values fill their pages.
//!
//! redb gives a row of more than a page a power of two of them, so 4 KiB take 8. Here such a value is split: its *head* stays
//! under its key, and the rest goes into a second table in *pieces*, of which four or more fill a page.
//!
//! ```text
//! heads    key                               → the first 1012 − key length bytes
//! pieces   key length u8, key, index u16 BE  → the rest, in parts of at most that length
//! ```
//!
//! Invariant: only a head of exactly that length has pieces. A longer one is a whole value, so a table that was written without
//! splitting reads the same.

mod runs;
#[cfg(test)]
mod tests;

use redb::{
    AccessGuard, ReadOnlyTable, ReadTransaction, ReadableTable, ReadableTableMetadata, StorageError, Table,
    TableDefinition, TableError, WriteTransaction,
};
use std::borrow::Cow;
use std::ops::Bound;

type Raw = &'static [u8];

const PAGE_BYTES: usize = 4096;
/// Bytes that redb adds to each leaf, and to each row in it.
const LEAF_OVERHEAD: usize = 4;
const ROW_OVERHEAD: usize = 8;
/// Bytes that a piece's key has beyond the key of its head.
const PIECE_KEY_OVERHEAD: usize = 3;
/// Bytes of a key and one piece of its value.
const QUARTER_BYTES: usize = (PAGE_BYTES - LEAF_OVERHEAD) / 4 - ROW_OVERHEAD - PIECE_KEY_OVERHEAD;
/// A value may have so many more pieces than it needs, if those fill their pages better.
const EXTRA_PIECES_MAX: usize = 3;

/// Length of the head of a split value under `key`. `None` if the key is too long to have pieces.
fn head_length(key: &[u8]) -> Option<usize> {
    u8::try_from(key.len()).is_ok().then(|| QUARTER_BYTES - key.len())
}

fn piece_key(key: &[u8], index: u16) -> Vec<u8> {
    [&[key.len() as u8], key, &index.to_be_bytes()].concat()
}

/// The length at which a value of `length` bytes is split; `None` if it stays whole.
fn split_at(key: &[u8], length: usize) -> Option<usize> {
    head_length(key).filter(|head| *head < length && length / head + EXTRA_PIECES_MAX < u16::MAX.into())
}

/// Bytes that one stored row takes of its pages.
fn footprint(key_length: usize, value_length: usize) -> u64 {
    let bytes = ROW_OVERHEAD + key_length + value_length;
    let is_oversized = LEAF_OVERHEAD + bytes > PAGE_BYTES;
    (if is_oversized { (LEAF_OVERHEAD + bytes).next_power_of_two() } else { bytes }) as u64
}

/// Length of the pieces under `key` that have `length` bytes together: the one with which such values take the fewest pages.
fn piece_length(key: &[u8], length: usize) -> usize {
    let (least, overhead) =
        (length.div_ceil(QUARTER_BYTES - key.len()), ROW_OVERHEAD + PIECE_KEY_OVERHEAD + key.len());
    let cost = |count: &usize| {
        count * PAGE_BYTES / ((PAGE_BYTES - LEAF_OVERHEAD) / (length.div_ceil(*count) + overhead))
    };
    length.div_ceil((least..=least + EXTRA_PIECES_MAX).min_by_key(cost).unwrap_or(least))
}

/// Bytes that the pieces behind a head take, if they have `length` bytes together.
fn pieces_footprint(key: &[u8], length: usize) -> u64 {
    let count = if length == 0 { 0 } else { length.div_ceil(piece_length(key, length)) };
    (length + count * (ROW_OVERHEAD + PIECE_KEY_OVERHEAD + key.len())) as u64
}

fn join<'a>(
    pieces: &impl ReadableTable<Raw, Raw>,
    key: &[u8],
    head: &'a [u8],
) -> Result<Cow<'a, [u8]>, StorageError> {
    let mut value = Cow::Borrowed(head);
    if head_length(key) == Some(head.len()) {
        for piece in pieces.range(&piece_key(key, 0)[..]..&piece_key(key, u16::MAX)[..])? {
            value.to_mut().extend_from_slice(piece?.1.value());
        }
    }
    Ok(value)
}

/// The names of a table and of the one with its pieces.
#[derive(Clone, Copy, Debug)]
pub struct SplitTable {
    heads: &'static str,
    pieces: &'static str,
}

impl SplitTable {
    /// A table with these names.
    pub const fn new(heads: &'static str, pieces: &'static str) -> Self {
        Self { heads, pieces }
    }

    /// Opens the table for reading.
    ///
    /// # Errors
    /// It does not exist, or the file cannot be read.
    pub fn read(self, transaction: &ReadTransaction) -> Result<Reader, TableError> {
        let pieces = match transaction.open_table(TableDefinition::new(self.pieces)) {
            Err(TableError::TableDoesNotExist(_)) => None,
            opened => Some(opened?),
        };
        Ok(Reader { heads: transaction.open_table(TableDefinition::new(self.heads))?, pieces })
    }

    /// Opens or creates the table for writing. Unless `splits`, new values stay whole, for releases that know no pieces.
    ///
    /// # Errors
    /// The file cannot be read or written.
    pub fn write(self, transaction: &WriteTransaction, splits: bool) -> Result<Writer<'_>, TableError> {
        let open = |name| transaction.open_table(TableDefinition::new(name));
        Ok(Writer { heads: open(self.heads)?, pieces: open(self.pieces)?, splits })
    }
}

/// A [`SplitTable`] as of one commit. Every method fails if the file cannot be read.
pub struct Reader {
    heads: ReadOnlyTable<Raw, Raw>,
    pieces: Option<ReadOnlyTable<Raw, Raw>>,
}

impl Reader {
    /// The value under `key`.
    pub fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StorageError> {
        let head = self.heads.get(key)?;
        head.map(|head| self.join(key, head.value()).map(Cow::into_owned)).transpose()
    }

    /// The rows between two bounds, in the order of their keys.
    pub fn range<'a>(
        &'a self,
        bounds: (Bound<&[u8]>, Bound<&[u8]>),
    ) -> Result<impl Iterator<Item = Result<Row<'a>, StorageError>> + use<'a>, StorageError> {
        let rows = self.heads.range(bounds)?;
        Ok(rows.map(move |row| row.map(|(key, head)| Row { table: self, key, head })))
    }

    /// The number of rows.
    pub fn count(&self) -> Result<u64, StorageError> {
        self.heads.len()
    }

    /// Whether any value is split.
    pub fn has_pieces(&self) -> Result<bool, StorageError> {
        self.pieces.as_ref().map_or(Ok(false), |pieces| Ok(!pieces.is_empty()?))
    }

    fn join<'a>(&self, key: &[u8], head: &'a [u8]) -> Result<Cow<'a, [u8]>, StorageError> {
        self.pieces.as_ref().map_or(Ok(head.into()), |pieces| join(pieces, key, head))
    }
}

/// One row of a [`Reader`], whose pieces are read on demand.
pub struct Row<'a> {
    table: &'a Reader,
    key: AccessGuard<'a, Raw>,
    head: AccessGuard<'a, Raw>,
}

impl Row<'_> {
    /// The row's key.
    pub fn key(&self) -> &[u8] {
        self.key.value()
    }

    /// The whole value, or at least its first 750 bytes.
    pub fn head(&self) -> &[u8] {
        self.head.value()
    }

    /// The whole value.
    pub fn value(&self) -> Result<Cow<'_, [u8]>, StorageError> {
        self.table.join(self.key(), self.head())
    }

    /// Whether the value is stored whole, although a [`Writer`] that splits would split it.
    pub fn is_unsplit(&self) -> bool {
        split_at(self.key(), self.head().len()).is_some()
    }

    /// Bytes that the row takes of its pages.
    pub fn footprint(&self) -> Result<u64, StorageError> {
        let (key, head) = (self.key(), self.head().len());
        Ok(footprint(key.len(), head) + pieces_footprint(key, self.value()?.len() - head))
    }
}

/// A [`SplitTable`] in a write transaction. After an error the transaction must not be committed.
pub struct Writer<'a> {
    heads: Table<'a, Raw, Raw>,
    pieces: Table<'a, Raw, Raw>,
    splits: bool,
}

impl Writer<'_> {
    /// Sets and removes rows, which come in ascending order of their keys. `note` is told each key with every change of its
    /// [footprint](Row::footprint).
    pub fn apply<'r>(
        &mut self,
        rows: impl Iterator<Item = (&'r [u8], Option<&'r [u8]>)>,
        note: impl Fn(&[u8], i64),
    ) -> Result<(), StorageError> {
        let (mut tails, mut outdated, splits) = (Vec::new(), Vec::new(), self.splits);
        let mut last = None;
        let heads = rows.map(|(key, value)| {
            assert!(last.replace(key) < Some(key), "a cursor would pass the key {key:02x?}");
            let Some(value) = value else { return (key, None) };
            let (head, tail) =
                value.split_at(split_at(key, value.len()).filter(|_| splits).unwrap_or(value.len()));
            note(key, (footprint(key.len(), head.len()) + pieces_footprint(key, tail.len())).cast_signed());
            tails.extend((!tail.is_empty()).then_some((key, tail)));
            (key, Some(head))
        });
        runs::write(&mut self.heads, heads, |key, length| {
            note(key, -footprint(key.len(), length).cast_signed());
            outdated.extend((head_length(key) == Some(length)).then(|| key.to_vec()));
        })?;
        for key in outdated {
            note(&key, -pieces_footprint(&key, remove_pieces(&mut self.pieces, &key)?).cast_signed());
        }
        tails.sort_by_key(|(key, _)| key.len());
        let pieces = tails.into_iter().flat_map(|(key, tail)| {
            (0..u16::MAX)
                .zip(tail.chunks(piece_length(key, tail.len())))
                .map(move |(index, piece)| (piece_key(key, index), Some(piece)))
        });
        runs::write(&mut self.pieces, pieces, |key, _| unreachable!("the piece {key:02x?} had no head"))
    }

    /// Removes the rows from `from` up to `to`, and shows each to `inspect` first.
    pub fn remove_range(
        &mut self,
        (from, to): (&[u8], &[u8]),
        mut inspect: impl FnMut(&[u8], &[u8]),
    ) -> Result<(), StorageError> {
        for row in self.heads.range(from..to)? {
            let (key, head) = row?;
            let value = join(&self.pieces, key.value(), head.value())?;
            inspect(key.value(), &value);
            if value.len() > head.value().len() {
                remove_pieces(&mut self.pieces, key.value())?;
            }
        }
        self.heads.retain_in(from..to, |_, _| false)
    }
}

/// Removes the pieces under `key`, and returns their length.
fn remove_pieces(pieces: &mut Table<'_, Raw, Raw>, key: &[u8]) -> Result<usize, StorageError> {
    let mut length = 0;
    pieces.retain_in(&piece_key(key, 0)[..]..&piece_key(key, u16::MAX)[..], |_, piece| {
        length += piece.len();
        false
    })?;
    Ok(length)
}

//! Writes sorted changes into a table. New inodes have consecutive numbers, so most rows come in runs between two stored keys,
//! and a cursor writes those without searching for each.

use super::Raw;
use redb::{CursorError, StorageError, Table};
use std::cmp::Ordering;
use std::iter::Peekable;
use std::ops::Bound;

/// A run is tried after so many new or deleted keys, and after twice as many for each one in a row that did not pay.
const STREAK_MIN: usize = 2;
const STREAK_MAX: usize = 64;
/// A run of so many rows pays for its cursor.
const RUN_MIN: usize = 4;

/// `replaced` is told the key and the length of each value that is overwritten or removed.
pub(super) fn write<'a>(
    table: &mut Table<'_, Raw, Raw>,
    rows: impl Iterator<Item = (impl AsRef<[u8]>, Option<&'a [u8]>)>,
    mut replaced: impl FnMut(&[u8], usize),
) -> Result<(), StorageError> {
    let (mut rows, mut streak, mut needed) = (rows.peekable(), 0, STREAK_MIN);
    while let Some((key, value)) = rows.next() {
        let key = key.as_ref();
        let old = match value {
            Some(value) => table.insert(key, value)?,
            None => table.remove(key)?,
        }
        .map(|old| old.value().len());
        old.into_iter().for_each(|length| replaced(key, length));
        streak = if old.is_some() && value.is_some() { 0 } else { streak + 1 };
        if streak >= needed {
            let length = write_run(table, key, &mut rows, &mut replaced)?;
            (streak, needed) = (0, if length >= RUN_MIN { STREAK_MIN } else { (2 * needed).min(STREAK_MAX) });
        }
    }
    Ok(())
}

/// Writes the rows behind `last` until one lies beyond a stored key that stays. Returns their number.
fn write_run<'a>(
    table: &mut Table<'_, Raw, Raw>,
    last: &[u8],
    rows: &mut Peekable<impl Iterator<Item = (impl AsRef<[u8]>, Option<&'a [u8]>)>>,
    replaced: &mut impl FnMut(&[u8], usize),
) -> Result<usize, StorageError> {
    let (mut cursor, mut length) = (table.lower_bound_mut(Bound::Excluded(last))?, 0);
    let mut stored = cursor.peek_next()?.map(|(key, _)| key.value().to_vec());
    while let Some((key, value)) = rows.peek() {
        let key = key.as_ref();
        match (*value, stored.as_deref().map_or(Ordering::Less, |stored| key.cmp(stored))) {
            (Some(value), Ordering::Less) => match cursor.insert_before(key, value) {
                Ok(()) => {}
                Err(CursorError::Storage(error)) => return Err(error),
                Err(_) => break,
            },
            (None, Ordering::Less) => {}
            (None, Ordering::Equal) => {
                cursor.remove_next()?.into_iter().for_each(|(_, old)| replaced(key, old.value().len()));
                stored = cursor.peek_next()?.map(|(key, _)| key.value().to_vec());
            }
            _ => break,
        }
        rows.next();
        length += 1;
    }
    cursor.close()?;
    Ok(length)
}

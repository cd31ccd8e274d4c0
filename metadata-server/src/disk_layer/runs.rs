//! Writes sorted changes into a table. New inodes have consecutive numbers, so most rows come in runs between two stored keys,
//! and a cursor writes those without searching for each.

use crate::state::rows::Changes;
use bytes::Bytes;
use redb::{CursorError, StorageError, Table};
use std::iter::Peekable;
use std::ops::Bound;

type State<'a> = Table<'a, &'static [u8], &'static [u8]>;

/// A run is tried after so many new or deleted keys, and after twice as many for each one in a row that did not pay.
const STREAK_MIN: usize = 2;
const STREAK_MAX: usize = 64;
/// A run of so many rows pays for its cursor.
const RUN_MIN: usize = 4;

pub(super) fn write(table: &mut State<'_>, changes: &Changes) -> Result<(), StorageError> {
    let (mut rows, mut streak, mut needed) = (changes.iter().peekable(), 0, STREAK_MIN);
    while let Some((key, value)) = rows.next() {
        let is_update = match value {
            Some(value) => table.insert(key, &value[..])?.is_some(),
            None => table.remove(key).map(|_| false)?,
        };
        streak = if is_update { 0 } else { streak + 1 };
        if streak >= needed {
            let length = write_run(table, key, &mut rows)?;
            (streak, needed) = (0, if length >= RUN_MIN { STREAK_MIN } else { (2 * needed).min(STREAK_MAX) });
        }
    }
    Ok(())
}

/// Writes the rows behind `last` until one lies beyond a stored key that stays. Returns their number.
fn write_run<'a>(
    table: &mut State<'_>,
    last: &[u8],
    rows: &mut Peekable<impl Iterator<Item = (&'a [u8], &'a Option<Bytes>)>>,
) -> Result<usize, StorageError> {
    let (mut cursor, mut length) = (table.lower_bound_mut(Bound::Excluded(last))?, 0);
    let mut stored = cursor.peek_next()?.map(|(key, _)| key.value().to_vec());
    while let Some(&(key, value)) = rows.peek() {
        match (value, stored.as_deref().map_or(std::cmp::Ordering::Less, |stored| key.cmp(stored))) {
            (Some(value), std::cmp::Ordering::Less) => match cursor.insert_before(key, &value[..]) {
                Ok(()) => {}
                Err(CursorError::Storage(error)) => return Err(error),
                Err(_) => break,
            },
            (None, std::cmp::Ordering::Less) => {}
            (None, std::cmp::Ordering::Equal) => {
                cursor.remove_next()?;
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::layers::Writes;
    use proptest::prelude::*;
    use redb::ReadableTable;
    use std::collections::BTreeMap;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]
        #[test]
        fn runs_write_what_single_rows_do(rounds in prop::collection::vec(prop::collection::vec((0u16..600, 1u16..200, 1usize..3, any::<Option<u8>>()), 1..6), 1..5)) {
            let database = redb::Database::builder().create_with_backend(redb::backends::InMemoryBackend::new()).expect("opens");
            let mut model = BTreeMap::new();
            for round in rounds {
                let rows = round.into_iter().flat_map(|(first, count, step, value)| {
                    let value = value.map(|value| Bytes::from(vec![value; value.into()]));
                    (first..first + count).step_by(step).map(move |key| (key.to_be_bytes().to_vec(), value.clone()))
                });
                let writes: Writes = rows.collect();
                let transaction = database.begin_write().expect("begins");
                let mut table = transaction.open_table(crate::disk_layer::STATE).expect("opens");
                write(&mut table, &Changes::of(&writes)).expect("writes");
                model.extend(writes);
                model.retain(|_, value: &mut Option<Bytes>| value.is_some());
                let stored = table.iter().expect("reads").map(|row| row.expect("reads"));
                let stored: Writes = stored.map(|(key, value)| (key.value().to_vec(), Some(value.value().to_vec().into()))).collect();
                prop_assert_eq!(&stored, &model);
                drop(table);
                transaction.commit().expect("commits");
            }
        }
    }
}

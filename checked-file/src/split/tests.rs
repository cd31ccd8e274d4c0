//! A split table equals a map, and its pages are full.

use super::*;
use proptest::prelude::*;
use redb::backends::InMemoryBackend;
use redb::{Database, ReadableDatabase};
use std::cell::Cell;
use std::collections::BTreeMap;

const TABLE: SplitTable = SplitTable::new("heads", "pieces");

type Changes = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

fn database() -> Database {
    Database::builder().create_with_backend(InMemoryBackend::new()).unwrap()
}

/// Returns by how much the footprints have grown.
fn commit(database: &Database, changes: &Changes, splits: bool) -> i64 {
    let (transaction, growth) = (database.begin_write().unwrap(), Cell::new(0));
    let rows = changes.iter().map(|(key, value)| (&key[..], value.as_deref()));
    TABLE
        .write(&transaction, splits)
        .unwrap()
        .apply(rows, |_, bytes| growth.update(|sum| sum + bytes))
        .unwrap();
    transaction.commit().unwrap();
    growth.get()
}

fn reader(database: &Database) -> Reader {
    TABLE.read(&database.begin_read().unwrap()).unwrap()
}

/// Keys that begin with each other, and some that are too long for pieces.
fn key(number: u16) -> Vec<u8> {
    [(number / 4).to_be_bytes().to_vec(), vec![0; [0, 1, 2, 300][usize::from(number % 4)]]].concat()
}

/// Lengths around the ends of the first pieces, and others.
fn length() -> impl Strategy<Value = usize> {
    prop_oneof![0usize..300, 1_006usize..1_013, 2_014usize..2_023, 3_000usize..9_000]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]
    #[test]
    fn it_equals_a_map(
        rounds in prop::collection::vec(
            (prop::collection::vec((0u16..600, 1u16..200, 1usize..5, prop::option::of(length())), 1..6), any::<bool>()),
            1..5,
        ),
        cleared in (0u16..400, 1u16..400),
    ) {
        let (database, mut model, mut noted) = (database(), BTreeMap::new(), 0);
        for (round, (runs, splits)) in rounds.into_iter().enumerate() {
            let value = move |number: u16, length| Vec::from_iter((0..length).map(|at| ((at + round + usize::from(number)) % 251) as u8));
            let changes = Changes::from_iter(runs.into_iter().flat_map(|(first, count, step, length)| {
                (first..first + count).step_by(step).map(move |number| (key(number), length.map(|length| value(number, length))))
            }));
            noted += commit(&database, &changes, splits);
            let table = reader(&database);
            for (key, value) in &changes {
                prop_assert_eq!(&table.get(key).unwrap(), value);
            }
            model.extend(changes);
            model.retain(|_, value| value.is_some());
            let rows = Vec::from_iter(table.range((Bound::Unbounded, Bound::Unbounded)).unwrap().map(Result::unwrap));
            let stored = Changes::from_iter(rows.iter().map(|row| (row.key().to_vec(), Some(row.value().unwrap().into_owned()))));
            prop_assert_eq!(&stored, &model);
            prop_assert_eq!(noted.cast_unsigned(), rows.iter().map(|row| row.footprint().unwrap()).sum::<u64>());
        }
        let (from, to) = (key(cleared.0), key(cleared.0 + cleared.1));
        let (transaction, mut seen) = (database.begin_write().unwrap(), Changes::new());
        let mut table = TABLE.write(&transaction, true).unwrap();
        table.remove_range((&from, &to), |key, value| drop(seen.insert(key.to_vec(), Some(value.to_vec())))).unwrap();
        drop(table);
        transaction.commit().unwrap();
        prop_assert_eq!(seen, Changes::from_iter(model.extract_if(from..to, |_, _| true)));
        commit(&database, &model.into_keys().map(|key| (key, None)).collect(), true);
        let table = reader(&database);
        prop_assert_eq!((table.count().unwrap(), table.has_pieces().unwrap()), (0, false));
    }
}

#[test]
fn values_of_any_length_fill_their_pages() {
    const COUNT: usize = 600;
    for length in [1_000, 1_400, 1_830, 2_100, 4_000, 4_096, 4_200, 9_000, 16_384] {
        let database = database();
        for first in (0..COUNT).step_by(100) {
            let row = |number: usize| ([&[6], &number.to_be_bytes()[..]].concat(), Some(vec![1; length]));
            commit(&database, &(first..first + 100).map(row).collect(), true);
        }
        let stats = database.begin_write().unwrap().stats().unwrap();
        let each = (stats.leaf_pages() + stats.branch_pages()) as usize * PAGE_BYTES / COUNT;
        assert!((length..length * 5 / 4).contains(&each), "{length} bytes take {each}");
    }
}

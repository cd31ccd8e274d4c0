//! The index: a redb database with the objects, the meta records and the allocation bitmap as of the last checkpoint.
//!
//! It is committed only by checkpoints, once every few seconds, in one durable transaction that also records which
//! journal segment comes next.

use std::{
    collections::BTreeMap,
    io,
    ops::Bound,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;
use checked_file::CheckedFile;
use checked_file::split::{Reader, SplitTable};
use redb::{
    Builder, Database, Durability, ReadOnlyTable, ReadableDatabase, ReadableTable, TableDefinition,
    WriteTransaction,
};
use serde::{Deserialize, Serialize};

use super::{
    disk::Disk,
    extents::locked,
    index_file::IndexFile,
    layer::Layer,
    object::{Object, Run},
    types::{ObjectInfo, ObjectKey, StoreError},
};

pub(super) const FILE_NAME: &str = "index";
/// It exists once something in the index turned out not to be what had been written.
pub(super) const DAMAGED_NAME: &str = "index-damaged";
/// The record of a full chunk is just over a page.
const OBJECTS: SplitTable = SplitTable::new("objects", "object-pieces");
const META: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("meta");
const BITMAP: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("bitmap");
const STORE: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("store");
const CHECKPOINT: &str = "checkpoint";
/// Records that are encoded at a time.
const RECORDS_AT_ONCE: usize = 256;
/// Blocks per bitmap row.
const ROW_BLOCKS: u64 = 32_768;

/// What the index holds, and where the journal continues.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CheckpointRecord {
    pub(super) uuid: [u8; 16],
    /// Last transaction included.
    pub(super) seq: u64,
    /// Number of who writes the journal from here on.
    pub(super) writer: u64,
    /// Journal segment with the transactions after `seq`.
    pub(super) segment: u64,
}

#[derive(Debug)]
pub(super) struct Index {
    database: Database,
    file: IndexFile,
    is_damaged: Arc<AtomicBool>,
    splits: AtomicBool,
}

impl Index {
    /// Opens or creates the index; redb repairs itself to its last commit.
    pub(super) fn open(disk: &dyn Disk, cache_bytes: usize) -> Result<Self, StoreError> {
        let failed = |error: io::Error| StoreError::io("open the index", &error);
        let is_damaged = Arc::new(AtomicBool::new(false));
        let file = disk
            .open(FILE_NAME, true)
            .map_err(failed)?
            .ok_or_else(|| StoreError::Failed("the index vanished while it was opened".to_string()))?;
        let file = IndexFile::new(file).map_err(failed)?;
        let checked = CheckedFile::open(file.clone(), is_damaged.clone()).map_err(failed)?;
        let mut builder = Builder::new();
        builder.set_cache_size(cache_bytes);
        let database = builder.create_with_backend(checked).map_err(|e| StoreError::index("open", e))?;
        Ok(Self { database, file, is_damaged, splits: AtomicBool::new(false) })
    }

    /// Has later checkpoints split large records. The store's format must allow that.
    pub(super) fn split_records(&self) {
        self.splits.store(true, Ordering::Release);
    }

    /// Whether something that was read was not what had been written.
    pub(super) fn is_damaged(&self) -> bool {
        self.is_damaged.load(Ordering::Acquire)
    }

    pub(super) fn is_slow(&self) -> bool {
        self.file.is_slow()
    }

    /// Whether it can grow for some checkpoints.
    pub(super) fn has_space(&self) -> bool {
        self.file.has_space()
    }

    /// Looks whether there is space now, if there was none.
    pub(super) fn look_for_space(&self) -> Result<(), StoreError> {
        self.file.look_for_space().map_err(|e| StoreError::io("look at the index", &e))
    }

    /// The first commit of a new store.
    pub(super) fn initialize(&self, record: &CheckpointRecord) -> Result<(), StoreError> {
        let txn = self.begin()?;
        OBJECTS.write(&txn, false).map_err(|e| StoreError::index("open a table", e))?;
        open(&txn, META)?;
        open_rows(&txn)?;
        put_record(&txn, record)?;
        txn.commit().map_err(|e| StoreError::index("commit the first state", e))
    }

    pub(super) fn record(&self) -> Result<CheckpointRecord, StoreError> {
        let fail = |e: redb::Error| StoreError::index("read the checkpoint record", e);
        let txn = self.database.begin_read().map_err(|e| fail(e.into()))?;
        let table = txn.open_table(STORE).map_err(|e| fail(e.into()))?;
        let bytes = table.get(CHECKPOINT).map_err(|e| fail(e.into()))?;
        let bytes = bytes.ok_or_else(|| {
            StoreError::Damaged("the index has no checkpoint record: rebuild this server".into())
        })?;
        postcard::from_bytes(bytes.value()).map_err(|e| {
            StoreError::Damaged(format!("the checkpoint record is unreadable ({e}): rebuild this server"))
        })
    }

    /// A view of the last commit.
    pub(super) fn base(&self) -> Result<Arc<Base>, StoreError> {
        let fail = |e: redb::Error| StoreError::index("begin reading", e);
        let txn = self.database.begin_read().map_err(|e| fail(e.into()))?;
        let objects = OBJECTS.read(&txn).map_err(|e| fail(e.into()))?;
        let meta = txn.open_table(META).map_err(|e| fail(e.into()))?;
        Ok(Arc::new(Base { objects, meta, last: Mutex::default() }))
    }

    /// Calls `mark` for the allocated runs.
    pub(super) fn load_bitmap(
        &self,
        mut mark: impl FnMut(Run) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let fail = |e: redb::Error| StoreError::index("read the allocation bitmap", e);
        let txn = self.database.begin_read().map_err(|e| fail(e.into()))?;
        let table = txn.open_table(BITMAP).map_err(|e| fail(e.into()))?;
        for row in table.iter().map_err(|e| fail(e.into()))? {
            let (number, bits) = row.map_err(|e| fail(e.into()))?;
            let mut first = number.value() * ROW_BLOCKS;
            for word in bits.value().as_chunks().0 {
                runs_of(first, u64::from_le_bytes(*word)).try_for_each(&mut mark)?;
                first += 64;
            }
        }
        Ok(())
    }

    /// Moves a layer into the index, durably. Returns all runs that are free from now on.
    pub(super) fn commit(&self, layer: &Layer, record: &CheckpointRecord) -> Result<Vec<Run>, StoreError> {
        let txn = self.begin()?;
        let mut freed = layer.freed.clone();
        commit_objects(&txn, layer, self.splits.load(Ordering::Acquire), &mut freed)?;
        commit_meta(&txn, layer)?;
        commit_bitmap(&txn, &layer.allocated, &freed)?;
        put_record(&txn, record)?;
        txn.commit().map_err(|e| StoreError::index("commit a checkpoint", e))?;
        Ok(freed)
    }

    /// Bytes that each object's record takes of its pages.
    #[cfg(test)]
    pub(super) fn object_footprints(&self) -> Vec<u64> {
        let base = self.base().expect("the test's index opens");
        let rows = base.objects.range((Bound::Unbounded, Bound::Unbounded)).expect("the test's disk works");
        rows.map(|row| row.and_then(|row| row.footprint()).expect("the test's disk works")).collect()
    }

    fn begin(&self) -> Result<WriteTransaction, StoreError> {
        let mut txn = self.database.begin_write().map_err(|e| StoreError::index("begin a checkpoint", e))?;
        txn.set_durability(Durability::Immediate).map_err(|e| StoreError::index("begin a checkpoint", e))?;
        // Opening after a crash then need not walk the whole index.
        txn.set_quick_repair(true);
        Ok(txn)
    }
}

fn open<'t>(
    txn: &'t WriteTransaction,
    table: TableDefinition<'static, &'static [u8], &'static [u8]>,
) -> Result<redb::Table<'t, &'static [u8], &'static [u8]>, StoreError> {
    txn.open_table(table).map_err(|e| StoreError::index("open a table", e))
}

fn open_rows(txn: &WriteTransaction) -> Result<redb::Table<'_, u64, &'static [u8]>, StoreError> {
    txn.open_table(BITMAP).map_err(|e| StoreError::index("open the bitmap", e))
}

fn put_record(txn: &WriteTransaction, record: &CheckpointRecord) -> Result<(), StoreError> {
    let bytes = postcard::to_vec(record).map_err(|e| StoreError::index("encode the checkpoint record", e))?;
    let mut table = txn.open_table(STORE).map_err(|e| StoreError::index("open a table", e))?;
    table.insert(CHECKPOINT, &bytes[..]).map_err(|e| StoreError::index("write the checkpoint record", e))?;
    Ok(())
}

fn commit_objects(
    txn: &WriteTransaction,
    layer: &Layer,
    splits: bool,
    freed: &mut Vec<Run>,
) -> Result<(), StoreError> {
    let fail = |e: redb::StorageError| StoreError::index("write objects", e);
    let mut table = OBJECTS.write(txn, splits).map_err(|e| StoreError::index("open a table", e))?;
    let mut moved: Vec<_> = layer.moved.iter().copied().map(key_bytes).collect();
    moved.sort_unstable();
    moved.dedup();
    table.apply(moved.iter().map(|key| (&key[..], None)), |_, _| {}).map_err(fail)?;
    for (from, to) in &layer.objects.cleared {
        let (from, to) = (key_bytes(*from), key_bytes(*to));
        let mut problem = None;
        let free = |key: &[u8], value: &[u8]| {
            let Some(key) = key_from(key) else { return };
            match Object::decode(key, value) {
                Ok(object) => freed.extend(object.extents().iter().map(|e| e.run)),
                Err(error) => problem = Some(error),
            }
        };
        table.remove_range((&from, &to), free).map_err(fail)?;
        if let Some(error) = problem {
            // The record is gone with the object; only its blocks stay allocated.
            tracing::warn!("blocks of a deleted object cannot be reused until the store is rebuilt: {error}");
        }
    }
    let mut records = layer
        .objects
        .entries
        .iter()
        .map(|(key, object)| (key_bytes(*key), object.as_ref().map(|o| o.encode())));
    while let some @ [_, ..] = &Vec::from_iter(records.by_ref().take(RECORDS_AT_ONCE))[..] {
        table
            .apply(some.iter().map(|(key, record)| (&key[..], record.as_deref())), |_, _| {})
            .map_err(fail)?;
    }
    Ok(())
}

fn commit_meta(txn: &WriteTransaction, layer: &Layer) -> Result<(), StoreError> {
    let fail = |e: redb::StorageError| StoreError::index("write meta records", e);
    let mut table = open(txn, META)?;
    for (from, to) in &layer.meta.cleared {
        table.retain_in(&from[..]..&to[..], |_, _| false).map_err(fail)?;
    }
    for (key, value) in &layer.meta.entries {
        match value {
            Some(value) => table.insert(&key[..], &value[..]).map_err(fail).map(drop)?,
            None => table.remove(&key[..]).map_err(fail).map(drop)?,
        }
    }
    Ok(())
}

/// Runs of set bits in a word of the bitmap that begins at block `first`.
fn runs_of(mut first: u64, mut word: u64) -> impl Iterator<Item = Run> {
    std::iter::from_fn(move || {
        if word == 0 {
            return None;
        }
        let start = first + u64::from(word.trailing_zeros());
        word >>= word.trailing_zeros();
        let len = word.trailing_ones();
        word = word.checked_shr(len).unwrap_or(0);
        first = start + u64::from(len);
        Some(Run { start, len })
    })
}

fn commit_bitmap(txn: &WriteTransaction, allocated: &[Run], freed: &[Run]) -> Result<(), StoreError> {
    let fail = |e: redb::StorageError| StoreError::index("write the allocation bitmap", e);
    let mut table = open_rows(txn)?;
    let mut rows: BTreeMap<u64, Vec<u8>> = BTreeMap::new();
    // Freeing after allocating: a block that was both is free.
    for (runs, set) in [(allocated, true), (freed, false)] {
        for (word, mask) in runs.iter().flat_map(Run::words) {
            let number = word * 64 / ROW_BLOCKS;
            let row = match rows.entry(number) {
                std::collections::btree_map::Entry::Occupied(row) => row.into_mut(),
                std::collections::btree_map::Entry::Vacant(place) => {
                    let stored = table.get(number).map_err(fail)?;
                    place.insert(
                        stored.map_or_else(|| vec![0; ROW_BLOCKS as usize / 8], |row| row.value().to_vec()),
                    )
                }
            };
            let at = (word * 64 % ROW_BLOCKS) as usize / 8;
            for (byte, mask) in row[at..].iter_mut().zip(mask.to_le_bytes()) {
                *byte = if set { *byte | mask } else { *byte & !mask };
            }
        }
    }
    for (number, row) in rows {
        table.insert(number, &row[..]).map_err(fail)?;
    }
    Ok(())
}

/// A frozen view of the index.
pub(super) struct Base {
    objects: Reader,
    meta: ReadOnlyTable<&'static [u8], &'static [u8]>,
    /// One request looks at its object several times.
    last: Mutex<Option<(ObjectKey, Option<Arc<Object>>)>>,
}

impl std::fmt::Debug for Base {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Base")
    }
}

impl Base {
    pub(super) fn object(&self, key: ObjectKey) -> Result<Option<Arc<Object>>, StoreError> {
        if let Some((_, object)) = locked(&self.last).as_ref().filter(|(last, _)| *last == key) {
            return Ok(object.clone());
        }
        let bytes =
            self.objects.get(&key_bytes(key)[..]).map_err(|e| StoreError::index("read an object", e))?;
        let object = bytes.map(|bytes| Object::decode(key, &bytes).map(Arc::new)).transpose()?;
        *locked(&self.last) = Some((key, object.clone()));
        Ok(object)
    }

    pub(super) fn meta(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let value = self.meta.get(key).map_err(|e| StoreError::index("read a meta record", e))?;
        Ok(value.map(|value| Bytes::copy_from_slice(value.value())))
    }

    /// The objects between `from` and `to`, in order.
    pub(super) fn objects(
        &self,
        from: Bound<ObjectKey>,
        to: ObjectKey,
    ) -> Result<impl Iterator<Item = Result<(ObjectKey, ObjectInfo), StoreError>>, StoreError> {
        let fail = |e: redb::StorageError| StoreError::index("list objects", e);
        let (from, to) = (from.map(key_bytes), key_bytes(to));
        let from: Bound<&[u8]> = from.as_ref().map(|k| &k[..]);
        let range = self.objects.range((from, Bound::Excluded(&to[..]))).map_err(fail)?;
        Ok(range.map(move |row| {
            let row = row.map_err(fail)?;
            let key = key_from(row.key()).ok_or_else(|| {
                StoreError::Damaged("the index holds an impossible key: rebuild this server".into())
            })?;
            Ok((key, Object::decode_info(key, row.head())?))
        }))
    }

    /// The meta records between `from` and `to`, in order.
    pub(super) fn metas(
        &self,
        from: Bound<Vec<u8>>,
        to: &[u8],
    ) -> Result<impl Iterator<Item = Result<(Vec<u8>, Bytes), StoreError>>, StoreError> {
        let fail = |e: redb::StorageError| StoreError::index("list meta records", e);
        let from: Bound<&[u8]> = from.as_ref().map(|k| &k[..]);
        let range = self.meta.range((from, Bound::Excluded(to))).map_err(fail)?;
        Ok(range.map(move |row| {
            let (key, value) = row.map_err(fail)?;
            Ok((key.value().to_vec(), Bytes::copy_from_slice(value.value())))
        }))
    }
}

/// Big-endian, so that byte order is key order.
fn key_bytes(key: ObjectKey) -> [u8; 20] {
    let mut bytes = [0; 20];
    bytes[..8].copy_from_slice(&key.pg.to_be_bytes());
    bytes[8..16].copy_from_slice(&key.inode.to_be_bytes());
    bytes[16..].copy_from_slice(&key.chunk.to_be_bytes());
    bytes
}

fn key_from(bytes: &[u8]) -> Option<ObjectKey> {
    let (pg, rest) = bytes.split_first_chunk::<8>()?;
    let (inode, rest) = rest.split_first_chunk::<8>()?;
    let chunk = rest.try_into().ok()?;
    Some(ObjectKey {
        pg: u64::from_be_bytes(*pg),
        inode: u64::from_be_bytes(*inode),
        chunk: u32::from_be_bytes(chunk),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn runs_and_words_say_the_same(word: u64, first in 0u64..1000) {
            let runs: Vec<_> = runs_of(first * 64, word).collect();
            prop_assert!(runs.iter().zip(runs.iter().skip(1)).all(|(run, next)| run.end() < next.start));
            let bits = runs.iter().flat_map(Run::words).map(|(at, mask)| { assert_eq!(at, first); mask });
            prop_assert_eq!(bits.fold(0, |all, mask| all | mask), word);
        }
    }
}

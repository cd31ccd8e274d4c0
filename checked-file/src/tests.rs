//! Damage is noticed; crashes are not taken for damage.

use super::*;
use proptest::prelude::*;
use redb::{BackendError, Database, ReadableDatabase, ReadableTable, TableDefinition};
use std::collections::BTreeMap;

const SECTOR: usize = 512;
const ROWS: TableDefinition<'static, u32, u32> = TableDefinition::new("rows");

/// A file in memory, and what the disk holds of it.
#[derive(Clone, Debug, Default)]
struct Memory(Arc<Mutex<Contents>>);

#[derive(Debug, Default)]
struct Contents {
    seen: Vec<u8>,
    synced: Vec<u8>,
    /// Sectors written since.
    changed: BTreeSet<usize>,
    writes: u32,
    /// Writes and syncs until the power fails.
    left: Option<u32>,
    /// A byte that cannot be read.
    bad: Option<usize>,
}

impl Memory {
    fn contents(&self) -> MutexGuard<'_, Contents> {
        self.0.lock().unwrap()
    }

    fn flip_bit(&self, at: usize) {
        self.contents().seen[at] ^= 4;
    }

    /// The power fails: of what was not synced the disk has each sector for which `is_kept` says so.
    fn crash(&self, mut is_kept: impl FnMut() -> bool) -> Memory {
        let contents = self.contents();
        let mut disk = contents.synced.clone();
        disk.resize(if is_kept() { contents.seen.len() } else { disk.len() }, 0);
        for sector in &contents.changed {
            let bytes = sector * SECTOR..(sector + 1) * SECTOR;
            if let (Some(old), Some(new)) = (disk.get_mut(bytes.clone()), contents.seen.get(bytes))
                && is_kept()
            {
                old.copy_from_slice(new);
            }
        }
        Memory(Arc::new(Mutex::new(Contents { seen: disk.clone(), synced: disk, ..Contents::default() })))
    }
}

impl Contents {
    fn take_power(&mut self) -> io::Result<()> {
        match &mut self.left {
            Some(0) => Err(io::Error::other("no power")),
            Some(left) => {
                *left -= 1;
                Ok(())
            }
            None => Ok(()),
        }
    }
}

impl StorageBackend for Memory {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.contents().seen.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let contents = self.contents();
        let range = offset as usize..offset as usize + out.len();
        if contents.bad.is_some_and(|at| range.contains(&at)) {
            return Err(io::Error::other("a bad sector").into());
        }
        out.copy_from_slice(&contents.seen[range]);
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        let mut contents = self.contents();
        contents.take_power()?;
        contents.seen.resize(len as usize, 0);
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        let contents = &mut *self.contents();
        contents.take_power()?;
        contents.synced.clone_from(&contents.seen);
        contents.changed.clear();
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let (mut contents, offset) = (self.contents(), offset as usize);
        contents.take_power()?;
        contents.writes += 1;
        contents.seen[offset..offset + data.len()].copy_from_slice(data);
        contents.changed.extend(offset / SECTOR..(offset + data.len()).div_ceil(SECTOR));
        Ok(())
    }
}

fn over(file: &Memory) -> CheckedFile<Memory> {
    CheckedFile::open(file.clone(), Arc::default()).unwrap()
}

#[test]
fn what_was_written_is_read_across_groups_and_after_a_start() {
    let memory = Memory::default();
    let file = over(&memory);
    let page = |number: usize| number * PAGE;
    file.set_len(page(2500) as u64).unwrap();
    let data: Vec<u8> = (0..page(1030)).map(|at| (at / 1000) as u8).collect();
    file.write(page(1019) as u64, &data).unwrap();
    file.sync_data().unwrap();
    for file in [file, over(&memory)] {
        assert_eq!(file.len().unwrap(), page(2500) as u64);
        let mut found = vec![1; page(1032)];
        file.read(page(1018) as u64, &mut found).unwrap();
        assert_eq!(found[PAGE..PAGE + data.len()], data);
        assert!(found[..PAGE].iter().chain(&found[PAGE + data.len()..]).all(|byte| *byte == 0));
    }
}

#[test]
fn a_flipped_bit_is_noticed_wherever_it_is() {
    let memory = Memory::default();
    let is_damaged = Arc::new(AtomicBool::new(false));
    let file = CheckedFile::open(memory.clone(), is_damaged.clone()).unwrap();
    file.set_len(10 * PAGE as u64).unwrap();
    file.write(3 * PAGE as u64, &[7; 2 * PAGE]).unwrap();
    for page in 1..10 {
        let mut found = [0; PAGE];
        file.read((page * PAGE) as u64, &mut found).unwrap();
        assert!(!is_damaged.load(Ordering::Acquire));
        memory.flip_bit((page + 1) * PAGE + page * 100);
        let error = io::Error::from(file.read((page * PAGE) as u64, &mut found).unwrap_err());
        assert_eq!(
            error.to_string(),
            format!("the file is damaged: page {page} does not match its checksum")
        );
        assert!(is_damaged.swap(false, Ordering::AcqRel));
        memory.flip_bit((page + 1) * PAGE + page * 100);
    }
}

#[test]
fn a_bad_sector_is_damage_too() {
    let memory = Memory::default();
    let is_damaged = Arc::new(AtomicBool::new(false));
    let file = CheckedFile::open(memory.clone(), is_damaged.clone()).unwrap();
    file.set_len(10 * PAGE as u64).unwrap();
    memory.contents().bad = Some(4 * PAGE + 100);
    file.read(2 * PAGE as u64, &mut [0; PAGE]).unwrap();
    assert!(!is_damaged.load(Ordering::Acquire));
    let error = io::Error::from(file.read(3 * PAGE as u64, &mut [0; PAGE]).unwrap_err());
    assert_eq!(error.to_string(), "the file is damaged: the disk cannot read it: a bad sector");
    assert!(is_damaged.load(Ordering::Acquire));
}

#[test]
fn what_was_cut_off_comes_back_as_zeros() {
    let memory = Memory::default();
    let file = over(&memory);
    for _ in 0..2 {
        file.set_len(10 * PAGE as u64).unwrap();
        let mut found = [1; PAGE];
        file.read(9 * PAGE as u64, &mut found).unwrap();
        assert_eq!(found, [0; PAGE]);
        file.write(9 * PAGE as u64, &[7; PAGE]).unwrap();
        file.sync_data().unwrap();
        file.set_len(5 * PAGE as u64).unwrap();
    }
}

#[test]
fn what_was_just_written_is_not_written_again() {
    let memory = Memory::default();
    let file = over(&memory);
    file.set_len(10 * PAGE as u64).unwrap();
    let writes_for = |byte: u8| {
        let before = memory.contents().writes;
        file.write(3 * PAGE as u64, &[byte; 2 * PAGE]).unwrap();
        memory.contents().writes - before
    };
    assert_eq!([7, 7, 8, 8, 7].map(writes_for), [1, 0, 1, 0, 1]);
    file.sync_data().unwrap();
    assert_eq!([7, 7].map(writes_for), [1, 0], "the last sync may have been the one that lost it");
    file.set_len(4 * PAGE as u64).unwrap();
    file.set_len(10 * PAGE as u64).unwrap();
    assert_eq!(writes_for(7), 1);
}

/// The tree of a commit is larger than redb's cache.
#[test]
fn a_large_commit_writes_each_page_about_once() {
    let memory = Memory::default();
    let database = Database::builder().set_cache_size(256 << 10).create_with_backend(over(&memory)).unwrap();
    let write = database.begin_write().unwrap();
    let insert_all = |value: u32| {
        let mut table = write.open_table(ROWS).unwrap();
        for row in 0..100_000 {
            table.insert(row, value).unwrap();
        }
    };
    // This grows the file. redb syncs whenever it does, and what was written before a sync is written again.
    insert_all(1);
    write.delete_table(ROWS).unwrap();
    memory.contents().writes = 0;
    insert_all(2);
    write.commit().unwrap();
    let contents = memory.contents();
    let pages = contents.seen.chunks(PAGE).filter(|page| page.iter().any(|byte| *byte != 0)).count() as u32;
    assert!(contents.writes < pages * 5 / 4, "{} writes for {pages} pages", contents.writes);
}

#[test]
fn a_file_without_checksums_is_read_as_it_is() {
    let memory = Memory::default();
    let put = |database: Database, row: u32| {
        let write = database.begin_write().unwrap();
        write.open_table(ROWS).unwrap().insert(row, row).unwrap();
        write.commit().unwrap();
    };
    put(Database::builder().create_with_backend(memory.clone()).unwrap(), 1);
    put(Database::builder().create_with_backend(over(&memory)).unwrap(), 2);
    assert_eq!(rows(&Database::builder().create_with_backend(memory).unwrap()), [(1, 1), (2, 2)].into());
}

#[test]
fn a_file_of_something_else_is_refused() {
    let memory = Memory::default();
    memory.set_len(10 * PAGE as u64).unwrap();
    let is_damaged = Arc::new(AtomicBool::new(false));
    assert!(CheckedFile::open(memory, is_damaged.clone()).is_err());
    assert!(is_damaged.load(Ordering::Acquire));
}

fn rows(database: &Database) -> BTreeMap<u32, u32> {
    let read = database.begin_read().unwrap();
    let Ok(table) = read.open_table(ROWS) else { return BTreeMap::new() };
    table.iter().unwrap().map(|row| row.map(|(key, value)| (key.value(), value.value())).unwrap()).collect()
}

/// Commits until the power fails. Adds to `possible` what may be found afterwards: what it began with is there already.
fn commit_until_power_fails(
    file: &Memory,
    seed: u32,
    possible: &mut Vec<BTreeMap<u32, u32>>,
) -> Result<(), redb::Error> {
    let database = Database::builder().set_cache_size(64 << 10).create_with_backend(over(file))?;
    for round in 0.. {
        let mut next = possible.last().cloned().unwrap_or_default();
        let mut write = database.begin_write()?;
        write.set_quick_repair(true);
        let mut table = write.open_table(ROWS)?;
        for row in (0..200).map(|row| (row * seed + round * 37) % 5000) {
            table.insert(row, round)?;
            next.insert(row, round);
        }
        drop(table);
        possible.push(next);
        write.commit()?;
        possible.drain(..possible.len() - 1);
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(40))]

    /// Power failures at any moment leave the last commit, and nothing of it looks damaged.
    #[test]
    fn a_power_failure_is_no_damage(seed in 1u32..1000, cuts in prop::collection::vec((0u32..300, any::<u64>()), 1..5)) {
        let mut file = Memory::default();
        drop(Database::builder().create_with_backend(over(&file)).unwrap());
        let mut possible = vec![BTreeMap::new()];
        for (operations, mut dice) in cuts {
            file.contents().left = Some(operations);
            commit_until_power_fails(&file, seed, &mut possible).unwrap_err();
            file = file.crash(|| {
                dice = dice.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
                dice >> 63 == 0
            });
            let is_damaged = Arc::new(AtomicBool::new(false));
            let checked = CheckedFile::open(file.clone(), is_damaged.clone()).unwrap();
            let found = rows(&Database::builder().create_with_backend(checked).unwrap());
            prop_assert!(!is_damaged.load(Ordering::Acquire));
            prop_assert!(possible.contains(&found));
            possible = vec![found];
        }
    }
}

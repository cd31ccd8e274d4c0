//! A seeded simulation of checkpoints, conversions and compactions on a disk that loses its power.
//!
//! `SEEDS=N FIRST=M` runs other seeds.

use super::files::database_on;
use super::*;
use crate::quorum::tests::crash_disk::Dice;
use redb::{BackendError, StorageBackend};
use std::collections::{BTreeMap, BTreeSet};

const SECTOR: usize = 512;
const PATH: &str = "state-0.redb";
const PLENTY: u64 = 1 << 40;

#[derive(Clone, Debug, Default)]
struct Contents {
    live: Vec<u8>,
    durable: Vec<u8>,
    changed_sectors: BTreeSet<usize>,
}

#[derive(Debug, Default)]
struct Directory {
    files: Vec<Contents>,
    /// Each state of the names since the last sync, the durable one first.
    names: Vec<BTreeMap<PathBuf, usize>>,
    /// Changing operations until the power fails.
    power: Option<u64>,
}

impl Directory {
    fn take_power(&mut self) -> io::Result<()> {
        let left = self.power.map(|left| left.checked_sub(1).ok_or_else(|| io::Error::other("no power")));
        self.power = left.transpose()?;
        Ok(())
    }

    fn find(&self, path: &Path) -> Option<usize> {
        self.names.last()?.get(path).copied()
    }

    fn change_names(&mut self, change: impl FnOnce(&mut BTreeMap<PathBuf, usize>)) -> io::Result<()> {
        self.take_power()?;
        let mut names = self.names.last().cloned().unwrap_or_default();
        change(&mut names);
        self.names.push(names);
        Ok(())
    }
}

#[derive(Clone, Debug, Default)]
struct SimDisk(Arc<Mutex<Directory>>);

impl SimDisk {
    fn sync_names(&self) -> io::Result<()> {
        let mut directory = lock(&self.0);
        directory.take_power()?;
        directory.names = Vec::from_iter(directory.names.pop());
        Ok(())
    }

    /// What the disk holds when its power is back: any sectors that were not synced, and a first part of the changes of names.
    fn crash(&self, dice: &mut Dice) -> Self {
        let (mut directory, kept) = (lock(&self.0), [0, 50, 97, 100][dice.below(4) as usize]);
        directory.power = Some(0);
        let names = directory.names[dice.below(directory.names.len() as u64) as usize].clone();
        let mut files = vec![Contents::default(); directory.files.len()];
        for number in names.values() {
            let Contents { live, durable, changed_sectors } = &directory.files[*number];
            let mut image = durable.clone();
            image.resize(if dice.percent(kept) { live.len() } else { durable.len() }, 0);
            for bytes in changed_sectors.iter().map(|sector| sector * SECTOR..(sector + 1) * SECTOR) {
                if let (Some(old), Some(new)) = (image.get_mut(bytes.clone()), live.get(bytes))
                    && dice.percent(kept)
                {
                    old.copy_from_slice(new);
                }
            }
            files[*number] = Contents { live: image.clone(), durable: image, ..Contents::default() };
        }
        Self(Arc::new(Mutex::new(Directory { files, names: vec![names], power: None })))
    }
}

impl Files for SimDisk {
    fn open(&self, path: &Path, is_damaged: Arc<AtomicBool>) -> Result<Database, redb::Error> {
        let mut directory = lock(&self.0);
        let number = directory.find(path).unwrap_or(directory.files.len());
        if number == directory.files.len() {
            directory.change_names(|names| _ = names.insert(path.into(), number))?;
            directory.files.push(Contents::default());
        }
        drop(directory);
        database_on(SimFile(self.clone(), number), is_damaged)
    }

    fn replace(&self, from: &Path, to: &Path) -> io::Result<()> {
        lock(&self.0).change_names(|names| {
            let number = names.remove(from).expect("the copy is there");
            names.insert(to.into(), number);
        })
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        lock(&self.0).change_names(|names| _ = names.remove(path))
    }
}

#[derive(Debug)]
struct SimFile(SimDisk, usize);

impl SimFile {
    fn change(&self, change: impl FnOnce(&mut Contents)) -> Result<(), BackendError> {
        let mut directory = lock(&self.0.0);
        directory.take_power()?;
        change(&mut directory.files[self.1]);
        Ok(())
    }
}

impl StorageBackend for SimFile {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(lock(&self.0.0).files[self.1].live.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let directory = lock(&self.0.0);
        let bytes = directory.files[self.1].live.get(offset as usize..offset as usize + out.len());
        bytes
            .map(|bytes| out.copy_from_slice(bytes))
            .ok_or(io::Error::from(io::ErrorKind::UnexpectedEof).into())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.change(|file| {
            file.changed_sectors.extend(len as usize / SECTOR..file.live.len().div_ceil(SECTOR));
            file.live.resize(len as usize, 0);
        })
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.change(|file| {
            file.durable.clone_from(&file.live);
            file.changed_sectors.clear();
        })
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let bytes = offset as usize..offset as usize + data.len();
        self.change(|file| {
            file.changed_sectors.extend(bytes.start / SECTOR..bytes.end.div_ceil(SECTOR));
            file.live[bytes].copy_from_slice(data);
        })
    }
}

type Model = BTreeMap<Key, Bytes>;

fn rows_of(view: &DiskLayer) -> Model {
    view.scan(&[], &[0xff], usize::MAX).expect("reads").into_iter().collect()
}

fn format_row(format: u32) -> (Key, Option<Bytes>) {
    (key::system("format_version"), Some(encode(&format)))
}

fn checkpoint(file: &StateFile, writes: &Writes) -> Result<Zxid, StateError> {
    Box::new(file.checkpoint(Arc::new(writes.clone()), Zxid::ZERO)).run()
}

/// Takes a step of maintenance on a disk with much free space, where the file takes `allocated` bytes.
fn maintain(file: &StateFile, allocated: u64, bytes: u64) -> Result<bool, StateError> {
    let rows = lock(&file.0.usage).as_ref().and_then(Usage::total);
    let space = StateSpace { allocated, rows, free: PLENTY, ..StateSpace::default() };
    file.0.write(|writer, shared| {
        writer.release(shared, space);
        writer.maintain(shared, space, bytes)
    })
}

fn draw_writes(dice: &mut Dice) -> Writes {
    let mut writes = Writes::new();
    for _ in 0..=dice.below(3) {
        let (table, first) =
            ([key::INODE, key::INLINE, key::HISTORY][dice.below(3) as usize], dice.below(60));
        let (length, is_removal) =
            ([40, 1_003, 1_004, 4_096, 9_000][dice.below(5) as usize], dice.percent(30));
        for number in first..first + dice.below(20) {
            let value = (!is_removal)
                .then(|| dice.below(u64::MAX).to_be_bytes().into_iter().cycle().take(length).collect());
            writes.insert(key::prefix1(table, number), value);
        }
    }
    writes
}

#[track_caller]
fn assert_accounted(file: &StateFile) {
    let (view, usage) = (file.view().expect("opens"), lock(&file.0.usage).clone());
    let Some(usage) = usage else {
        return assert!(!view.table.has_pieces().expect("reads"), "an older release would misread the file");
    };
    let rows =
        view.table.range((Bound::Unbounded, Bound::Unbounded)).expect("reads").map(|row| row.expect("reads"));
    let counted = Vec::from_iter(rows.filter(|row| usage.counts(row.key())));
    assert_eq!(usage.rows, counted.iter().map(|row| row.footprint().expect("reads")).sum());
    assert!(!counted.iter().any(|row| row.is_unsplit()));
}

/// What the seeds have reached.
#[derive(Debug, Default)]
struct Coverage {
    cuts_in_conversions: u32,
    cuts_in_compactions: u32,
    checkpoints_beside_copies: u32,
    compactions: u32,
    undone_renames: u32,
}

fn simulate(seed: u64, coverage: &mut Coverage) {
    let (mut dice, mut disk) = (Dice::new(seed), SimDisk::default());
    let mut file = StateFile::open_in(Arc::new(disk.clone()), Path::new(PATH)).expect("opens");
    disk.sync_names().expect("has power");
    let (mut model, upgrade_at) = (Model::new(), 4 + dice.below(8));
    // A reader that outlasts checkpoints and compactions, as a backup does.
    let mut reader = (file.view().expect("opens"), model.clone());
    for turn in 0..80 {
        if turn > upgrade_at / 2 && dice.percent(10) {
            let operations = [3, 30, 300][dice.below(3) as usize];
            lock(&disk.0).power.get_or_insert(dice.below(operations));
        }
        let is_converting = lock(&file.0.usage).as_ref().is_some_and(|usage| usage.total().is_none());
        let has_copy = lock(&disk.0).find(Path::new(COMPACTION)).is_some();
        let mut next = model.clone();
        let outcome = if turn < upgrade_at || dice.percent(30) {
            let mut writes = draw_writes(&mut dice);
            writes.extend([format_row(if turn < upgrade_at { SPLIT_FORMAT - 1 } else { SPLIT_FORMAT })]);
            for (key, value) in writes.clone() {
                _ = if let Some(value) = value { next.insert(key, value) } else { next.remove(&key) };
            }
            coverage.checkpoints_beside_copies += u32::from(has_copy && !is_converting);
            checkpoint(&file, &writes).and_then(|_| Ok(disk.sync_names()?))
        } else {
            let before = lock(&disk.0).find(Path::new(PATH));
            let outcome = maintain(&file, PLENTY, 20_000 + dice.below(100_000)).map(drop);
            coverage.compactions += u32::from(before != lock(&disk.0).find(Path::new(PATH)));
            outcome
        };
        if outcome.is_ok() {
            model = next;
        } else {
            assert_eq!(lock(&disk.0).power, Some(0), "seed {seed}: {outcome:?}");
            let before = lock(&disk.0).find(Path::new(PATH));
            disk = disk.crash(&mut dice);
            coverage.undone_renames += u32::from(before != lock(&disk.0).find(Path::new(PATH)));
            coverage.cuts_in_conversions += u32::from(is_converting);
            coverage.cuts_in_compactions += u32::from(has_copy && !is_converting);
            let opened = StateFile::open_in(Arc::new(disk.clone()), Path::new(PATH));
            file = opened.unwrap_or_else(|error| panic!("seed {seed}: {error}"));
            let found = rows_of(&file.view().expect("opens"));
            assert!(found == model || found == next, "seed {seed}: the state is that of no checkpoint");
            (reader, model) = ((file.view().expect("opens"), found.clone()), found);
        }
        assert!(rows_of(&file.view().expect("opens")) == model, "seed {seed}: wrong rows in turn {turn}");
        assert_accounted(&file);
        if dice.percent(10) {
            assert!(rows_of(&reader.0) == reader.1, "seed {seed}: a view has changed");
            reader = (file.view().expect("opens"), model.clone());
        }
    }
}

#[test]
fn conversions_and_compactions_change_no_row_whenever_the_power_fails() {
    let number = |name, default| std::env::var(name).map_or(default, |text| text.parse().expect("a number"));
    let (first, mut coverage) = (number("FIRST", 0), Coverage::default());
    (first..first + number("SEEDS", 24)).for_each(|seed| simulate(seed, &mut coverage));
    let Coverage {
        cuts_in_conversions,
        cuts_in_compactions,
        checkpoints_beside_copies,
        compactions,
        undone_renames,
    } = coverage;
    let counts =
        [cuts_in_conversions, cuts_in_compactions, checkpoints_beside_copies, compactions, undone_renames];
    assert!(!counts.contains(&0), "{coverage:?}");
}

#[test]
fn a_conversion_halves_files_of_one_page_and_a_compaction_gives_the_space_back() {
    const COUNT: u64 = 4_000;
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join(PATH);
    let file = StateFile::open(&path).expect("opens");
    let in_use = |file: &StateFile| {
        let stats = file.0.current().database.begin_write().expect("begins").stats().expect("reads");
        (stats.leaf_pages() + stats.branch_pages()) * 4096 / COUNT
    };
    let rows = (0..COUNT).map(|number| (key::prefix1(key::INLINE, number), Some(vec![7; 4_096].into())));
    checkpoint(&file, &rows.chain([format_row(SPLIT_FORMAT - 1)]).collect()).expect("writes");
    assert!(!maintain(&file, PLENTY, PLENTY).expect("rests"), "the upgrade is not finished");
    assert!(allocated_bytes(&path) / COUNT >= 8_192);

    checkpoint(&file, &Writes::from([format_row(SPLIT_FORMAT)])).expect("writes");
    while maintain(&file, 0, 1 << 20).expect("converts") {}
    assert!(in_use(&file) < 4_600, "a file takes {} bytes", in_use(&file));
    let removals = (100..COUNT).map(|number| (key::prefix1(key::INLINE, number), None));
    checkpoint(&file, &removals.collect()).expect("writes");
    drop(file);

    let file = StateFile::open(&path).expect("opens");
    let space = file.space(0).expect("is measured");
    assert!(space.spare > COUNT * 7_500 && space.rows < Some(100 * 4_600), "a restart knows {space:?}");
    while maintain(&file, allocated_bytes(&path), 100_000).expect("compacts") {}
    assert!(allocated_bytes(&path) < 1 << 20, "{} bytes are left", allocated_bytes(&path));
    assert_eq!(rows_of(&file.view().expect("opens")).len(), 101);
    assert!(!dir.path().join(COMPACTION).exists());
}

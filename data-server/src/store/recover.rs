//! Opening: creates a store, or brings one back to the last transaction that its disk holds.
//!
//! What survives is a prefix of the order of transactions: at least everything that was durable, and after a mere
//! `kill -9` everything that was written. The prefix is replayed on top of the last checkpoint and made a new
//! checkpoint before anything is served.

use protocol::crc32c::crc32c;
use std::{collections::BTreeMap, io, sync::Arc};

use super::{
    alloc::Allocator,
    config::StoreConfig,
    core::{Core, Start, write_blocks},
    disk::{Disk, DiskFile},
    extents::ExtentFiles,
    index::{self, CheckpointRecord, Index},
    journal::{self, Journal, JournalWrite, Scan, ScanFrom},
    layer::Layer,
    object::Run,
    record::{self, Change},
    stage::{Below, Stage},
    superblock::{Superblock, SuperblockFile, le_u64},
    types::{BLOCK_BYTES, StoreError},
};

/// An opened store, before its threads start.
#[derive(Debug)]
pub(super) struct Opened {
    pub(super) core: Core,
    pub(super) superblock: SuperblockFile,
    pub(super) was_clean: bool,
    pub(super) had_failed: bool,
}

pub(super) fn open(disk: &Arc<dyn Disk>, config: StoreConfig) -> Result<Opened, StoreError> {
    config.validate()?;
    if !disk.lock().map_err(|e| StoreError::io("lock the directory", &e))? {
        return Err(StoreError::Refused("another process uses the directory: stop it first".to_string()));
    }
    if disk.open(index::DAMAGED_NAME, false).map_err(|e| StoreError::io("look for damage", &e))?.is_some() {
        return Err(StoreError::Damaged(format!(
            "a part of its index rotted: rebuild this server. If no other server has its data, remove the file {} and start it, \
             to copy what can be read",
            index::DAMAGED_NAME
        )));
    }
    let mut superblock = load_or_create(&**disk, &config)?;
    let was_clean = superblock.current.clean;
    let core = recover(disk, config, &mut superblock).inspect_err(|error| {
        // Linux tells of what it could not write once. The next opening would find less, and nothing wrong with it.
        if !was_clean
            && matches!(error, StoreError::Failed(_))
            && let Err(error) = superblock.update(|superblock| superblock.failed = true)
        {
            tracing::error!("that the chunk store failed could not be noted in its directory: {error}");
        }
    })?;
    let had_failed = superblock.current.failed;
    Ok(Opened { core, superblock, was_clean, had_failed })
}

fn recover(
    disk: &Arc<dyn Disk>,
    config: StoreConfig,
    superblock: &mut SuperblockFile,
) -> Result<Core, StoreError> {
    if !superblock.current.clean {
        // A checkpoint that failed is read out as if it were on the disk.
        let index = disk.open(index::FILE_NAME, false).map_err(|e| StoreError::io("open the index", &e))?;
        index
            .map_or(Ok(()), |index| index.forget_cached())
            .map_err(|e| StoreError::io("sync the index", &e))?;
    }
    let mut files = open_files(disk, &superblock.current, &config)?;
    let recovered = files.replay(&superblock.current)?;
    superblock.update(|s| {
        s.incarnation += 1;
        // Also after a mere kill, if the disk has lost or spoilt contents: what was cut may have been acknowledged.
        s.failed |= recovered.was_cut;
        s.clean = false;
    })?;
    let current = &superblock.current;
    let start = files.settle(current, recovered, &**disk, &config)?;
    let Files { index, extents, journal_file, .. } = files;
    Core::new((config, current.uuid, current.incarnation), (index, extents, journal_file), start)
}

fn load_or_create(disk: &dyn Disk, config: &StoreConfig) -> Result<SuperblockFile, StoreError> {
    let mut superblock = match SuperblockFile::load(disk)? {
        Some(found) if !found.current.creating => return Ok(found),
        Some(interrupted) => interrupted,
        None => {
            let other =
                disk.open(index::FILE_NAME, false).map_err(|e| StoreError::io("look for an index", &e))?;
            if other.is_some() {
                return Err(StoreError::Refused(
                    "it has an index but no readable superblock: restore the superblock, or use an empty directory"
                        .to_string(),
                ));
            }
            SuperblockFile::create(disk, config)?
        }
    };
    let failed = |error: io::Error| StoreError::io("create the store's files", &error);
    let Superblock { uuid, journal_segment_bytes, journal_segments, .. } = superblock.current.clone();
    journal::preallocate(
        &*required(disk, journal::FILE_NAME)?,
        journal_segment_bytes * u64::from(journal_segments),
    )?;
    required(disk, index::FILE_NAME)?.set_len(0).map_err(failed)?;
    let record = CheckpointRecord { uuid, seq: 0, writer: 0, segment: 0 };
    Index::open(disk, config.index_cache_bytes)?.initialize(&record)?;
    disk.sync_directory().map_err(failed)?;
    superblock.update(|s| s.creating = false)?;
    Ok(superblock)
}

fn required(disk: &dyn Disk, name: &str) -> Result<Arc<dyn DiskFile>, StoreError> {
    disk.open(name, true)
        .map_err(|e| StoreError::io(&format!("open {name}"), &e))?
        .ok_or_else(|| StoreError::Failed(format!("{name} vanished while it was opened")))
}

struct Files {
    index: Index,
    record: CheckpointRecord,
    extents: ExtentFiles,
    journal_file: Arc<dyn DiskFile>,
    alloc: Allocator,
}

/// What the journal held after the last checkpoint.
struct Recovered {
    layer: Layer,
    last_seq: u64,
    last_segment: u64,
    /// Records were left out, as the first of them, or its contents, are not on the disk as they were written.
    was_cut: bool,
    /// Parts of the journal that may be in memory only although they are read.
    unsynced_journal: Vec<JournalWrite>,
    /// Blocks likewise.
    unsynced_blocks: Vec<u64>,
}

fn open_files(
    disk: &Arc<dyn Disk>,
    superblock: &Superblock,
    config: &StoreConfig,
) -> Result<Files, StoreError> {
    let missing =
        |name: &str| StoreError::Damaged(format!("the file {name} is missing: rebuild this server"));
    let open = |name: &str| disk.open(name, false).map_err(|e| StoreError::io(&format!("open {name}"), &e));
    let journal_file = open(journal::FILE_NAME)?.ok_or_else(|| missing(journal::FILE_NAME))?;
    // Or the page cache would hold it in long pieces, see `journal::preallocate`.
    journal_file.read_nothing_ahead();
    open(index::FILE_NAME)?.ok_or_else(|| missing(index::FILE_NAME))?;
    let index = Index::open(&**disk, config.index_cache_bytes)?;
    let record = index.record()?;
    if record.uuid != superblock.uuid {
        return Err(StoreError::Refused(
            "its index belongs to another store: put the files back together".into(),
        ));
    }
    let extents = ExtentFiles::open(Arc::clone(disk), superblock.extent_file_bytes, config.extent_files_max)?;
    let mut alloc = Allocator::new((superblock.extent_file_bytes / BLOCK_BYTES as u64) as u32);
    (0..extents.count()).for_each(|_| alloc.add_file());
    index.load_bitmap(|run| {
        if run.end() > alloc.total_blocks() {
            return Err(missing("of an extent that the index uses"));
        }
        alloc.mark(run);
        Ok(())
    })?;
    Ok(Files { index, record, extents, journal_file, alloc })
}

impl Files {
    /// Puts the journal's transactions into a layer.
    fn replay(&mut self, superblock: &Superblock) -> Result<Recovered, StoreError> {
        let CheckpointRecord { uuid, seq, writer, segment } = self.record;
        let from = ScanFrom { uuid, writer, segment, seq };
        let segments = u64::from(superblock.journal_segments);
        let Scan { frames, durable, is_torn, last_segment, unsynced: unsynced_journal } =
            journal::scan(&*self.journal_file, superblock.journal_segment_bytes, segments, from)?;
        let mut records = Vec::with_capacity(frames.len());
        for frame in frames {
            records.push((frame.seq, record::decode(frame.seq, &frame.body)?));
        }
        let (len, unsynced_blocks) = self.trustworthy(&records, durable);
        let was_cut = is_torn || len < records.len();
        records.truncate(len);
        let last_seq = records.last().map_or(seq, |(seq, _)| *seq);
        let base = self.index.base()?;
        let mut layer = Layer::default();
        for (_, changes) in &records {
            let mut stage = Stage::new(Below { active: &layer, frozen: None, base: &base });
            for change in changes {
                stage.apply(change)?;
            }
            let stage = stage.layer;
            for run in &stage.allocated {
                claim(&mut self.alloc, &self.extents, *run)?;
            }
            layer.absorb(stage);
        }
        Ok(Recovered { layer, last_seq, last_segment, was_cut, unsynced_journal, unsynced_blocks })
    }

    /// Length of the prefix whose large contents reached the disk, and those of their blocks that no sync is known to have
    /// covered. A record and the contents it speaks of were synced together, so after a power failure an unsynced record
    /// may have arrived without them.
    ///
    /// Only the last writer of a block within the prefix can be judged: a checkpoint that was under way may have put
    /// newer contents (which the journal has too) over older ones.
    fn trustworthy(&self, records: &[(u64, Vec<Change>)], durable: u64) -> (usize, Vec<u64>) {
        let mut len = records.len();
        loop {
            let mut last: BTreeMap<u64, (usize, Option<u32>)> = BTreeMap::new();
            for (index, (_, changes)) in records[..len].iter().enumerate() {
                for change in changes {
                    let Change::Blocks(blocks) = change else { continue };
                    for (physical, crc) in blocks.physical().zip(&blocks.crcs) {
                        last.insert(physical, (index, blocks.external.then_some(*crc)));
                    }
                }
            }
            let unsynced = last
                .iter()
                .filter_map(|(physical, (index, crc))| Some((*physical, *index, (*crc)?)))
                .filter(|(_, index, _)| records[*index].0 > durable);
            let torn = unsynced.clone().filter(|(physical, _, crc)| !self.holds(*physical, *crc));
            match torn.map(|(_, index, _)| index).min() {
                Some(index) => len = index,
                None => return (len, unsynced.map(|(physical, ..)| physical).collect()),
            }
        }
    }

    fn holds(&self, physical: u64, crc: u32) -> bool {
        let mut bytes = [0; BLOCK_BYTES];
        self.extents.read(physical, &mut bytes).is_ok() && crc32c(&bytes) == crc
    }

    /// Makes what was recovered a checkpoint of its own, from which the new incarnation's journal continues.
    fn settle(
        &mut self,
        superblock: &Superblock,
        recovered: Recovered,
        disk: &dyn Disk,
        config: &StoreConfig,
    ) -> Result<Start, StoreError> {
        let Recovered { layer, last_seq, last_segment, unsynced_journal, unsynced_blocks, .. } = recovered;
        // After a sync that failed Linux takes the pages for clean, and the next one succeeds without having written them.
        for write in &unsynced_journal {
            self.journal_file
                .write_at(write.offset, &write.bytes)
                .map_err(|e| StoreError::io("write the journal again", &e))?;
        }
        self.extents
            .write_again(&unsynced_blocks)
            .map_err(|e| StoreError::io("write to the extents again", &e))?;
        // Before blocks are overwritten in place: the contents that replace them must not get lost any more, neither with
        // their own record nor with the large contents of an earlier one.
        self.journal_file.sync().map_err(|e| StoreError::io("sync the journal", &e))?;
        self.extents.sync().map_err(|e| StoreError::io("sync the extents", &e))?;
        write_blocks(&self.extents, &layer)?;
        let segment = last_segment + 1;
        let writer = random_number(disk)?;
        let record = CheckpointRecord { uuid: superblock.uuid, seq: last_seq, writer, segment };
        let freed = self.index.commit(&layer, &record)?;
        freed.into_iter().for_each(|run| self.alloc.release(run));
        self.extents.find_absent(&mut self.alloc);
        let sizes = (superblock.journal_segment_bytes, u64::from(superblock.journal_segments));
        let (journal, first_header) =
            Journal::start(superblock.uuid, writer, sizes, segment, (last_seq + 1, last_seq));
        let blocks_per_file = superblock.extent_file_bytes / BLOCK_BYTES as u64;
        let alloc = std::mem::replace(&mut self.alloc, Allocator::new(blocks_per_file as u32));
        Ok(Start {
            active: Layer::default(),
            base: self.index.base()?,
            alloc,
            journal,
            writer,
            first_header,
            last_seq,
            capacity_blocks: self.capacity_bytes(config)? / BLOCK_BYTES as u64,
        })
    }

    fn capacity_bytes(&self, config: &StoreConfig) -> Result<u64, StoreError> {
        match config.capacity_bytes {
            Some(bytes) => Ok(bytes.min(self.extents.bytes_max())),
            None => self.extents.possible_bytes().map_err(|e| StoreError::io("ask for free space", &e)),
        }
    }
}

fn random_number(disk: &dyn Disk) -> Result<u64, StoreError> {
    let bytes = disk.random().map_err(|e| StoreError::io("ask for a random number", &e))?;
    Ok(le_u64(&bytes, 0))
}

/// Marks a run of a replayed record. Its file may be missing if nothing in it was ever synced: then its contents are in
/// the journal and it is made again, however little space is left: it had its place before.
fn claim(alloc: &mut Allocator, extents: &ExtentFiles, run: Run) -> Result<(), StoreError> {
    while run.end() > alloc.total_blocks() {
        extents.make_file().map_err(|e| StoreError::io("preallocate an extent file", &e))?;
        alloc.add_file();
    }
    alloc.mark(run);
    Ok(())
}

//! The disk layer of the state: one redb file, whose rows only checkpoints change.
//!
//! One [split table](checked_file::split) `state`: key bytes → value bytes. A checkpoint is one durable redb transaction that
//! contains the progress record, so the file always ends at exactly one transaction. A snapshot is the rows of an immutable
//! read transaction in key order.
//!
//! A file that turns out to be damaged is renamed to `state-ID.damaged`. That it is missing tells the next start to get another.

mod files;
pub(crate) mod maintenance;
#[cfg(test)]
mod maintenance_tests;
mod partial;
mod usage;
mod writer;

pub(crate) use partial::PartialState;
pub(crate) use usage::StateSpace;
pub(crate) use writer::COMPACTION;

use crate::paced_file;
use crate::quorum::{CheckpointJob, SNAPSHOT_CHUNK_BYTES_MAX, SnapshotSink, SnapshotSource, StateError};
use crate::replica::budget::{TURN_MICROSECONDS, TURN_ROWS_DEFAULT};
use crate::state::key::{self, Key};
use crate::state::layers::{Disk, StoreError, Writes};
use crate::state::record::{Progress, encode};
use crate::state::rows::Changes;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use checked_file::split::{Reader, SplitTable};
use files::{Files, OsFiles};
use redb::{Database, ReadableDatabase};
use std::io;
use std::ops::Bound;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use usage::Usage;
use writer::Writer;
use zab::Zxid;

const STATE: SplitTable = SplitTable::new("state", "pieces");

/// The first format of the state whose file may have split values. Older releases refuse it.
const SPLIT_FORMAT: u32 = 13;

/// How the name of a damaged file ends.
pub(crate) const DAMAGED: &str = "damaged";

/// Chunks of a snapshot stream are closed when they reach this many bytes.
const CHUNK_BYTES: usize = 256 << 10;

/// Whether the file of a state of this format may have split values.
pub(crate) fn splits_values(format: u32) -> bool {
    format >= SPLIT_FORMAT
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn failed(error: impl std::fmt::Display) -> StoreError {
    StoreError(error.to_string())
}

/// Why there is no state file.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// What it holds is not what was written.
    #[error(transparent)]
    Damaged(StoreError),
    /// The disk.
    #[error(transparent)]
    Failed(StoreError),
}

impl From<OpenError> for StoreError {
    fn from(error: OpenError) -> Self {
        let (OpenError::Damaged(error) | OpenError::Failed(error)) = error;
        error
    }
}

impl From<redb::Error> for OpenError {
    fn from(error: redb::Error) -> Self {
        match &error {
            redb::Error::Corrupted(_) => Self::Damaged(failed(error)),
            redb::Error::Io(cause) if cause.kind() == io::ErrorKind::InvalidData => {
                Self::Damaged(failed(error))
            }
            _ => Self::Failed(failed(error)),
        }
    }
}

/// Keeps a damaged file's bytes under another name, until a whole one has taken its place.
pub fn set_aside(path: &Path) {
    let aside = path.with_extension(DAMAGED);
    match std::fs::rename(path, &aside) {
        Ok(()) => tracing::error!("{} is damaged and is kept as {}.", path.display(), aside.display()),
        Err(error) => tracing::error!("{} is damaged and cannot be renamed: {error}.", path.display()),
    }
}

/// What a file takes of its disk; nothing if it is not there.
pub(crate) fn allocated_bytes(path: &Path) -> u64 {
    path.metadata().map_or(0, |found| found.blocks() * 512)
}

/// The free space in a directory, if that can be told.
pub(crate) fn free_bytes(directory: &Path) -> Option<u64> {
    rustix::fs::statvfs(directory).ok().map(|stat| stat.f_bavail.saturating_mul(stat.f_frsize))
}

/// One open database.
struct Opened {
    database: Database,
    is_damaged: Arc<AtomicBool>,
    /// Each view has a clone.
    readers: Arc<()>,
}

impl Opened {
    fn new(files: &dyn Files, path: &Path) -> Result<Self, redb::Error> {
        let is_damaged = Arc::new(AtomicBool::new(false));
        let database = files.open(path, is_damaged.clone())?;
        let mut write = database.begin_write()?;
        write.set_quick_repair(true);
        STATE.write(&write, false)?;
        write.commit()?;
        Ok(Self { database, is_damaged, readers: Arc::default() })
    }

    fn view(&self) -> Result<DiskLayer, StoreError> {
        let read = self.database.begin_read().map_err(failed)?;
        Ok(DiskLayer { table: STATE.read(&read).map_err(failed)?, _reader: self.readers.clone() })
    }

    fn has_readers(&self) -> bool {
        Arc::strong_count(&self.readers) > 1
    }

    fn is_damaged(&self) -> bool {
        self.is_damaged.load(Ordering::Acquire)
    }
}

/// What the clones of a [`StateFile`] share. Only `writer` is held while the disk works.
struct Shared {
    files: Arc<dyn Files>,
    path: PathBuf,
    current: Mutex<Arc<Opened>>,
    writer: Mutex<Writer>,
    /// The writer's, as of its last step.
    usage: Mutex<Option<Usage>>,
}

impl Shared {
    fn current(&self) -> Arc<Opened> {
        lock(&self.current).clone()
    }

    /// Returns the database that was current.
    fn switch_to(&self, copy: Opened) -> Arc<Opened> {
        std::mem::replace(&mut lock(&self.current), Arc::new(copy))
    }

    fn write<T>(&self, step: impl FnOnce(&mut Writer, &Self) -> T) -> T {
        let mut writer = lock(&self.writer);
        let result = step(&mut writer, self);
        lock(&self.usage).clone_from(&writer.usage);
        result
    }
}

/// The file.
#[derive(Clone)]
pub struct StateFile(Arc<Shared>);

impl StateFile {
    /// Opens or makes the file.
    pub fn open(path: &Path) -> Result<Self, OpenError> {
        Self::open_in(Arc::new(OsFiles), path)
    }

    fn open_in(files: Arc<dyn Files>, path: &Path) -> Result<Self, OpenError> {
        let file = Opened::new(&*files, path)?;
        let writer = Writer::open(&file)?;
        let (usage, current) = (Mutex::new(writer.usage.clone()), Mutex::new(Arc::new(file)));
        Ok(Self(Arc::new(Shared { files, path: path.into(), current, writer: Mutex::new(writer), usage })))
    }

    /// Where it is.
    pub fn path(&self) -> &Path {
        &self.0.path
    }

    /// Whether something that was read was not what had been written.
    pub fn is_damaged(&self) -> bool {
        lock(&self.0.current).is_damaged()
    }

    /// An earlier process found that.
    pub(crate) fn note_damage(&self) {
        lock(&self.0.current).is_damaged.store(true, Ordering::Release);
    }

    /// Whether new values are split.
    pub(crate) fn splits(&self) -> bool {
        lock(&self.0.usage).is_some()
    }

    /// Measures the file and its disk, which may take as long as the disk does.
    pub(crate) fn space(&self, reserve: u64) -> Option<StateSpace> {
        let (file, free) = (self.path().metadata().ok(), free_bytes(self.path().parent()?)?);
        let (length, allocated) = file.map_or((0, 0), |file| (file.len(), file.blocks() * 512));
        let (rows, spare) =
            lock(&self.0.usage).as_ref().map_or((None, 0), |usage| (usage.total(), usage.spare));
        Some(StateSpace { length, allocated, rows, spare, free, reserve })
    }

    /// Reads some of the rows from `from` on, to see that they are whole. Returns where to go on; `None` at the end.
    pub fn examine(&self, from: Key) -> Result<Option<Key>, StoreError> {
        let mut source = RowSource { layer: self.view()?, zxid: Zxid::ZERO, next: from };
        let chunk = source.next_chunk().map_err(failed)?;
        Ok(chunk.map(|_| source.next))
    }

    /// The state as of the last checkpoint.
    pub fn view(&self) -> Result<DiskLayer, StoreError> {
        self.0.current().view()
    }

    /// The job that writes one frozen layer, which ends at `zxid`.
    pub fn checkpoint(&self, writes: Arc<Writes>, zxid: Zxid) -> Checkpoint {
        self.checkpoint_rows(Arc::new(Changes::of(&writes)), zxid)
    }

    pub(crate) fn checkpoint_rows(&self, changes: Arc<Changes>, zxid: Zxid) -> Checkpoint {
        Checkpoint { file: self.clone(), changes, zxid }
    }

    /// Rows of the last checkpoint, to be sent to another server.
    pub fn source(&self) -> Result<RowSource, StoreError> {
        let layer = self.view()?;
        let progress = layer.get(&key::system("progress"))?.and_then(|p| postcard::from_bytes(&p).ok());
        let Progress { zab_epoch, counter, .. } = progress.unwrap_or_default();
        Ok(RowSource { layer, zxid: Zxid { epoch: zab_epoch, counter }, next: Vec::new() })
    }
}

/// The state as of one checkpoint. As long as it lives, the file reuses no page that a later checkpoint has replaced: whoever
/// kept one for ever would have the file grow for ever.
pub struct DiskLayer {
    table: Reader,
    _reader: Arc<()>,
}

impl DiskLayer {
    pub(crate) fn rows(&self) -> Result<u64, StoreError> {
        self.table.count().map_err(failed)
    }
}

/// A value without spare capacity, which no cache would count.
fn exact(value: Vec<u8>) -> Bytes {
    value.into_boxed_slice().into()
}

impl Disk for DiskLayer {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        Ok(self.table.get(key).map_err(failed)?.map(exact))
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<(Key, Bytes)>, StoreError> {
        let mut rows = Vec::new();
        for row in self.table.range((Bound::Included(from), Bound::Excluded(to))).map_err(failed)?.take(limit)
        {
            let row = row.map_err(failed)?;
            rows.push((row.key().to_vec(), exact(row.value().map_err(failed)?.into_owned())));
        }
        Ok(rows)
    }

    fn take_wait(&self) -> u64 {
        paced_file::take_wait().as_micros() as u64 * TURN_ROWS_DEFAULT / TURN_MICROSECONDS
    }
}

/// Writes one frozen layer.
pub struct Checkpoint {
    file: StateFile,
    changes: Arc<Changes>,
    zxid: Zxid,
}

impl CheckpointJob for Checkpoint {
    fn run(self: Box<Self>) -> Result<Zxid, StateError> {
        self.file.0.write(|writer, shared| writer.checkpoint(shared, &self.changes))?;
        Ok(self.zxid)
    }
}

/// Rows in key order: `u32 key length, u32 value length, key, value`, packed into chunks.
pub struct RowSource {
    pub(crate) layer: DiskLayer,
    zxid: Zxid,
    next: Key,
}

impl SnapshotSource for RowSource {
    fn zxid(&self) -> Zxid {
        self.zxid
    }

    fn next_chunk(&mut self) -> Result<Option<Bytes>, StateError> {
        let mut chunk = BytesMut::with_capacity(CHUNK_BYTES + 4096);
        for row in self.layer.table.range((Bound::Included(&self.next), Bound::Unbounded))? {
            let row = row?;
            let (key, value) = (row.key(), row.value()?);
            let row_bytes = 8 + key.len() + value.len();
            if row_bytes > SNAPSHOT_CHUNK_BYTES_MAX {
                return Err(format!("the row under key {key:02x?} has {row_bytes} bytes").into());
            }
            if !chunk.is_empty() && chunk.len() + row_bytes > CHUNK_BYTES {
                break;
            }
            chunk.put_u32_le(u32::try_from(key.len())?);
            chunk.put_u32_le(u32::try_from(value.len())?);
            chunk.extend_from_slice(key);
            chunk.extend_from_slice(&value);
            self.next = key.to_vec();
            self.next.push(0);
        }
        Ok((!chunk.is_empty()).then(|| chunk.freeze()))
    }
}

/// Takes the first row off `rows`; `None` at their end.
///
/// # Errors
/// They are no rows.
pub fn next_row(rows: &mut Bytes) -> Result<Option<(Bytes, Bytes)>, &'static str> {
    if rows.is_empty() {
        return Ok(None);
    }
    if rows.remaining() < 8 {
        return Err("a row's header is cut off");
    }
    let (key, value) = (rows.get_u32_le() as usize, rows.get_u32_le() as usize);
    if rows.remaining() < key.saturating_add(value) {
        return Err("a row is cut off");
    }
    Ok(Some((rows.split_to(key), rows.split_to(value))))
}

/// Builds a new file from rows.
pub struct RowSink {
    file: Opened,
    splits: bool,
}

impl RowSink {
    /// Begins a file at `path`.
    pub fn create(path: &Path) -> Result<Self, StateError> {
        Ok(Self { file: Opened::new(&OsFiles, path)?, splits: false })
    }

    /// Begins a file for the rows of a state of this format.
    pub(crate) fn for_format(path: &Path, format: u32) -> Result<Self, StateError> {
        Ok(Self { splits: splits_values(format), ..Self::create(path)? })
    }

    fn insert(&self, write: redb::WriteTransaction, rows: &Writes) -> Result<(), StateError> {
        let rows = rows.iter().map(|(key, value)| (&key[..], value.as_deref()));
        STATE.write(&write, self.splits)?.apply(rows, |_, _| {})?;
        Ok(write.commit()?)
    }
}

impl SnapshotSink for RowSink {
    fn write(&mut self, mut chunk: Bytes) -> Result<(), StateError> {
        let mut rows = Writes::new();
        while let Some((key, value)) = next_row(&mut chunk)? {
            rows.insert(key.to_vec(), Some(value));
        }
        let mut write = self.file.database.begin_write()?;
        // The last transaction, in `finish`, makes all of them durable.
        write.set_durability(redb::Durability::None)?;
        self.insert(write, &rows)
    }

    fn finish(self: Box<Self>, zxid: Zxid) -> Result<(), StateError> {
        let progress_key = key::system("progress");
        let progress: Progress = match self.file.view()?.get(&progress_key)? {
            Some(bytes) => postcard::from_bytes(&bytes)?,
            None => Progress::default(),
        };
        let ends = Zxid { epoch: progress.zab_epoch, counter: progress.counter };
        if ends != zxid {
            return Err(format!("the snapshot ends at {ends} and was announced as {zxid}").into());
        }
        let mut write = self.file.database.begin_write()?;
        write.set_quick_repair(true);
        self.insert(write, &Writes::from([(progress_key, Some(encode(&progress)))]))
    }
}

#[cfg(test)]
mod tests {
    use super::files::CACHE_BYTES;
    use super::*;
    use std::os::unix::fs::FileExt;

    #[test]
    fn a_checkpoint_travels_as_a_snapshot() {
        let dir = tempfile::tempdir().expect("a directory");
        let file = StateFile::open(&dir.path().join("a.redb")).expect("opens");
        let before = file.view().expect("opens");
        let progress = Progress { zab_epoch: 2, counter: 9, revision: 11, ..Progress::default() };
        let mut writes = Writes::from([(key::system("progress"), Some(encode(&progress)))]);
        for i in 0..5000u32 {
            writes.insert(i.to_be_bytes().to_vec(), Some(vec![7u8; 100].into()));
        }
        let zxid = Zxid { epoch: 2, counter: 9 };
        let job = file.checkpoint(Arc::new(writes), zxid);
        assert_eq!(Box::new(job).run().expect("writes"), zxid);
        assert!(before.get(&7u32.to_be_bytes()).expect("reads").is_none(), "the old view is immutable");

        let mut source = file.source().expect("opens");
        assert_eq!(source.zxid(), zxid);
        let path = dir.path().join("b.redb");
        let mut sink = RowSink::create(&path).expect("begins");
        while let Some(chunk) = source.next_chunk().expect("reads") {
            sink.write(chunk).expect("writes");
        }
        Box::new(sink).finish(zxid).expect("finishes");
        let rows =
            |file: &StateFile| file.view().expect("opens").scan(&[], &[0xff; 9], usize::MAX).expect("scans");
        let copy = rows(&StateFile::open(&path).expect("opens"));
        assert_eq!(copy, rows(&file));
        assert_eq!(copy.len(), 5001);
    }

    /// The file is larger than redb's cache, which is not examined.
    #[test]
    fn rot_that_nobody_reads_is_found_by_examining_everything() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("a.redb");
        let value = |i: u32| i.to_be_bytes().repeat(250);
        let rows =
            (0..3 * CACHE_BYTES as u32 / 1000).map(|i| (i.to_be_bytes().to_vec(), Some(value(i).into())));
        let file = StateFile::open(&path).expect("opens");
        let job = file.checkpoint(Arc::new(rows.collect()), Zxid { epoch: 1, counter: 1 });
        Box::new(job).run().expect("writes");
        let examine_all = || {
            let mut next = Some(Key::new());
            while let Some(from) = next {
                next = file.examine(from)?;
            }
            Ok::<_, StoreError>(())
        };
        examine_all().expect("is whole");

        let wanted = value(1000);
        let bytes = std::fs::read(&path).expect("reads");
        let at = bytes.windows(1000).rposition(|piece| piece == wanted).expect("a row");
        let disk = std::fs::File::options().write(true).open(&path).expect("opens");
        disk.write_all_at(&[0xff], at as u64 + 500).expect("writes");
        assert!(!file.is_damaged());
        examine_all().expect_err("is damaged");
        assert!(file.is_damaged());
    }

    /// As a server does it for years: it always has the view of the last checkpoint.
    #[test]
    fn the_file_does_not_grow_with_the_number_of_checkpoints() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("a.redb");
        let file = StateFile::open(&path).expect("opens");
        let mut view = file.view().expect("opens");
        let bytes = || path.metadata().expect("exists").len();
        let mut after_ten = 0;
        for round in 1..=100u8 {
            let writes = (0..1000u32).map(|i| (i.to_be_bytes().to_vec(), Some(vec![round; 100].into())));
            let zxid = Zxid { epoch: 1, counter: round.into() };
            Box::new(file.checkpoint(Arc::new(writes.collect()), zxid)).run().expect("writes");
            view = file.view().expect("opens");
            if round == 10 {
                after_ten = bytes();
            }
        }
        assert_eq!(view.get(&7u32.to_be_bytes()).expect("reads").expect("there"), vec![100u8; 100]);
        assert_eq!(bytes(), after_ten);
    }

    #[test]
    fn a_snapshot_of_another_position_or_with_a_cut_row_is_refused() {
        let dir = tempfile::tempdir().expect("a directory");
        let sink = RowSink::create(&dir.path().join("a.redb")).expect("begins");
        assert!(Box::new(sink).finish(Zxid { epoch: 1, counter: 1 }).is_err());
        let mut sink = RowSink::create(&dir.path().join("b.redb")).expect("begins");
        assert!(sink.write(Bytes::from_static(&[9, 0, 0, 0, 1, 0, 0, 0, 1])).is_err());
    }
}

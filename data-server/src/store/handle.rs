//! [`Store`]: what the rest of the server holds, and the threads behind it.

use std::{
    ops::Range,
    path::Path,
    sync::{Arc, Mutex, PoisonError},
    thread::{self, JoinHandle},
    time::Duration,
};

use bytes::Bytes;
use tokio::sync::watch;

use super::{
    cold::ColdBlocks,
    config::StoreConfig,
    core::Core,
    disk::{Disk, OsDisk},
    extents::locked,
    index,
    recover::{self, Opened},
    superblock::{FORMAT_SPLIT_RECORDS, SuperblockFile, format_for},
    types::{
        Digest, LostBlock, ObjectInfo, ObjectKey, Op, Pending, Piece, Placed, Progress, Space, StoreError,
        Submitted, Ticket, Transaction,
    },
};

/// How long a store that failed waits for its disk to take a note of that.
const NOTE_WAIT: Duration = Duration::from_secs(if cfg!(test) { 60 } else { 2 });

/// Who writes, syncs and checkpoints.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Threads {
    /// Three threads of the store: writing is not held up by a sync, nor either by a checkpoint.
    Own,
    /// The caller, with [`Store::step_write`], [`Store::step_sync`] and [`Store::checkpoint`]: for simulations.
    None,
}

/// A chunk store. All calls are synchronous and none waits for an fsync, except where it says so; futures are
/// `'static` and may be awaited on any runtime.
///
/// Dropping it without [`close`](Self::close) is an unclean stop: nothing written is lost, but the next open reports it.
#[derive(Debug)]
pub struct Store {
    pub(super) core: Arc<Core>,
    pub(super) disk: Arc<dyn Disk>,
    superblock: Mutex<SuperblockFile>,
    was_clean: bool,
    had_failed: bool,
    owns_threads: bool,
    threads: Mutex<Vec<JoinHandle<()>>>,
}

impl Store {
    /// Opens the store in `dir`, creating it if the directory is empty. Blocks: replays the journal.
    ///
    /// # Errors
    /// `Refused` if the directory is in use, foreign or of a newer format; `Damaged` if something that was durable is
    /// gone; `Failed` if the disk does not work.
    pub fn open(dir: &Path, config: StoreConfig) -> Result<Self, StoreError> {
        let disk = OsDisk::open(dir).map_err(|e| {
            StoreError::Refused(format!("the directory {} cannot be used: {e}", dir.display()))
        })?;
        Self::open_on(Arc::new(disk), config, Threads::Own)
    }

    /// Opens a store on any [`Disk`].
    pub fn open_on(disk: Arc<dyn Disk>, config: StoreConfig, threads: Threads) -> Result<Self, StoreError> {
        let Opened { core, superblock, was_clean, had_failed } = recover::open(&disk, config)?;
        let core = Arc::new(core);
        let owns_threads = threads == Threads::Own;
        let store = Self {
            core,
            disk,
            superblock: Mutex::new(superblock),
            was_clean,
            had_failed,
            owns_threads,
            threads: Mutex::default(),
        };
        if locked(&store.superblock).current.format >= FORMAT_SPLIT_RECORDS {
            store.core.index.split_records();
        }
        if owns_threads {
            store.spawn("store-write", write_loop)?;
            store.spawn("store-sync", sync_loop)?;
            store.spawn("store-checkpoint", checkpoint_loop)?;
        }
        Ok(store)
    }

    /// Lets the index split large records from now on, after which older releases refuse the store. The first call waits for a sync.
    pub(crate) fn split_records(&self) -> Result<(), StoreError> {
        locked(&self.superblock).raise_format(FORMAT_SPLIT_RECORDS)?;
        self.core.index.split_records();
        Ok(())
    }

    /// Identity of the store, made when it was created.
    pub fn uuid(&self) -> [u8; 16] {
        self.core.uuid
    }

    pub(crate) fn random(&self) -> Result<u128, StoreError> {
        self.disk
            .random()
            .map(u128::from_be_bytes)
            .map_err(|error| StoreError::io("draw a random number", &error))
    }

    /// Number of times the store has been opened, this time included.
    pub fn incarnation(&self) -> u64 {
        self.core.incarnation
    }

    /// Whether the last stop before this open was a [`close`](Self::close). If not, transactions that were written but
    /// not durable may be missing (from the end).
    pub fn was_clean(&self) -> bool {
        self.was_clean
    }

    /// Whether a write or a sync of an earlier opening failed or did not reach the disk, and nobody
    /// [was told](Self::forget_failure) since: the system may have dropped what it was to write, although it has run on.
    pub fn had_failed(&self) -> bool {
        self.had_failed
    }

    /// Whoever has to know of an earlier failure knows.
    pub fn forget_failure(&self) -> Result<(), StoreError> {
        let mut superblock = locked(&self.superblock);
        if superblock.current.failed {
            superblock.update(|superblock| superblock.failed = false)
        } else {
            Ok(())
        }
    }

    /// Orders a transaction. When this returns, reads see it; nothing else is promised until
    /// [`written`](Self::written) and [`durable`](Self::durable).
    ///
    /// # Errors
    /// After any error the transaction has left no trace. `Busy`: wait for [`room`](Self::room) and submit again.
    /// `Full`, `Invalid`, `BadChecksum`: it cannot be done. `Corrupt`: a block to be changed in part does not match its
    /// checksum. `Failed`: the store accepts nothing any more.
    pub fn submit(&self, transaction: &Transaction) -> Result<Submitted, StoreError> {
        self.submit_with_lost(transaction, &[])
    }

    /// Submits a transaction after which the `lost` blocks, which have to be stored by then, read as corrupt.
    pub(crate) fn submit_with_lost(
        &self,
        transaction: &Transaction,
        lost: &[LostBlock],
    ) -> Result<Submitted, StoreError> {
        let needed = |op: &Op| if let Op::Write { key, .. } = op { format_for(key) } else { None };
        if let Some(format) = transaction.ops.iter().filter_map(needed).max() {
            locked(&self.superblock).raise_format(format)?;
        }
        self.core.submit(transaction, lost, self.owns_threads)
    }

    /// Writes records of the server itself, also to a full store, and waits until they are [written](Self::written):
    /// for as long as the disk takes, as [`open`](Self::open) does.
    ///
    /// # Errors
    /// As [`submit`](Self::submit), but never `Busy`.
    pub async fn keep(&self, ops: Vec<Op>) -> Result<(), StoreError> {
        let transaction = Transaction { ops, use_reserve: true };
        loop {
            match self.submit(&transaction) {
                Err(StoreError::Busy) => self.room().await?,
                submitted => return self.written(submitted?.ticket).await,
            }
        }
    }

    /// Resolves when a transaction that was answered `Busy` may be tried again.
    pub fn room(&self) -> impl Future<Output = Result<(), StoreError>> + Send + use<> {
        let core = Arc::clone(&self.core);
        let mut changes = core.room();
        async move {
            while !core.has_room()? {
                changes.changed().await.map_err(|_| closed())?;
            }
            Ok(())
        }
    }

    /// Resolves when the transaction survives a `kill -9` of this process.
    pub fn written(&self, ticket: Ticket) -> impl Future<Output = Result<(), StoreError>> + Send + use<> {
        wait_for(self.progress(), move |progress| progress.written >= ticket.0)
    }

    /// Starts an fsync that covers the transaction (if none has) and resolves when it survives a power failure.
    pub fn durable(&self, ticket: Ticket) -> impl Future<Output = Result<(), StoreError>> + Send + use<> {
        self.request_durable(ticket);
        wait_for(self.progress(), move |progress| progress.durable >= ticket.0)
    }

    /// [`durable`](Self::durable) for everything submitted so far.
    pub fn sync(&self) -> impl Future<Output = Result<(), StoreError>> + Send + use<> {
        self.durable(self.last_ticket())
    }

    /// Starts an fsync that covers the transaction, without waiting: [`progress`](Self::progress) tells the end.
    pub fn request_durable(&self, ticket: Ticket) {
        self.core.request_durable(ticket.0);
    }

    /// To be called now and then: the store [fails](Self::progress) if its files are gone, or nothing can be read.
    pub(crate) fn look_at_disk(&self) {
        self.core.look_at_disk();
    }

    /// Whether the disk was asked for something that it has not completed: a write, or a sync.
    pub fn is_owed(&self) -> bool {
        self.core.is_owed()
    }

    /// The last transaction of a checkpoint that has not come to its end.
    pub(crate) fn checkpoint_under_way(&self) -> Option<u64> {
        self.pending().checkpoint
    }

    /// The disk operations that have not completed yet.
    pub(crate) fn pending(&self) -> Pending {
        self.core.pending()
    }

    /// The store's directory, for messages. A simulated disk has none.
    pub(crate) fn directory(&self) -> Option<String> {
        self.disk.path("").map(|path| path.trim_end_matches('/').to_owned())
    }

    /// The last transaction submitted.
    pub fn last_ticket(&self) -> Ticket {
        Ticket(self.core.state().last_seq)
    }

    /// Follows what is written, what is durable and whether the store has failed.
    pub fn progress(&self) -> watch::Receiver<Progress> {
        self.core.progress()
    }

    /// Reads up to `len` bytes at `offset`; `None` if there is no such object. On the caller's thread, from memory and
    /// by `pread`.
    ///
    /// # Errors
    /// `Corrupt` names the first block that does not match its checksum; no byte of the piece is returned then.
    pub fn read(&self, key: ObjectKey, offset: u64, len: usize) -> Result<Option<Piece>, StoreError> {
        self.core.read(key, offset, len)
    }

    /// If [`read`](Self::read) would wait for the disk: what does that waiting in its place, on another thread.
    pub fn cold(&self, key: ObjectKey, offset: u64, len: u64) -> Option<impl FnOnce() + Send + use<>> {
        self.cold_blocks(key, offset, len).map(|blocks| move || blocks.wait())
    }

    /// Whether the index has lately waited for a slow disk. It cannot tell beforehand which lookup will.
    pub(crate) fn is_index_slow(&self) -> bool {
        self.core.index.is_slow()
    }

    /// Reads the index for so many objects of a group from `first` on. Unlike [`list`](Self::list), it keeps no other thread waiting.
    pub(crate) fn warm_index(&self, first: ObjectKey, objects: usize) {
        let base = Arc::clone(&self.core.state().base);
        let end = ObjectKey { inode: u64::MAX, chunk: u32::MAX, ..first };
        base.objects(std::ops::Bound::Included(first), end)
            .into_iter()
            .flatten()
            .take(objects)
            .for_each(drop);
    }

    /// The blocks for which [`read`](Self::read) would wait, if any.
    pub(crate) fn cold_blocks(&self, key: ObjectKey, offset: u64, len: u64) -> Option<ColdBlocks> {
        let runs = self.core.cold_runs(key, offset, len).ok().filter(|runs| !runs.is_empty())?;
        Some(ColdBlocks { core: Arc::clone(&self.core), runs })
    }

    /// Where a range of an object, or what it has of it, lies on the disk: for processes of this machine that read it
    /// there themselves. `None` if some of it is in memory only, or it is scattered: [`read`](Self::read) it.
    pub fn place(&self, key: ObjectKey, offset: u64, len: usize) -> Result<Option<Placed>, StoreError> {
        self.core.place(key, offset, len)
    }

    /// What the index knows about an object.
    pub fn info(&self, key: ObjectKey) -> Result<Option<ObjectInfo>, StoreError> {
        self.core.info(key)
    }

    /// Objects of a group in order of (inode, chunk), after the given one; at most `limit` (and 65,536).
    pub fn list(
        &self,
        pg: u64,
        after: Option<(u64, u32)>,
        limit: usize,
    ) -> Result<Vec<(ObjectKey, ObjectInfo)>, StoreError> {
        self.core.list(pg, after, limit)
    }

    /// A meta record.
    pub fn get_meta(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.core.get_meta(key)
    }

    /// Meta records whose keys start with `prefix`, in byte order, after the given key; at most `limit` (and 65,536).
    pub(crate) fn list_meta(
        &self,
        prefix: &[u8],
        after: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<(Vec<u8>, Bytes)>, StoreError> {
        self.core.list_meta(prefix, after, limit)
    }

    /// The fingerprint of an object from the index alone: compares what replicas *should* hold.
    pub fn digest(&self, key: ObjectKey) -> Result<Option<Digest>, StoreError> {
        self.core.digest(key)
    }

    /// The checksum that the index has for a block; `None` if the block is not stored.
    pub(crate) fn checksum(&self, key: ObjectKey, block: u32) -> Result<Option<u32>, StoreError> {
        self.core.checksum(key, block)
    }

    /// Whether an object should hold these bytes from `offset`, the beginning of a block, on: by its checksums, whatever is
    /// on the disk. False if there is no such object.
    pub fn fits(&self, key: ObjectKey, offset: u64, bytes: &[u8]) -> Result<bool, StoreError> {
        self.core.fits(key, offset, bytes)
    }

    /// The parts of a range of an object's bytes that are no holes, in order. Zeros that were written are none.
    pub fn stored(&self, key: ObjectKey, bytes: Range<u32>) -> Result<Vec<Range<u32>>, StoreError> {
        self.core.stored(key, bytes)
    }

    /// Reads all blocks of an object (for scrub), at most 1 MiB at a time.
    ///
    /// # Errors
    /// `Corrupt` names the first bad block.
    pub fn verify(&self, key: ObjectKey) -> Result<Option<Digest>, StoreError> {
        self.core.verify(key)
    }

    /// Ordinary transactions are refused above this share of the capacity from now on, whatever the configuration said.
    pub fn set_full_ratio(&self, ratio: f64) {
        self.core.set_full_ratio(ratio);
    }

    /// From now on the store leaves so many bytes of its file system to others, unless that would leave it less than one extent
    /// file. If they are not free, it gives back what it can spare.
    pub fn leave_free(&self, bytes: u64) {
        self.core.extents.left_free.store(bytes, std::sync::atomic::Ordering::Relaxed);
    }

    /// Whether ordinary transactions that need space are to be refused.
    pub fn is_full(&self) -> bool {
        self.core.is_full()
    }

    /// Whether the store is to be reported as full: it has refused a write for space, or would, and little was freed since.
    pub fn has_run_out(&self) -> bool {
        self.core.has_run_out()
    }

    /// Raises a capacity that is not configured, if the file system now offers over a tenth more, and repeats an allocation that it
    /// has refused.
    pub(crate) fn follow_file_system(&self) {
        self.core.follow_file_system();
    }

    /// Bytes that are free in its files for ordinary transactions, and bytes by which its file system lets these grow.
    pub(crate) fn room_on_disk(&self) -> (u64, u64) {
        self.core.room_on_disk()
    }

    /// Space used and free.
    pub fn space(&self) -> Space {
        self.core.space()
    }

    /// Moves everything submitted so far to extents and index and waits for it. The checkpoint thread does this by
    /// itself; here for tests, simulations and before a backup.
    pub fn checkpoint(&self) -> Result<(), StoreError> {
        self.core.checkpoint()
    }

    /// With [`Threads::None`]: writes what was submitted; returns whether there was anything.
    pub fn step_write(&self) -> bool {
        self.core.write_step()
    }

    /// With [`Threads::None`]: makes durable what is written.
    pub fn step_sync(&self) -> Result<(), StoreError> {
        self.core.sync_step()
    }

    /// Stops cleanly: a last checkpoint, then the superblock says so. Blocks. From its beginning nothing is accepted any
    /// more; what was written stays readable.
    pub fn close(&self) -> Result<(), StoreError> {
        self.stop_threads();
        self.core.checkpoint()?;
        locked(&self.superblock).update(|superblock| superblock.clean = true)
    }

    fn spawn(&self, name: &str, body: fn(&Core)) -> Result<(), StoreError> {
        let core = Arc::clone(&self.core);
        let spawned = thread::Builder::new().name(name.to_string()).spawn(move || body(&core));
        locked(&self.threads).push(spawned.map_err(|e| StoreError::io("start a thread", &e))?);
        Ok(())
    }

    /// Stops without waiting for the disk, which may never answer: an unclean stop. A store whose index is damaged does not open
    /// again: its server would join, meet the damage and stop, for ever, and nobody would copy its groups elsewhere.
    pub fn abandon(&self) {
        // A sync that hangs may fail when nobody listens any more.
        let is_owed = self.is_owed() || self.checkpoint_under_way().is_some();
        if self.core.state().is_failed() || self.core.index.is_damaged() || is_owed {
            self.note_failure();
        }
        // Threads that are not in a list are waited for by nobody.
        locked(&self.threads).clear();
        self.stop_threads();
    }

    fn note_failure(&self) {
        let (disk, is_damaged) = (self.disk.clone(), self.core.index.is_damaged());
        let mut superblock = locked(&self.superblock).clone();
        let (done, is_done) = std::sync::mpsc::channel();
        let note = move || {
            let damage = || disk.open(index::DAMAGED_NAME, true).and_then(|_| disk.sync_directory());
            let damage = if is_damaged { damage() } else { Ok(()) };
            let noted = superblock.update(|superblock| superblock.failed = true);
            // Nobody may wait any more.
            let _ = done.send(damage.map_err(|e| StoreError::io("note the damage", &e)).and(noted));
        };
        let started = thread::Builder::new().name("store-failure".to_string()).spawn(note);
        let why = match started.map(|_| is_done.recv_timeout(NOTE_WAIT)) {
            Ok(Ok(Ok(()))) => return,
            Ok(Ok(Err(error))) => error.to_string(),
            Ok(Err(_)) => "the disk does not answer".to_owned(),
            Err(error) => format!("no thread could be started: {error}"),
        };
        tracing::error!("that the chunk store failed could not be noted in its directory: {why}");
    }

    fn stop_threads(&self) {
        self.core.state().stopping = true;
        let core = &self.core;
        for signal in [&core.write_signal, &core.sync_signal, &core.checkpoint_signal] {
            signal.notify_all();
        }
        let threads = std::mem::take(&mut *locked(&self.threads));
        for thread in threads {
            if thread.join().is_err() {
                tracing::error!("a thread of the chunk store panicked; its message is above");
            }
        }
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        self.stop_threads();
    }
}

async fn wait_for(
    mut progress: watch::Receiver<Progress>,
    reached: impl Fn(&Progress) -> bool,
) -> Result<(), StoreError> {
    let now = progress.wait_for(|p| p.failed.is_some() || reached(p)).await.map_err(|_| closed())?;
    match &now.failed {
        Some(why) if !reached(&now) => Err(StoreError::Failed(why.clone())),
        _ => Ok(()),
    }
}

fn closed() -> StoreError {
    StoreError::Failed("it was closed while a caller waited for it".to_string())
}

fn write_loop(core: &Core) {
    loop {
        let mut state = core.state();
        while !state.has_writes() && !state.stopping {
            state = core.write_signal.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
        if !state.has_writes() {
            return;
        }
        drop(state);
        core.write_step();
    }
}

fn sync_loop(core: &Core) {
    loop {
        let mut state = core.state();
        while !state.wants_sync() && !state.stopping {
            state = core.sync_signal.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
        if state.stopping {
            return;
        }
        drop(state);
        // A failure is in the state by now, where everyone who waits sees it.
        let _ = core.sync_step();
    }
}

fn checkpoint_loop(core: &Core) {
    let interval = Duration::from_millis(core.config.checkpoint_interval_ms);
    loop {
        let mut state = core.state();
        if !state.stopping && (!state.checkpoint_wanted || state.is_failed()) {
            (state, _) =
                core.checkpoint_signal.wait_timeout(state, interval).unwrap_or_else(PoisonError::into_inner);
        }
        if state.stopping {
            return;
        }
        drop(state);
        let _ = core.checkpoint();
    }
}

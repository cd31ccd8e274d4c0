//! Making writes durable, and reporting those that were lost.
//!
//! Metadata is on disks of a majority when it is committed, and the bytes of inline files with it. Chunk bytes are
//! on every in-sync replica, but not on stable storage: that is asked of the primaries of all groups that the file
//! can have chunks in, because another client may have written to any of them. While the exclusive lease lasts none has, so
//! later syncs ask only the groups that this session has written to.
//!
//! What is [deferred](super::leasing) is not waited for, so `fdatasync` is the same. The exclusive lease is durable: whatever
//! dies, the leader asks the data servers for the size and takes that moment for the times, as it would after a commit.
//!
//! A program that extends a file and syncs it again and again would wait for the commit of the new size and then for the
//! disks. Once that is a [habit](SyncHabit), the disks are asked when the data servers have the bytes, while the commit is on
//! its way; the fsync still asks, and finds most of the work done. Nothing is promised by asking early.

use super::{DirectoryErrors, Files, Lost, Node, OpenFile, Unheard};
use crate::core::behind::Replacement;
use crate::data::{ChunkedFile, DataFailure};
use crate::engine::Change;
use protocol::{Attr, Errno, FileKind, FileView, InodeId, Layout};
use std::cell::Cell;
use std::ops::Range;
use std::rc::Rc;

/// Times in a row that a sync came after the same number of writes, after which it is expected there.
const HABIT: u32 = 2;
/// Most writes between two syncs that are a habit.
const WRITES_MAX: u32 = 8;
/// A sync travels with a write of up to so many bytes.
const SYNCED_BYTES_MAX: u64 = 128 << 10;

/// When a file's syncs come. Pure.
#[derive(Debug, Default)]
pub(super) struct SyncHabit {
    /// Writes since the last sync, and between the last two.
    writes: Cell<u32>,
    usual: Cell<u32>,
    streak: Cell<u32>,
    /// A sync that nobody asked for is on its way.
    is_ahead: Cell<bool>,
}

impl SyncHabit {
    /// A write went out; whether a sync is to be expected after it.
    fn note_write(&self) -> bool {
        self.writes.set(self.writes.get().saturating_add(1));
        self.streak.get() >= HABIT && self.writes.get() == self.usual.get()
    }

    /// A program asked for a sync.
    fn note_sync(&self) {
        let writes = self.writes.take();
        let is_usual = writes == self.usual.get() && (1..=WRITES_MAX).contains(&writes);
        self.streak.set(if is_usual { self.streak.get().saturating_add(1) } else { 0 });
        self.usual.set(writes);
    }
}

impl Files {
    /// Returns when the file is on stable storage, with every earlier change of this session.
    pub(crate) async fn sync(self: &Rc<Self>, file: &OpenFile) -> Result<(), Errno> {
        if crate::engine::is_alias(file.inode()) {
            return Ok(());
        }
        file.node.sync_habit.note_sync();
        self.sync_in(self.meta.generation(), file).await
    }

    /// The sync that ends a change under `O_DSYNC`.
    pub(crate) async fn sync_change(
        self: &Rc<Self>,
        change: Change<'_>,
        file: &OpenFile,
    ) -> Result<(), Errno> {
        self.sync_in(change.generation, file).await
    }

    async fn sync_in(self: &Rc<Self>, generation: u64, file: &OpenFile) -> Result<(), Errno> {
        let node = &file.node;
        match self.is_one_write_from_synced(node) {
            true => self.data.with_synced_write(node.inode, self.drain(node.inode)).await,
            false => _ = self.drain(node.inode).await,
        }
        self.meta.note_sync(node.inode);
        let committed = self.meta.commit_deferred().await;
        self.report_losses(file)?;
        committed?;
        self.check_unbroken()?;
        let losses = self.data.losses();
        // Before it: what is written meanwhile is not covered.
        file.dirty.set(false);
        self.settle_ahead(node);
        let mut synced = self.sync_node(node, generation).await;
        if self.data.losses() != losses {
            // Said to the sync of another file, and so not to this one's.
            synced = synced.and(Err(Errno::EIO));
        }
        if synced.is_err() {
            file.dirty.set(true);
            self.report_losses(file)?;
        }
        synced.and_then(|()| self.check_unbroken())
    }

    /// Whether a sync would ask only about one small write that is still buffered, and needs no commit. A wrong guess costs
    /// time only.
    fn is_one_write_from_synced(&self, node: &Node) -> bool {
        let (lease, run) = (node.lease.get(), self.buffers.borrow().only_run(node.inode));
        let Some((run, view)) = run.zip(node.view()) else { return false };
        run.end - run.start <= SYNCED_BYTES_MAX
            && lease.exclusive_tenure().is_some_and(|tenure| node.synced_in.get() == Some(tenure))
            && (run.end <= view.attr.size || lease.may_defer_append(run.end))
    }

    pub(in crate::engine) fn watch_directory(&self, inode: InodeId) -> DirectoryErrors {
        self.ledger.borrow().watch_directory(inode)
    }

    /// Commits every deferred change, as the stream is ordered.
    pub(in crate::engine) async fn sync_directory(
        &self,
        inode: InodeId,
        errors: &DirectoryErrors,
    ) -> Result<(), Errno> {
        let committed = self.meta.commit_deferred().await;
        let has_lost = self.ledger.borrow_mut().take_loss(inode) | errors.take();
        committed?;
        self.check_unbroken()?;
        if has_lost { Err(Errno::EIO) } else { Ok(()) }
    }

    /// Makes every change of this session durable. Earlier losses of single files show in [`losses`](Self::losses) only.
    pub(crate) async fn sync_all(self: &Rc<Self>) -> Result<(), Errno> {
        self.drain_all().await;
        let committed = self.meta.commit_deferred().await;
        self.tell_losses();
        let unsynced = self.ledger.borrow_mut().take_unsynced();
        let (synced, ()) = tokio::join!(self.data.sync_all(self.meta.generation()), self.settle_all());
        if synced.is_err() {
            unsynced.into_iter().for_each(|inode| self.note_unsynced(inode));
        }
        self.tell_losses();
        synced?;
        committed?;
        self.check_unbroken()
    }

    /// The last step of every sync: it promises earlier changes too.
    fn check_unbroken(&self) -> Result<(), Errno> {
        if self.meta.is_stopped() { Err(Errno::EIO) } else { Ok(()) }
    }

    /// EIO if the file lost bytes while `file` was open, or before that and no fsync has said so: as Linux reports
    /// failed writebacks.
    fn report_losses(&self, file: &OpenFile) -> Result<(), Errno> {
        self.tell_losses();
        let is_unreported = self.ledger.borrow_mut().take_loss(file.inode());
        file.gap.set(None);
        let has_lost = file.lost_bytes.get() || matches!(file.lost.get(), Lost::Writes | Lost::File);
        file.late_error.take().or((is_unreported || has_lost).then_some(Errno::EIO)).map_or(Ok(()), Err)
    }

    /// Marks every file with unsynced bytes, if data servers have said since the last time that they lost writes.
    fn tell_losses(&self) {
        if !self.ledger.borrow_mut().is_new_data_loss(self.data.losses()) {
            return;
        }
        let unsynced = self.ledger.borrow_mut().take_unsynced();
        let affected = self.open_files(|file| file.dirty.get() || unsynced.contains(&file.inode()));
        affected.iter().for_each(|file| file.lose_writes());
        self.note_losses(unsynced);
    }

    /// How often writes or changes that had returned were lost.
    pub(crate) fn losses(&self) -> u64 {
        self.ledger.borrow().losses()
    }

    /// The front end reports all losses. Returns those of which no program has heard before.
    pub(crate) fn hear_losses(&self) -> Unheard {
        self.ledger.borrow_mut().hear_all()
    }

    /// Counts a loss. The next sync of each of these files fails.
    pub(crate) fn note_losses(&self, inodes: impl IntoIterator<Item = InodeId>) {
        self.ledger.borrow_mut().note_loss(inodes);
    }

    /// The front end has lost writes of a file. Every sync and flush through the handles that are open now fails.
    pub(crate) fn lose_bytes(&self, inode: InodeId) {
        self.note_losses([inode]);
        self.open_files(|file| file.inode() == inode).iter().for_each(|file| file.lost_bytes.set(true));
    }

    /// The front end has dropped writes that may have come through `file`. Flushes fail until a sync has.
    pub(crate) fn fail_once(&self, file: &OpenFile) {
        file.late_error.update(|earlier| earlier.or(Some(Errno::EIO)));
    }

    /// Bytes of a file are on their way to data servers.
    pub(in crate::engine) fn note_unsynced(&self, inode: InodeId) {
        self.ledger.borrow_mut().note_unsynced(inode);
    }

    /// Returns when everything written to the file so far is on stable storage.
    async fn sync_node(&self, node: &Node, generation: u64) -> Result<(), Errno> {
        let view = match node.view() {
            Some(view) if self.is_surely_held(node, &view) => view,
            Some(view) => self.fetch_view(node, view.data_revision).await?,
            None => self.fetch_view(node, 0).await?,
        };
        if view.layout != Layout::Chunks {
            return Ok(());
        }
        let file = self.data.chunked(&view).await;
        let mut groups = self.data.groups_of(&file, 0..view.attr.size);
        let tenure = node.lease.get().exclusive_tenure().filter(|_| self.is_surely_held(node, &view));
        if tenure.is_some() && node.synced_in.get() == tenure {
            groups = self.data.unsynced_among(&groups);
        }
        // Before it: what is written meanwhile is not covered.
        let was_unsynced = self.ledger.borrow_mut().begin_sync(node.inode);
        let synced = self.data.sync(generation, groups).await;
        if synced.is_err() && was_unsynced {
            self.note_unsynced(node.inode);
        }
        node.synced_in.set(tenure.filter(|_| synced.is_ok()));
        Ok(synced?)
    }

    /// Data servers have a write under the hold whose size is about to be committed: if a sync usually follows, their disks
    /// are asked meanwhile. At most one such question per file is on its way; its answer means nothing.
    pub(in crate::engine) async fn sync_ahead(
        &self,
        node: &Node,
        view: &FileView,
        written: Range<u64>,
        generation: u64,
    ) {
        if !node.sync_habit.note_write() || node.sync_habit.is_ahead.replace(true) {
            return;
        }
        let groups = self.data.groups_of(&self.data.chunked(view).await, written);
        let (data, node) = (self.data.clone(), self.nodes.get(node.inode));
        tokio::task::spawn_local(async move {
            if let Err(failure) = data.sync(generation, groups).await {
                tracing::debug!(inode = %node.inode, %failure, "a sync that nobody asked for failed");
            }
            node.sync_habit.is_ahead.set(false);
        });
    }

    /// Before a file replaces another: a power cut must not take the bytes of both. Returns whether the sync is deferred, which
    /// holds back only the changes of this session.
    pub(in crate::engine) async fn sync_before_replacing(
        self: &Rc<Self>,
        attr: &Attr,
        generation: u64,
    ) -> Result<bool, Errno> {
        let node = self.nodes.get(attr.inode);
        self.settle_returned(attr.inode).await;
        let losses = self.data.losses();
        let is_inline = attr.kind != FileKind::File || self.meta.read_leased(attr.inode, 0, 0).is_some();
        let is_deferred = !is_inline && self.meta.defer_sync(attr.inode, losses);
        if !is_inline && !is_deferred {
            match self.sync_node(&node, generation).await {
                Err(Errno::ENOENT) => {}
                synced => synced?,
            }
        }
        self.tell_losses();
        let has_lost = self.ledger.borrow_mut().take_loss(attr.inode) || self.data.losses() != losses;
        if has_lost { Err(Errno::EIO) } else { Ok(is_deferred) }
    }

    /// The deferred syncs of one batch. No further write to these files is sent before that is committed.
    pub(in crate::engine) async fn sync_replacements(
        &self,
        files: &[Replacement],
        generation: u64,
    ) -> Result<(), DataFailure> {
        let first_chunk = |&Replacement { pool, inode, .. }| {
            self.data.groups_of(&ChunkedFile { pool, inode, chunk_size: 1 }, 0..1)
        };
        self.data.sync(generation, files.iter().flat_map(first_chunk).collect()).await?;
        // Data servers report a loss once, perhaps to the sync of another file.
        if files.iter().any(|file| file.losses != self.data.losses()) {
            return Err(DataFailure::LostWrites);
        }
        files.iter().for_each(|file| _ = self.ledger.borrow_mut().begin_sync(file.inode));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round(habit: &SyncHabit, writes: u32) -> Vec<bool> {
        let expected = (0..writes).map(|_| habit.note_write()).collect();
        habit.note_sync();
        expected
    }

    #[test]
    fn a_sync_is_expected_where_it_came_before() {
        let habit = SyncHabit::default();
        assert_eq!(round(&habit, 2), [false, false]);
        assert_eq!(round(&habit, 2), [false, false]);
        assert_eq!(round(&habit, 2), [false, false]);
        assert_eq!(round(&habit, 2), [false, true]);
        assert_eq!(round(&habit, 3), [false, true, false], "once too early");
        assert_eq!(round(&habit, 2), [false, false], "then not before it is a habit again");
    }

    #[test]
    fn many_writes_or_none_are_no_habit() {
        let habit = SyncHabit::default();
        for _ in 0..5 {
            assert!(!round(&habit, WRITES_MAX + 1).contains(&true));
        }
        for _ in 0..5 {
            assert!(round(&habit, 0).is_empty());
        }
        assert_eq!(round(&habit, 1), [false]);
    }
}

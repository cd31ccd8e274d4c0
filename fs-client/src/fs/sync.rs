//! FSYNC.
//!
//! Metadata is on disks of a majority when it is committed, and the bytes of inline files with it. Chunk bytes are
//! on every in-sync replica, but not on stable storage: that is asked of the primaries of all groups that the file
//! can have chunks in, because another mount may have written to any of them.
//!
//! What is [deferred](super::leasing) is not waited for, so `fdatasync` is the same. The exclusive lease is durable: whatever
//! dies, the leader asks the data servers for the size and takes that moment for the times, as it would after a commit.
//!
//! A program that extends a file and syncs it again and again would wait for the commit of the new size and then for the
//! disks. Once that is a [habit](SyncHabit), the disks are asked when the data servers have the bytes, while the commit is on
//! its way; the fsync still asks, and finds most of the work done. Nothing is promised by asking early.

use super::handles::{FileHandle, Handle, Lost};
use super::node::Node;
use super::{Answer, ZabFs};
use crate::fuse::Reply;
use protocol::{EntryName, Errno, FileKind, FileView, InodeId, Layout, mutant};
use std::cell::Cell;
use std::collections::BTreeSet;
use std::ops::Range;
use std::rc::Rc;

/// Of more files the one with the smallest number is forgotten: if it is closed and its bytes are lost, nobody is told.
pub(super) const UNSYNCED_MAX: usize = 65_536;
/// Times in a row that a sync came after the same number of writes, after which it is expected there.
const HABIT: u32 = 2;
/// Most writes between two syncs that are a habit.
const WRITES_MAX: u32 = 8;

/// When a file's syncs come. Pure.
#[derive(Debug, Default)]
pub(crate) struct SyncHabit {
    /// Writes since the last sync, and between the last two.
    writes: Cell<u32>,
    usual: Cell<u32>,
    streak: Cell<u32>,
    /// A sync that nobody asked for is on its way.
    is_ahead: Cell<bool>,
}

impl SyncHabit {
    /// A write went out; whether a sync is to be expected after it.
    pub(super) fn note_write(&self) -> bool {
        self.writes.set(self.writes.get().saturating_add(1));
        self.streak.get() >= HABIT && self.writes.get() == self.usual.get()
    }

    /// A program asked for a sync.
    pub(super) fn note_sync(&self) {
        let writes = self.writes.take();
        let is_usual = writes == self.usual.get() && (1..=WRITES_MAX).contains(&writes);
        self.streak.set(if is_usual { self.streak.get().saturating_add(1) } else { 0 });
        self.usual.set(writes);
    }
}

impl ZabFs {
    pub(super) async fn fsync(self: &Rc<Self>, node: u64, handle: u64) -> Answer {
        let file = self.handles.file(handle)?;
        self.send_gathered(&file.node);
        file.node.write_backs.settle(0..u64::MAX).await;
        if file.dropped_pages.get() {
            self.revert_pages(&file.node).await;
        }
        let generation = self.meta.generation();
        let node = self.nodes.get(self.inode(node));
        node.sync_habit.note_sync();
        self.sync_through(&file, &node, generation).await?;
        Ok(Reply::Done)
    }

    /// Commits every deferred change, as the stream is ordered.
    pub(super) async fn fsyncdir(&self, node: u64, handle: u64) -> Answer {
        let committed = self.meta.commit_deferred().await;
        let is_untold = self.untold_losses.borrow_mut().remove(&self.inode(node));
        let has_lost =
            matches!(self.handles.get(handle), Some(Handle::Directory(open)) if open.has_lost.take());
        committed?;
        self.check_unbroken()?;
        if is_untold || has_lost { Err(Errno::EIO) } else { Ok(Reply::Done) }
    }

    /// As [`sync_node`](Self::sync_node), after which `file` has nothing to lose.
    pub(super) async fn sync_through(
        self: &Rc<Self>,
        file: &FileHandle,
        node: &Node,
        generation: u64,
    ) -> Result<(), Errno> {
        self.drain_inode(node.inode).await;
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
        if self.data.losses() != losses && !mutant!("loss-is-told-to-one-file") {
            // Said to the sync of another file, and so not to this one's.
            synced = synced.and(Err(Errno::EIO));
        }
        if synced.is_err() {
            file.dirty.set(!mutant!("failed-fsync-cleans-the-file"));
            self.report_losses(file)?;
        }
        synced.and_then(|()| self.check_unbroken())
    }

    /// EIO if the file lost bytes while `file` was open, or before that and no fsync has said so: as Linux reports
    /// failed writebacks.
    fn report_losses(&self, file: &FileHandle) -> Result<(), Errno> {
        self.tell_losses();
        let is_untold = self.untold_losses.borrow_mut().remove(&file.node.inode);
        let has_lost = file.dropped_pages.take()
            || file.lost_bytes.get()
            || matches!(file.lost.get(), Lost::Writes | Lost::File);
        file.late_error.take().or((is_untold || has_lost).then_some(Errno::EIO)).map_or(Ok(()), Err)
    }

    /// Every file with something to lose, if data servers said since the last time that they had lost writes.
    pub(super) fn tell_losses(&self) {
        let losses = self.data.losses();
        if self.told_losses.replace(losses) == losses || mutant!("loss-is-told-to-one-file") {
            return;
        }
        let (unsynced, files) = (self.unsynced.take(), self.handles.files());
        files
            .iter()
            .filter(|file| file.dirty.get() || unsynced.contains(&file.node.inode))
            .for_each(|file| file.lose_writes());
        self.note_losses(unsynced);
    }

    /// The next fsync of each of these files fails, and so does the next sync of everything.
    pub(super) fn note_losses(&self, inodes: impl IntoIterator<Item = InodeId>) {
        self.untold.note();
        inodes.into_iter().for_each(|inode| remember(&mut self.untold_losses.borrow_mut(), inode));
    }

    /// Bytes of a file are on their way to data servers.
    pub(super) fn note_unsynced(&self, inode: InodeId) {
        remember(&mut self.unsynced.borrow_mut(), inode);
    }

    /// Returns when everything written to the file so far is on stable storage.
    pub(super) async fn sync_node(self: &Rc<Self>, node: &Node, generation: u64) -> Result<(), Errno> {
        let view = match node.view() {
            Some(view) if self.is_surely_held(node, &view) => view,
            Some(view) => self.fetch_view(node, view.data_revision).await?,
            None => self.fetch_view(node, 0).await?,
        };
        if view.layout != Layout::Chunks {
            return Ok(());
        }
        let file = self.data.chunked(&view).await;
        let groups = self.data.groups_of(&file, 0..view.attr.size);
        // Before it: what is written meanwhile is not covered.
        let was_unsynced = self.unsynced.borrow_mut().remove(&node.inode);
        let synced = self.data.sync(generation, groups).await;
        if synced.is_err() && was_unsynced {
            self.note_unsynced(node.inode);
        }
        Ok(synced?)
    }

    /// Data servers have a write under the hold whose size is about to be committed: if a sync usually follows, their disks
    /// are asked meanwhile. At most one such question per file is on its way; its answer means nothing.
    pub(super) async fn sync_ahead(
        self: &Rc<Self>,
        node: &Node,
        view: &FileView,
        written: Range<u64>,
        generation: u64,
    ) {
        if !node.sync_habit.note_write() || node.sync_habit.is_ahead.replace(true) {
            return;
        }
        let groups = self.data.groups_of(&self.data.chunked(view).await, written);
        let (fs, node) = (self.clone(), self.nodes.get(node.inode));
        tokio::task::spawn_local(async move {
            if let Err(failure) = fs.data.sync(generation, groups).await {
                tracing::debug!(inode = %node.inode, %failure, "a sync that nobody asked for failed");
            }
            node.sync_habit.is_ahead.set(false);
        });
    }

    /// Before a file replaces another: a power cut must not take the bytes of both.
    pub(super) async fn sync_before_replacing(
        self: &Rc<Self>,
        parent: InodeId,
        name: &EntryName,
    ) -> Result<(), Errno> {
        let generation = self.meta.generation();
        let attr = match self.meta.lookup(parent, name.clone()).await.map_err(Errno::from) {
            // The rename meets the same error. After another one it might succeed, without the sync.
            Err(Errno::ENOENT) => return Ok(()),
            found => found?,
        };
        let node = self.nodes.get(attr.inode);
        node.write_backs.settle(0..u64::MAX).await;
        self.drain(&node).await;
        let losses = self.data.losses();
        let is_inline = attr.kind != FileKind::File || self.meta.read_leased(attr.inode, 0, 0).is_some();
        if !is_inline {
            match self.sync_node(&node, generation).await {
                Err(Errno::ENOENT) => {}
                synced => synced?,
            }
        }
        self.tell_losses();
        let has_lost = self.untold_losses.borrow_mut().remove(&attr.inode) || self.data.losses() != losses;
        if has_lost { Err(Errno::EIO) } else { Ok(()) }
    }
}

/// Keeps [`UNSYNCED_MAX`] files.
fn remember(files: &mut BTreeSet<InodeId>, inode: InodeId) {
    files.insert(inode);
    if files.len() > UNSYNCED_MAX {
        // Numbers rise: the oldest.
        files.pop_first();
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
